//! How the background threads reach the node, the leader and the other members.

use std::ops::Deref;
use std::sync::Arc;

use holdfast_node::transport::PeerMessage;

use super::message::StorageMessage;
use crate::codec;
use crate::membership::label::{LEVEL_OF_HEALING, Label, level_of};
use crate::node::state::machine::{Session, empty_entry};
use crate::node::state::tables::Tables;
use crate::types::{NodeId, RepairMessage};

#[derive(Clone)]
pub(crate) struct Contacts {
    pub session: Arc<Session>,
    pub tables: Arc<Tables>,
    /// A peer without a handshake counts as this release.
    pub trusts_peer_version: bool,
}

impl Deref for Contacts {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl Contacts {
    /// Sends nothing that a member of an older release would not understand.
    pub fn send(&self, to: NodeId, message: StorageMessage) {
        if self.can_heal(to) {
            (self.peers).send(to, PeerMessage::Application(codec::encode(&message)));
        } else if let StorageMessage::GetSnapshot(_) = message {
            (self.peers).send(to, PeerMessage::Repair(RepairMessage::AskSnapshot));
        }
    }

    /// Whether a member understands requests for entries.
    pub fn can_heal(&self, id: NodeId) -> bool {
        let level = (self.peers.hello(id)).map(|it| level_of(&Label::of_greeting(&it.version)));
        level.map_or(self.trusts_peer_version, |level| LEVEL_OF_HEALING <= level)
    }

    /// The other members.
    pub fn others(&self) -> Vec<NodeId> {
        let (status, _) = self.monitor.status.newest();
        let members = status.membership.members.keys().copied();
        members.filter(|id| *id != self.id()).collect()
    }

    /// Has the leader append an empty entry. It may not happen.
    pub fn advance(&self) {
        match self.monitor.status.newest().0.leader {
            Some(leader) if leader != self.id() => self.send(leader, StorageMessage::Advance),
            _ => self.propose_nothing(),
        }
    }

    /// Appends an empty entry if this node leads.
    pub fn propose_nothing(&self) {
        let _ = self.events.propose(empty_entry());
    }
}
