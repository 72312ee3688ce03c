//! Entries that Vault and OpenBao compress before they encrypt them. The first byte
//! names the algorithm; an entry without such a marker is not compressed.

use std::io::Read;

use zeroize::Zeroizing;

use super::{Session, malformed};
use crate::vault::Result;

const DECOMPRESSED_BYTES_MAX: u64 = 64 << 20;

impl Session {
    /// The decrypted and decompressed entry at `path`.
    pub(crate) async fn decompressed(&self, path: &str) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let Some(value) = self.value(path).await? else {
            return Ok(None);
        };
        let decoder: Box<dyn Read> = match value.as_slice() {
            [b'G', rest @ ..] => Box::new(flate2::read::GzDecoder::new(rest)),
            [b'S', rest @ ..] => Box::new(snap::read::FrameDecoder::new(rest)),
            plain => Box::new(plain),
        };
        let mut decoder = decoder.take(DECOMPRESSED_BYTES_MAX);
        let mut bytes = Zeroizing::new(Vec::new());
        match decoder.read_to_end(&mut bytes) {
            Ok(_) if 0 < decoder.limit() => Ok(Some(bytes)),
            _ => Err(malformed(path)),
        }
    }
}
