//! The peers of a node in the simulator.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::Happening;
use crate::codec;
use crate::membership::Label;
use crate::node::peering::peers::Peers;
use crate::node::repairs::message::StorageMessage;
use crate::peer::MembershipProof;
use crate::raft::message::Message;
use crate::types::{Incarnation, LogIndex, Membership, NodeId, RepairMessage};

/// Notes what leaves the node.
#[derive(Clone, Default)]
pub(super) struct Recorder(Arc<Mutex<Vec<Happening>>>, Arc<Mutex<Letters>>);

/// Encoded storage messages, for which the released [`Happening`] has no variant.
pub(super) type Letters = Vec<(NodeId, Vec<u8>)>;

impl Recorder {
    pub fn letters(&self) -> MutexGuard<'_, Letters> {
        self.1.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn list(&self) -> MutexGuard<'_, Vec<Happening>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Peers for Recorder {
    fn send(&self, to: NodeId, message: Message) {
        self.list().push(Happening::Sent { to, message });
    }

    fn send_repair(&self, to: NodeId, message: RepairMessage) {
        self.list().push(Happening::SpokeOfRepair { to, message });
    }

    fn send_storage(&self, to: NodeId, message: StorageMessage) {
        self.letters().push((to, codec::encode(&message)));
    }

    fn stream_snapshot(&self, to: NodeId, least: LogIndex) {
        self.list().push(Happening::StreamWanted { to, least });
    }

    fn set_members(&self, index: LogIndex, membership: &Membership) {
        let members = membership.members.clone();
        self.list().push(Happening::Members { index, members });
    }

    fn set_committed(&self, index: LogIndex, membership: &Arc<Membership>) {
        let membership = Arc::clone(membership);
        let proof = MembershipProof { index, membership };
        self.list().push(Happening::Committed(proof));
    }

    fn api_address(&self, _id: NodeId) -> Option<String> {
        None
    }

    fn cluster_address(&self, _id: NodeId, _life: Incarnation) -> Option<String> {
        None
    }

    fn label(&self, _id: NodeId, _life: Incarnation) -> Option<Label> {
        None
    }

    fn has_room(&self, _id: NodeId) -> bool {
        true
    }
}
