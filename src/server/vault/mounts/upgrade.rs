//! Drives a backend's [`Upgrade`] on the active node.

use std::sync::Arc;

use super::legacy_tables::convert_legacy_tables;
use super::mount_storage::MountStorage;
use super::{MountEntry, MountTable};
use crate::logical::{Class, Upgrade, UpgradeHook, bad};
use crate::vault::storage::{Batch, Session, Storage};
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use crate::vault::{Response, Result, uuid};

/// At least what the barrier adds to a value.
const ENVELOPE_BYTES: usize = 40;

impl MountEntry {
    pub(crate) fn upgrade(&self) -> Option<Upgrade> {
        match &self.backend()?.class {
            Class::Secrets(engine) if !self.is_tainted() => engine.upgrade,
            _ => None,
        }
    }
}

/// Checks that `tuned`, whose version was raised, can be upgraded. Returns the entry to store.
pub(crate) async fn check_upgrade(
    storage: &Storage,
    session: &Session,
    mut tuned: MountEntry,
) -> Result<MountEntry> {
    let Some(upgrade) = tuned.upgrade() else {
        return bad(format!("mount type {:?} has no version 2", tuned.kind()));
    };
    storage.require_upgraded_cluster("KV version 2")?;
    if tuned.backend_uuid().is_empty() {
        tuned = tuned.with("backend_aware_uuid", uuid().into());
    }
    run_upgrade_hook(
        storage,
        upgrade.check,
        session,
        &tuned,
        &mut session.batch(),
    )
    .await?;
    Ok(tuned)
}

/// Finishes a small mount before the client gets the response. The task does the rest.
pub(crate) async fn start_upgrade(storage: &Storage, path: &str) -> Response {
    const STEPS_MAX: usize = 5;
    upgrade_mount(storage, path, STEPS_MAX).await;
    let warning = "Upgrading mount from version 1 to version 2. This mount will be unavailable \
                   for a brief period and will resume service shortly.";
    Response {
        warnings: vec![warning.to_owned()],
        ..Response::default()
    }
}

/// Runs `hook` on the storage of `mount` and adds its writes to `batch`.
pub(crate) async fn run_upgrade_hook(
    storage: &Storage,
    hook: UpgradeHook,
    session: &Session,
    mount: &MountEntry,
    batch: &mut Batch<'_>,
) -> Result<()> {
    let entries = MountStorage::of(Arc::new(session.clone()), mount);
    hook(
        entries.clone(),
        storage.entry_bytes_max().saturating_sub(ENVELOPE_BYTES),
    )
    .await?;
    entries.drain_into(batch);
    Ok(())
}

/// Commits one step for the mount at `path`. Returns whether it had nothing left to do.
async fn upgrade_step(storage: &Storage, session: &Session, path: &str) -> Result<bool> {
    let table = MountTable::read(session).await?;
    let mount = table.at(path);
    let Some((mount, upgrade)) = mount.zip(mount.and_then(|mount| mount.entry.upgrade())) else {
        return Ok(true);
    };
    let mut batch = session.batch();
    run_upgrade_hook(storage, upgrade.step, session, &mount.entry, &mut batch).await?;
    if batch.is_empty() {
        return Ok(true);
    }
    batch.expect(&mount.storage_path, Some(&mount.stored));
    storage.commit(batch).await?;
    Ok(false)
}

/// Commits up to `steps_max` steps. Returns whether the upgrade is complete.
async fn upgrade_mount(storage: &Storage, path: &str, steps_max: usize) -> bool {
    for _ in 0..steps_max {
        match async { upgrade_step(storage, &storage.session().await?, path).await }.await {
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
async fn upgrade_mounts(storage: &Storage, complete: &mut Option<Arc<MountTable>>) -> Result<()> {
    if let Some(table) = complete {
        let local = storage.local_session().await?;
        if table.is_current(&local).await? {
            return Ok(());
        }
    }
    let session = storage.session().await?;
    let table = MountTable::read(&session).await?;
    if table.is_legacy {
        return convert_legacy_tables(storage, &session).await;
    }
    let changed = complete.as_ref().and_then(|old| table.changed_since(old));
    let mut pending = Vec::new();
    for mount in changed.unwrap_or_else(|| table.all().collect()) {
        let entry = &mount.entry;
        if let Some(upgrade) = entry.upgrade() {
            let mut trial = session.batch();
            let tried = run_upgrade_hook(storage, upgrade.step, &session, entry, &mut trial).await;
            pending.extend((tried.is_err() || !trial.is_empty()).then(|| entry.api_path()));
            tokio::task::consume_budget().await;
        }
    }
    drop(session);
    if pending.is_empty() {
        *complete = Some(table);
    }
    for path in pending {
        if upgrade_mount(storage, &path, usize::MAX).await {
            tracing::info!(path, "finished upgrading mount");
        }
    }
    Ok(())
}

/// Converts Vault's mount tables, and finishes the upgrades that a former leader or a restored
/// snapshot began.
pub(crate) fn start(storage: &Arc<Storage>, tasks: &Tasks) {
    let task = ("mount upgrades", When::ServingClients, Wake::Every(TICK));
    tasks.spawn(task, storage, |storage, complete| {
        Box::pin(upgrade_mounts(storage, complete))
    });
}
