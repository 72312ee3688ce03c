//! Which storage entries are replicated, their digest, and who may write them.

use std::collections::HashMap;

use super::history::{HEAD, TIMELINES};
use super::state::{IDENTITY, Point, new_fence, to_json};
use super::{Replication, failed};
use crate::logical::bad;
use crate::physical::feed::DR_STATE_PATH;
use crate::physical::{RestoreEntries, Scanned};
use crate::types::{Operation, Pair};
use crate::vault::Result;
use crate::vault::storage::dr::{DISABLED, Role, is_local, key_of};
use crate::vault::storage::{Session, Unsealed, keys_below};

const NEEDS_RAFT: &str = "DR replication requires raft storage";

pub(super) async fn local_entries(session: &Session) -> Result<Vec<Pair>> {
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

pub(super) fn replicated_entries(session: &Session) -> Result<Scanned<Pair>> {
    let entries = session
        .reader
        .try_entries()
        .ok_or_else(|| failed(NEEDS_RAFT))?;
    Ok(Box::new(entries.filter(|it| {
        !it.as_ref().is_ok_and(|pair| is_local(pair.key()))
    })))
}

/// One entry's term in `Reader::digest`.
pub(super) fn hash(pair: &Pair) -> u128 {
    xxhash_rust::xxh3::xxh3_128(pair.as_bytes())
}

/// The session's index and the digest of its replicated entries, without reading them.
pub(super) async fn point_of(session: &Session) -> Result<Point> {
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

    pub(super) async fn apply(&mut self, session: &Session, operation: &Operation) -> Result<()> {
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
pub(crate) fn without_dr_state(entries: RestoreEntries) -> RestoreEntries {
    Box::new(entries.filter(|entry| !matches!(entry, Ok((key, _)) if key.starts_with("core/dr/"))))
}

impl Replication {
    /// The DR state to keep through a restore, encrypted for the archive's keys.
    /// `restored` is `None` if this node cannot open the archive.
    pub(crate) async fn dr_state_after_restore(
        &self,
        restored: Option<&Unsealed>,
        is_dry_run: bool,
    ) -> Result<Vec<(String, Vec<u8>)>> {
        let _turn = self.storage.dr_turn().await;
        let session = self.storage.session().await?;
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
        let head = to_json(&self.history.head_after_restore(&self.storage).await?);
        let mut entries = vec![(HEAD.to_owned(), restored.barrier.encrypt(HEAD, &head))];
        let session = self.storage.session().await?;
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
