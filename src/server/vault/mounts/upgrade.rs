//! Drives a backend's [`Upgrade`] on the active node.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{MountEntry, MountTable};
use crate::logical::{Class, Upgrade, UpgradeHook, bad};
use crate::vault::pipeline::MountStorage;
use crate::vault::storage::{Batch, Session};
use crate::vault::{Response, Vault, VaultError, uuid};

const POLL: Duration = Duration::from_millis(500);
/// At least what the barrier adds to a value.
const ENVELOPE_BYTES: usize = 40;

impl MountEntry {
    pub(super) fn upgrade(&self) -> Option<Upgrade> {
        match self.backend()?.class {
            Class::Secrets(upgrade) if !self.is_tainted() => upgrade,
            _ => None,
        }
    }
}

impl Vault {
    /// Checks that `tuned`, whose version was raised, can be upgraded. Returns the entry to store.
    pub(super) async fn check_upgrade(
        &self,
        session: &Session,
        mut tuned: MountEntry,
    ) -> Result<MountEntry, VaultError> {
        let Some(upgrade) = tuned.upgrade() else {
            return bad(format!("mount type {:?} has no version 2", tuned.kind()));
        };
        self.require_upgraded_cluster("KV version 2")?;
        if tuned.backend_uuid().is_empty() {
            tuned = tuned.with("backend_aware_uuid", uuid().into());
        }
        self.run_upgrade_hook(upgrade.check, session, &tuned, &mut session.batch())
            .await?;
        Ok(tuned)
    }

    /// Finishes a small mount before the client gets the response. [`watch`] does the rest.
    pub(super) async fn start_upgrade(&self, path: &str) -> Response {
        const STEPS_MAX: usize = 5;
        self.upgrade_mount(path, STEPS_MAX).await;
        let warning = "Upgrading mount from version 1 to version 2. This mount will be unavailable \
                       for a brief period and will resume service shortly.";
        Response {
            warnings: vec![warning.to_owned()],
            ..Response::default()
        }
    }

    /// Runs `hook` on the storage of `mount` and adds its writes to `batch`.
    pub(super) async fn run_upgrade_hook(
        &self,
        hook: UpgradeHook,
        session: &Session,
        mount: &MountEntry,
        batch: &mut Batch<'_>,
    ) -> Result<(), VaultError> {
        let storage = MountStorage::of(Arc::new(session.clone()), mount);
        hook(
            storage.clone(),
            self.entry_bytes_max().saturating_sub(ENVELOPE_BYTES),
        )
        .await?;
        storage.drain_into(batch);
        Ok(())
    }

    /// Commits one step for the mount at `path`. Returns whether it had nothing left to do.
    async fn upgrade_step(&self, session: &Session, path: &str) -> Result<bool, VaultError> {
        let table = MountTable::read(session).await?;
        let mount = table.at(path);
        let Some((mount, upgrade)) = mount.zip(mount.and_then(|mount| mount.entry.upgrade()))
        else {
            return Ok(true);
        };
        let mut batch = session.batch();
        self.run_upgrade_hook(upgrade.step, session, &mount.entry, &mut batch)
            .await?;
        if batch.is_empty() {
            return Ok(true);
        }
        batch.expect(&mount.storage_path, Some(&mount.stored));
        self.commit(batch).await?;
        Ok(false)
    }

    /// Commits up to `steps_max` steps. Returns whether the upgrade is complete.
    async fn upgrade_mount(&self, path: &str, steps_max: usize) -> bool {
        for _ in 0..steps_max {
            match async { self.upgrade_step(&self.session().await?, path).await }.await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%error, path, "failed to upgrade mount; will retry");
                    break;
                }
            }
        }
        false
    }

    /// Upgrades the mounts that changed since `complete`, the last table with no pending upgrade.
    async fn upgrade_mounts(
        &self,
        complete: &mut Option<Arc<MountTable>>,
    ) -> Result<(), VaultError> {
        if let Some(table) = complete {
            let local = self.session_over(self.backend.local()).await?;
            if table.restore_epoch == local.reader.restore_epoch()
                && table.is_current(&local).await?
            {
                return Ok(());
            }
        }
        let session = self.session().await?;
        let table = MountTable::read(&session).await?;
        let changed = complete.as_ref().and_then(|old| table.changed_since(old));
        let mut pending = Vec::new();
        for mount in changed.unwrap_or_else(|| table.all().collect()) {
            let entry = &mount.entry;
            if let Some(upgrade) = entry.upgrade() {
                let mut trial = session.batch();
                let tried = self
                    .run_upgrade_hook(upgrade.step, &session, entry, &mut trial)
                    .await;
                pending.extend((tried.is_err() || !trial.is_empty()).then(|| entry.api_path()));
                tokio::task::consume_budget().await;
            }
        }
        drop(session);
        if pending.is_empty() {
            *complete = Some(table);
        }
        for path in pending {
            if self.upgrade_mount(&path, usize::MAX).await {
                tracing::info!(path, "finished upgrading mount");
            }
        }
        Ok(())
    }
}

/// Finishes upgrades, including those that a former leader or a restored snapshot began.
pub(in crate::vault) async fn watch(vault: Weak<Vault>) {
    let mut complete = None;
    loop {
        tokio::time::sleep(POLL).await;
        let Some(vault) = vault.upgrade() else { return };
        if !vault.serves_clients() {
            complete = None;
        } else if let Err(error) = vault.upgrade_mounts(&mut complete).await {
            tracing::debug!(%error, "failed to look for mounts to upgrade; will retry");
        }
    }
}
