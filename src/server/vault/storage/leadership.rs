//! This node's role in its cluster, and the events that a change of role causes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use super::Storage;
use crate::physical::{Lag, Leadership};
use crate::vault::events::Event;
use crate::vault::{Request, Result, VaultError, lock};

/// How long an unseal waits for an active node.
pub(crate) const SERVING_WITHIN: Duration = Duration::from_secs(10);
/// Longer than an election.
const CUT_OFF_AFTER: Duration = Duration::from_secs(10);

/// What [`Storage::observe`] saw last.
#[derive(Default)]
pub(super) struct Observed {
    /// The term in which this node is active, and since when.
    active: Option<(u64, SystemTime)>,
    leaderless_since: Option<Instant>,
}

impl Storage {
    /// Announces what has changed since the last call. A task calls it, and so does code that is
    /// about to create state that a late event would clear.
    pub(crate) fn observe(&self) {
        let mut observed = lock(&self.observed);
        let (seen, keys) = (self.backend.leadership().borrow().clone(), self.keys());
        let term = (keys.is_some() && seen.is_leader).then_some(seen.term);
        if observed.active.map(|(term, _)| term) != term {
            if observed.active.take().is_some() {
                self.announce(Event::SteppedDown);
            }
            if let Some(term) = term {
                observed.active = Some((term, crate::clock::now()));
                self.announce(Event::BecameActive);
            }
        }
        let is_leaderless = keys.is_some() && !seen.is_leader && seen.leader.is_none();
        let since = observed.leaderless_since.unwrap_or_else(Instant::now);
        observed.leaderless_since = is_leaderless.then_some(since);
        let epoch = self.backend.local().restore_epoch();
        if self.restore_epoch.load(Ordering::Acquire) != epoch {
            keys.inspect(|keys| keys.caches.store(Arc::default()));
            self.announce(Event::StateReplaced);
            self.restore_epoch.store(epoch, Ordering::Release);
        }
    }

    /// Whether this node is unsealed and leads.
    pub(crate) fn is_active(&self) -> bool {
        !self.is_sealed() && self.backend.leadership().borrow().is_leader
    }

    pub(crate) fn active_since(&self) -> SystemTime {
        self.observe();
        let active = lock(&self.observed).active;
        active.map_or_else(crate::clock::now, |(_, since)| since)
    }

    pub(crate) fn refuse_on_standby(&self, request: &Request) -> Result<()> {
        match (self.is_active(), request.forwarded) {
            (true, _) => Ok(()),
            (false, false) => Err(VaultError::Standby),
            (false, true) => Err(VaultError::NoActiveNode),
        }
    }

    /// Whether this node has not heard from a leader for longer than an election takes.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.silence().is_some_and(|it| CUT_OFF_AFTER <= it)
    }

    /// The time since this node last heard from a leader; `None` on the leader. A non-voter goes on
    /// naming a leader that is gone until it hears from the next.
    pub(crate) fn silence(&self) -> Option<Duration> {
        let leaderless_since = lock(&self.observed).leaderless_since;
        let reported = || self.backend.status().leader_silence;
        let silence = leaderless_since.map(|since| since.elapsed());
        silence.or_else(|| reported().map(Duration::from_millis))
    }

    /// Whether a committed membership excludes this node.
    pub(crate) fn is_removed(&self) -> bool {
        self.backend.leadership().borrow().removed
    }

    /// Whether this node is a current member of a cluster.
    pub(crate) fn has_joined(&self) -> bool {
        self.backend.is_member() && !self.is_removed()
    }

    pub(crate) fn lag(&self) -> Option<Lag> {
        let holds_entries = self.backend.log().is_some();
        let leads = self.backend.leadership().borrow().is_leader;
        let lag = (holds_entries && !leads).then(|| self.backend.status().lag);
        lag.flatten()
    }

    /// Waits up to [`SERVING_WITHIN`] until this node is active or knows the active node.
    pub(crate) async fn wait_until_serving(&self) {
        if !self.has_joined() {
            // The node is unsealed over shared storage, but is not a member.
            return;
        }
        let mut leadership = self.backend.leadership();
        // The node seals again if another cluster's storage has replaced its own.
        let is_sealed = || self.is_sealed();
        // A node that has won the election is not active until it commits an entry.
        let own = self.backend.node_id();
        let follows = |seen: &Leadership| seen.leader.as_ref().is_some_and(|it| it.node_id != own);
        let serving = leadership.wait_for(|seen| seen.is_leader || follows(seen) || is_sealed());
        // A timeout is not an error: the caller reports the current state.
        let _ = tokio::time::timeout(SERVING_WITHIN, serving).await;
    }
}
