//! A node whose threads take their turns when the caller says so, for the simulator. Everything but
//! the waiting is the production code. The disk, the peers and the time are the caller's.

use std::path::PathBuf;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use crate::board::Published;
use crate::context::Context;
use crate::directory::Directory;
use crate::directory::error::NodeError;
use crate::directory::identity::DirectoryIdentity;
use crate::disk::Disk;
use crate::driver::Tap;
use crate::events::Events;
use crate::extension::{Extension, Healer, Merging, Need};
use crate::lifecycle::opening::Owners;
use crate::lock::Lock;
use crate::machine::StateMachine;
use crate::monitor::opening::OpeningBoard;
use crate::peers::Peers;
use crate::peers::handler::PeerHandler;
use crate::raft::{Effect, Input, Recovered, Status};
use crate::repair::diagnosis::Diagnosis;
use crate::repair::thread::RepairThread;
use crate::session::Session;
use crate::settings::Settings;
use crate::snapshot::TableCare;
use crate::snapshots::transfer::Outgoing;
use crate::sync::queue::Receiver;
use crate::threads::apply::ApplyCommand;
use crate::threads::ports::Inbound;
use crate::threads::wal::WalGroup;
use crate::threads::{Parts, Start};
use crate::transport::{MembershipProof, PeerMessage, SnapshotSource, Witness};
use crate::types::{
    ClusterId, Incarnation, LogIndex, Mark, Membership, Millis, NodeId, SnapshotMeta,
};
use crate::wal::WalOptions;

/// The data directory and the settings of a stepped node.
pub struct Setup {
    pub disk: Arc<dyn Disk>,
    pub path: PathBuf,
    pub name: String,
    pub settings: Settings,
    pub wal: WalOptions,
    /// Replaces the random id of the directory's run.
    pub run_id: u64,
}

impl Setup {
    /// Creates the directory of a joiner, or with the `first` membership that of a new cluster.
    pub fn create(
        &self,
        cluster: ClusterId,
        incarnation: Incarnation,
        first: Option<Membership>,
    ) -> Result<(), NodeError> {
        (self.disk.create_dir_all(&self.path)).map_err(NodeError::Directory)?;
        let identity = DirectoryIdentity::new(&self.name, incarnation);
        identity.store(&*self.disk, &self.path)?;
        (self.directory(identity).create_log(cluster, first)).map_err(NodeError::Log)
    }

    /// Records the index of the membership that admitted this node.
    pub fn mark_joined(&self, index: LogIndex) -> Result<(), NodeError> {
        if let Some(identity) = DirectoryIdentity::read(&*self.disk, &self.path)? {
            identity.mark_joined(&*self.disk, &self.path, index)?;
        }
        Ok(())
    }

    pub fn open(&self) -> Result<Directory, NodeError> {
        let mut identity = DirectoryIdentity::open_or_create(&*self.disk, &self.path, &self.name)?;
        identity.run.id = self.run_id;
        Ok(self.directory(identity))
    }

    fn directory(&self, identity: DirectoryIdentity) -> Directory {
        let mut directory = Directory::new(&self.disk, &self.path, identity, &self.settings);
        directory.wal = self.wal;
        directory
    }
}

/// What a turn did outside the node.
pub enum Trace {
    /// The core handled the inputs. None of the effects was executed yet.
    Stepped(Millis, Vec<Input>, Vec<Effect>, Box<Status>),
    Sent(NodeId, PeerMessage),
    /// The peer needs a snapshot that covers this index.
    StreamWanted(NodeId, LogIndex),
    /// Another membership is active.
    Members(LogIndex, Membership),
    Committed(MembershipProof),
}

/// Records the traces, and ends the process between two effects.
pub struct Recorder {
    pub traces: Mutex<Vec<Trace>>,
    /// The effects that the process lives to execute. `u32::MAX` is no limit.
    pub effects_left: AtomicU32,
}

/// The cluster port of a stepped node or repair.
pub struct Port<M: StateMachine> {
    /// Takes the input.
    pub handler: PeerHandler<M>,
    /// Holds the output.
    pub recorder: Arc<Recorder>,
}

impl<M: StateMachine> Port<M> {
    fn new(context: &Arc<Context<M>>, events: &Arc<Events<M>>, applied: Option<LogIndex>) -> Self {
        Self {
            handler: PeerHandler::new(context, events, applied),
            recorder: Arc::new(Recorder {
                traces: Mutex::default(),
                effects_left: AtomicU32::new(u32::MAX),
            }),
        }
    }

    pub fn take_traces(&self) -> Vec<Trace> {
        std::mem::take(&mut self.recorder.traces.locked())
    }

    /// Verifies a snapshot that a peer has rejected. Returns whether it is now quarantined.
    pub fn doubt_snapshot(&self, meta: &SnapshotMeta) -> bool {
        (self.handler.context.snapshots.quarantine_if_corrupt(meta)).unwrap_or(false)
    }

