//! The other members, as the raft thread sees them, and what they say to us.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::codec;
use crate::membership::Label;
use crate::membership::label::{LEVEL_OF_HEALING, level_of};
use crate::membership::placement::priority_in;
use crate::node::repairs::message::StorageMessage;
use crate::peer::{
    Goodbye, Handler, Hello, MembershipProof, PeerMessage, Refuser, Service, SinkError,
    SnapshotOffer, SnapshotSink, Transport,
};
use crate::raft::message::Message;
use crate::snapshot::SnapshotInfo;
use crate::types::{Incarnation, LogIndex, Member, Membership, NodeId, RepairMessage};

use super::peers::Peers;
use super::refusals::Refusals;
use crate::node::runtime::board::Board;
use crate::node::runtime::event::{Event, EventSender};
use crate::node::snapshotting::snapshots::Snapshots;
use crate::node::snapshotting::stream::{Incoming, Outgoing};

/// What nodes said of themselves, this one included.
#[derive(Clone)]
pub(crate) struct Greetings(Arc<Mutex<BTreeMap<NodeId, Said>>>);

#[derive(Clone, PartialEq, Eq)]
struct Said {
    incarnation: Incarnation,
    api: String,
    cluster: String,
    label: Label,
    leader_priority: u32,
}

impl Greetings {
    /// Begins with this node's own.
    pub fn new(own: &Hello) -> Self {
        let greetings = Self(Arc::default());
        greetings.note(own);
        greetings
    }

    /// Whether anything is new.
    fn note(&self, hello: &Hello) -> bool {
        let said = Said {
            incarnation: hello.incarnation,
            api: hello.api_address.clone(),
            cluster: hello.cluster_address.clone(),
            label: Label::of_greeting(&hello.version),
            leader_priority: priority_in(&hello.version),
        };
        let mut known = self.known();
        if known.get(&hello.node) == Some(&said)
            || (known.len() >= GREETINGS_MAX && !known.contains_key(&hello.node))
        {
            return false;
        }
        known.insert(hello.node, said);
        true
    }

    fn api(&self, id: NodeId) -> Option<String> {
        self.known().get(&id).map(|known| known.api.clone())
    }

    /// Of this life only: another one's address is another node's by now.
    fn cluster(&self, id: NodeId, life: Incarnation) -> Option<String> {
        self.of_life(id, life).map(|known| known.cluster)
    }

    fn label(&self, id: NodeId, life: Incarnation) -> Option<Label> {
        self.of_life(id, life).map(|known| known.label)
    }

