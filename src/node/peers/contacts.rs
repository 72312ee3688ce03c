//! The other members, as the node's threads see them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::health::report::HealthMessage;
use crate::lock::Lock;
use crate::transport::{Hello, PeerMessage};
use crate::types::{LogIndex, Member, Membership, NodeId};

/// The most nodes whose handshake is kept.
const HANDSHAKES_MAX: usize = 256;

/// No method blocks. The defaults are those of a node without a network.
pub trait Peers: Send + Sync {
    /// Sends a message, or drops it.
    fn send(&self, _to: NodeId, _message: PeerMessage) {}
    /// The same, but drops it if the peer's release would disconnect.
    fn send_health(&self, _to: NodeId, _message: HealthMessage) {}
    /// Streams the newest snapshot if it covers `least`, and reports the result as an event.
    fn stream_snapshot(&self, _to: NodeId, _least: LogIndex) {}
    /// Removes the received part of an interrupted snapshot stream.
    fn discard_partial_snapshot(&self) {}
    /// Takes the active membership.
    fn set_members(&self, _index: LogIndex, _membership: &Membership) {}
    /// Takes the newest committed membership.
    fn set_committed(&self, _index: LogIndex, _membership: &Arc<Membership>) {}

    /// Whether the connection to a peer is known to be down.
    fn is_unreachable(&self, _id: NodeId) -> bool {
        false
    }

    /// Whether the disk of a node, which may be this one, is known to have space.
    fn has_space(&self, _id: NodeId) -> bool {
        true
    }

    /// What a node, which may be this one, advertises in its handshakes.
    fn hello(&self, _id: NodeId) -> Option<Arc<Hello>> {
        None
    }

    /// As [`Self::hello`], but only from the member's incarnation. Another is another node.
    fn hello_of(&self, id: NodeId, member: &Member) -> Option<Arc<Hello>> {
        (self.hello(id)).filter(|it| it.incarnation == member.incarnation)
    }

    /// The cluster addresses that the members advertise.
    fn addresses(&self, membership: &Membership) -> BTreeMap<NodeId, String> {
        let address = |(&id, it)| Some((id, self.hello_of(id, it)?.cluster_address.clone()));
        membership.members.iter().filter_map(address).collect()
    }
}

/// The last handshake of each node.
#[derive(Clone, Default)]
pub struct Handshakes(Arc<Mutex<BTreeMap<NodeId, Arc<Hello>>>>);

impl Handshakes {
    /// Returns whether the node advertises anything new.
    pub fn note(&self, hello: &Hello) -> bool {
        let mut known = self.0.locked();
        if HANDSHAKES_MAX <= known.len() && !known.contains_key(&hello.node) {
            return false;
        }
        let old = known.insert(hello.node, Arc::new(hello.clone()));
        old.is_none_or(|old| {
            (old.incarnation, &old.version) != (hello.incarnation, &hello.version)
                || old.api_address != hello.api_address
                || old.cluster_address != hello.cluster_address
        })
    }
}

impl Peers for Handshakes {
    fn hello(&self, id: NodeId) -> Option<Arc<Hello>> {
        self.0.locked().get(&id).cloned()
    }
}
