//! The store on a node whose threads take their turns when the caller says so.
//! [`holdfast_node::stepped`] describes the turns.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

pub use holdfast_cluster::node::stepped::ConductedRestore;
use holdfast_cluster::node::stepped::{Conductor, StoreMachine, owners, payload};
use holdfast_node::directory::error::is_corruption;
use holdfast_node::events::{Change, Event};
use holdfast_node::settings::Settings;
use holdfast_node::stepped::{Setup, SteppedNode, SteppedRepair, Trace};
use holdfast_node::transport::{Handler, PeerMessage};
pub use holdfast_sim::tickets::{Admission, Admitted, Answer, OrderedTicket, Ticket};
use holdfast_sim::tickets::{admit, ticket};

use super::message::{Message, RepairMessage};
use super::released_only;
use crate::node::{NodeError, RepairProgress, SnapshotThresholds};
use crate::peer::{
    DurableEnd, Goodbye, MembershipProof, Refuser, Run, SnapshotOffer, SnapshotSink,
    SnapshotSource, Witness,
};
use crate::raft::{Config, Effect, Input, Recovered, Status};
use crate::store::View;
use crate::types::{
    ClusterId, Command, Incarnation, LogIndex, Mark, Member, Membership, MembershipChange, Millis,
    NodeId, Outcome, SnapshotMeta,
};

pub struct ManualOptions {
    pub disk: Arc<dyn crate::disk::Disk>,
    pub directory: PathBuf,
    pub name: String,
    pub config: Config,
    pub thresholds: SnapshotThresholds,
    pub checkpoint_interval: u64,
    pub autopilot: crate::membership::AutopilotConfig,
    pub wal: crate::wal::WalOptions,
    /// Distinguishes runs with the same number.
    pub run_id: u64,
}

fn setup(options: &ManualOptions) -> Setup {
    Setup {
        disk: Arc::clone(&options.disk),
        path: options.directory.clone(),
        name: options.name.clone(),
        settings: Settings {
            raft: options.config.clone().into(),
            snapshot_entries: options.thresholds.entries,
            snapshot_bytes: options.thresholds.bytes,
            digest_interval: options.checkpoint_interval,
            ..Settings::default()
        },
        wal: options.wal,
        run_id: options.run_id,
    }
}

/// Creates the directory of a joiner, or with the first membership that of a new cluster.
pub fn create_directory(
    options: &ManualOptions,
    cluster: ClusterId,
    incarnation: Incarnation,
    founder: Option<Membership>,
) -> Result<(), NodeError> {
    setup(options).create(cluster, incarnation, founder)
}

/// Records the index of the membership that admitted this node.
pub fn remember_join(options: &ManualOptions, index: LogIndex) -> Result<(), NodeError> {
    setup(options).mark_joined(index)
}

/// What a turn did outside the node.
#[rustfmt::skip]
pub enum Happening {
    Stepped { now: Millis, inputs: Vec<Input>, effects: Vec<Effect>, status: Box<Status> },
    Sent { to: NodeId, message: Message },
    SpokeOfRepair { to: NodeId, message: RepairMessage },
    StreamWanted { to: NodeId, least: LogIndex },
    Members { index: LogIndex, members: BTreeMap<NodeId, Member> },
    Committed(MembershipProof),
}

fn happening(trace: Trace) -> Option<Happening> {
    Some(match trace {
        Trace::Stepped(now, inputs, effects, status) => Happening::Stepped {
            now,
            inputs: released_only(inputs),
            effects: released_only(effects),
            status,
        },
        Trace::Sent(to, PeerMessage::Raft(message)) => Happening::Sent {
            to,
            message: message.try_into().ok()?,
        },
        Trace::Sent(to, PeerMessage::Repair(message)) => Happening::SpokeOfRepair {
            to,
            message: message.try_into().ok()?,
        },
        Trace::StreamWanted(to, least) => Happening::StreamWanted { to, least },
        Trace::Members(index, Membership { members, .. }) => Happening::Members { index, members },
        Trace::Committed(proof) => Happening::Committed(proof),
        _ => return None,
    })
}

/// The result of a turn of the apply thread.
pub struct Executed {
    pub first: LogIndex,
    pub last: LogIndex,
    pub view: Arc<View>,
    pub is_restored: bool,
}

