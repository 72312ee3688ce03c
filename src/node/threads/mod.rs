//! Starts the threads of a running node, and stops them in order.

pub mod apply;
mod checkup;
pub mod combiner;
mod commit_notices;
mod forwarding;
mod pending;
pub mod ports;
mod publisher;
pub mod raft_loop;
mod removal;
mod schedule;
pub mod snapshotter;
pub mod wal;

use std::sync::Arc;

use apply::ApplyThread;
use combiner::Combiner;
use holdfast_formats::error::chain;
use ports::{Inbound, Ports};
use publisher::Publisher;
use raft_loop::RaftLoop;
use removal::Removal;
use schedule::Schedule;
use snapshotter::Snapshotter;
use wal::WalThread;

use crate::events::Event;
use crate::extension::{Extension, State};
use crate::health::report::Doubt;
use crate::machine::StateMachine;
use crate::membership::policy::Policy;
use crate::raft::{Config, Raft};
use crate::recovery::Recovery;
use crate::session::Session;
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::queue::{self, Receiver};
use crate::sync::thread::{Builder, JoinHandle};
use crate::types::Millis;

/// What the core starts with.
pub struct Start<M: StateMachine> {
    pub config: Config,
    pub queue: Receiver<Event<M>>,
    pub policy: Box<dyn Policy>,
    pub state: State<M>,
    pub recovery: Recovery,
    pub now: Millis,
}

/// What each thread owns, before it runs. The simulator steps these instead.
pub struct Parts<M: StateMachine> {
    pub raft: RaftLoop<M>,
    pub wal: WalThread<M>,
    pub apply: ApplyThread<M>,
    pub snapshotter: Snapshotter<M>,
}

impl<M: StateMachine> Parts<M> {
    /// Also returns the healer's inbox. Fails if the recovered state contradicts itself.
    pub fn new(
        session: &Arc<Session<M>>,
        extension: &Arc<dyn Extension<M>>,
        start: Start<M>,
    ) -> Result<(Self, Receiver<Inbound>), String> {
        let (state, recovery, directory) = (start.state, start.recovery, &session.directory);
        assert_eq!(state.meta.index, recovery.recovered.applied_index);
        assert_eq!(state.meta.index, session.board.applied());
        directory.durable.set(recovery.durable_end());
        session.board.set_blocked(false);
        let (log, forced) = (recovery.recovered, recovery.forced);
        let member_since = directory.contents().member_since;
        let own = (start.config.id, directory.identity.incarnation);
        let removal = Removal::recover(own, member_since, &log);
        let is_incremental = extension.shape(&state.machine).is_incremental;
        let schedule = Schedule::after(&session.settings, &log, is_incremental);
        let seed = start.config.seed;
        let mut core = Raft::new(start.config, log, start.now).map_err(|it| chain(&it))?;
        if let Some(forced) = &forced {
            (core.force_membership(&forced.membership, forced.term)).map_err(|it| chain(&it))?;
        }
        if directory.verdict.doubt() == Some(Doubt::Outvoted) {
            core.distrust_state();
        }
        let (wal, to_wal) = WalThread::new(session, extension, recovery.wal);
        let (apply, to_apply, views) = ApplyThread::new(session, extension, state, schedule);
        let (to_healer, inbox) = queue::channel();
        let ports = Ports::new(
            session,
            extension,
            to_wal,
            to_apply.clone(),
            to_healer,
            seed,
        );
        let publisher = Publisher::new(&session.monitor, removal, forced);
        let parts = Self {
            raft: RaftLoop::new(core, ports, start.queue, start.policy, publisher),
            wal,
            apply,
            snapshotter: Snapshotter {
                session: Arc::clone(session),
                extension: Arc::clone(extension),
                views,
                apply: to_apply,
                stopping: Arc::default(),
            },
        };
        Ok((parts, inbox))
    }
}

pub struct Threads<M> {
    raft: JoinHandle<()>,
    wal: JoinHandle<()>,
    apply: JoinHandle<State<M>>,
    snapshotter: JoinHandle<()>,
    stopping: Arc<AtomicBool>,
}

impl<M: StateMachine> Threads<M> {
    pub fn start(
        session: &Arc<Session<M>>,
        parts: Parts<M>,
        clock: impl Fn() -> Millis + Send + Sync + 'static,
    ) -> Result<Self, String> {
        Ok(Self {
            stopping: Arc::clone(&parts.snapshotter.stopping),
            wal: spawn(session, "wal", || parts.wal.run())?,
            apply: spawn(session, "apply", || parts.apply.run())?,
            snapshotter: spawn(session, "snapshotter", || parts.snapshotter.run())?,
            raft: spawn(session, "raft", || Combiner::run(parts.raft, clock))?,
        })
    }

    /// Waits for the threads after [`Event::Stop`]. Returns the state, unless one has panicked.
    pub fn join(self) -> Option<State<M>> {
        self.stopping.store(true, Ordering::Relaxed);
        let (raft, wal, apply) = (self.raft.join(), self.wal.join(), self.apply.join());
        self.snapshotter.join().and(raft).and(wal).and(apply).ok()
    }
}

/// Starts a thread whose panic stops the node. The others would otherwise wait for it.
pub fn spawn<M: StateMachine, T: Send + 'static>(
    session: &Arc<Session<M>>,
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, String> {
    let guard = PanicGuard(Arc::clone(session), name);
    let thread = Builder::new().name(name.to_owned()).spawn(move || {
        let _guard = guard;
        work()
    });
    thread.map_err(|error| format!("failed to start thread {name}: {error}"))
}

struct PanicGuard<M: StateMachine>(Arc<Session<M>>, &'static str);

impl<M: StateMachine> Drop for PanicGuard<M> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(&format!("thread {} panicked", self.1));
        }
    }
}
