//! Keeps the peer keyring through a rollback of the database, as a restore does. Otherwise a
//! retired key would become valid again.

use std::time::{Duration, Instant};

use super::Stored;
use crate::membership::Keyring;
use crate::vault::members::Members;
use crate::vault::storage::{Committed, PEER_KEYRING, Session};
use crate::vault::{Result, lock};

/// How long a node that hears from no leader waits for the keyring to be stored again. A node of
/// release 0.3.0 that started after the rollback knows only the stored one.
const KEPT_FOR: Duration = Duration::from_secs(10);

/// The newest keyring that this member has used in HA-only mode.
pub(super) struct Live {
    keyring: Keyring,
    rolled_back_at: Option<Instant>,
}

impl Live {
    /// The keyring to use instead of `stored`, if that is older.
    pub(super) fn newer_than(&self, stored: Option<&Keyring>) -> Option<&Keyring> {
        let is_older = stored.is_none_or(|stored| stored.term < self.keyring.term);
        is_older.then_some(&self.keyring)
    }
}

/// Called when this node has stored `keyring`, which a rollback may remove before the next poll.
pub(super) fn note_stored(members: &Members, keyring: &Keyring) {
    if let Some(live) = &mut lock(&members.peer_keyring).live {
        live.keyring = keyring.clone();
    }
}

pub(super) fn note_installed(members: &Members, keyring: Keyring) {
    let storage = &members.storage;
    let live = &mut lock(&members.peer_keyring).live;
    if storage.is_ha_only() && storage.has_joined() && !storage.is_sealed() {
        live.get_or_insert(Live {
            keyring,
            rolled_back_at: None,
        });
    }
}

/// Returns whether the node ignores `stored` because it was rolled back. The active node
/// replaces it.
pub(super) async fn undo(
    members: &Members,
    session: &Session,
    stored: Option<&Stored>,
) -> Result<bool> {
    let keyring = stored.map(|stored| &stored.keyring);
    let is_member = members.storage.is_ha_only() && members.storage.has_joined();
    let has_leader = members
        .storage
        .silence()
        .is_none_or(|silence| silence < KEPT_FOR / 2);
    let membership = members.backend.membership().filter(|_| is_member);
    let in_use = membership.and_then(|it| Keyring::parse(&it.peer_keys()?.keyring).ok());
    let json = {
        let state = &mut lock(&members.peer_keyring).live;
        // A node that started after the rollback has got the current one from a peer.
        if let Some((live, in_use)) = state.as_mut().zip(in_use)
            && live.keyring.term < in_use.term
        {
            live.keyring = in_use;
        }
        let kept = state.as_mut().filter(|_| is_member).and_then(|live| {
            let json = live.newer_than(keyring)?.to_stored();
            // A restore can refuse writes for long, while it builds the table's index.
            live.rolled_back_at.take_if(|_| has_leader);
            // An empty table is being restored: the wait has not begun.
            let since = keyring.map(|_| *live.rolled_back_at.get_or_insert_with(Instant::now));
            since
                .is_none_or(|it| it.elapsed() < KEPT_FOR)
                .then_some(json)
        });
        let Some(json) = kept else {
            // Checked under the lock, so that no key outlives the seal.
            let is_kept = is_member && !members.storage.is_sealed();
            *state = keyring.filter(|_| is_kept).map(|keyring| Live {
                keyring: keyring.clone(),
                rolled_back_at: None,
            });
            return Ok(false);
        };
        json
    };
    if members.storage.is_active() {
        let mut batch = session.batch();
        batch.expect(PEER_KEYRING, stored.map(|stored| &stored.value[..]));
        batch.put(PEER_KEYRING, &json);
        if members.storage.commit(batch).await? == Committed::Applied {
            tracing::info!("the stored raft TLS keyring was rolled back: stored the current one");
        }
    }
    Ok(true)
}
