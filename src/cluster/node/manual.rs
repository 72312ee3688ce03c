//! The store on a stepped node, under the released names.

mod joining;
mod repair;
mod tables;
mod writes;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use holdfast_node::Error;
use holdfast_node::directory::Directory;
use holdfast_node::directory::identity::DirectoryIdentity;
use holdfast_node::events::{Change, Event, Response};
use holdfast_node::lifecycle::opening::Owners;
use holdfast_node::lock::Lock;
use holdfast_node::settings::Settings;
use holdfast_node::snapshots::Snapshots;
use holdfast_node::stepped::{Port, SteppedNode, Trace};
use holdfast_node::transport::{
    DurableEnd, Goodbye, Handler, MembershipProof, PeerMessage, Refuser, Run, SnapshotOffer,
    SnapshotSink, SnapshotSource, Witness,
};

use super::NodeError;
use super::autopilot::state::Autopilot;
use super::extension::StoreExtension;
use super::options::SnapshotThresholds;
use super::state::machine::{StoreMachine, payload};
use super::state::tables::Tables;
use crate::disk::Disk;
use crate::membership::autopilot::AutopilotConfig;
use crate::raft::message::Message;
use crate::raft::{Config, Effect, Input, Recovered, Status};
use crate::store::View;
use crate::sync::oneshot::error::TryRecvError;
use crate::types::{
    ClusterId, Command, Incarnation, LogIndex, Mark, Member, Membership, MembershipChange, Millis,
    NodeId, Outcome, RepairMessage, SnapshotMeta,
};
use crate::wal::WalOptions;

pub use super::autopilot::state::ConductedRestore;
pub use joining::{Admission, Admitted, remember_join};
pub use repair::ManualRepair;
pub use tables::{
    deliver_storage, enable_tables, flawed_tables, heal, merge_tables, take_storage_letters,
};
pub use writes::{Batch, TentativeView};

/// What a node is opened with.
pub struct ManualOptions {
    pub disk: Arc<dyn Disk>,
    pub directory: PathBuf,
    pub name: String,
    pub config: Config,
    pub thresholds: SnapshotThresholds,
    pub checkpoint_interval: u64,
    pub autopilot: AutopilotConfig,
    pub wal: WalOptions,
    /// Tells this run from others of the same number.
    pub run_id: u64,
}

/// What a turn did to the world outside, in order.
pub enum Happening {
    /// The core decided.
    Stepped {
        now: Millis,
        inputs: Vec<Input>,
        effects: Vec<Effect>,
        status: Box<Status>,
    },
    /// A message left.
    Sent { to: NodeId, message: Message },
    /// A word about lost entries left.
    SpokeOfRepair { to: NodeId, message: RepairMessage },
    /// The newest snapshot is to be streamed.
    StreamWanted { to: NodeId, least: LogIndex },
    /// Another membership is active.
    Members {
        index: LogIndex,
        members: BTreeMap<NodeId, Member>,
    },
    /// Another membership is known to be committed.
    Committed(MembershipProof),
}

/// One apply command carried out.
pub struct Executed {
    pub first: LogIndex,
    pub last: LogIndex,
    pub view: Arc<View>,
    pub is_restored: bool,
}

/// A node whose threads take their turns when the caller says so.
pub struct ManualNode(SteppedNode<StoreMachine>, Arc<Autopilot>);

impl ManualOptions {
    fn directory(&self, identity: DirectoryIdentity) -> (Settings, Directory) {
        let settings = Settings {
            raft: self.config.clone(),
            snapshot_entries: self.thresholds.entries,
            snapshot_bytes: self.thresholds.bytes,
            digest_interval: self.checkpoint_interval,
            ..Settings::default()
        };
        let mut directory = Directory::new(&self.disk, &self.directory, identity, &settings);
        directory.wal = self.wal;
        (settings, directory)
    }

    fn owners(&self) -> Result<(Owners<StoreMachine>, Arc<Autopilot>), NodeError> {
        let mut identity =
            DirectoryIdentity::open_or_create(&*self.disk, &self.directory, &self.name)?;
        identity.run.id = self.run_id;
        let (settings, directory) = self.directory(identity);
        let store = Arc::new(StoreExtension {
            autopilot: Autopilot::new(&self.autopilot, false),
            trusts_peer_version: true,
            ..StoreExtension::new(Tables::new(&Snapshots::open(&directory, None)?, 0))
        });
        Ok((store.owners(settings, directory), store.autopilot.clone()))
    }
}

