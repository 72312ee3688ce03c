//! What a node tells its application about itself.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::members::{Member, Suffrage};
use crate::machine::StateMachine;
use crate::raft;
use crate::requests::Client;

/// How often a subscription looks at the indexes. The Raft loop publishes them as often.
pub(super) const INTERVAL: Duration = Duration::from_millis(50);

/// What a node does in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub enum Role {
    /// It belongs to no cluster yet, is repairing its log, or has stopped.
    Stopped,
    /// It follows a leader, or waits for one. A non-voter always does.
    Follower,
    /// It asks for votes.
    Candidate,
    /// It leads, and has committed an entry of its term.
    Leader,
}

/// A node's view of its cluster. It may be out of date, so use [`Node::read`](crate::Node::read) or
/// a command for anything that must be certain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Status {
    /// This node's role.
    pub role: Role,
    /// The leader's name, if this node knows one.
    pub leader: Option<String>,
    /// The election term.
    pub term: u64,
    /// The end of this node's log.
    pub last_index: u64,
    /// The last entry of that log that it knows to be committed.
    pub commit_index: u64,
    /// The last entry that its state machine has applied.
    pub applied_index: u64,
    /// The last entry of its newest snapshot, or 0.
    pub snapshot_index: u64,
    /// The members by name, according to its log.
    pub members: Vec<Member>,
    /// By name: how many committed entries this node has yet to apply, and on the leader, how many
    /// each other member has yet to store.
    pub lag: BTreeMap<String, u64>,
}

impl Status {
    pub(super) fn of<M: StateMachine>(client: &Client<M>) -> Self {
        // A bootstrap first runs Raft without a network, and then stops it again.
        let (context, is_running) = (
            &client.context,
            client.running().is_ok_and(|it| it.network.is_some()),
        );
        let (core, applied) = (context.monitor.status.newest().0, context.board.applied());
        let members = members(client, &core);
        let committed = core.commit_index.max(applied);
        let behind = |(id, peer): (_, &raft::PeerStatus)| {
            let name = core.membership.members.get(id)?.name.clone();
            Some((name, core.commit_index.0.saturating_sub(peer.match_index.0)))
        };
        let mut lag = BTreeMap::from_iter(core.peers.iter().filter_map(behind));
        let own = context.directory.identity.name.clone();
        lag.insert(own, committed.max(core.leader_commit).0 - applied.0);
        Self {
            role: match core.role {
                _ if !is_running => Role::Stopped,
                raft::Role::Follower => Role::Follower,
                raft::Role::Leader if core.ready => Role::Leader,
                _ => Role::Candidate,
            },
            leader: members
                .iter()
                .find(|it| it.is_leader)
                .map(|it| it.name.clone()),
            term: core.term.0,
            last_index: core.last_index.max(applied).0,
            commit_index: committed.0,
            applied_index: applied.0,
            snapshot_index: context.snapshots.newest_index().0,
            members,
            lag,
        }
    }
}

pub(super) fn members<M: StateMachine>(client: &Client<M>, core: &raft::Status) -> Vec<Member> {
    let running = client.running().ok();
    let hello = |id, it| running.as_ref()?.session.peers.hello_of(id, it);
    let mut members = Vec::from_iter(core.membership.members.iter().map(|(&id, it)| Member {
        name: it.name.clone(),
        address: it.address.clone(),
        api_address: hello(id, it).map(|hello| hello.api_address.clone()),
        suffrage: match core.membership.is_voter(id) {
            true => Suffrage::Voter,
            false => Suffrage::NonVoter,
        },
        is_leader: core.leader == Some(id),
    }));
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}
