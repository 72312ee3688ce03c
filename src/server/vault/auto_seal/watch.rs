//! The background work of an auto seal: unsealing, migration, rewrapping and token renewal.

use std::sync::Weak;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Wrapper;
use super::stored::{Unwrapped, copied_recovery_key, put_wrapped_keys};
use crate::barrier::STORED_ROOT_KEY_PATH;
use crate::logical::bad;
use crate::physical::Reader;
use crate::vault::cluster::join::Backoff;
use crate::vault::lifecycle::rotation_paths::{rotated, stored_seal_config};
use crate::vault::storage::{Batch, Committed, Session};
use crate::vault::{Vault, VaultError, lock};

const POLL: Duration = Duration::from_millis(250);
/// How often an unsealed node checks the key service while nothing changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(600);

const MIGRATION_PENDING: &str = "a seal migration is pending: run `operator unseal -migrate`";

/// Runs until the vault is dropped.
pub(super) async fn watch(vault: Weak<Vault>) {
    let (mut backoff, mut checked, mut due) = (Backoff::default(), None, Instant::now());
    while let Some(vault) = vault.upgrade() {
        let stored = vault.backend.local().value(STORED_ROOT_KEY_PATH).await.ok();
        // A storage outage is reported elsewhere.
        let is_readable = stored.is_some();
        let opened_at = vault.unsealed.load().as_ref().map(|held| held.since);
        let state = Some((
            stored,
            opened_at,
            vault.is_active(),
            vault.may_auto_unseal(),
        ));
        if is_readable && (state != checked || due <= Instant::now()) {
            let pause = if vault.maintain_seal().await {
                backoff = Backoff::default();
                CHECK_INTERVAL
            } else {
                backoff.next()
            };
            (checked, due) = (state, Instant::now() + pause);
        }
        // Without a stanza the only work is to report a missing one.
        let pause = if vault.seals().is_empty() {
            20 * POLL
        } else {
            POLL
        };
        drop(vault);
        sleep(pause).await;
    }
}

/// Keeps the credentials of `seal` valid until the vault is dropped.
pub(super) async fn renew(vault: Weak<Vault>, seal: Wrapper) {
    let (mut backoff, mut is_failing) = (Backoff::default(), false);
    while vault.strong_count() != 0 {
        match seal.renew().await {
            Ok(None) => return,
            Ok(Some(lifetime)) => {
                (backoff, is_failing) = (Backoff::default(), false);
                sleep(lifetime / 3).await;
            }
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!("{error}; will retry");
                }
                sleep(backoff.next()).await;
            }
        }
    }
}

impl Vault {
    /// Unseals, migrates or rewraps as needed. Reports a failure in the log and in
    /// `sys/seal-status`, and returns whether it succeeded.
    pub(in crate::vault) async fn maintain_seal(&self) -> bool {
        let _turn = self.auto_seal_turn.lock().await;
        let is_sealed = self.unsealed.load().is_none();
        let (action, result) = if is_sealed {
            ("auto-unseal", self.auto_unseal().await)
        } else {
            ("seal maintenance", self.update_stored_seal().await)
        };
        let warning = result
            .as_ref()
            .err()
            .map(|error| format!("{action} failed, will retry: {error}"));
        if let Some(warning) = &warning {
            tracing::warn!("{warning}");
        }
        lock(&self.auto_seal).warning = warning;
        result.is_ok()
    }

    pub(in crate::vault) fn may_auto_unseal(&self) -> bool {
        let is_busy = {
            let state = lock(&self.seal_state);
            state.joining || state.successor.is_some()
        };
        !is_busy && !self.is_removed() && !lock(&self.auto_seal).is_sealed_on_request
    }

    async fn unwrap_and_note(&self, reader: &dyn Reader) -> Result<Option<Unwrapped>, VaultError> {
        let unwrapped = self.seals().unwrap_root_key(reader).await?;
        lock(&self.auto_seal).needs_disabled_seal =
            unwrapped.as_ref().is_some_and(|it| it.is_disabled);
        Ok(unwrapped)
    }

    async fn auto_unseal(&self) -> Result<(), VaultError> {
        if !self.may_auto_unseal() {
            return Ok(());
        }
        let local = self.backend.local();
        let unwrapped = self.unwrap_and_note(local.as_ref()).await?;
        if self.is_migration_pending().await {
            lock(&self.seal_state).cause = Some(MIGRATION_PENDING);
            return Ok(());
        }
        let Some(unwrapped) = unwrapped else {
            return Ok(());
        };
        let recovery_key = unwrapped.recovery_key(local.as_ref()).await?;
        let _guard = self.lifecycle.lock().await;
        if self.unsealed.load().is_none() && self.may_auto_unseal() {
            self.open(recovery_key).await?;
            lock(&self.seal_state).progress = None;
        }
        Ok(())
    }

    async fn update_stored_seal(&self) -> Result<(), VaultError> {
        if self.seals().is_empty() || !self.is_active() {
            // Warns if this node could not unseal after a restart.
            return self
                .unwrap_and_note(self.backend.local().as_ref())
                .await
                .map(drop);
        }
        let session = self.session().await?;
        let unwrapped = self.unwrap_and_note(session.reader.as_ref()).await?;
        if self.is_migration_pending().await {
            return self.migrate_seal(&session).await;
        }
        match unwrapped {
            Some(unwrapped) => self.rewrap(&session, &unwrapped.seal).await,
            None => Ok(()),
        }
    }

    /// One transaction replaces every seal entry, so a crash leaves one seal or the other.
    async fn migrate_seal(&self, session: &Session) -> Result<(), VaultError> {
        if !lock(&self.auto_seal).may_migrate {
            return bad("a seal migration is pending: restart and unseal this node with -migrate");
        }
        self.require_upgraded_cluster("seal migration")?;
        let (seals, held) = (self.seals(), &session.unsealed);
        let shares = stored_seal_config(session).await?;
        let batch = rotated(held, seals.current.as_ref(), &held.unseal_key, &shares).await?;
        self.commit_seal(batch).await?;
        lock(&self.auto_seal).needs_disabled_seal = false;
        tracing::info!(
            from = shares.kind,
            to = seals.kind(),
            "seal migration complete"
        );
        Ok(())
    }

    /// Moves the stored keys to the latest version of the wrapping key.
    async fn rewrap(&self, session: &Session, seal: &Wrapper) -> Result<(), VaultError> {
        let held = &session.unsealed;
        let stored = session.stored(STORED_ROOT_KEY_PATH).await?;
        let copy = copied_recovery_key(session.reader.as_ref(), &held.barrier).await?;
        if copy.is_some()
            && seal
                .is_latest(stored.as_deref().unwrap_or_default())
                .await?
        {
            return Ok(());
        }
        let mut batch = session.batch();
        batch.expect(STORED_ROOT_KEY_PATH, stored.as_deref());
        let root_key = held.barrier.keyring().root_key();
        put_wrapped_keys(seal, &mut batch, root_key, &held.unseal_key).await?;
        self.commit_seal(batch).await?;
        tracing::info!("rewrapped the stored keys with the latest seal key");
        Ok(())
    }

    async fn commit_seal(&self, batch: Batch<'_>) -> Result<(), VaultError> {
        lock(&self.restore_trace).refuse_if_under_way()?;
        if self.commit(batch).await? == Committed::Conflict {
            return bad("the stored keys changed during the operation");
        }
        self.make_known().await;
        Ok(())
    }
}
