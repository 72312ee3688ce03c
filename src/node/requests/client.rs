//! Reads and proposals.

use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

use super::batching::Batcher;
use crate::board::Published;
use crate::context::Context;
use crate::error::Error;
use crate::events::{Event, Events, Output, Response};
use crate::health::report::{Doubt, Part};
use crate::machine::StateMachine;
use crate::peers::network::Network;
use crate::session::Session;
use crate::sync::oneshot;
use crate::transport::Transport;
use crate::types::{EntryPayload, LogIndex, Term};

/// The most reads that may wait at once.
const READERS_MAX: usize = 16_384;
/// Long enough for an election.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const READ_RETRY_PAUSE: Duration = Duration::from_millis(50);
const SNAPSHOT_POLL: Duration = Duration::from_millis(10);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiting caller looks whether this node has fallen sick.
const HEALTH_INTERVAL: Duration = Duration::from_millis(250);
const OUTVOTED: &str = "this node's state has diverged, and it is fetching another member's";

/// What callers use while Raft runs.
pub struct Running<M: StateMachine> {
    pub session: Arc<Session<M>>,
    pub network: Option<Network>,
    reads: Arc<Batcher<M>>,
    writes: Arc<Batcher<M>>,
}

impl<M: StateMachine> Running<M> {
    pub fn new(session: Arc<Session<M>>, network: Option<Network>) -> Arc<Self> {
        Arc::new(Self {
            reads: Batcher::for_reads(Arc::clone(&session.events)),
            writes: Batcher::for_writes(Arc::clone(&session.events)),
            session,
            network,
        })
    }
}

/// Sends requests to the current session.
pub struct Client<M: StateMachine> {
    pub context: Arc<Context<M>>,
    pub(crate) current: ArcSwapOption<Running<M>>,
    readers: Semaphore,
}

impl<M: StateMachine> Client<M> {
    pub fn new(context: Arc<Context<M>>) -> Self {
        Self {
            context,
            current: ArcSwapOption::empty(),
            readers: Semaphore::new(READERS_MAX),
        }
    }

    pub fn running(&self) -> Result<Arc<Running<M>>, Error> {
        match self.context.monitor.failure.error() {
            Some(error) => Err(error),
            None => self.current.load_full().ok_or(Error::NotRunning),
        }
    }

    /// The event queue, if this node leads.
    pub fn leading(&self) -> Result<Arc<Events<M>>, Error> {
        let events = Arc::clone(&self.running()?.session.events);
        let is_leader = self.context.monitor.leadership.borrow().is_leader;
        is_leader.then_some(events).ok_or(Error::NotLeader)
    }

    pub fn transport(&self) -> Option<Arc<Transport>> {
        let running = self.current.load();
        Some(Arc::clone(&running.as_ref()?.network.as_ref()?.transport))
    }

    /// A linearizable read (ReadIndex), on any member.
    pub async fn read(&self) -> Result<Arc<Published<M>>, Error> {
        self.read_unless(|| false).await
    }

    /// As [`Self::read`], but returns `NotLeader` once the leader would serve the read better.
    pub async fn read_or_defer(&self) -> Result<Arc<Published<M>>, Error> {
        self.read_unless(|| self.context.monitor.health.defers_reads())
            .await
    }

    async fn read_unless(&self, defers: impl Fn() -> bool) -> Result<Arc<Published<M>>, Error> {
        if defers() {
            return Err(Error::NotLeader);
        }
        self.check_trusted()?;
        let _permit = self.readers.try_acquire().map_err(|_| Error::Busy)?;
        let now = Instant::now();
        let deadline = now + READ_TIMEOUT;
        loop {
            let (reply, response) = oneshot::channel();
            let outstanding = self.running()?.reads.submit(Event::Read(reply));
            let Some(result) = wait(response, (now, deadline), &defers).await else {
                if defers() {
                    return Err(Error::NotLeader);
                }
                let reason = "timed out waiting for a quorum to confirm the read";
                return Err(Error::Unavailable(reason.into()));
            };
            drop(outstanding);
            match result.map_err(|_| self.context.monitor.failure.or_stopped())? {
                // An election may be under way, and a read is safe to retry.
                Err(Error::Unavailable(_)) if Instant::now() + READ_RETRY_PAUSE <= deadline => {}
                result => return result,
            }
            sleep(READ_RETRY_PAUSE).await;
        }
    }

    /// See [`Board::tentative`](crate::board::Board::tentative).
    pub async fn tentative(&self) -> Option<Arc<M::View>> {
        if self.context.monitor.health.defers_reads() {
            return None;
        }
        let applied = |index| async move {
            let _permit = self.readers.try_acquire().ok()?;
            let (now, defers) = (Instant::now(), || {
                self.context.monitor.health.defers_reads()
            });
            wait(
                Box::pin(self.applied(index)),
                (now, now + READ_TIMEOUT),
                defers,
            )
            .await?
        };
        self.context.board.tentative(applied).await
    }

    /// Waits for a view that includes `index`; `None` if Raft stops first.
    pub fn applied(
        &self,
        index: LogIndex,
    ) -> impl Future<Output = Option<Arc<Published<M>>>> + use<M> {
        let event = |reply| Event::AwaitApplied(index, reply);
        let response = self.running().map(|it| it.session.events.request(event));
        async { response.ok()?.await.ok()?.ok() }
    }