/// Makes the data directory of a new member, with the first membership if it
/// is one of the founders.
///
/// # Errors
/// The disk failed; the directory must be wiped before another try.
pub fn create_directory(
    options: &ManualOptions,
    cluster: ClusterId,
    incarnation: Incarnation,
    founder: Option<Membership>,
) -> Result<(), NodeError> {
    let disk = &options.disk;
    let directory = &options.directory;
    disk.create_dir_all(directory)
        .map_err(NodeError::Directory)?;
    let identity = DirectoryIdentity::create(disk.as_ref(), directory, &options.name, incarnation)?;
    let created = options.directory(identity).1.create_log(cluster, founder);
    created.map_err(NodeError::Log)
}

impl ManualNode {
    /// Opens a data directory as `RaftNode` does and puts the threads' parts
    /// together; [`Self::begin`] follows. Also gives what the core started
    /// from.
    ///
    /// # Errors
    /// Damage, or the disk: the node does not start.
    pub fn open(options: &ManualOptions, now: Millis) -> Result<(Self, Recovered), NodeError> {
        let (owners, autopilot) = options.owners()?;
        SteppedNode::open(owners, now).map(|(node, log)| (Self(node, autopilot), log))
    }

    /// The raft thread's first act.
    pub fn begin(&mut self, now: Millis) {
        self.0.parts.raft.begin(now);
    }

    /// One turn of the raft thread: everything queued, then the clock.
    pub fn raft_turn(&mut self, now: Millis) {
        self.0.raft_turn(now);
    }

    /// When a turn is due though nothing happens.
    pub fn deadline(&self) -> Millis {
        self.0.parts.raft.deadline()
    }

    /// What the turns did outside since the last call.
    pub fn take_happenings(&self) -> Vec<Happening> {
        happenings(&self.0.port)
    }

    /// The process ends within the next step, after that many effects.
    pub fn die_after(&self, effects: u32) {
        self.0.port.recorder.effects_left.store(effects, Relaxed);
    }

    /// It does not end so after all.
    pub fn live_on(&self) {
        self.die_after(u32::MAX);
    }

    /// Whether it has ended so.
    pub fn is_dead(&self) -> bool {
        self.0.port.recorder.effects_left.load(Relaxed) == 0
    }

    /// The WAL thread takes what is queued; false when there is nothing, or it
    /// is still writing.
    pub fn begin_write(&mut self) -> bool {
        self.0.begin_write()
    }

    /// Whether the WAL thread is writing.
    pub fn is_writing(&self) -> bool {
        self.0.writing.is_some()
    }

    /// The WAL thread finishes what it took; up to which mark all is durable.
    ///
    /// # Errors
    /// The disk failed, or has no room: the node stops.
    pub fn finish_write(&mut self) -> Result<Option<Mark>, String> {
        self.0.finish_write()
    }

    /// Whether a snapshot that did not verify was set aside since the start.
    pub fn set_a_snapshot_aside(&self) -> bool {
        let broken = self.0.session.snapshots.files.broken();
        broken.iter().any(|broken| !broken.reason.is_empty())
    }

    /// Whether opening cut an unfinished write.
    pub fn cut_a_torn_tail(&self) -> bool {
        self.0.was_torn
    }

    /// Whether the last batch in the log lacks a later promise: damage to it
    /// could pass for a torn write.
    pub fn is_unmarked(&self) -> bool {
        self.0.parts.wal.is_unmarked
    }

    /// The WAL thread found nothing to do for a while.
    ///
    /// # Errors
    /// The disk failed: the node stops.
    pub fn mark_idle(&mut self) -> Result<(), String> {
        self.0.mark_idle()
    }

    /// The apply thread carries out one command; `None` when there is none.
    ///
    /// # Errors
    /// A snapshot could not be loaded: the node stops.
    pub fn apply_turn(&mut self) -> Result<Option<Executed>, String> {
        Ok(self.0.apply_turn()?.map(|(first, is_restored)| Executed {
            first,
            last: self.0.session.board.applied(),
            view: self.view(),
            is_restored,
        }))
    }

    /// The snapshotter takes a picture; false when there is none, or it is
    /// still writing one.
    pub fn begin_snapshot(&mut self) -> bool {
        self.0.begin_snapshot()
    }

