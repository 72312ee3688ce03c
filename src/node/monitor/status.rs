//! The core's status, as other threads see it.

use std::sync::Arc;

use crate::raft::{Role, Status};
use crate::sync::ArcSwap;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::types::{LogIndex, Millis};

/// The name and addresses of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerInfo {
    /// Its configured name.
    pub node_id: String,
    /// Where peers connect to it, `host:port`.
    pub cluster_address: String,
    /// Where clients connect to it; empty before its first handshake with this node.
    pub api_address: String,
}

/// Which member leads, as far as this node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// This node leads, and has committed an entry of its term.
    pub is_leader: bool,
    /// The current term.
    pub term: u64,
    /// The leader, if one is known.
    pub leader: Option<PeerInfo>,
    /// A committed membership excludes this node.
    pub removed: bool,
}

/// Holds the newest published status.
pub struct StatusBoard {
    newest: ArcSwap<Status>,
    at: AtomicU64,
}

impl Default for StatusBoard {
    fn default() -> Self {
        Self {
            newest: ArcSwap::from_pointee(Status::default()),
            at: AtomicU64::new(0),
        }
    }
}

impl StatusBoard {
    pub fn publish(&self, status: Arc<Status>, now: Millis) {
        self.newest.store(status);
        self.at.store(now.0, Ordering::Release);
    }

    /// Drops what a stopped core knew of its peers.
    pub fn stopped(&self) {
        let mut status = Status::clone(&self.newest.load());
        (status.role, status.leader, status.ready) = (Role::Follower, None, false);
        status.leader_commit = LogIndex(0);
        status.peers.clear();
        self.newest.store(Arc::new(status));
    }

    /// The status, and when it was published.
    pub fn newest(&self) -> (Arc<Status>, Millis) {
        let at = Millis(self.at.load(Ordering::Acquire));
        (self.newest.load_full(), at)
    }
}