    /// Commits and applies a command. With a `term`, the leader appends it only in that term.
    pub async fn propose(
        &self,
        term: Option<Term>,
        command: Arc<[u8]>,
    ) -> Result<M::Output, Error> {
        let (running, payload) = (self.running()?, EntryPayload::Command(command));
        let (proposal, outcome) = running.session.events.proposal(term, payload)?;
        let _outstanding = running.writes.submit(Event::Propose(proposal));
        drop(running);
        self.await_outcome(outcome).await
    }

    /// As [`Self::propose`], but a follower forwards the command. It waits for an election.
    pub async fn submit(&self, command: Arc<[u8]>) -> Result<M::Output, Error> {
        let deadline = Instant::now() + READ_TIMEOUT;
        loop {
            self.check_trusted()?;
            self.check_space()?;
            // The output comes from this node's state machine, which would not get that far in time.
            if self.context.monitor.health.defers_reads() || self.context.snapshots.is_arriving() {
                return Err(Error::Unavailable(
                    "this node is behind or sick: use another member".into(),
                ));
            }
            let (running, payload) = (self.running()?, EntryPayload::Command(Arc::clone(&command)));
            let (mut proposal, outcome) = running.session.events.proposal(None, payload)?;
            proposal.may_forward = true;
            let outstanding = running.writes.submit(Event::Propose(proposal));
            drop(running);
            match self.await_outcome(outcome).await {
                // The command is certainly in no committed entry.
                Err(Error::NotLeader) if Instant::now() + READ_RETRY_PAUSE <= deadline => {}
                Err(Error::NotLeader) => {
                    return Err(Error::Unavailable("no leader is reachable".into()));
                }
                result => return result,
            }
            drop(outstanding);
            sleep(READ_RETRY_PAUSE).await;
        }
    }

    /// Waits for a durable snapshot of all that is applied, and returns its index.
    pub async fn snapshot(&self) -> Result<LogIndex, Error> {
        let (snapshots, wanted) = (&self.context.snapshots, self.context.board.applied());
        let (aborted_before, mut asked) = (snapshots.aborted().0, Weak::new());
        loop {
            self.check_trusted()?;
            let (running, newest) = (self.running()?, snapshots.newest_index());
            if wanted <= newest {
                return Ok(newest);
            }
            let (count, reason) = snapshots.aborted();
            if aborted_before < count {
                return Err(Error::Unavailable(format!(
                    "failed to write the snapshot: {reason}"
                )));
            }
            // A restart of Raft forgets the request.
            if !std::mem::replace(&mut asked, Arc::downgrade(&running)).ptr_eq(&asked) {
                running.session.events.send(Event::EnsureSnapshot(wanted));
            }
            drop(running);
            sleep(SNAPSHOT_POLL).await;
        }
    }

    /// Refuses a command on a leader whose disk is nearly full.
    pub fn check_space(&self) -> Result<(), Error> {
        let space = &self.context.directory.space;
        match space.is_low() && self.leading().is_ok() {
            true => Err(space.refuse()),
            false => Ok(()),
        }
    }

    fn check_trusted(&self) -> Result<(), Error> {
        match self.context.directory.verdict.doubt() {
            Some(Doubt::Outvoted) => self.running().and(Err(Error::Unavailable(OUTVOTED.into()))),
            _ => Ok(()),
        }
    }

    /// As [`Self::propose`], but returns `Busy` unless the entry can directly follow `index`.
    pub async fn propose_after(
        &self,
        index: LogIndex,
        term: Term,
        command: Arc<[u8]>,
    ) -> Result<M::Output, Error> {
        let events = Arc::clone(&self.running()?.session.events);
        let (mut proposal, outcome) =
            events.proposal(Some(term), EntryPayload::Command(command))?;
        proposal.after = Some(index);
        events.send(Event::Propose(proposal));
        self.await_outcome(outcome).await
    }

    async fn await_outcome(&self, outcome: Response<Output<M>>) -> Result<M::Output, Error> {
        let (monitor, now) = (&self.context.monitor, Instant::now());
        // Another node leads, and this one may never learn what became of the entry.
        let is_hopeless = || {
            let condition = monitor.health.condition();
            let is_stuck = |part| condition.stuck_for(part).is_some();
            !condition.is_leader && (is_stuck(Part::Log) || is_stuck(Part::Apply))
        };
        let reason = match wait(outcome, (now, now + COMMIT_TIMEOUT), is_hopeless).await {
            Some(Ok(result)) => return Ok(result?.expect("a command has an output")),
            // The entry may be in the log, whatever has stopped the node.
            Some(Err(_)) => {
                let error = monitor.failure.or_stopped();
                format!("the node stopped before the write was applied: {error}")
            }
            None if monitor.log_lacks_space() => {
                "the write is waiting for disk space: free some or enlarge the disk".into()
            }
            None if is_hopeless() => "this node is stuck, and no longer leads".into(),
            None => format!("not committed within {} s", COMMIT_TIMEOUT.as_secs()),
        };
        Err(Error::OutcomeUnknown(reason))
    }
}

/// Awaits `response` from `start` until `deadline`, or until `gives_up` holds.
async fn wait<T>(
    mut response: impl Future<Output = T> + Unpin,
    (start, deadline): (Instant, Instant),
    gives_up: impl Fn() -> bool,
) -> Option<T> {
    let mut next = deadline.min(start + HEALTH_INTERVAL);
    loop {
        match timeout_at(next, &mut response).await {
            Ok(response) => return Some(response),
            Err(_) if deadline <= next || gives_up() => return None,
            Err(_) => next = deadline.min(Instant::now() + HEALTH_INTERVAL),
        }
    }
}
