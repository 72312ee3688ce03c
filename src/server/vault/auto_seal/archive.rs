//! The seal of snapshot archives: it protects their checksums.

use tokio::runtime::Handle;
use zeroize::Zeroizing;

use super::Wrapper;
use crate::barrier::UnsealKey;
use crate::vault::storage::{Session, decryption_failed};
use crate::vault::{Vault, VaultError};

/// The methods block; do not call them from asynchronous code.
#[derive(Clone)]
pub(in crate::vault) enum ArchiveSeal {
    Shamir(UnsealKey),
    Auto(Wrapper, Handle),
}

impl ArchiveSeal {
    pub(in crate::vault) fn seal(&self, plaintext: &[u8]) -> Result<Vec<u8>, VaultError> {
        match self {
            Self::Shamir(key) => Ok(key.seal(plaintext)),
            Self::Auto(seal, runtime) => runtime.block_on(seal.seal(plaintext)),
        }
    }

    pub(in crate::vault) fn open(&self, blob: &[u8]) -> Result<Zeroizing<Vec<u8>>, VaultError> {
        match self {
            Self::Shamir(key) => key.open(blob).map_err(decryption_failed),
            Self::Auto(seal, runtime) => runtime.block_on(seal.open(blob)),
        }
    }
}

impl Vault {
    /// The seal for archives of the storage in `session`.
    pub(in crate::vault) async fn archive_seal(
        &self,
        session: &Session,
    ) -> Result<ArchiveSeal, VaultError> {
        Ok(match self.seal_in_use(session).await? {
            Some(seal) => ArchiveSeal::Auto(seal, Handle::current()),
            None => ArchiveSeal::Shamir(session.unsealed.unseal_key.clone()),
        })
    }
}