/// A pending request for a leadership transfer.
pub struct Transfer(Ticket<()>);

pub struct ManualNode {
    inner: SteppedNode<StoreMachine>,
    conductor: Conductor,
    witness: Witness,
}

/// The repair of a corrupt log.
pub struct ManualRepair {
    inner: SteppedRepair<StoreMachine>,
}

fn outcome(output: Option<Outcome>) -> Outcome {
    output.unwrap_or(Outcome::Applied)
}

delegate! {
    impl ManualNode {
        /// Also returns what the core starts from. Call [`Self::begin`] next.
        pub fn open(options: &ManualOptions, now: Millis)
            -> Result<(Self, Recovered), NodeError> => {
            let (owners, conductor) = owners(&setup(options), &options.autopilot)?;
            let (inner, recovered) = SteppedNode::open(owners, now)?;
            let witness = Witness::wrap(Arc::clone(inner.witness()));
            Ok((Self { inner, conductor, witness }, recovered))
        };

        // The turns of the threads.
        pub fn begin(&mut self, now: Millis) => self.inner.parts.raft.begin(now);
        pub fn raft_turn(&mut self, now: Millis);
        pub fn begin_write(&mut self) -> bool;
        pub fn finish_write(&mut self) -> Result<Option<Mark>, String>;
        pub fn mark_idle(&mut self) -> Result<(), String>;
        pub fn apply_turn(&mut self) -> Result<Option<Executed>, String> =>
            Ok(self.inner.apply_turn()?.map(|(first, is_restored)| Executed {
                first, last: self.inner.session.board.applied(), view: self.view(), is_restored,
            }));
        pub fn begin_snapshot(&mut self) -> bool;
        pub fn finish_snapshot(&mut self);
        pub fn keep_witness(&self) => self.inner.session.directory.witness_file.write();
        pub fn die_after(&self, effects: u32);
        pub fn live_on(&self) => self.die_after(u32::MAX);

        // The node's state.
        pub fn status(&self) -> Status;
        pub fn view(&self) -> Arc<View>;
        pub fn deadline(&self) -> Millis => self.inner.parts.raft.deadline();
        pub fn failure(&self) -> Option<String> => self.inner.session.monitor.failure.reason();
        pub fn is_dead(&self) -> bool;
        pub fn is_refused(&self) -> bool => self.inner.session.monitor.failure.is_refusal();
        pub fn is_removed(&self) -> bool => self.inner.session.monitor.leadership.borrow().removed;
        pub fn is_writing(&self) -> bool => self.inner.writing.is_some();
        pub fn is_unmarked(&self) -> bool => self.inner.parts.wal.is_unmarked;
        pub fn is_snapshotting(&self) -> bool => self.inner.snapshotting.is_some();
        pub fn pictures_half_a_restore(&self) -> bool =>
            self.inner.snapshotting.as_ref().is_some_and(|it| 0 < it.view.header().staged_count);
        pub fn set_a_snapshot_aside(&self) -> bool => self.inner.has_quarantined();
        pub fn cut_a_torn_tail(&self) -> bool => self.inner.was_torn;
        pub fn run(&self) -> Run => self.inner.session.directory.identity.run;
        pub fn durable_end(&self) -> DurableEnd => self.inner.session.directory.durable.now();
        pub fn witness(&self) -> &Witness => &self.witness;
        pub fn snapshot_files(&self) -> Vec<(SnapshotMeta, PathBuf)> => Vec::from_iter(
            self.inner.session.snapshots.newest_first().into_iter().map(|it| (it.meta, it.path)));

        // The cluster port.
        pub fn take_happenings(&self) -> Vec<Happening> =>
            self.inner.port.take_traces().into_iter().filter_map(happening).collect();
        pub fn deliver(&self, from: NodeId, incarnation: Incarnation, message: Message) =>
            self.inner.port.handler.message(from, incarnation, PeerMessage::Raft(message.into()));
        pub fn deliver_repair(&self, from: NodeId, message: RepairMessage) => self.inner.port
            .handler.message(from, Incarnation(0), PeerMessage::Repair(message.into()));
        pub fn unreachable(&self, peer: NodeId) => self.inner.port.handler.unreachable(peer);
        pub fn refused(&self, peer: NodeId, goodbye: &Goodbye) =>
            self.inner.port.handler.refused(peer, goodbye, Refuser::Peer);
        pub fn newest_snapshot(&self, least: LogIndex) -> Option<Arc<dyn SnapshotSource>> =>
            self.inner.port.newest_snapshot(least);
        pub fn accept_snapshot(&self, from: NodeId, offer: &SnapshotOffer)
            -> Result<Box<dyn SnapshotSink>, String> =>
            self.inner.port.handler.snapshot(from, offer).map_err(|error| error.0);
        pub fn doubt_snapshot(&self, meta: &SnapshotMeta) -> bool =>
            self.inner.port.doubt_snapshot(meta);
        pub fn want_snapshot(&self) => self.inner.session.events.send(Event::TakeSnapshot);
        pub fn streamed(&self, to: NodeId, delivered: Option<SnapshotMeta>) =>
            self.inner.session.events.input(Input::SnapshotStreamed { to, delivered }.into());

        // Requests.
        pub fn propose(&self, command: &Command) -> Ticket<Outcome> =>
            ticket(self.inner.session.events.propose(payload(command)), outcome);
        pub fn propose_in_order(&self, command: &Command) -> OrderedTicket => {
            let (place, output) = self.inner.session.events.propose_in_order(payload(command));
            OrderedTicket { place: ticket(Ok(place), drop), outcome: ticket(Ok(output), outcome) }
        };
        pub fn conduct_restore(&self, id: u128) -> ConductedRestore => (self.conductor)(id);
        pub fn read(&self) -> Ticket<Arc<View>> =>
            ticket(Ok(self.inner.session.events.request(Event::Read)), |it| it.view.clone());
        pub fn change(&self, changes: Vec<MembershipChange>) -> Ticket<Outcome> =>
            ticket(Ok(self.inner.session.events.change(Change::Forced(changes))), outcome);
        pub fn transfer(&self, target: Option<NodeId>) -> Transfer =>
            Transfer(ticket(Ok(self.inner.session.events.transfer(target)), drop));
        pub fn admit(&self, joiner: &Member) -> Admission =>
            admit(&self.inner.session.events, joiner);
    }
    impl Transfer {
        /// Whether the transfer has begun, once that is known.
        pub fn poll(&mut self) -> Option<bool> => Some(matches!(self.0.poll()?, Answer::Done(())));
    }
    impl ManualRepair {
        /// Whether a repair may help a node that failed to open with this error.
        pub fn is_for(error: &NodeError) -> bool => is_corruption(error);
        pub fn open(options: &ManualOptions) -> Result<Self, NodeError> => {
            let (owners, _) = owners(&setup(options), &options.autopilot)?;
            Ok(Self { inner: SteppedRepair::open(owners)? })
        };
        pub fn round(&mut self) -> Result<(), String> => self.inner.thread.round();
        pub fn turn(&mut self) -> Result<(), String>;
        pub fn finish(&self) -> Result<(), String> => self.inner.thread.finish();
        pub fn is_whole(&self) -> bool => self.inner.thread.repair.is_complete();
        pub fn progress(&self) -> RepairProgress => self.inner.thread.repair.progress();
        pub fn failure(&self) -> Option<String> =>
            Some(self.inner.thread.context.monitor.failure.error()?.to_string());
        pub fn take_happenings(&self) -> Vec<Happening> =>
            self.inner.port.take_traces().into_iter().filter_map(happening).collect();
        pub fn deliver(&self, from: NodeId, message: RepairMessage) => self.inner.port
            .handler.message(from, Incarnation(0), PeerMessage::Repair(message.into()));
        pub fn refused(&self, peer: NodeId, goodbye: &Goodbye) =>
            self.inner.port.handler.refused(peer, goodbye, Refuser::Peer);
        pub fn newest_snapshot(&self, least: LogIndex) -> Option<Arc<dyn SnapshotSource>> =>
            self.inner.port.newest_snapshot(least);
        pub fn accept_snapshot(&self, from: NodeId, offer: &SnapshotOffer)
            -> Result<Box<dyn SnapshotSink>, String> =>
            self.inner.port.handler.snapshot(from, offer).map_err(|error| error.0);
        pub fn doubt_snapshot(&self, meta: &SnapshotMeta) -> bool =>
            self.inner.port.doubt_snapshot(meta);
    }
}