    /// The newest snapshot, if it covers `least`.
    pub fn newest_snapshot(&self, least: LogIndex) -> Option<Arc<dyn SnapshotSource>> {
        let snapshots = &self.handler.context.snapshots;
        let source = Outgoing::open(&snapshots.files, snapshots.newest_covering(least)?);
        Some(Arc::new(source.ok()?))
    }
}

/// A method that returns an error has latched it as the node's failure.
pub struct SteppedNode<M: StateMachine> {
    pub session: Arc<Session<M>>,
    pub parts: Parts<M>,
    pub port: Port<M>,
    extension: Arc<dyn Extension<M>>,
    healer: Option<Box<dyn Healer>>,
    inbox: Receiver<Inbound>,
    /// The group that the WAL thread is writing.
    pub writing: Option<WalGroup>,
    /// The view that the snapshotter is writing.
    pub snapshotting: Option<Published<M>>,
    pub was_torn: bool,
}

impl<M: StateMachine> SteppedNode<M> {
    /// Also returns what the core starts from. The settings hold the core's id and seed.
    pub fn open(owners: Owners<M>, now: Millis) -> Result<(Self, Recovered), NodeError> {
        let (extension, progress) = (Arc::clone(&owners.extension), OpeningBoard::default());
        let mut state = owners.first_state()?;
        let recovery = owners.loader(&progress).recover(&mut state)?;
        let recovery = recovery.ok_or(NodeError::Load("the directory holds no log".into()))?;
        let (mut recovered, was_torn) = (recovery.recovered.clone(), recovery.was_torn);
        // The checkers compare this with what was durable.
        recovered.hard_state.commit_index = recovery.recorded_commit;
        let (context, (events, queue)) = (owners.into_context(&state), Events::new());
        let port = Port::new(&context, &events, None);
        let session = Arc::new(Session {
            context,
            events,
            peers: port.recorder.clone(),
            log: recovery.wal.reader(),
            // The next start repairs a corrupt log.
            corrupt_log: tokio::sync::mpsc::unbounded_channel().0,
        });
        let workers = extension.start(&session);
        let start = Start {
            config: session.settings.raft.clone(),
            queue,
            policy: workers.policy,
            state,
            recovery,
            now,
        };
        let (mut parts, inbox) =
            Parts::new(&session, &extension, start).map_err(NodeError::Load)?;
        (parts.raft.core.driver).watch(Box::new(Arc::clone(&port.recorder)));
        let node = Self {
            session,
            parts,
            port,
            extension,
            healer: workers.healer,
            inbox,
            writing: None,
            snapshotting: None,
            was_torn,
        };
        Ok((node, recovered))
    }

    pub fn status(&self) -> Status {
        self.parts.raft.core.driver.status()
    }

    pub fn view(&self) -> Arc<M::View> {
        self.session.board.view()
    }

    pub fn witness(&self) -> &Arc<Witness> {
        self.session.directory.witness_file.witness()
    }

    /// Crashes the process after this many effects. `u32::MAX` cancels that.
    pub fn die_after(&self, effects: u32) {
        self.port.recorder.effects_left.store(effects, Relaxed);
    }

    pub fn is_dead(&self) -> bool {
        self.port.recorder.effects_left.load(Relaxed) == 0
    }

    /// Whether this process has quarantined a snapshot.
    pub fn has_quarantined(&self) -> bool {
        (self.session.snapshots.files.broken().iter()).any(|it| !it.reason.is_empty())
    }

    /// The Raft loop handles its queue and its timers, and the healer its messages.
    pub fn raft_turn(&mut self, now: Millis) {
        self.parts.raft.turn(|| now);
        while let Ok((from, message, _)) = self.inbox.try_recv() {
            (self.healer.iter_mut()).for_each(|it| it.receive(from, &message));
        }
    }

    /// The WAL thread takes its queue. Returns `false` if that is empty or the thread is busy.
    pub fn begin_write(&mut self) -> bool {
        fill(&mut self.writing, || self.parts.wal.gather())
    }

    /// The WAL thread finishes its group, and returns the mark that is now durable.
    pub fn finish_write(&mut self) -> Result<Option<Mark>, String> {
        let Some(group) = self.writing.take() else {
            return Ok(None);
        };
        let mark = group.last_mark;
        let written = self.parts.wal.write(group);
        let is_full = self.parts.wal.stalled.take().is_some();
        self.latch(written, is_full).map(|()| mark)
    }

    /// The WAL thread has been idle for a while.
    pub fn mark_idle(&mut self) -> Result<(), String> {
        if self.writing.is_some() {
            return Ok(());
        }
        let marked = self.parts.wal.mark_idle();
        self.latch(marked, self.parts.wal.is_unmarked)
    }

