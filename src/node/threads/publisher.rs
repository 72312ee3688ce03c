//! Passes changes of the core's status to the monitor, the transport and the data directory.

use std::sync::Arc;

use holdfast_formats::error::chain;

use super::removal::Removal;
use crate::directory::Directory;
use crate::directory::survivors::Forced;
use crate::machine::StateMachine;
use crate::monitor::Monitor;
use crate::monitor::status::{Leadership, PeerInfo};
use crate::monitor::transitions::{self, TransitionLog};
use crate::raft::{Role, Status};
use crate::session::Session;
use crate::types::{LogIndex, Millis};

/// How old the published status may be while only its indexes change.
const INTERVAL: Millis = Millis(50);

pub struct Publisher {
    pub removal: Removal,
    pub transitions: TransitionLog,
    /// A forced membership whose commit is not durable yet.
    forced: Option<Forced>,
    /// The end of the log when the forced membership was committed.
    end_at_commit: Option<LogIndex>,
    /// The last published status and its time. `None` makes the next one count as changed.
    pub last: Option<(Arc<Status>, Millis)>,
    /// A membership has included this node since the start.
    was_member: bool,
}

impl Publisher {
    pub fn new(monitor: &Monitor, removal: Removal, forced: Option<Forced>) -> Self {
        Self {
            removal,
            transitions: TransitionLog::new(Arc::clone(&monitor.timeline)),
            forced,
            end_at_commit: None,
            last: None,
            was_member: false,
        }
    }

    pub fn publish<M: StateMachine>(&mut self, session: &Session<M>, status: Status, now: Millis) {
        if let Err(reason) = self.end_recovery(&status) {
            session.fail(&reason);
        }
        let urgent = |it: &Status| {
            let memberships = (it.membership_index, it.committed_membership_index);
            (
                it.role,
                it.term,
                it.leader,
                it.ready,
                it.removed,
                memberships,
            )
        };
        let mut has_changed = true;
        if let Some((last, at)) = &self.last {
            assert!(last.term <= status.term);
            assert!(last.commit_index <= status.commit_index);
            has_changed = urgent(last) != urgent(&status);
            if !has_changed && now.0.saturating_sub(at.0) < INTERVAL.0 {
                return;
            }
        }
        let status = Arc::new(status);
        // First, because a subscriber that learns of a new leader looks up its address here.
        session.monitor.status.publish(Arc::clone(&status), now);
        if has_changed {
            self.announce(session, &status);
        }
        self.last = Some((status, now));
    }

    fn announce<M: StateMachine>(&mut self, session: &Session<M>, status: &Arc<Status>) {
        // A joining node has no names to log until the entry that adds it arrives.
        self.was_member |= status.membership.members.contains_key(&session.id());
        if self.was_member {
            self.transitions.observe(session.id(), status);
        }
        let (peers, committed) = (&session.peers, &status.committed_membership);
        peers.set_committed(status.committed_membership_index, committed);
        if let Err(reason) = self.persist(&session.directory, status) {
            session.fail(&reason);
        }
        let leader = status.leader.and_then(|id| {
            let member = status.membership.members.get(&id)?;
            Some(PeerInfo {
                node_id: member.name.clone(),
                cluster_address: member.address.clone(),
                api_address: (peers.hello(id).map(|it| it.api_address.clone())).unwrap_or_default(),
            })
        });
        let next = Leadership {
            is_leader: status.role == Role::Leader && status.ready,
            term: status.term.0,
            leader,
            removed: self.removal.is_removed,
        };
        (session.monitor.leadership).send_if_modified(|it| std::mem::replace(it, next) != *it);
    }

    /// Forgets a forced membership, which blocks on the disk once. The log records a commit only
    /// with its next write, and a restart before that would dial the excluded members.
    fn end_recovery(&mut self, status: &Status) -> Result<(), String> {
        let ended = self.forced.take_if(|it| {
            it.since < status.committed_membership_index
                && *self.end_at_commit.get_or_insert(status.last_index) < status.durable_index
        });
        ended.map_or(Ok(()), |it| (it.forget)())
    }

    /// Records a removal, which blocks on the disk once.
    fn persist(&mut self, directory: &Directory, status: &Status) -> Result<(), String> {
        let Some(index) = self.removal.observe(status) else {
            return Ok(());
        };
        let message = "this node was removed from the cluster by a committed membership";
        tracing::warn!(index = index.0, "{message}: {}", directory.advice.removed);
        let marked = (directory.identity).mark_removed(&*directory.disk, &directory.path, index);
        marked.map_err(|error| chain(&error))
    }

    pub fn stop(&self, monitor: &Monitor, status: &Status, reason: &str) {
        transitions::log_stop(status, reason);
        (monitor.leadership)
            .send_modify(|it| (it.is_leader, it.leader, it.term) = (false, None, status.term.0));
        monitor.status.stopped();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::raft::Recovered;
    use crate::tests::{owners, session};
    use crate::types::{Incarnation, Term};

    #[test]
    fn forced_membership_is_kept_until_its_commit_is_durable() {
        let session = session(owners(&crate::disk::MemoryDisk::new()));
        let is_forgotten = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&is_forgotten);
        let forced = Forced {
            membership: Arc::default(),
            since: LogIndex(4),
            term: Term(1),
            forget: Arc::new(move || {
                flag.store(true, Ordering::Relaxed);
                Ok(())
            }),
        };
        let own = (session.id(), Incarnation(1));
        let removal = Removal::recover(own, LogIndex(0), &Recovered::default());
        let mut publisher = Publisher::new(&session.monitor, removal, Some(forced));
        for (committed, last, durable) in [(1, 5, 5), (5, 6, 5), (5, 7, 6), (5, 7, 7)] {
            let status = Status {
                committed_membership_index: LogIndex(committed),
                last_index: LogIndex(last),
                durable_index: LogIndex(durable),
                ..Status::default()
            };
            publisher.publish(&session, status, Millis(0));
            assert_eq!(is_forgotten.load(Ordering::Relaxed), durable == 7);
        }
    }
}
