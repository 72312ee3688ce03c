//! Starts and stops Raft on a data directory. A node bootstraps or joins once, and may then start
//! and stop any number of times. Its state stays readable in between.
//!
//! The asynchronous methods must run to their end. A cancelled one may leave the node unusable.

pub mod opening;
mod restart;
mod stopping;

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_formats::error::chain;
use opening::{Log, Opened};
use restart::{Purpose, Restart, replace_state};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;

use crate::context::Context;
use crate::directory::DirectoryLock;
use crate::error::Error;
use crate::events::{Event, Events};
use crate::extension::{Extension, State};
use crate::health::report::Doubt;
use crate::lock::Lock;
use crate::machine::StateMachine;
use crate::monitor::corruption::Finding;
use crate::peers::handler::PeerHandler;
use crate::peers::network::{Advertised, Endpoint, Network, PeerRuntime};
use crate::peers::{Handshakes, Peers};
use crate::raft::Config;
use crate::recovery::Recovery;
use crate::repair::diagnosis::Diagnosis;
use crate::repair::thread::RepairThread;
use crate::requests::{Client, Running};
use crate::session::Session;
use crate::settings::raft_config;
use crate::snapshot::TableCare;
use crate::sync::queue::{self, Receiver, Sender};
use crate::threads::{Parts, Start, Threads, spawn};
use crate::transport::DurableEnd;
use crate::types::{ClusterId, Entry, EntryPayload, LogIndex, Member, Membership, Millis, NodeId};
use crate::upkeep;
use crate::wal::Damage;

/// Each attempt to repair the log may take a snapshot and copy the log.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3600);
const ALREADY_MEMBER: &str = "this node already belongs to a cluster";

pub struct Lifecycle<M: StateMachine> {
    pub client: Client<M>,
    extension: Arc<dyn Extension<M>>,
    phase: tokio::sync::Mutex<Phase<M>>,
    runtime: PeerRuntime,
    /// The corrupt segments for which a repair has begun.
    repaired: Mutex<BTreeSet<u64>>,
    /// Each closes when its thread ends. A stop does not wait, as a step may read a whole snapshot.
    upkeep: Mutex<Vec<Receiver<()>>>,
    /// Since the last start. A corrupt log is not kept, and is too costly to read for each caller.
    has_read_tail: AtomicBool,
    /// A stop has left a thread behind.
    is_stuck: AtomicBool,
    /// `None` after [`Self::close`].
    lock: Mutex<Option<DirectoryLock>>,
}

/// Who owns the state machine and the log.
#[derive(Default)]
enum Phase<M: StateMachine> {
    /// Without a recovery, the next start reads the log again.
    Stopped(Box<State<M>>, Option<Box<Recovery>>),
    /// Dropping the sender ends the upkeep.
    Running(Threads<M>, Sender<()>),
    Repairing(Box<Repairing<M>>),
    /// The node was closed, or has reported a failure.
    #[default]
    Ended,
}

impl<M: StateMachine> Phase<M> {
    fn stopped(state: Box<State<M>>, log: Log<M>) -> Self {
        match log {
            Log::Valid(recovery) => Self::Stopped(state, Some(recovery)),
            Log::Corrupt(_) | Log::Missing => Self::Stopped(state, None),
        }
    }
}

struct Repairing<M: StateMachine> {
    state: Box<State<M>>,
    events: Arc<Events<M>>,
    network: Network,
    /// Its sender is dropped when the thread no longer touches the directory.
    thread: watch::Receiver<()>,
}

/// How a session reaches its peers, and they reach it.
struct Link<M: StateMachine> {
    events: (Arc<Events<M>>, Receiver<Event<M>>),
    peers: Arc<dyn Peers>,
    network: Option<Network>,
}

/// What the leader tells a joiner.
pub struct Grant {
    pub cluster: ClusterId,
    /// The index of a committed membership that names the joiner.
    pub member_since: LogIndex,
    /// The members and their cluster addresses.
    pub peers: Vec<(NodeId, String)>,
}

impl<M: StateMachine> Lifecycle<M> {
    pub fn new(opened: Opened<M>, lock: DirectoryLock) -> Arc<Self> {
        Arc::new(Self {
            client: Client::new(opened.context),
            extension: opened.extension,
            phase: Phase::Stopped(Box::new(opened.state), opened.recovery.map(Box::new)).into(),
            runtime: PeerRuntime::default(),
            repaired: Mutex::default(),
            upkeep: Mutex::default(),
            has_read_tail: AtomicBool::new(false),
            is_stuck: AtomicBool::new(false),
            lock: Mutex::new(Some(lock)),
        })
    }

