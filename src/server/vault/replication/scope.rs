//! Which storage entries are replicated, their digest, and who may write them.

use std::collections::HashMap;

use super::access::DISABLED;
use super::failed;
use super::history::{HEAD, TIMELINES};
use super::state::{IDENTITY, Point, Role, new_fence, to_json};
use crate::logical::bad;
use crate::physical::feed::DR_STATE_PATH;
use crate::physical::{EntryIterator, PhysicalError, RestoreEntries};
use crate::types::{Operation, Pair, Precondition, Transaction};
use crate::vault::lifecycle::seal_state::Unsealed;
use crate::vault::mounts::mount_paths::keys_below;
use crate::vault::storage::Session;
use crate::vault::{Vault, VaultError};

/// Prefixes of the names directly below `core/` that each cluster keeps for itself.
/// Both sides must agree on them, so a change needs a new protocol version.
const LOCAL: [&str; 12] = [
    "cluster/",
    "dr/",
    "hsm/",
    "keyring",
    "leader/",
    "migration",
    "raft/",
    "recovery-",
    "root-key",
    "seal",
    "shamir-kek",
    "upgrade/",
];
const NEEDS_RAFT: &str = "DR replication requires raft storage";

pub(super) fn is_local(key: &str) -> bool {
    key.strip_prefix("core/")
        .is_some_and(|name| LOCAL.iter().any(|local| name.starts_with(local)))
}

pub(super) fn key_of(operation: &Operation) -> &str {
    let (Operation::Put { key, .. } | Operation::Delete { key }) = operation;
    key
}

pub(super) async fn local_entries(session: &Session) -> Result<Vec<Pair>, VaultError> {
    let mut entries = Vec::new();
    for name in session.reader.list("core/").await? {
        let keys = match format!("core/{name}") {
            key if !is_local(&key) => continue,
            folder if folder.ends_with('/') => keys_below(session, folder).await?,
            key => vec![key],
        };
        for key in keys {
            entries.extend(
                session
                    .stored(&key)
                    .await?
                    .map(|value| Pair::new(&key, &value)),
            );
        }
    }
    Ok(entries)
}

pub(super) fn replicated_entries(session: &Session) -> Result<EntryIterator, VaultError> {
    let entries = session.reader.entries().ok_or_else(|| failed(NEEDS_RAFT))?;
    Ok(Box::new(entries.filter(|pair| !is_local(pair.key()))))
}

/// One entry's term in `Reader::digest`.
pub(super) fn hash(pair: &Pair) -> u128 {
    xxhash_rust::xxh3::xxh3_128(pair.as_bytes())
}

/// The session's index and the digest of its replicated entries, without reading them.
pub(super) async fn point_of(session: &Session) -> Result<Point, VaultError> {
    let all = session.reader.digest().ok_or_else(|| failed(NEEDS_RAFT))?;
    let local = local_entries(session).await?;
    Ok(Point {
        index: session.reader.applied_index(),
        digest: local.iter().map(hash).fold(all, u128::wrapping_sub),
    })
}

/// The digest that a session's replicated entries would have after some operations.
pub(super) struct Forecast {
    pub(super) digest: u128,
    written: HashMap<String, u128>,
}

impl Forecast {
    pub(super) fn from(digest: u128) -> Self {
        Self {
            digest,
            written: HashMap::new(),
        }
    }

    pub(super) async fn apply(
        &mut self,
        session: &Session,
        operation: &Operation,
    ) -> Result<(), VaultError> {
        let key = key_of(operation);
        let after = match operation {
            Operation::Put { value, .. } => hash(&Pair::new(key, value)),
            Operation::Delete { .. } => 0,
        };
        let before = match self.written.insert(key.to_owned(), after) {
            Some(before) => before,
            None => session
                .stored(key)
                .await?
                .map_or(0, |value| hash(&Pair::new(key, &value))),
        };
        self.digest = self.digest.wrapping_sub(before).wrapping_add(after);
        Ok(())
    }
}

/// An archive never brings a DR role or credentials with it.
pub(in crate::vault) fn without_dr_state(entries: RestoreEntries) -> RestoreEntries {
    Box::new(entries.filter(|entry| !matches!(entry, Ok((key, _)) if key.starts_with("core/dr/"))))
}

impl Vault {
    /// Checks every write except replication's own. The caller commits while holding the guard.
    pub(in crate::vault) async fn fence_for_dr(
        &self,
        transaction: &mut Transaction,
    ) -> Result<Option<tokio::sync::MutexGuard<'_, ()>>, PhysicalError> {
        if self.dr_role() == Role::Disabled {
            return Ok(None);
        }
        let held = self.unsealed.load_full().ok_or(PhysicalError::NotRunning)?;
        let (path, stored) = &held.fence;
        if !transaction
            .preconditions
            .iter()
            .any(|known| known.key == *path)
        {
            transaction.preconditions.push(Precondition {
                key: (*path).to_owned(),
                expected: Some(stored.to_vec()),
            });
        }
        if !held.dr_role.is_secondary() {
            return Ok(None);
        }
        if !transaction.operations.iter().map(key_of).all(is_local) {
            return Err(PhysicalError::Unavailable {
                reason: DISABLED.to_owned(),
            });
        }
        Ok(Some(self.replication.turn.lock().await))
    }

    /// The DR state to keep through a restore, encrypted for the archive's keys.
    /// `restored` is `None` if this node cannot open the archive.
    pub(in crate::vault) async fn dr_state_after_restore(
        &self,
        restored: Option<&Unsealed>,
        is_dry_run: bool,
    ) -> Result<Vec<(String, Vec<u8>)>, VaultError> {
        let _turn = self.replication.turn.lock().await;
        let session = self.session().await?;
        let restored = match (session.unsealed.dr_role, restored) {
            (Role::Disabled, _) => return Ok(Vec::new()),
            (Role::Primary, Some(restored)) => restored,
            (Role::Primary, None) => {
                return bad(
                    "refused to restore another cluster's snapshot on a DR primary: disable replication first",
                );
            }
            _ => return bad(DISABLED),
        };
        if is_dry_run {
            return Ok(Vec::new());
        }
        let head = to_json(&self.replication.history.head_after_restore(self).await?);
        let mut entries = vec![(HEAD.to_owned(), restored.barrier.encrypt(HEAD, &head))];
        let session = self.session().await?;
        for path in [IDENTITY, DR_STATE_PATH, TIMELINES] {
            let json = session.value(path).await?;
            entries
                .extend(json.map(|json| (path.to_owned(), restored.barrier.encrypt(path, &json))));
        }
        // Rewritten, so that a write fenced by an earlier change of role stays fenced.
        entries.extend(new_fence(&restored.barrier, restored.barrier.keyring()));
        Ok(entries)
    }
}