    /// Whether the snapshotter is writing.
    pub fn is_snapshotting(&self) -> bool {
        self.0.snapshotting.is_some()
    }

    /// The snapshotter finishes its picture.
    pub fn finish_snapshot(&mut self) {
        self.0.finish_snapshot()
    }

    /// A message arrived.
    pub fn deliver(&self, from: NodeId, incarnation: Incarnation, message: Message) {
        self.0
            .port
            .handler
            .message(from, incarnation, PeerMessage::Raft(message));
    }

    /// A peer lost entries.
    pub fn deliver_repair(&self, from: NodeId, message: RepairMessage) {
        self.0
            .port
            .handler
            .message(from, Incarnation(0), PeerMessage::Repair(message));
    }

    /// The connection to a peer was lost.
    pub fn unreachable(&self, peer: NodeId) {
        self.0.port.handler.unreachable(peer);
    }

    /// A peer refuses to speak with this node.
    pub fn refused(&self, peer: NodeId, goodbye: &Goodbye) {
        self.0.port.handler.refused(peer, goodbye, Refuser::Peer);
    }

    /// Whether a peer refused this process its identity: it ends, for good.
    pub fn is_refused(&self) -> bool {
        self.0.session.monitor.failure.is_refusal()
    }

    /// Which run of its directory this process is.
    pub fn run(&self) -> Run {
        self.0.session.directory.identity.run
    }

    /// How far its durable state reaches.
    pub fn durable_end(&self) -> DurableEnd {
        self.0.session.directory.durable.now()
    }

    /// What it remembers of its peers.
    pub fn witness(&self) -> &Witness {
        self.0.session.directory.witness_file.witness()
    }

    /// Writes down what it remembers of its peers.
    pub fn keep_witness(&self) {
        self.0.session.directory.witness_file.write();
    }

    /// The newest snapshot, for a peer that needs at least this much.
    pub fn newest_snapshot(&self, least: LogIndex) -> Option<Arc<dyn SnapshotSource>> {
        self.0.port.newest_snapshot(least)
    }

    /// What the files cover, newest first.
    pub fn snapshot_files(&self) -> Vec<(SnapshotMeta, PathBuf)> {
        let files = self.0.session.snapshots.newest_first().into_iter();
        files.map(|info| (info.meta, info.path)).collect()
    }

