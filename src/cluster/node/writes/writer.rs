//! Admits, throttles and proposes transactions.

use std::sync::Arc;
use std::time::Duration;

use holdfast_node::Error;
use holdfast_node::directory::space::Space;
use holdfast_node::health::report::Part;
use holdfast_node::lifecycle::Lifecycle;
use tokio::sync::RwLock;
use tokio::time::{Instant, sleep};

use super::cleanup::{check_writable, equivalent, expected_bytes};
use super::error::physical;
use super::limits::{Quota, check_voters, disk_full, takes_room, written_bytes};
use crate::codec::encode_command;
use crate::node::extension::StoreExtension;
use crate::node::state::machine::StoreMachine;
use crate::physical::PhysicalError;
use crate::physical::bounds::check_bounds;
use crate::store::View;
use crate::types::{Command, Outcome, Term, Transaction};

/// Writes wait for a checkpoint while more than this is only in memory and the log.
const UNSAVED_BYTES_MAX: u64 = 32 << 20;
/// A write waits for a checkpoint for five seconds at most.
const BACKLOG_PAUSE: Duration = Duration::from_millis(10);
const BACKLOG_PAUSES_MAX: usize = 500;
const OVERDRAFT_WAIT: Duration = Duration::from_secs(1);
/// The WAL pads every write to this size, so smaller preconditions cost nothing.
const BLOCK_BYTES: usize = 4096;
/// Padding, and the batch that marks a write as durable.
const LOG_OVERHEAD_BYTES: usize = 2 * BLOCK_BYTES;
/// Attempts to find the log idle before the preconditions are logged after all.
const ATTEMPTS: usize = 4;
const CLEANUP_PAUSE: Duration = Duration::from_millis(25);
/// Compaction may delay a revocation by this much, but never prevent it.
const COMPACTION_WAIT: Duration = Duration::from_secs(10);
/// How long a log without space may take to get some from compaction.
const STALL_WAIT: Duration = Duration::from_secs(3);

type Result<T> = std::result::Result<T, PhysicalError>;

/// With a `term`, its methods commit only in that term.
pub(crate) struct Writer {
    pub node: Arc<Lifecycle<StoreMachine>>,
    pub store: Arc<StoreExtension>,
    pub quota: Quota,
    /// Orders clean-up while space is short.
    pub cleanup_turn: RwLock<()>,
}

impl Writer {
    pub async fn commit(&self, term: Option<Term>, transaction: Transaction) -> Result<Outcome> {
        let begun = Instant::now();
        let outcome = self.admit(term, transaction, begun).await;
        self.store.tally.note_commit(begun.into_std(), &outcome);
        outcome
    }

    /// Commits clean-up, however short the disk is.
    pub async fn remove(&self, term: Option<Term>, transaction: Transaction) -> Result<Outcome> {
        let (begun, is_short) = (Instant::now(), self.check_space().is_err());
        check_writable(&transaction, self.view()).await?;
        let outcome = self.propose_admitted(term, transaction, is_short).await;
        self.store.tally.note_commit(begun.into_std(), &outcome);
        outcome
    }

    /// Refuses to stage a second state of `bytes`. What an earlier restore has staged does not
    /// count, because this one discards it.
    pub fn check_restore(&self, bytes: u64) -> Result<()> {
        self.check_disk().and_then(|()| self.quota.check(bytes))
    }

    /// `leader_has_space` replaces what the leader has measured.
    pub fn check_voters(&self, leader_has_space: Option<bool>) -> Result<()> {
        let Some(transport) = self.node.client.transport() else {
            return Ok(());
        };
        let (status, _) = self.store.monitor.status.newest();
        check_voters(&status.membership, |id| {
            let assumed = leader_has_space.filter(|_| status.leader == Some(id));
            assumed.or_else(|| transport.has_room(id))
        })
    }

    /// Slows writes to the speed of checkpoints, so that memory stays bounded. They also wait while
    /// `needs_space` holds. If checkpoints are stuck or fail, this returns `Busy`.
    pub async fn throttle(&self, mut needs_space: impl FnMut() -> bool) -> Result<()> {
        let (mut pauses, mut begun) = (0..BACKLOG_PAUSES_MAX, None);
        let has_backlog = || (self.store.tables).has_backlog(&self.view(), UNSAVED_BYTES_MAX);
        while (needs_space() || has_backlog()) && pauses.next().is_some() {
            let condition = self.store.monitor.health.condition();
            if condition.stuck_for(Part::Snapshots).is_some() && has_backlog() {
                match self.node.client.leading() {
                    // A handover takes less than the pauses.
                    Ok(_) if !pauses.is_empty() => {}
                    led => return Err(physical(led.err().unwrap_or(Error::Busy))),
                }
            }
            begun.get_or_insert_with(std::time::Instant::now);
            sleep(BACKLOG_PAUSE).await;
        }
        if let Some(begun) = begun {
            self.store.tally.throttled_writes.note_since(begun);
        }
        Ok(())
    }