    pub fn context(&self) -> &Arc<Context<M>> {
        &self.client.context
    }

    /// What this node has applied, or an empty state while that is known to be wrong. A persistent
    /// machine cannot show an empty state beside its own.
    pub fn trusted_view(&self) -> Arc<M::View> {
        match self.context().directory.verdict.doubt() {
            Some(Doubt::Outvoted) if !self.extension.is_persistent() => {
                Arc::new(self.extension.machine().view())
            }
            _ => self.context().board.view(),
        }
    }

    /// Whether the node has any entry or snapshot of a cluster.
    pub fn has_entries(&self) -> bool {
        let context = self.context();
        context.directory.contents().has_entries || LogIndex(0) < context.board.applied()
    }

    /// Creates a cluster whose only member is this node, and runs it without a network until the
    /// next start or stop. It completes an interrupted call for the same `cluster`.
    pub async fn bootstrap(
        self: &Arc<Self>,
        cluster: ClusterId,
        own: &Advertised,
    ) -> Result<(), Error> {
        let (mut phase, directory) = (self.phase.lock().await, &self.context().directory);
        let known = directory.contents().cluster;
        if self.has_entries() || known.is_some_and(|known| known != cluster) {
            return Err(Error::Refused(ALREADY_MEMBER.into()));
        }
        let Phase::Stopped(_, empty) = &mut *phase else {
            return Err(self.context().monitor.failure.or_stopped());
        };
        let (id, empty) = (directory.identity.id, empty.take());
        let first = Some(Membership {
            voters: [id].into(),
            members: [(id, self.member(own, false))].into(),
            ..Membership::default()
        });
        let create = move |context: &Context<M>| match empty {
            Some(empty) => context.directory.initialize_log(empty.wal, first),
            None => context.directory.create_log(cluster, first),
        };
        self.blocking(create).await?.map_err(Error::failed)?;
        let (state, Log::Valid(recovery)) = self.take_stopped(&mut phase).await? else {
            return Err(Error::NotRunning);
        };
        let handshakes = Handshakes::default();
        handshakes.note(&own.hello(directory));
        let link = Link {
            events: Events::new(),
            peers: Arc::new(handshakes),
            network: None,
        };
        *phase = self.run(*state, *recovery, link)?;
        self.await_leadership().await
    }

    /// Waits until the only voter has elected itself.
    pub async fn await_leadership(&self) -> Result<(), Error> {
        let (monitor, settings) = (&self.context().monitor, &self.context().settings);
        let limit = Duration::from_millis(10_000 + settings.raft.election_timeout_max.0);
        let mut leadership = monitor.leadership.subscribe();
        let elected = tokio::time::timeout(limit, leadership.wait_for(|it| it.is_leader));
        let late = Error::Unavailable("the first leader was not elected in time".into());
        (elected.await.map(drop)).map_err(|_| monitor.failure.error().unwrap_or(late))
    }

    /// This node's record for a membership.
    pub fn member(&self, own: &Advertised, non_voter: bool) -> Member {
        let identity = &self.context().directory.identity;
        Member {
            name: identity.name.clone(),
            address: own.cluster_address.clone(),
            incarnation: identity.incarnation,
            non_voter,
        }
    }

    /// Starts a member, or first the repair of its log. Returns `false` if it already runs.
    pub async fn start(self: &Arc<Self>, endpoint: Endpoint) -> Result<bool, Error> {
        let (mut phase, directory) = (self.phase.lock().await, &self.context().directory);
        if self.client.transport().is_some() {
            return Ok(false);
        }
        self.halt(&mut phase).await;
        directory.contents().cluster.ok_or(Error::NotRunning)?;
        if let Some(index) = directory.identity.removed_at {
            return Err(Error::Refused(format!(
                "this node was removed from its cluster by the membership at log index {index}: {}",
                directory.advice.removed
            )));
        }
        self.launch(&mut phase, endpoint, &[]).await.map(|()| true)
    }