    fn of_life(&self, id: NodeId, life: Incarnation) -> Option<Said> {
        let known = self.known();
        let known = known.get(&id).filter(|known| known.incarnation == life);
        known.cloned()
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<NodeId, Said>> {
        // Every change is one insertion: a panic elsewhere left it whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A node alone, as `sys/init` runs it.
pub(crate) struct Alone {
    pub greetings: Greetings,
}

impl Peers for Alone {
    fn send(&self, _to: NodeId, _message: Message) {}

    fn send_repair(&self, _to: NodeId, _message: RepairMessage) {}

    fn stream_snapshot(&self, _to: NodeId, _least: LogIndex) {}

    fn set_members(&self, _index: LogIndex, _membership: &Membership) {}

    fn set_committed(&self, _index: LogIndex, _membership: &Arc<Membership>) {}

    fn api_address(&self, id: NodeId) -> Option<String> {
        self.greetings.api(id)
    }

    fn cluster_address(&self, _id: NodeId, _life: Incarnation) -> Option<String> {
        // Nobody listens yet: what the bootstrap recorded stays.
        None
    }

    fn label(&self, id: NodeId, life: Incarnation) -> Option<Label> {
        self.greetings.label(id, life)
    }

    fn has_room(&self, _id: NodeId) -> bool {
        // Nobody else could do better.
        true
    }
}

/// The transport and what is needed to feed it.
pub(crate) struct Connected {
    pub transport: Arc<Transport>,
    pub events: EventSender,
    pub snapshots: Arc<Snapshots>,
    pub greetings: Greetings,
    pub runtime: tokio::runtime::Handle,
    pub departures: Departures,
    pub incoming: Incoming,
    /// The peers that a snapshot is being prepared for or sent to.
    pub streams: Arc<Mutex<BTreeSet<NodeId>>>,
}

/// Who is spoken with: whom the active membership names, and whom the committed
/// one still does. A leader may have begun to remove a member, and that one may
/// lead next: it must be heard and answered. Who has left is spoken with for a
/// moment more, because the core has to tell it so.
#[derive(Clone, Default)]
pub(crate) struct Departures(Arc<Mutex<Departed>>);

#[derive(Default)]
struct Departed {
    index: LogIndex,
    active: BTreeMap<NodeId, Member>,
    committed: BTreeMap<NodeId, Member>,
    left: BTreeMap<NodeId, (Member, Instant)>,
}

impl Departed {
    fn members(&self) -> BTreeMap<NodeId, Member> {
        let mut members = self.committed.clone();
        members.extend(self.active.clone());
        members
    }
}

impl Departures {
    /// Takes a new membership; whether anybody left.
    fn change(&self, change: impl FnOnce(&mut Departed)) -> bool {
        let mut departed = self.departed();
        let before = departed.members();
        change(&mut departed);
        let after = departed.members();
        let now = Instant::now();
        for (id, member) in before {
            if !after.contains_key(&id) {
                departed.left.insert(id, (member, now));
            }
        }
        departed.left.retain(|id, _| !after.contains_key(id));
        !departed.left.is_empty()
    }

    /// Tells the transport who is to be spoken with now.
    fn announce(&self, transport: &Transport) {
        let mut departed = self.departed();
        departed
            .left
            .retain(|_, (_, since)| since.elapsed() < FAREWELL);
        let mut members = departed.members();
        let left = departed.left.iter();
        members.extend(left.map(|(id, (member, _))| (*id, member.clone())));
        // Under the lock: announcements keep the order of memberships.
        transport.set_members(departed.index, members);
    }

    fn departed(&self) -> MutexGuard<'_, Departed> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connected {
    fn change_members(&self, change: impl FnOnce(&mut Departed)) {
        let farewell = self.departures.change(change);
        self.departures.announce(&self.transport);
        if farewell {
            let (departures, transport) =
                (self.departures.clone(), Arc::downgrade(&self.transport));
            self.runtime.spawn(async move {
                tokio::time::sleep(FAREWELL).await;
                if let Some(transport) = transport.upgrade() {
                    departures.announce(&transport);
                }
            });
        }
    }
}

impl Peers for Connected {
    fn send(&self, to: NodeId, message: Message) {
        self.transport.send(to, PeerMessage::Raft(message));
    }

    fn send_repair(&self, to: NodeId, message: RepairMessage) {
        self.transport.send(to, PeerMessage::Repair(message));
    }

    fn send_storage(&self, to: NodeId, message: StorageMessage) {
        let level = self
            .greetings
            .known()
            .get(&to)
            .map(|it| level_of(&it.label));
        if Some(LEVEL_OF_HEALING) <= level {
            let message = PeerMessage::Application(codec::encode(&message));
            self.transport.send(to, message);
        } else if let StorageMessage::GetSnapshot(_) = message {
            self.send_repair(to, RepairMessage::AskSnapshot);
        }
    }

    fn discard_partial_snapshot(&self) {
        self.incoming.discard();
    }

    fn stream_snapshot(&self, to: NodeId, least: LogIndex) {
        let events = self.events.clone();
        let Some(info) = self.snapshots.newest_covering(least) else {
            // The one that is being written may do.
            if !self.snapshots.is_writing() {
                events.send(Event::TakeSnapshot);
            }
            events.send(Event::SnapshotStreamed {
                to,
                delivered: None,
            });
            return;
        };
        // A peer that repairs itself asks every second, and newer snapshots would keep replacing
        // the one on its way. The end of that stream is reported to the core in any case.
        if !self
            .streams
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(to)
        {
            return;
        }
        let (snapshots, transport) = (Arc::clone(&self.snapshots), Arc::clone(&self.transport));
        let (streams, names) = (Arc::clone(&self.streams), transport.names().clone());
        self.runtime.spawn(async move {
            let delivered = match deliver(transport, &snapshots, to, info.clone()).await {
                Ok(()) => Some(info.meta),
                Err((error, casts_doubt)) => {
                    let (peer, error) = (names.of(to), names.applied_to(&error));
                    tracing::warn!(%peer, %error, "snapshot stream failed");
                    // The core may ask again at once: not in a hot loop.
                    tokio::time::sleep(STREAM_RETRY_PAUSE).await;
                    if casts_doubt && is_set_aside(snapshots, info).await {
                        events.send(Event::TakeSnapshot);
                    }
                    None
                }
            };
            streams
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .remove(&to);
            events.send(Event::SnapshotStreamed { to, delivered });
        });
    }

    fn set_members(&self, index: LogIndex, membership: &Membership) {
        self.change_members(|known| {
            known.index = index;
            known.active.clone_from(&membership.members);
        });
    }

    fn set_committed(&self, index: LogIndex, membership: &Arc<Membership>) {
        if membership.members.is_empty() {
            return;
        }
        self.transport.set_committed(MembershipProof {
            index,
            membership: Arc::clone(membership),
        });
        self.change_members(|known| known.committed.clone_from(&membership.members));
    }

    fn api_address(&self, id: NodeId) -> Option<String> {
        self.greetings.api(id)
    }

    fn cluster_address(&self, id: NodeId, life: Incarnation) -> Option<String> {
        self.greetings.cluster(id, life)
    }

    fn label(&self, id: NodeId, life: Incarnation) -> Option<Label> {
        self.greetings.label(id, life)
    }

    fn leader_priority(&self, id: NodeId, life: Incarnation) -> Option<u32> {
        Some(self.greetings.of_life(id, life)?.leader_priority)
    }

    fn has_room(&self, id: NodeId) -> bool {
        self.transport.has_room(id) == Some(true)
    }
}

/// Sends a snapshot. An error says whether the file may be the reason.
async fn deliver(
    transport: Arc<Transport>,
    snapshots: &Snapshots,
    to: NodeId,
    info: SnapshotInfo,
) -> Result<(), (String, bool)> {
    let directory = snapshots.directory().clone();
    let opened = tokio::task::spawn_blocking(move || Outgoing::open(&directory, info)).await;
    let source = opened.map_err(|error| (chain(&error), false))?;
    let source = source.map_err(|error| (chain(&error), false))?;
    let (done, outcome) = tokio::sync::oneshot::channel();
    transport.send_snapshot_in_background(to, Arc::new(source), |it| drop(done.send(it)));
    drop(transport);
    let outcome = outcome
        .await
        .map_err(|_| ("the node is stopping".to_owned(), false))?;
    outcome.map_err(|error| (chain(&error), error.casts_doubt_on_the_file()))
}

/// Whether a snapshot that a peer could not stage turns out to be damaged
/// here.
async fn is_set_aside(snapshots: Arc<Snapshots>, info: SnapshotInfo) -> bool {
    let looked = tokio::task::spawn_blocking(move || snapshots.set_aside_if_damaged(&info.meta));
    match looked.await {
        Ok(Ok(is_set_aside)) => is_set_aside,
        Ok(Err(error)) => {
            let error = chain(&error);
            tracing::warn!(error, "failed to read a snapshot that a peer rejected");
            false
        }
        // The runtime is shutting down.
        Err(_) => false,
    }
}

/// Takes a snapshot of what is applied here already, without a byte of it.
struct NothingLacks(u64);

impl SnapshotSink for NothingLacks {
    fn held(&self) -> u64 {
        self.0
    }

    fn append(&mut self, _offset: u64, _bytes: &[u8]) -> Result<(), SinkError> {
        Err(SinkError("this node does not need the snapshot".to_owned()))
    }

    fn finish(self: Box<Self>) -> Result<(), SinkError> {
        Ok(())
    }
}

/// What the transport calls.
pub(crate) struct PeerHandler {
    pub events: EventSender,
    pub snapshots: Arc<Snapshots>,
    pub board: Arc<Board>,
    pub greetings: Greetings,
    pub incoming: Incoming,
    pub refusals: Refusals,
}

impl PeerHandler {
    pub fn storage(&self, from: NodeId, payload: &[u8]) {
        match codec::decode("storage message", payload) {
            Ok(message) => self.events.deliver_storage(from, message),
            Err(error) => tracing::debug!(%error, "ignored a peer's message"),
        }
    }
}

impl Handler for PeerHandler {
    fn message(&self, from: NodeId, incarnation: Incarnation, message: PeerMessage) {
        match message {
            PeerMessage::Raft(message) => self.events.deliver(from, incarnation, message),
            PeerMessage::Repair(message) => self.events.deliver_repair(from, message),
            PeerMessage::Application(payload) => self.storage(from, &payload),
        }
    }

    fn unreachable(&self, peer: NodeId) {
        self.events.send(Event::Unreachable(peer));
    }

    fn refused(&self, peer: NodeId, goodbye: &Goodbye, refuser: Refuser) {
        self.refusals.handle(peer, goodbye, refuser);
    }

    fn accept(&self, hello: &Hello, _service: Service) -> Result<(), Goodbye> {
        if self.greetings.note(hello) {
            self.events.send(Event::PeersChanged);
        }
        Ok(())
    }

    fn snapshot(
        &self,
        _from: NodeId,
        offer: &SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, SinkError> {
        let applied = self.board.applied();
        if offer.meta.index <= applied {
            // The leader does not know it: an answer was lost, and the entries that
            // it was about are purged. Refused, it would offer the same for ever.
            return Ok(Box::new(NothingLacks(offer.bytes)));
        }
        self.incoming.begin(&self.snapshots, offer)
    }
}

/// Nodes whose greetings are remembered, at most.
const GREETINGS_MAX: usize = 256;
/// Before a failed snapshot stream is reported.
const STREAM_RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A member that left is spoken with for this long.
const FAREWELL: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    // Found by the simulator (seed 17042): the next leader was neither heard nor
    // answered by the one before, which had begun to remove it.
    #[test]
    fn member_is_spoken_with_until_its_leaving_is_committed() {
        let members = |ids: &[u64]| -> BTreeMap<NodeId, Member> {
            let ids = ids.iter().map(|id| (NodeId(*id), Member::default()));
            ids.collect()
        };
        let departures = Departures::default();
        let begun = departures.change(|known| {
            known.active = members(&[1, 2]);
            known.committed = members(&[1, 2]);
        });
        assert!(!begun);
        assert!(!departures.change(|known| known.active = members(&[1])));
        assert_eq!(departures.departed().members(), members(&[1, 2]));
        assert!(departures.change(|known| known.committed = members(&[1])));
        assert_eq!(departures.departed().members(), members(&[1]));
        assert!(departures.departed().left.contains_key(&NodeId(2)));
    }
}
