//! A storage migration marks its source, with the entry that OpenBao uses, and its destination
//! until the copy is complete. No server opens marked storage.

use serde::Deserialize;

use crate::physical::parts::Lifecycle;
use crate::physical::{Backend, RaftRole, Reader, ServerInfo};
use crate::vault::VaultError;

/// The key of the migration marker, which is unencrypted JSON.
pub const MIGRATION: &str = "core/migration";

/// The marker's fields that a server reads.
#[derive(Deserialize)]
struct Mark {
    start: String,
    /// Present only in the destination.
    copy: Option<Copy>,
}

#[derive(Deserialize)]
struct Copy {
    source: String,
    copied: u64,
}

/// Rejects the source and the destination of a migration. A node that joins a migrated cluster also
/// sees the marker while it replays the log, and may continue.
///
/// # Errors
/// `Internal` with the remedy, or a storage error.
pub async fn refuse_migrating(backend: &dyn Backend) -> Result<(), VaultError> {
    let is_replicated = backend.raft_role() == RaftRole::Storage;
    let others = (backend.servers().1).into_iter().filter(|_| is_replicated);
    refuse_marked(&*backend.local(), &backend.node_id(), others).await
}

/// As [`refuse_migrating`].
pub(super) async fn refuse_own_migration(backend: &dyn Lifecycle) -> Result<(), VaultError> {
    let is_replicated = backend.log().is_some();
    let others = (backend.servers().1).into_iter().filter(|_| is_replicated);
    refuse_marked(&*backend.local(), &backend.node_id(), others).await
}

async fn refuse_marked(
    view: &dyn Reader,
    own: &str,
    mut replicas: impl Iterator<Item = ServerInfo>,
) -> Result<(), VaultError> {
    let is_alone = replicas.all(|server| server.node_id == own);
    let Some(stored) = view.value(MIGRATION).await?.filter(|_| is_alone) else {
        return Ok(());
    };
    let text = match serde_json::from_slice(&stored) {
        Err(_) => format!("{MIGRATION} in storage is not a valid migration marker"),
        Ok(Mark {
            start,
            copy: Some(Copy { source, copied }),
        }) => format!(
            "this storage is an unfinished copy of {source} (started {start}, {copied} keys so \
             far): run `holdfast operator migrate` again, or empty it"
        ),
        Ok(Mark { start, copy: None }) => format!(
            "storage migration in progress (started: {start}): servers cannot use the source \
             until it completes. If it was abandoned, `holdfast operator migrate -reset` \
             releases the lock"
        ),
    };
    Err(VaultError::Internal(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::physical::in_memory::InMemory;
    use crate::physical::{JoinRequest, Physical};
    use crate::types::{Operation, Transaction};

    #[tokio::test]
    async fn half_a_copy_is_refused_and_who_receives_it_from_others_is_not() {
        let backend = InMemory::new("n1");
        backend.bootstrap([1; 16]).await.unwrap();
        let mark = br#"{"start":"2026-12-01T10:00:00Z","copy":{"source":"a","copied":3}}"#;
        let write = Transaction {
            preconditions: Vec::new(),
            operations: vec![Operation::Put {
                key: MIGRATION.into(),
                value: mark.to_vec(),
            }],
        };
        backend.commit(write).await.unwrap();
        let refused = refuse_migrating(backend.as_ref()).await.unwrap_err();
        assert!(refused.to_string().contains("unfinished copy of a"));
        let other = JoinRequest {
            node_id: "n2".into(),
            cluster_address: "n2:8201".into(),
            incarnation: 1,
            non_voter: false,
        };
        backend.admit(other).await.unwrap();
        refuse_migrating(backend.as_ref()).await.unwrap();
    }
}
