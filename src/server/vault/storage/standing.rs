//! Whether a DR primary is still the cluster that acts outside its log.
//!
//! A secondary may have been promoted while its primary was down or without a leader. After such a
//! gap the primary waits until each secondary has polled, or has announced its promotion.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::dr::Role;
use super::{Session, Storage};
use crate::physical::feed::DR_STATE_PATH;
use crate::vault::{Result, lock};

/// Longer than an election, and than the pauses between the calls of [`Storage::note_standing`].
const GAP_MIN: Duration = Duration::from_secs(5);
/// A secondary that is down must not stop its primary. A promoted one announces itself sooner.
const WAIT_MAX: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(50);

/// The time for which this node has known an active node without a gap.
pub(super) struct Standing {
    since: Instant,
    until: Instant,
    /// The secondaries that have polled this node in that time.
    followers: BTreeSet<String>,
}

/// The part of the DR state that decides.
#[derive(Deserialize)]
struct State {
    role: Role,
    source: Option<Source>,
}

#[derive(Deserialize)]
struct Source {
    successor: Option<IgnoredAny>,
    secondaries: BTreeMap<String, Registration>,
}

#[derive(Deserialize)]
struct Registration {
    /// `None` once a secondary has used its activation token.
    expires_ms: Option<u64>,
}

/// Whether a cluster with this DR state is the one that serves its data's clients.
pub(crate) fn is_in_charge(state: &[u8]) -> bool {
    serde_json::from_slice(state).is_ok_and(|State { role, source }| {
        !role.is_secondary() && source.is_none_or(|it| it.successor.is_none())
    })
}

impl Storage {
    /// Called several times a second while the node is unsealed, and with each poll of a secondary.
    pub(crate) fn note_standing(&self, follower: Option<&str>) {
        if !self.is_active() && self.silence().is_none_or(|it| GAP_MIN / 2 < it) {
            return;
        }
        let (mut standing, now) = (lock(&self.standing), Instant::now());
        standing.take_if(|it| GAP_MIN < now - it.until);
        let standing = standing.get_or_insert_with(|| Standing {
            since: now,
            until: now,
            followers: BTreeSet::new(),
        });
        standing.until = now;
        standing.followers.extend(follower.map(str::to_owned));
    }

    /// As [`is_in_charge`], once the secondaries have been heard or have had their time.
    pub(super) async fn confirm_in_charge(&self, session: &Session) -> Result<bool> {
        let (begun, mut newer) = (Instant::now(), None);
        loop {
            let Some(state) = newer
                .as_ref()
                .unwrap_or(session)
                .value(DR_STATE_PATH)
                .await?
            else {
                return Ok(true);
            };
            if !is_in_charge(&state) {
                return Ok(false);
            }
            let source = serde_json::from_slice(&state)
                .ok()
                .and_then(|it: State| it.source);
            if WAIT_MAX <= begun.elapsed() || source.is_none_or(|it| self.has_heard_from(&it)) {
                return Ok(true);
            }
            tokio::time::sleep(POLL).await;
            newer = Some(self.local_session().await?);
        }
    }

    fn has_heard_from(&self, source: &Source) -> bool {
        let standing = lock(&self.standing);
        let standing = standing.as_ref().filter(|it| it.until.elapsed() < GAP_MIN);
        source.secondaries.iter().all(|(id, known)| {
            let is_heard =
                |it: &Standing| WAIT_MAX <= it.since.elapsed() || it.followers.contains(id);
            known.expires_ms.is_some() || standing.is_some_and(is_heard)
        })
    }
}