    /// Starts a node that a leader has admitted.
    pub async fn join(self: &Arc<Self>, endpoint: Endpoint, grant: Grant) -> Result<(), Error> {
        let mut phase = self.phase.lock().await;
        let (known, cluster) = (self.context().directory.contents().cluster, grant.cluster);
        match *phase {
            Phase::Stopped(..) if !self.has_entries() => {}
            Phase::Ended => return Err(self.context().monitor.failure.or_stopped()),
            _ => return Err(Error::Refused(ALREADY_MEMBER.into())),
        }
        // With the same cluster, an earlier join was interrupted before any entry arrived.
        if known.is_some_and(|known| known != cluster) {
            let reason = "the data directory was prepared for another cluster: use an empty one";
            return Err(Error::Refused(reason.into()));
        }
        let prepare = move |context: &Context<M>| {
            let it = &context.directory;
            if known.is_none() {
                it.create_log(cluster, None).map_err(Error::failed)?;
            }
            // Before any entry arrives, because the log may remove an earlier incarnation.
            it.mark_joined(grant.member_since)
        };
        self.blocking(prepare).await??;
        self.launch(&mut phase, endpoint, &grant.peers).await
    }

    pub async fn stop(&self) {
        self.halt(&mut *self.phase.lock().await).await;
    }

    /// Stops the node for good. Once no thread writes to its directory, the first call returns the
    /// lock. If a thread is stuck, it returns without, and the directory stays locked until that ends.
    pub async fn close(&self) -> Option<DirectoryLock> {
        let mut phase = self.phase.lock().await;
        self.halt(&mut phase).await;
        *phase = Phase::Ended;
        let upkeep = std::mem::take(&mut *self.upkeep.locked());
        let (context, lock) = (Arc::clone(self.context()), self.lock.locked().take());
        let end = move || {
            upkeep.iter().for_each(|thread| _ = thread.recv());
            context.snapshots.discard_received(LogIndex(u64::MAX));
            lock
        };
        if self.is_stuck.load(Ordering::Relaxed) {
            let _ = std::thread::Builder::new().spawn(|| drop(end()));
            return None;
        }
        spawn_blocking(end).await.ok()?
    }

    /// The commands in the log of a stopped node that it does not know to be committed.
    pub async fn unapplied_commands(&self) -> Vec<Arc<[u8]>> {
        let mut phase = self.phase.lock().await;
        if matches!(*phase, Phase::Stopped(_, None))
            && self.has_entries()
            && !self.has_read_tail.swap(true, Ordering::Relaxed)
            && let Ok((state, log)) = self.take_stopped(&mut phase).await
        {
            *phase = Phase::stopped(state, log);
        }
        let Phase::Stopped(state, Some(log)) = &*phase else {
            return Vec::new();
        };
        let entries = &log.recovered.entries;
        let tail = &entries[entries.partition_point(|it| it.index <= state.meta.index)..];
        let command = |entry: &Entry| match &entry.payload {
            EntryPayload::Command(command) => Some(Arc::clone(command)),
            _ => None,
        };
        tail.iter().filter_map(command).collect()
    }