    /// A peer offers a snapshot.
    ///
    /// # Errors
    /// It is of no use here, or the disk failed.
    pub fn accept_snapshot(
        &self,
        from: NodeId,
        offer: &SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, String> {
        let sink = self.0.port.handler.snapshot(from, offer);
        sink.map_err(|error| error.0)
    }

    /// A peer had all of a snapshot and did not take it; whether the file is
    /// damaged here, and set aside. Not if the disk does not say.
    pub fn doubt_snapshot(&self, meta: &SnapshotMeta) -> bool {
        let snapshots = &self.0.port.handler.context.snapshots;
        snapshots.quarantine_if_corrupt(meta).unwrap_or(false)
    }

    /// There is no snapshot that a peer could begin with.
    pub fn want_snapshot(&self) {
        self.0.session.events.send(Event::TakeSnapshot);
    }

    /// A stream to a peer ended.
    pub fn streamed(&self, to: NodeId, delivered: Option<SnapshotMeta>) {
        self.0
            .session
            .events
            .input(Input::SnapshotStreamed { to, delivered });
    }

    /// Proposes a command.
    pub fn propose(&self, command: &Command) -> Ticket<Outcome> {
        Ticket::outcome(self.0.session.events.propose(payload(command)))
    }

    /// This node conducts a restore until the guard is dropped.
    pub fn conduct_restore(&self, id: u128) -> ConductedRestore {
        self.1.conduct_restore(id)
    }

    /// Proposes a step that must follow the one before.
    pub fn propose_in_order(&self, command: &Command) -> OrderedTicket {
        let (place, outcome) = self.0.session.events.propose_in_order(payload(command));
        OrderedTicket {
            place: Ticket::new(Ok(place), drop),
            outcome: Ticket::outcome(Ok(outcome)),
        }
    }

    /// Whether the snapshotter writes what a restore has gathered.
    pub fn pictures_half_a_restore(&self) -> bool {
        self.0
            .snapshotting
            .as_ref()
            .is_some_and(|it| 0 < it.view.header().staged_count)
    }

    /// Asks for a confirmed picture.
    pub fn read(&self) -> Ticket<Arc<View>> {
        Ticket::new(Ok(self.0.session.events.request(Event::Read)), |it| {
            it.view.clone()
        })
    }

    /// Asks for a membership change.
    pub fn change(&self, changes: Vec<MembershipChange>) -> Ticket<Outcome> {
        Ticket::outcome(Ok(self.0.session.events.change(Change::Forced(changes))))
    }

    /// Asks to hand leadership over.
    pub fn transfer(&self, target: Option<NodeId>) -> Transfer {
        Transfer(Ticket::new(
            Ok(self.0.session.events.transfer(target)),
            drop,
        ))
    }

    /// The core's status.
    pub fn status(&self) -> Status {
        self.0.parts.raft.core.driver.status()
    }

    /// What was applied last.
    pub fn view(&self) -> Arc<View> {
        self.0.session.board.view()
    }

    /// Why the node stopped, if it did.
    pub fn failure(&self) -> Option<String> {
        self.0.session.monitor.failure.reason()
    }
}

/// Leaves the application messages, for which [`Happening`] has no variant.
fn happenings(port: &Port<StoreMachine>) -> Vec<Happening> {
    let mut traces = port.recorder.traces.locked();
    let converted = std::mem::take(&mut *traces)
        .into_iter()
        .filter_map(|trace| {
            Some(match trace {
                Trace::Stepped(now, inputs, effects, status) => Happening::Stepped {
                    now,
                    inputs,
                    effects,
                    status,
                },
                Trace::Sent(to, PeerMessage::Raft(message)) => Happening::Sent { to, message },
                Trace::Sent(to, PeerMessage::Repair(message)) => {
                    Happening::SpokeOfRepair { to, message }
                }
                Trace::StreamWanted(to, least) => Happening::StreamWanted { to, least },
                Trace::Members(index, Membership { members, .. }) => {
                    Happening::Members { index, members }
                }
                Trace::Committed(proof) => Happening::Committed(proof),
                Trace::Sent(..) => {
                    traces.push(trace);
                    return None;
                }
            })
        });
    converted.collect()
}

/// What became of a request.
#[derive(Clone, Debug)]
pub enum Answer<T> {
    /// Done.
    Done(T),
    /// Certainly not done.
    Refused,
    /// Perhaps done, perhaps not, perhaps later.
    Unknown,
}

/// Someone waiting for an answer.
pub struct Ticket<T>(Box<dyn FnMut() -> Option<Result<T, Error>> + Send + Sync>);

impl<T> Ticket<T> {
    fn new<R: Send + 'static>(
        mut sent: Result<Response<R>, Error>,
        convert: impl Fn(R) -> T + Send + Sync + 'static,
    ) -> Self {
        Self(Box::new(move || {
            match sent.as_mut().map(Response::try_recv) {
                Ok(Ok(result)) => Some(result.map(&convert)),
                Ok(Err(TryRecvError::Empty)) => None,
                Ok(Err(TryRecvError::Closed)) => Some(Err(Error::OutcomeUnknown(String::new()))),
                Err(error) => Some(Err(error.clone())),
            }
        }))
    }

    /// The answer, once it is there.
    pub fn poll(&mut self) -> Option<Answer<T>> {
        Some(match self.0()? {
            Ok(value) => Answer::Done(value),
            Err(Error::OutcomeUnknown(_) | Error::Failed(_)) => Answer::Unknown,
            Err(_) => Answer::Refused,
        })
    }
}

impl Ticket<Outcome> {
    fn outcome(sent: Result<Response<Option<Outcome>>, Error>) -> Self {
        Self::new(sent, |outcome| outcome.unwrap_or(Outcome::Applied))
    }
}

/// Someone waiting for a proposal that others must follow.
pub struct OrderedTicket {
    /// It has its place in the log.
    pub place: Ticket<()>,
    /// What became of it.
    pub outcome: Ticket<Outcome>,
}

/// Someone waiting for a transfer to begin.
pub struct Transfer(Ticket<()>);

impl Transfer {
    /// Whether it began, once that is known.
    pub fn poll(&mut self) -> Option<bool> {
        Some(self.0.0()?.is_ok())
    }
}
