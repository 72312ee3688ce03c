//! Auto-unseal: a key service protects the root key in place of key shares.
//!
//! The recovery key takes over the other roles of the unseal key: its shares
//! authorize operations, and it authenticates joins. It is therefore held as
//! `Unsealed::unseal_key`, and a seal migration leaves it unchanged.
//!
//! Invariant: a running node needs no key service to serve requests, follow a
//! key rotation or become active.

mod archive;
mod static_key;
mod stored;
mod watch;
mod wrapper;

use std::sync::Arc;

use super::lifecycle::seal_state::{SHAMIR, SealConfig};
use super::{Vault, VaultError, lock};
use crate::logical::bad;

pub(super) use archive::ArchiveSeal;
pub(super) use stored::{RECOVERY_CONFIG, RECOVERY_KEY, RECOVERY_KEY_COPY, put_seal_under};
pub use wrapper::Wrapper;

/// The `seal` stanzas of this node.
#[derive(Clone, Debug, Default)]
pub struct Seals {
    /// `None` selects Shamir.
    pub current: Option<Wrapper>,
    /// The seal to migrate from.
    pub disabled: Option<Wrapper>,
}

impl Seals {
    pub fn kind(&self) -> &'static str {
        self.current.as_ref().map_or(SHAMIR, |seal| seal.kind)
    }

    pub(super) fn has(&self, kind: &str) -> bool {
        self.iter().any(|seal| seal.kind == kind)
    }

    fn iter(&self) -> impl Iterator<Item = &Wrapper> {
        self.current.iter().chain(&self.disabled)
    }

    fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }
}

/// The part of `sys/seal-status` that describes auto-unseal.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AutoSealStatus {
    /// The node is configured with an auto seal.
    pub recovery_seal: bool,
    /// Storage is still under the seal to migrate from.
    pub migration: bool,
    /// Why the last attempt to unseal, migrate or rewrap failed.
    pub warning: Option<String>,
}

#[derive(Default)]
pub(super) struct AutoSealState {
    seals: Seals,
    /// After `sys/seal` the node waits for recovery keys or a restart.
    pub(super) is_sealed_on_request: bool,
    /// The node was unsealed with `-migrate`.
    pub(super) may_migrate: bool,
    /// Only the disabled seal opens storage. Tells two seals of one type apart.
    needs_disabled_seal: bool,
    pub(super) warning: Option<String>,
}

impl Vault {
    /// Installs the configured seals and starts unsealing. Call once, before serving.
    #[doc(hidden)]
    pub fn start_auto_unseal(self: &Arc<Self>, seals: Seals) {
        for seal in seals.iter() {
            tokio::spawn(watch::renew(Arc::downgrade(self), seal.clone()));
        }
        lock(&self.auto_seal).seals = seals;
        tokio::spawn(watch::watch(Arc::downgrade(self)));
    }

    pub(super) fn seals(&self) -> Seals {
        lock(&self.auto_seal).seals.clone()
    }

    /// Never contacts the key service.
    #[doc(hidden)]
    pub async fn auto_seal_status(&self) -> AutoSealStatus {
        let migration = self.is_migration_pending().await;
        let state = lock(&self.auto_seal);
        AutoSealStatus {
            recovery_seal: state.seals.current.is_some(),
            migration,
            warning: state.warning.clone(),
        }
    }

    async fn is_migration_pending(&self) -> bool {
        let seals = self.seals();
        if seals.is_empty() {
            return false;
        }
        match SealConfig::read(self.backend.local().as_ref()).await {
            Ok(Some(stored)) if !stored.is_auto() => seals.current.is_some(),
            Ok(Some(stored)) if stored.kind == seals.kind() => {
                lock(&self.auto_seal).needs_disabled_seal
            }
            Ok(Some(stored)) => seals.disabled.is_some_and(|seal| seal.kind == stored.kind),
            _ => false,
        }
    }

    /// Checks the `migrate` field of `sys/unseal`. It stays acceptable after the
    /// migration, so that one procedure works whether or not a crash interrupted it.
    pub(super) async fn check_migrate_option(&self, migrate: bool) -> Result<(), VaultError> {
        if migrate && self.seals().is_empty() {
            return bad("can't perform a seal migration, no migration seal found");
        }
        // The cluster may have completed the migration while this node was away.
        let current = lock(&self.seal_state)
            .absence
            .seal()
            .map(SealConfig::is_auto);
        let is_over = current == Some(false) && self.seals().current.is_none();
        let is_sealed = self.unsealed.load().is_none();
        if !migrate && !is_over && is_sealed && self.is_migration_pending().await {
            return bad("migrate option not provided and seal migration is pending");
        }
        Ok(())
    }
}