    /// The apply thread handles one command, if it has one. Returns the first index that it has
    /// applied, and whether it has loaded a snapshot instead.
    pub fn apply_turn(&mut self) -> Result<Option<(LogIndex, bool)>, String> {
        let before = self.session.board.applied();
        let Ok(command) = self.parts.apply.commands.try_recv() else {
            return Ok(None);
        };
        let is_restore = matches!(command, ApplyCommand::Restore(_));
        let applied = self.parts.apply.turn(command, 1);
        self.latch(applied, false)?;
        let last = self.session.board.applied();
        let base = if is_restore { last } else { before };
        Ok(Some((base.next(), before < base)))
    }

    /// The snapshotter takes a view. Returns `false` if there is none or the thread is busy.
    pub fn begin_snapshot(&mut self) -> bool {
        let views = &self.parts.snapshotter.views;
        fill(&mut self.snapshotting, || views.try_recv().ok())
    }

    pub fn finish_snapshot(&mut self) {
        if let Some(view) = self.snapshotting.take() {
            self.parts.snapshotter.write(view);
        }
    }

    /// The snapshotter merges about `bytes`, and the upkeep removes unused files. Returns whether
    /// there may be more to do.
    pub fn merge(&self, bytes: u64) -> bool {
        let next = self.parts.snapshotter.merge(bytes);
        // What a failure leaves is removed after the next start.
        let _ = self.session.snapshots.files.remove_unused_tables();
        !matches!(next, Merging::Pause(_))
    }

    /// The healer does what it can. Returns whether the node has dropped its state and must restart.
    pub fn heal(&mut self, now: Millis) -> bool {
        loop {
            match self.healer.as_mut().map_or(Need::Pause, |it| it.step(now)) {
                Need::Step => {}
                Need::Pause => return false,
                Need::Reload(base) => {
                    let state = &mut self.parts.apply.state;
                    return self.extension.fall_back(state, base) != Ok(false);
                }
            }
        }
    }

    /// A full disk stops a stepped node, which cannot wait.
    fn latch(&self, result: Result<(), String>, is_full: bool) -> Result<(), String> {
        let result = match result {
            Ok(()) if is_full => Err("no free space on the disk".to_owned()),
            result => result,
        };
        result.inspect_err(|reason| drop(self.session.monitor.failure.report(reason)))
    }
}

/// Returns whether `slot` was empty and is now filled.
fn fill<T>(slot: &mut Option<T>, take: impl FnOnce() -> Option<T>) -> bool {
    slot.is_none() && take().map(|it| *slot = Some(it)).is_some()
}

/// The repair of a corrupt log.
pub struct SteppedRepair<M: StateMachine> {
    pub thread: RepairThread<M>,
    pub port: Port<M>,
}

impl<M: StateMachine> SteppedRepair<M> {
    pub fn open(owners: Owners<M>) -> Result<Self, NodeError> {
        let (extension, progress) = (Arc::clone(&owners.extension), OpeningBoard::default());
        let mut state = owners.first_state()?;
        let diagnosis = Diagnosis::of(&owners.loader(&progress), &mut state)?;
        let (context, (events, queue)) = (owners.into_context(&state), Events::new());
        let port = Port::new(&context, &events, Some(diagnosis.covered));
        let (index, members) = &diagnosis.members;
        port.recorder.set_members(*index, members);
        let thread = RepairThread {
            repair: diagnosis.repair,
            events: queue,
            peers: port.recorder.clone(),
            context,
            extension,
            view: state.machine.view(),
        };
        Ok(Self { thread, port })
    }

    /// Handles the queued events.
    pub fn turn(&mut self) -> Result<(), String> {
        while let Ok(event) = self.thread.events.try_recv() {
            self.thread.handle(event)?;
        }
        Ok(())
    }
}

impl Peers for Recorder {
    fn send(&self, to: NodeId, message: PeerMessage) {
        self.traces.locked().push(Trace::Sent(to, message));
    }

    fn stream_snapshot(&self, to: NodeId, least: LogIndex) {
        self.traces.locked().push(Trace::StreamWanted(to, least));
    }

    fn set_members(&self, index: LogIndex, membership: &Membership) {
        (self.traces.locked()).push(Trace::Members(index, membership.clone()));
    }

    fn set_committed(&self, index: LogIndex, membership: &Arc<Membership>) {
        let membership = Arc::clone(membership);
        (self.traces.locked()).push(Trace::Committed(MembershipProof { index, membership }));
    }
}

impl Tap for Arc<Recorder> {
    fn stepped(&mut self, now: Millis, inputs: &[Input], effects: &[Effect], status: &Status) {
        let (inputs, effects) = (inputs.to_vec(), effects.to_vec());
        (self.traces.locked()).push(Trace::Stepped(now, inputs, effects, status.clone().into()));
    }

    fn lives(&mut self) -> bool {
        let spend = |left: u32| left.checked_sub(u32::from(left != u32::MAX));
        (self.effects_left.try_update(Relaxed, Relaxed, spend)).is_ok()
    }
}