    fn view(&self) -> Arc<View> {
        self.node.context().board.view()
    }

    fn space(&self) -> &Space {
        &self.node.context().directory.space
    }

    fn check_disk(&self) -> Result<()> {
        match self.space().is_low() {
            true => Err(disk_full(self.space(), &self.view())),
            false => Ok(()),
        }
    }

    fn check_space(&self) -> Result<()> {
        self.check_disk().and_then(|()| self.check_voters(None))
    }

    async fn admit(
        &self,
        term: Option<Term>,
        change: Transaction,
        begun: Instant,
    ) -> Result<Outcome> {
        // This may wait for the disk, so it must not come between the decision and the charge.
        check_writable(&change, self.view()).await?;
        let (space, grows) = (self.space(), || takes_room(&change, &self.view()));
        let may_overdraw = || {
            space.allows_overdraft()
                && OVERDRAFT_WAIT <= begun.elapsed()
                && self.check_voters(Some(true)).is_ok()
        };
        // The check that ends the wait also decides. A later one could find the disk short again,
        // and refuse a write that has not waited for compaction.
        let (mut room, mut overdraws) = (Ok(()), false);
        let needs_space = || {
            let is_spent = space.is_spent();
            room = self.check_space();
            overdraws = room.is_err() && may_overdraw();
            let will_fit = room.is_err() && !overdraws && space.is_reclaiming();
            (is_spent || will_fit) && grows()
        };
        self.throttle(needs_space).await?;
        let is_short = match room {
            Err(_) if !grows() => true,
            Err(error) if !overdraws => {
                space.note_refusal();
                return Err(error);
            }
            _ => false,
        };
        // In the log, and in a table.
        space.charge(2 * written_bytes(&change) + LOG_OVERHEAD_BYTES);
        let _reservation = self.quota.reserve(&change, || self.view())?;
        self.propose_admitted(term, change, is_short).await
    }

    /// `is_short`: this node or a majority is low on disk space, so it must be clean-up.
    async fn propose_admitted(
        &self,
        term: Option<Term>,
        transaction: Transaction,
        is_short: bool,
    ) -> Result<Outcome> {
        let is_bulky = BLOCK_BYTES < expected_bytes(&transaction);
        if !is_short || transaction.operations.is_empty() {
            if is_bulky
                && !takes_room(&transaction, &self.view())
                && let Some(outcome) = self.propose_checked(term, &transaction).await?
            {
                return Ok(outcome);
            }
            return self.propose(term, transaction).await;
        }
        self.await_allowance(&transaction).await?;
        if !is_bulky {
            let _shared = self.cleanup_turn.read().await;
            return self.propose(term, transaction).await;
        }
        // Keeps other clean-up out of the log, so that the check is not outdated at once.
        let _exclusive = self.cleanup_turn.write().await;
        for _ in 0..ATTEMPTS {
            if let Some(outcome) = self.propose_checked(term, &transaction).await? {
                return Ok(outcome);
            }
            sleep(CLEANUP_PAUSE).await;
        }
        self.propose(term, transaction).await
    }

    async fn propose(&self, term: Option<Term>, mut transaction: Transaction) -> Result<Outcome> {
        self.store.feed.stamp(&mut transaction);
        check_bounds(&transaction)?;
        let command = encode_command(&Command::Transaction(transaction));
        (self.node.client.propose(term, command).await).map_err(physical)
    }

    /// Checks the preconditions here. `None` if nothing took effect, because the log has entries
    /// beyond the applied state or this node does not lead in that state's term.
    async fn propose_checked(
        &self,
        term: Option<Term>,
        transaction: &Transaction,
    ) -> Result<Option<Outcome>> {
        check_bounds(transaction)?;
        let (state, client) = (self.view(), &self.node.client);
        let (index, state_term) = (state.applied_index(), state.applied_term());
        if term.is_some_and(|term| term != state_term) {
            return Ok(None);
        }
        let mut transaction = equivalent(transaction, &state)?;
        drop(state);
        self.store.feed.stamp(&mut transaction);
        let command = encode_command(&Command::Transaction(transaction));
        match client.propose_after(index, state_term, command).await {
            Err(Error::Busy | Error::NotLeader) => Ok(None),
            outcome => outcome.map(Some).map_err(physical),
        }
    }

    /// On a nearly full disk, clean-up waits whenever compaction needs the remaining space.
    async fn await_allowance(&self, transaction: &Transaction) -> Result<()> {
        let bytes = written_bytes(transaction) + LOG_OVERHEAD_BYTES;
        let (space, begun) = (self.space(), Instant::now());
        loop {
            if self.store.monitor.log_lacks_space() {
                if STALL_WAIT < begun.elapsed() {
                    return Err(disk_full(space, &self.view()));
                }
            } else if space.spend_allowance(bytes as u64) || COMPACTION_WAIT < begun.elapsed() {
                return Ok(());
            }
            sleep(CLEANUP_PAUSE).await;
        }
    }
}
