//! How the background threads reach the leader and the other members.

use std::sync::Arc;

use super::peers::Peers;
use crate::node::repairs::message::StorageMessage;
use crate::node::runtime::event::EventSender;
use crate::node::runtime::threads::Foundation;
use crate::node::status::standing::StatusBoard;
use crate::types::{Command, NodeId, Transaction};

#[derive(Clone)]
pub(crate) struct Contacts {
    pub id: NodeId,
    pub peers: Arc<dyn Peers>,
    pub status: Arc<StatusBoard>,
    pub events: EventSender,
}

impl Contacts {
    pub fn of(foundation: &Foundation) -> Self {
        Self {
            id: foundation.config.id,
            peers: Arc::clone(&foundation.peers),
            status: Arc::clone(&foundation.status),
            events: foundation.events.clone(),
        }
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.status.newest().0.leader
    }

    /// The other members.
    pub fn others(&self) -> Vec<NodeId> {
        let (status, _) = self.status.newest();
        let members = status.membership.members.keys().copied();
        members.filter(|id| *id != self.id).collect()
    }

    /// Has the leader append an empty entry. It may not happen.
    pub fn advance(&self) {
        match self.leader() {
            Some(leader) if leader != self.id => {
                self.peers.send_storage(leader, StorageMessage::Advance);
            }
            _ => self.propose_nothing(),
        }
    }

    /// Appends an empty entry if this node leads.
    pub fn propose_nothing(&self) {
        let empty = Command::Transaction(Transaction::default());
        let _ = self.events.propose(&empty);
    }
}
