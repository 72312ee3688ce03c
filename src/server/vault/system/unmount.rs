//! Disables a mount, which takes several commits.
//!
//! The first one taints the entry. That blocks writes below the mount, so deleted data stays
//! deleted, and from then on the active node completes the removal, whichever node that is.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use crate::logical::Reply;
use crate::vault::controls::quotas;
use crate::vault::mounts::{MountTable, StoredMount, note};
use crate::vault::storage::{
    ATTEMPTS_MAX, Client, Committed, Session, Storage, bounded_count, keys_below,
};
use crate::vault::tasks::{Backoff, Tasks, Wake, When};
use crate::vault::tokens::{Call, Tokens};
use crate::vault::{Response, Result, VaultError, internal, invites_retry};

/// Marks the entry beside `tainted`. Vault also taints a mount that it moves, whose data must stay.
const REMOVAL: &str = "holdfast_removal";
/// A request has this long to complete its own removal.
const RESUMED_AFTER: Duration = Duration::from_secs(2);

pub(super) async fn disable(
    call: &Call,
    table: &MountTable,
    mount: &Arc<StoredMount>,
) -> Result<Reply> {
    let (storage, session, path) = (&call.storage, &call.session, mount.entry.api_path());
    if !mount.entry.is_tainted() && !path.starts_with("auth/") {
        // Fails, with the mount intact, if a secret cannot be revoked.
        call.tokens().revoke_leases_below(session, &path).await?;
        // A lease that was issued during a move has the former path.
        for former in super::remount::former_paths(session, &path).await? {
            call.tokens()
                .revoke_leases_of_moved(session, &former, mount.entry.uuid())
                .await?;
        }
    }
    if !is_being_removed(mount) {
        let mut batch = session.batch();
        table.fence(session, &mut batch, &mount.storage_path)?;
        let marked = mount
            .entry
            .clone()
            .with("tainted", json!(true))
            .with(REMOVAL, json!(true));
        batch.expect(&mount.storage_path, Some(&mount.stored));
        batch.put(&mount.storage_path, &marked.to_json());
        // No request reaches a tainted mount.
        note::reset(session, &mut batch, &mount.entry, None);
        batch.begin_removal();
        if storage.commit_queued(batch).await? == Committed::Conflict {
            return Ok(Reply::Retry);
        }
    }
    let (storage, tokens) = (Arc::clone(storage), Arc::clone(call.tokens()));
    let (client, mount) = (session.client.clone(), Arc::clone(mount));
    Ok(Reply::defer(async move {
        match remove(&storage, &tokens, &client, &mount).await {
            // A repetition could also hit a newer mount at this path.
            Err(error) if invites_retry(&error) => internal(&format!(
                "the mount is disabled, but deleting its data was interrupted: {error}; the \
                 active node will complete that"
            )),
            removed => removed.map(|()| Response::default()),
        }
    }))
}

fn is_being_removed(mount: &StoredMount) -> bool {
    mount.entry.is_tainted() && mount.entry.has_flag(REMOVAL)
}

/// Removes `mount` with its data and tokens, if it is tainted.
async fn remove(
    storage: &Storage,
    tokens: &Tokens,
    client: &Client,
    mount: &StoredMount,
) -> Result<()> {
    let (path, uuid) = (mount.entry.api_path(), mount.entry.uuid());
    for _ in 0..ATTEMPTS_MAX {
        if let Some(turn) = &client.turn {
            turn.wait().await;
        }
        let session = storage.session().await?.for_client(client);
        let table = MountTable::read(&session).await?;
        let is_meant = |it: &&Arc<StoredMount>| it.entry.uuid() == uuid && it.entry.is_tainted();
        let Some(mount) = table.at(&path).filter(is_meant) else {
            return Ok(());
        };
        tokens.revoke_leases_below(&session, &path).await?;
        delete_data(storage, &session, mount).await?;
        let mut batch = session.batch();
        table.fence(&session, &mut batch, &mount.storage_path)?;
        batch.expect(&mount.storage_path, Some(&mount.stored));
        batch.delete(&mount.storage_path);
        quotas::follow_mount(&session, &mut batch, &path, None).await?;
        if storage.commit_queued(batch).await? == Committed::Applied {
            return Ok(());
        }
    }
    internal("the mount is disabled, and the active node will complete its removal")
}

async fn delete_data(storage: &Storage, session: &Session, mount: &StoredMount) -> Result<()> {
    let mut keys = keys_below(session, mount.entry.data_prefix()).await?;
    let [lockouts, _] = mount.entry.lockout_folders();
    keys.append(&mut keys_below(session, lockouts).await?);
    let mut rest = keys.as_slice();
    while !rest.is_empty() {
        let (some, later) = rest.split_at(bounded_count(rest));
        rest = later;
        let mut batch = session.batch();
        batch.expect(&mount.storage_path, Some(&mount.stored));
        some.iter().for_each(|key| batch.delete(key));
        batch.begin_removal();
        // A conflict means a concurrent deletion or a restore; the final commit detects both.
        if storage.commit(batch).await? == Committed::Conflict {
            break;
        }
    }
    Ok(())
}

/// What the active node has seen of the removals.
#[derive(Default)]
struct Removals {
    /// The last table without any.
    clean: Option<Arc<MountTable>>,
    /// The removals that the previous step found.
    seen: Vec<Arc<StoredMount>>,
    backoff: Backoff,
}

/// Completes the removals that a former leader, or a request that failed, has left behind.
pub(crate) fn start(storage: &Arc<Storage>, tokens: &Arc<Tokens>, tasks: &Tasks) {
    let (task, tokens) = (
        (
            "mount removals",
            When::ServingClients,
            Wake::Every(RESUMED_AFTER),
        ),
        Arc::downgrade(tokens),
    );
    tasks.spawn(task, storage, move |storage, removals| {
        let tokens = tokens.upgrade();
        Box::pin(
            async move { resume(storage, &*tokens.ok_or(VaultError::Sealed)?, removals).await },
        )
    });
}

async fn resume(storage: &Storage, tokens: &Tokens, removals: &mut Removals) -> Result<()> {
    let table = MountTable::read(&storage.local_session().await?).await?;
    if removals.backoff.is_waiting()
        || removals
            .clean
            .as_ref()
            .is_some_and(|it| Arc::ptr_eq(it, &table))
    {
        return Ok(());
    }
    let is_begun = |it: &&Arc<StoredMount>| is_being_removed(it);
    let earlier = std::mem::replace(
        &mut removals.seen,
        table.all().filter(is_begun).cloned().collect(),
    );
    removals.clean = removals.seen.is_empty().then_some(table);
    for mount in earlier.iter().filter(|it| {
        removals
            .seen
            .iter()
            .any(|now| now.entry.uuid() == it.entry.uuid())
    }) {
        let path = mount.entry.api_path();
        match remove(storage, tokens, &Client::default(), mount).await {
            Ok(()) => tracing::info!(path, "finished removing a disabled mount"),
            Err(error) => {
                tracing::warn!(%error, path, "failed to remove a disabled mount; will retry");
                removals.backoff.begin_wait();
            }
        }
    }
    Ok(())
}
