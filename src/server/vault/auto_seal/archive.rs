//! The seal of snapshot archives: their checksums and their stored keys.

use tokio::runtime::Handle;
use zeroize::Zeroizing;

use super::Wrapper;
use super::stored::put_wrapped_keys;
use crate::barrier::UnsealKey;
use crate::logical::bad;
use crate::physical::Reader;
use crate::vault::lifecycle::seal_state::{SealConfig, Unsealed};
use crate::vault::storage::{Batch, Session, decryption_failed};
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
    /// Entries that replace the archive's stored keys if only the keys in memory open it
    /// (`opened`). Without them the cluster would serve until a restart and never unseal again.
    pub(in crate::vault) async fn rewrapped_archive_keys(
        &self,
        archive: &dyn Reader,
        opened: Option<&Unsealed>,
    ) -> Result<Vec<(String, Vec<u8>)>, VaultError> {
        let Some(opened) = opened else {
            return Ok(Vec::new());
        };
        let Err(error) = self.seals().unwrap_recovery_key(archive).await else {
            return Ok(Vec::new());
        };
        let kind = SealConfig::read(archive).await?.map(|config| config.kind);
        let seal = self.seal_in_use(&self.session().await?).await?;
        let Some(seal) = seal.filter(|seal| Some(seal.kind) == kind.as_deref()) else {
            return bad(format!("refused to restore: {error}"));
        };
        let mut batch = Batch::new(&opened.barrier);
        let root_key = opened.barrier.keyring().root_key();
        put_wrapped_keys(&seal, &mut batch, root_key, &opened.unseal_key).await?;
        Ok(batch.into_puts())
    }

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
