//! A gzip stream of stored blocks (RFC 1952 and 1951), as OpenBao writes it. Ciphertext does not
//! compress, and a compressor at level 0 is several times slower than this copy.

use std::io::{self, Write};

const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
const BLOCK_BYTES: usize = u16::MAX as usize;

pub(super) struct StoredGzip<W> {
    output: W,
    block: Vec<u8>,
    crc: flate2::Crc,
}

impl<W: Write> StoredGzip<W> {
    pub fn new(mut output: W) -> io::Result<Self> {
        output.write_all(&HEADER)?;
        Ok(Self {
            output,
            block: Vec::with_capacity(BLOCK_BYTES),
            crc: flate2::Crc::new(),
        })
    }

    pub fn finish(mut self) -> io::Result<W> {
        self.end_block(true)?;
        let trailer = [self.crc.sum(), self.crc.amount()].map(u32::to_le_bytes);
        self.output.write_all(trailer.as_flattened())?;
        Ok(self.output)
    }

    fn end_block(&mut self, is_last: bool) -> io::Result<()> {
        let length = self.block.len() as u16;
        let [low, high] = length.to_le_bytes();
        self.output
            .write_all(&[is_last.into(), low, high, !low, !high])?;
        self.output.write_all(&self.block)?;
        self.crc.update(&self.block);
        self.block.clear();
        Ok(())
    }
}

impl<W: Write> Write for StoredGzip<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.block.len() == BLOCK_BYTES {
            self.end_block(false)?;
        }
        let count = bytes.len().min(BLOCK_BYTES - self.block.len());
        self.block.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}
