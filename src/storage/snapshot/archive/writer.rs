//! Writes an archive in two passes over the entries: one for length and sums,
//! one for the bytes.

use std::fmt::Display;
use std::io::{self, BufWriter, Write};
use std::sync::mpsc;

use aws_lc_rs::digest;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost::length_delimiter_len;
use tar::{EntryType, Header};

use super::super::writer::sha256_of;
use super::gzip::StoredGzip;
use super::member::BLOCK_BYTES;
use super::{ArchiveError, ArchiveMeta, META, MetaFile, SEALED_SUMS, STATE, SUMS};
use crate::types::Pair;

/// An archive that is ready to be written: everything that can fail but the
/// output has been done, so that an error can still be told properly.
pub struct ArchiveWriter<F> {
    entries: F,
    meta: Vec<u8>,
    state_bytes: u64,
    sums: Vec<u8>,
    sealed_sums: Vec<u8>,
}

impl<F, I> ArchiveWriter<F>
where
    F: Fn() -> I,
    I: Iterator<Item = Pair>,
{
    /// Walks the entries once, and seals the sums. `entries` must give the
    /// same entries each time, in key order. Blocks.
    ///
    /// # Errors
    /// Sealing failed.
    pub fn prepare<E: Display>(
        meta: &ArchiveMeta,
        entries: F,
        seal: impl FnOnce(&[u8]) -> Result<Vec<u8>, E>,
    ) -> Result<Self, ArchiveError> {
        let mut state = Measure::of(io::sink());
        write_entries(&mut state, entries()).map_err(ArchiveError::Write)?;
        let mut archive = Self::unsealed(meta, entries, state.bytes);
        archive.seal(state.sha256, seal)?;
        Ok(archive)
    }

    fn unsealed(meta: &ArchiveMeta, entries: F, state_bytes: u64) -> Self {
        let mut meta = serde_json::to_vec(&MetaFile::new(meta, state_bytes))
            .expect("text and numbers have a JSON form");
        meta.push(b'\n');
        Self {
            entries,
            meta,
            state_bytes,
            sums: Vec::new(),
            sealed_sums: Vec::new(),
        }
    }

    fn seal<E: Display>(
        &mut self,
        state: digest::Context,
        seal: impl FnOnce(&[u8]) -> Result<Vec<u8>, E>,
    ) -> Result<(), ArchiveError> {
        let meta = hex::encode(digest::digest(&digest::SHA256, &self.meta));
        let state = hex::encode(sha256_of(state));
        self.sums = format!("{meta}  {META}\n{state}  {STATE}\n").into_bytes();
        self.sealed_sums = seal(&self.sums).map_err(|error| ArchiveError::Seal {
            reason: error.to_string(),
        })?;
        Ok(())
    }

    /// Length in bytes and SHA-256 of what [`Self::write`] will write with this
    /// `modified`. Walks the entries once more. Blocks.
    ///
    /// # Panics
    /// When `entries` gave other entries than the first time.
    #[must_use]
    pub fn measure(&self, modified: u64) -> (u64, [u8; 32]) {
        let measure = self.try_write(Measure::of(io::sink()), modified);
        let measure = measure.expect("the entries are the same");
        (measure.bytes, sha256_of(measure.sha256))
    }

    /// Writes the archive; `modified` is the time of its members in seconds
    /// since 1970. Holds one entry and a small buffer in memory. Blocks as the
    /// output does.
    ///
    /// # Errors
    /// The output failed, or `entries` gave other entries than the first time.
    pub fn write<W: Write>(self, output: W, modified: u64) -> Result<W, ArchiveError> {
        self.try_write(output, modified)
            .map_err(ArchiveError::Write)
    }

    fn try_write<W: Write>(&self, output: W, modified: u64) -> io::Result<W> {
        let mut tar = self.begin(output, modified)?;
        self.write_state(&mut tar)?;
        self.end(tar, modified)
    }

    fn begin<W: Write>(&self, output: W, modified: u64) -> io::Result<StoredGzip<W>> {
        let mut tar = StoredGzip::new(output)?;
        write_member(&mut tar, META, &self.meta, modified)?;
        tar.write_all(header(STATE, self.state_bytes, modified).as_bytes())?;
        Ok(tar)
    }

    fn write_state(&self, output: &mut impl Write) -> io::Result<()> {
        match write_entries(output, (self.entries)())? == self.state_bytes {
            true => Ok(()),
            false => Err(io::Error::other("failed to read the same entries again")),
        }
    }

    fn end<W: Write>(&self, mut tar: StoredGzip<W>, modified: u64) -> io::Result<W> {
        pad(&mut tar, self.state_bytes)?;
        write_member(&mut tar, SUMS, &self.sums, modified)?;
        write_member(&mut tar, SEALED_SUMS, &self.sealed_sums, modified)?;
        tar.write_all(&[0; 2 * BLOCK_BYTES])?;
        let mut output = tar.finish()?;
        output.flush()?;
        Ok(output)
    }
}

