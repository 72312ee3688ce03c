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
use crate::types::Millis;

/// How old the published status may be while only its indexes change.
const INTERVAL: Millis = Millis(50);

pub struct Publisher {
    pub removal: Removal,
    pub transitions: TransitionLog,
    /// A forced membership that the log has not committed yet.
    forced: Option<Forced>,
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
            last: None,
            was_member: false,
        }
    }

    pub fn publish<M: StateMachine>(&mut self, session: &Session<M>, status: Status, now: Millis) {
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

    /// Blocks on the disk, but only once for a recovery and once for a removal.
    fn persist(&mut self, directory: &Directory, status: &Status) -> Result<(), String> {
        if let Some(forced) =
            (self.forced).take_if(|it| it.since < status.committed_membership_index)
        {
            (forced.forget)()?;
        }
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
