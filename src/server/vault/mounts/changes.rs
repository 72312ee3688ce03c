//! Records which mounts changed last, so that a node rereads only those.
//!
//! The record names the `sys/` entry that it was written with. OpenBao and version 0.1.0 do
//! not maintain it; after their changes it does not match and the node reads every mount.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::vault::VaultError;
use crate::vault::storage::{Batch, Session};

const PATH: &str = "core/mount-changes";
const RECENT_MAX: usize = 32;

/// The changes that led to one state of the mount tables. A state is identified by the hash
/// of the `sys/` entry's ciphertext, which has a random nonce.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Changes {
    state: u128,
    /// The state before each change and the storage path of its mount, newest first.
    recent: VecDeque<(u128, String)>,
}

impl Changes {
    /// `fence` is the stored `sys/` entry in the session's view.
    pub(super) async fn read(session: &Session, fence: &[u8]) -> Result<Self, VaultError> {
        let state = xxh3_128(fence);
        let stored = session.stored(PATH).await?;
        let recent = stored
            .and_then(|stored| session.decrypt(PATH, &stored).ok())
            .and_then(|json| serde_json::from_slice::<Self>(&json).ok())
            .filter(|changes| changes.state == state)
            .map(|changes| changes.recent)
            .unwrap_or_default();
        Ok(Self { state, recent })
    }

    /// The storage paths that changed after `earlier`; `None` if the record does not reach it.
    pub(super) fn since(&self, earlier: &Self) -> Option<Vec<&str>> {
        let mut states = self.recent.iter().map(|(state, _)| *state);
        let count = match self.state == earlier.state {
            true => 0,
            false => states.position(|state| state == earlier.state)? + 1,
        };
        let changes = self.recent.iter().take(count);
        Some(changes.map(|(_, path)| path.as_str()).collect())
    }

    /// Records that `batch` changes the mount at `storage_path` and stores `fence`.
    pub(super) fn put_next(&self, batch: &mut Batch<'_>, fence: &[u8], storage_path: &str) {
        let mut recent = self.recent.clone();
        recent.push_front((self.state, storage_path.to_owned()));
        recent.truncate(RECENT_MAX);
        let state = xxh3_128(fence);
        let json = serde_json::to_vec(&Self { state, recent }).expect("plain fields always encode");
        batch.put(PATH, &json);
    }
}