/// [`ArchiveWriter::prepare`] and [`ArchiveWriter::measure`] in one pass. `state_bytes` is the sum
/// of [`entry_bytes`] over the entries.
///
/// # Errors
/// Sealing failed, or the entries have another length.
pub fn prepare_measured<F, I, E: Display>(
    meta: &ArchiveMeta,
    entries: F,
    state_bytes: u64,
    seal: impl FnOnce(&[u8]) -> Result<Vec<u8>, E>,
    modified: u64,
) -> Result<(ArchiveWriter<F>, u64, [u8; 32]), ArchiveError>
where
    F: Fn() -> I,
    I: Iterator<Item = Pair>,
{
    let mut archive = ArchiveWriter::unsealed(meta, entries, state_bytes);
    let (sender, pieces) = mpsc::sync_channel::<Vec<u8>>(4);
    // The two hashes take most of a backup's time, so each has a thread.
    let hasher = std::thread::Builder::new().name("hasher".into()).spawn(|| {
        let mut whole = Measure::of(io::sink());
        let written = pieces.into_iter().try_for_each(|it| whole.write_all(&it));
        written.map(|()| whole)
    });
    let hasher = hasher.map_err(ArchiveError::Write)?;
    let tar = archive.begin(
        BufWriter::with_capacity(256 << 10, Pieces(sender)),
        modified,
    );
    let mut state = Measure::of(tar.map_err(ArchiveError::Write)?);
    archive
        .write_state(&mut state)
        .map_err(ArchiveError::Write)?;
    archive.seal(state.sha256, seal)?;
    let ended = archive
        .end(state.output, modified)
        .and_then(|mut it| it.flush());
    let whole = ended.and_then(|()| hasher.join().expect("hashing does not panic"));
    let whole = whole.map_err(ArchiveError::Write)?;
    Ok((archive, whole.bytes, sha256_of(whole.sha256)))
}

/// Passes bytes to another thread.
struct Pieces(mpsc::SyncSender<Vec<u8>>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.send(bytes.to_vec()).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The length of an entry in `state.bin`.
#[must_use]
pub fn entry_bytes(key_bytes: usize, value_bytes: usize) -> u64 {
    let message = field_bytes(key_bytes) + field_bytes(value_bytes);
    (length_delimiter_len(message) + message) as u64
}

/// Protobuf omits an empty field.
fn field_bytes(length: usize) -> usize {
    match length {
        0 => 0,
        _ => 1 + length_delimiter_len(length) + length,
    }
}

/// Writes each as a [`StorageEntry`](super::entry::StorageEntry), without copying it into one.
/// Returns their length.
fn write_entries(output: &mut impl Write, entries: impl Iterator<Item = Pair>) -> io::Result<u64> {
    let (mut buffer, mut bytes) = (Vec::new(), 0);
    for pair in entries {
        let (key, value) = (pair.key_bytes(), pair.value());
        encode_varint(
            (field_bytes(key.len()) + field_bytes(value.len())) as u64,
            &mut buffer,
        );
        for (tag, field) in [(1, key), (2, value)] {
            if !field.is_empty() {
                encode_key(tag, WireType::LengthDelimited, &mut buffer);
                encode_varint(field.len() as u64, &mut buffer);
                buffer.extend_from_slice(field);
            }
        }
        bytes += entry_bytes(key.len(), value.len());
        if 32 << 10 <= buffer.len() {
            output.write_all(&buffer)?;
            buffer.clear();
        }
    }
    output.write_all(&buffer).map(|()| bytes)
}

fn write_member(
    output: &mut impl Write,
    name: &str,
    content: &[u8],
    modified: u64,
) -> io::Result<()> {
    let length = content.len() as u64;
    output.write_all(header(name, length, modified).as_bytes())?;
    output.write_all(content)?;
    pad(output, length)
}

fn header(name: &str, length: u64, modified: u64) -> Header {
    let mut header = Header::new_ustar();
    header.set_path(name).expect("the names are short");
    header.set_mode(0o600);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(modified);
    header.set_entry_type(EntryType::Regular);
    header.set_size(length);
    header.set_cksum();
    header
}

fn pad(output: &mut impl Write, length: u64) -> io::Result<()> {
    let beyond = (length % BLOCK_BYTES as u64) as usize;
    output.write_all(&[0; BLOCK_BYTES][..(BLOCK_BYTES - beyond) % BLOCK_BYTES])
}

/// Passes bytes on, and counts and hashes them.
struct Measure<W> {
    output: W,
    bytes: u64,
    sha256: digest::Context,
}

impl<W> Measure<W> {
    fn of(output: W) -> Self {
        Self {
            output,
            bytes: 0,
            sha256: digest::Context::new(&digest::SHA256),
        }
    }
}

impl<W: Write> Write for Measure<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes += bytes.len() as u64;
        self.sha256.update(bytes);
        self.output.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}
