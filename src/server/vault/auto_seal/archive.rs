//! The seal of snapshot archives: it protects their checksums.

use tokio::runtime::Handle;
use zeroize::Zeroizing;

use super::Wrapper;
use crate::barrier::UnsealKey;
use crate::vault::Result;
use crate::vault::storage::decryption_failed;

/// The methods block; do not call them from asynchronous code.
#[derive(Clone)]
pub(crate) enum ArchiveSeal {
    Shamir(UnsealKey),
    Auto(Wrapper, Handle),
}

impl ArchiveSeal {
    pub(crate) fn seal(&self, plaintext: &[u8]) -> Result<Vec<u8>> {
        match self {
            Self::Shamir(key) => Ok(key.seal(plaintext)),
            Self::Auto(seal, runtime) => runtime.block_on(seal.seal_archive(plaintext)),
        }
    }

    pub(crate) fn open(&self, blob: &[u8]) -> Result<Zeroizing<Vec<u8>>> {
        match self {
            Self::Shamir(key) => key.open(blob).map_err(decryption_failed),
            Self::Auto(seal, runtime) => runtime.block_on(seal.open(blob)),
        }
    }
}
