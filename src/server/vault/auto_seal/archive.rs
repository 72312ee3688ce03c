//! The seal of snapshot archives: it protects their checksums.

use std::sync::Arc;

use tokio::runtime::Handle;
use zeroize::Zeroizing;

use super::Wrapper;
use crate::barrier::UnsealKey;
use crate::physical::Reader;
use crate::snapshot::archive::PARTIAL_MARK;
use crate::vault::storage::decryption_failed;
use crate::vault::{Result, internal};

/// Vault reads no more than 8 KiB of sealed sums.
const RANGES_BYTES_MAX: usize = 4 << 10;

/// The methods block; do not call them from asynchronous code.
#[derive(Clone, Default)]
pub(crate) enum ArchiveSeal {
    /// The key is not available. A running cluster restores such an archive only with `force`.
    #[default]
    None,
    /// As `None`, for an archive that lacks what this view has lost.
    Partial(Arc<dyn Reader>),
    Shamir(UnsealKey),
    /// With the key for emergency unseal, backups go on while the key service is lost.
    Auto(Wrapper, Handle, Option<UnsealKey>),
}

impl ArchiveSeal {
    pub(crate) fn seal(&self, plaintext: &[u8]) -> Result<Vec<u8>> {
        match self {
            Self::None => Ok(Vec::new()),
            Self::Partial(view) => {
                let ranges = view.lost_ranges().into_iter();
                let ranges =
                    Vec::from_iter(ranges.map(|(first, last)| format!("{first} to {last}")));
                let mut text = ranges.join(", ").into_bytes();
                if RANGES_BYTES_MAX < text.len() {
                    text.splice(RANGES_BYTES_MAX.., *b" and more");
                }
                Ok([PARTIAL_MARK, &text].concat())
            }
            Self::Shamir(key) => Ok(key.seal(plaintext)),
            Self::Auto(seal, runtime, fallback) => {
                match (runtime.block_on(seal.seal_archive(plaintext)), fallback) {
                    (Err(error), Some(key)) => {
                        tracing::warn!(%error, "sealing a snapshot with the recovery key instead");
                        Ok(key.seal(plaintext))
                    }
                    (sealed, _) => sealed,
                }
            }
        }
    }

    pub(crate) fn open(&self, blob: &[u8]) -> Result<Zeroizing<Vec<u8>>> {
        match self {
            Self::None | Self::Partial(_) => internal("the archive has no seal"),
            Self::Shamir(key) => key.open(blob).map_err(decryption_failed),
            Self::Auto(seal, runtime, fallback) => {
                let opened = fallback.as_ref().and_then(|key| key.open(blob).ok());
                opened.map_or_else(|| runtime.block_on(seal.open(blob)), Ok)
            }
        }
    }
}