    /// Runs file I/O off the asynchronous threads.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Context<M>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let context = Arc::clone(self.context());
        (spawn_blocking(move || work(&context)).await).map_err(Error::failed)
    }

    /// Takes the state of a stopped node, and reads its log if necessary.
    async fn take_stopped(&self, phase: &mut Phase<M>) -> Result<(Box<State<M>>, Log<M>), Error> {
        let (failure, extension) = (&self.context().monitor.failure, self.extension.clone());
        match std::mem::take(phase) {
            Phase::Stopped(state, Some(recovery)) => Ok((state, Log::Valid(recovery))),
            Phase::Stopped(mut state, None) => {
                let read = self.blocking(move |context| {
                    opening::reread(context, &*extension, &mut state).map(|log| (state, log))
                });
                read.await?.map_err(|error| failure.report(&chain(&error)))
            }
            Phase::Ended => Err(failure.or_stopped()),
            Phase::Running(..) | Phase::Repairing(_) => unreachable!("the caller has halted it"),
        }
    }

    /// Opens the cluster port, and starts Raft or a repair. If the port or `raft/peers.json` is
    /// unusable, the node stays stopped.
    async fn launch(
        self: &Arc<Self>,
        phase: &mut Phase<M>,
        endpoint: Endpoint,
        peers: &[(NodeId, String)],
    ) -> Result<(), Error> {
        self.has_read_tail.store(false, Ordering::Relaxed);
        let (state, mut log) = self.take_stopped(phase).await?;
        let events = Events::new();
        let network = self.open_port(endpoint, &events.0, &mut log);
        *phase = match (network, log) {
            (Ok(network), Log::Valid(recovery)) => {
                (peers.iter()).for_each(|(id, address)| network.transport.learn(*id, address));
                let (peers, network) = (Arc::clone(&network.peers), Some(network));
                let link = Link {
                    events,
                    peers,
                    network,
                };
                self.run(*state, *recovery, link)?
            }
            (Ok(network), Log::Corrupt(it)) => self.repair(state, *it, events, network),
            (network, log) => {
                *phase = Phase::stopped(state, log);
                return network.map(drop);
            }
        };
        Ok(())
    }

    fn open_port(
        &self,
        endpoint: Endpoint,
        events: &Arc<Events<M>>,
        log: &mut Log<M>,
    ) -> Result<Network, Error> {
        let directory = &self.context().directory;
        let (durable, applied) = match log {
            Log::Missing => return Err(Error::NotRunning),
            Log::Valid(recovery) => {
                opening::force_membership(directory, recovery)?;
                (recovery.durable_end(), None)
            }
            Log::Corrupt(diagnosis) => {
                opening::restrict_repair(directory, diagnosis)?;
                // The node still stands by what it has acknowledged.
                let (salvage, covered) = (diagnosis.repair.salvage(), diagnosis.repair.snapshot());
                let (term, index) = (salvage.hard_state().term, salvage.last().0.max(covered.0));
                (DurableEnd { term, index }, Some(diagnosis.covered))
            }
        };
        // Even the first handshake reports how far the log reaches.
        directory.durable.set(durable);
        let handler = PeerHandler::new(self.context(), events, applied);
        Network::open(&self.runtime, endpoint, handler)
    }

    /// Starts all threads of a session.
    fn run(
        self: &Arc<Self>,
        state: State<M>,
        recovery: Recovery,
        link: Link<M>,
    ) -> Result<Phase<M>, Error> {
        let (context, extension) = (self.context(), Arc::clone(&self.extension));
        let ((events, queue), clock) = (link.events, context.monitor.clock);
        let (corrupt_log, corruption) = mpsc::unbounded_channel();
        let session = Arc::new(Session {
            context: Arc::clone(context),
            events,
            peers: link.peers,
            log: recovery.wal.reader(),
            corrupt_log,
        });
        let fail = |reason: String| {
            session.fail(&reason);
            Error::Failed(reason)
        };
        context.snapshots.files.release_quarantined();
        let workers = extension.start(&session);
        let start = Start {
            config: self.config(link.network.is_none()),
            queue,
            policy: workers.policy,
            state,
            recovery,
            now: clock.now(),
        };
        let (parts, inbox) = Parts::new(&session, &extension, start).map_err(fail)?;
        let threads = Threads::start(&session, parts, move || clock.now()).map_err(fail)?;
        upkeep::measure(&session, &*extension);
        let ((upkeep, stop), shared) = (queue::channel(), Arc::clone(&session));
        let ((alive, thread), mut all) = (queue::channel(), self.upkeep.locked());
        all.retain(|it| it.try_recv() == Err(queue::Nothing::Yet));
        all.push(thread);
        let (reloads, requests) = mpsc::channel(1);
        let replacements = reloads.clone();
        let keep = move || {
            let replace = || _ = replacements.try_send(Purpose::Replace);
            upkeep::run(&shared, &*extension, workers.upkeep, &stop, replace);
            drop((shared, alive));
        };
        spawn(&session, "upkeep", keep).map_err(fail)?;
        if let Some(mut healer) = workers.healer {
            let reload = move |base| _ = reloads.try_send(Purpose::Reload(base));
            let heal = move || upkeep::heal(&mut *healer, &inbox, clock, reload);
            spawn(&session, "healer", heal).map_err(fail)?;
        }
        let may_restart = link.network.is_some();
        let current = Running::new(session, link.network);
        let running = Arc::downgrade(&current);
        let before = self.client.current.swap(Some(current));
        assert!(before.is_none(), "a node has one session at a time");
        if may_restart {
            tokio::spawn(Self::watch_log(Arc::downgrade(self), corruption));
            tokio::spawn(Self::watch_state(Arc::downgrade(self), running, requests));
        }
        Ok(Phase::Running(threads, upkeep))
    }

    fn config(&self, is_alone: bool) -> Config {
        let own = &self.context().directory.identity;
        let config = &self.context().settings.raft;
        Config {
            id: own.id,
            incarnation: own.incarnation,
            // Nodes must not draw the same timeouts. `RandomState` has the system's entropy.
            seed: RandomState::new().hash_one(own.id),
            trailing_entries: config.trailing_entries,
            ..match is_alone {
                // It is its own quorum, and need not wait for a peer.
                true => raft_config(Millis(50), Millis(100)..Millis(200)),
                false => config.clone(),
            }
        }
    }

    /// Starts the repair thread. Raft starts when that has finished.
    fn repair(
        self: &Arc<Self>,
        state: Box<State<M>>,
        diagnosis: Diagnosis<M>,
        (events, queue): (Arc<Events<M>>, Receiver<Event<M>>),
        network: Network,
    ) -> Phase<M> {
        let (index, members) = &diagnosis.members;
        network.peers.set_members(*index, members);
        let repair = RepairThread {
            repair: diagnosis.repair,
            events: queue,
            peers: Arc::clone(&network.peers),
            context: Arc::clone(self.context()),
            extension: Arc::clone(&self.extension),
            view: state.machine.view(),
        };
        let (alive, thread) = watch::channel(());
        let work = spawn_blocking(move || {
            let _alive = alive;
            repair.run()
        });
        tokio::spawn(Arc::clone(self).end_repair(work, Arc::clone(&events)));
        Phase::Repairing(Box::new(Repairing {
            state,
            events,
            network,
            thread,
        }))
    }

    /// Starts Raft after the repair that reads `events`, unless the node was stopped meanwhile.
    /// The future is boxed because it is recursive, as are those of the two watchers.
    fn end_repair(
        self: Arc<Self>,
        work: tokio::task::JoinHandle<Result<bool, String>>,
        events: Arc<Events<M>>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let result = (work.await).unwrap_or_else(|_| Err("the repair thread panicked".into()));
            let (mut phase, failure) = (self.phase.lock().await, &self.context().monitor.failure);
            let endpoint = match &*phase {
                Phase::Repairing(it) if Arc::ptr_eq(&it.events, &events) => {
                    it.network.endpoint.clone()
                }
                _ => return,
            };
            self.halt(&mut phase).await;
            if result.map_err(|reason| failure.report(&reason)) == Ok(true) {
                tracing::info!("log repair completed");
                if let Err(error) = self.launch(&mut phase, endpoint, &[]).await {
                    failure.report(&format!("failed to start on the repaired log: {error}"));
                }
            }
        })
    }

    /// Stops Raft or a repair, and waits until neither writes the log.
    async fn halt(&self, phase: &mut Phase<M>) {
        let monitor = &self.context().monitor;
        match std::mem::take(phase) {
            Phase::Running(threads, upkeep) => {
                let running = self.client.current.swap(None).expect("it is running");
                // The core first, so that it publishes the end of its leadership.
                running.session.events.send(Event::Stop);
                if let Some(network) = &running.network {
                    network.close().await;
                }
                drop((running, upkeep));
                let (context, lock) = (Arc::clone(self.context()), self.lock.locked().clone());
                let joined = spawn_blocking(move || stopping::join(&context, threads, lock));
                match joined.await.unwrap_or_else(|error| Err(chain(&error))) {
                    Ok(state) => *phase = Phase::Stopped(Box::new(state), None),
                    Err(reason) => {
                        self.is_stuck
                            .store(reason == stopping::STUCK, Ordering::Relaxed);
                        monitor.failure.report(&reason);
                    }
                }
            }
            Phase::Repairing(mut repair) => {
                repair.events.send(Event::Stop);
                let _ = repair.thread.changed().await;
                repair.network.close().await;
                monitor.corruption.set_repair(None);
                *phase = Phase::Stopped(repair.state, None);
            }
            idle => *phase = idle,
        }
        assert!(self.client.current.load().is_none());
    }

    /// Repairs each corrupt segment that a session reports. What is impossible now may work later,
    /// when a follower has caught up or the disk has space. After a stop, the next start does it.
    fn watch_log(
        node: Weak<Self>,
        mut found: mpsc::UnboundedReceiver<Damage>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Some(damage) = found.recv().await {
                let (segment, mut pause) = (damage.segment, RETRY_PAUSE_MIN);
                let is_new = node.upgrade().is_some_and(|node| {
                    node.context().monitor.corruption.add(Finding::Log(damage));
                    node.repaired.locked().insert(segment)
                });
                while is_new
                    && !found.is_closed()
                    && let Some(node) = node.upgrade()
                    && let Err(reason) = node.restart(Purpose::RewriteLog).await
                {
                    tracing::warn!(reason, retry_in = ?pause, "failed to repair the corrupt log; will retry");
                    tokio::time::sleep(pause).await;
                    pause = (2 * pause).min(RETRY_PAUSE_MAX);
                }
            }
        })
    }

    /// Reloads or replaces the state when a session's healer or upkeep requests it.
    fn watch_state(
        node: Weak<Self>,
        running: Weak<Running<M>>,
        mut requests: mpsc::Receiver<Purpose>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while let Some(purpose) = requests.recv().await
                && let Some(node) = node.upgrade()
                && node
                    .client
                    .running()
                    .is_ok_and(|it| Arc::as_ptr(&it) == running.as_ptr())
                && let Err(reason) = node.restart(purpose).await
            {
                tracing::warn!(reason, "failed to {purpose}; will retry");
            }
        })
    }

    /// Stops Raft and starts it again.
    async fn restart(self: Arc<Self>, purpose: Purpose) -> Result<(), String> {
        let (restart, monitor) = (Restart::of(&self.client)?, &self.context().monitor);
        if purpose == Purpose::RewriteLog {
            restart.cover_log().await?;
            restart.dry_run().await?;
        }
        restart.step_down().await?;
        let mut phase = self.phase.lock().await;
        restart.check_current()?;
        let network = restart.running.network.as_ref();
        let endpoint = (network.ok_or("the node has no cluster transport")?.endpoint).clone();
        let log = restart.running.session.log.clone();
        drop(restart);
        tracing::warn!("pausing raft to {purpose}");
        self.halt(&mut phase).await;
        let base = log.bounds().0.previous();
        drop(log);
        let started = async {
            match purpose {
                Purpose::RewriteLog => {}
                Purpose::Reload(base) => {
                    let reload = move |_: &_, it: &dyn Extension<M>, state: &mut _| {
                        it.fall_back(state, base)
                    };
                    self.change_stopped(&mut phase, reload).await?;
                }
                Purpose::Replace => self.replace(&mut phase, base).await?,
            }
            self.launch(&mut phase, endpoint, &[]).await
        };
        match started.await {
            Ok(()) => monitor.corruption.add_repaired(),
            // The node took itself out of service, which must not go unnoticed.
            Err(it) => {
                drop((monitor.failure).report(&format!("failed to restart to {purpose}: {it}")))
            }
        }
        Ok(())
    }

    /// Loads a peer's snapshot that the log after `base` continues. Only then does the verdict end.
    async fn replace(&self, phase: &mut Phase<M>, base: LogIndex) -> Result<(), Error> {
        let verdict = &self.context().directory.verdict;
        let Some(found) = verdict.current().filter(|it| it.doubt.needs_replacement()) else {
            return Ok(());
        };
        let least = base.max(found.index);
        let replace = move |context: &_, it: &dyn Extension<M>, state: &mut _| {
            replace_state(context, it, state, least)
        };
        if self.change_stopped(phase, replace).await? {
            let (state, log) = self.take_stopped(phase).await?;
            if matches!(log, Log::Valid(_)) {
                verdict.clear(found.doubt);
            }
            *phase = Phase::stopped(state, log);
        }
        Ok(())
    }

    /// Runs `change` on the state of a stopped node, off the asynchronous threads.
    async fn change_stopped(
        &self,
        phase: &mut Phase<M>,
        change: impl FnOnce(&Context<M>, &dyn Extension<M>, &mut State<M>) -> Result<bool, String>
        + Send
        + 'static,
    ) -> Result<bool, Error> {
        let Phase::Stopped(mut state, _) = std::mem::take(phase) else {
            return Ok(false);
        };
        let extension = Arc::clone(&self.extension);
        let changed =
            self.blocking(move |it| change(it, &*extension, &mut state).map(|is| (is, state)));
        let (is_changed, state) = changed.await?.map_err(Error::Failed)?;
        *phase = Phase::Stopped(state, None);
        Ok(is_changed)
    }
}
