//! Commits deletes and other clean-up without filling the disk that they are meant to free.
//!
//! A precondition carries the whole value that it expects, so a conditional delete would log
//! as much as it frees. The leader instead checks the preconditions on its applied state and
//! logs only the operations, on condition that they directly follow that state in the log.
//! On a nearly full disk, clean-up also waits whenever compaction needs the remaining space.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::handle::Inner;
use crate::node::data::space::takes_room;
use crate::node::runtime::board::{unreadable, value_in};
use crate::physical::PhysicalError;
use crate::physical::bounds::check_bounds;
use crate::store::{Layers, View};
use crate::types::{Command, Operation, Outcome, Term, Transaction};

/// The WAL pads every write to this size, so smaller preconditions cost nothing.
const BLOCK_BYTES: usize = 4096;
/// Attempts to find the log idle before the preconditions are logged after all.
const ATTEMPTS: usize = 4;
const PAUSE: Duration = Duration::from_millis(25);
/// Compaction may delay a revocation by this much, but never prevent it.
const COMPACTION_WAIT: Duration = Duration::from_secs(10);
/// How long a log without space may take to get some from compaction.
const STALL_WAIT: Duration = Duration::from_secs(3);

impl Inner {
    /// Proposes a transaction that has passed the space checks or is exempt from them.
    /// `is_short`: this node or a majority is low on disk space, so it must be clean-up.
    pub(super) async fn propose_admitted(
        &self,
        term: Option<Term>,
        transaction: Transaction,
        is_short: bool,
    ) -> Result<Outcome, PhysicalError> {
        check_writable(&transaction, &self.board.newest())?;
        let is_bulky = BLOCK_BYTES < expected_bytes(&transaction);
        if !is_short || transaction.operations.is_empty() {
            if is_bulky
                && !takes_room(&transaction, &self.board.newest())
                && let Some(outcome) = self.propose_checked(term, &transaction).await?
            {
                return Ok(outcome);
            }
            return self.propose(term, transaction).await;
        }
        self.await_allowance(&transaction).await?;
        if !is_bulky {
            let _shared = self.space.cleanup_turn.read().await;
            return self.propose(term, transaction).await;
        }
        // Keeps other clean-up out of the log, so that the check is not outdated at once.
        let _exclusive = self.space.cleanup_turn.write().await;
        for _ in 0..ATTEMPTS {
            if let Some(outcome) = self.propose_checked(term, &transaction).await? {
                return Ok(outcome);
            }
            sleep(PAUSE).await;
        }
        self.propose(term, transaction).await
    }

    /// `None` if nothing took effect, because the log has entries beyond the applied state or
    /// this node does not lead in that state's term.
    async fn propose_checked(
        &self,
        term: Option<Term>,
        transaction: &Transaction,
    ) -> Result<Option<Outcome>, PhysicalError> {
        check_bounds(transaction)?;
        let state = self.board.newest();
        let (position, state_term) = (state.applied_index(), state.applied_term());
        if term.is_some_and(|term| term != state_term) {
            return Ok(None);
        }
        let mut transaction = equivalent(transaction, &state)?;
        self.board.feed.timestamp(&mut transaction);
        let command = Command::Transaction(transaction);
        drop(state);
        let events = self.running()?.events.clone();
        let answer = events.propose_after(position, state_term, &command)?;
        match self.await_outcome(answer).await {
            Err(PhysicalError::Busy | PhysicalError::NotLeader) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    async fn await_allowance(&self, transaction: &Transaction) -> Result<(), PhysicalError> {
        let operations = transaction.operations.iter();
        let bytes = operations.map(|operation| match operation {
            Operation::Put { key, value } => key.len() + value.len(),
            Operation::Delete { key } => key.len(),
        });
        // Padding, and the batch that marks the write as durable.
        let bytes = (bytes.sum::<usize>() + 2 * BLOCK_BYTES) as u64;
        let begun = Instant::now();
        loop {
            if self.tally.log_lacks_space() {
                if STALL_WAIT < begun.elapsed() {
                    return Err(self.space.disk_full(self.board.newest().bytes()));
                }
            } else if self.space.spend_allowance(bytes) || COMPACTION_WAIT < begun.elapsed() {
                return Ok(());
            }
            sleep(PAUSE).await;
        }
    }
}

/// An entry that the node cannot apply would block it, so such a write must fail
/// before it is proposed. This also takes the page faults off the apply thread.
fn check_writable(transaction: &Transaction, state: &View) -> Result<(), PhysicalError> {
    if state.unsaved_bytes().is_none() {
        return Ok(());
    }
    let written = transaction.operations.iter();
    let written = written.map(|(Operation::Put { key, .. } | Operation::Delete { key })| key);
    let mut keys = written.chain(transaction.preconditions.iter().map(|it| &it.key));
    keys.try_for_each(|key| state.state().check_writable(key).map_err(unreadable))
}

fn expected_bytes(transaction: &Transaction) -> usize {
    let preconditions = transaction.preconditions.iter();
    preconditions
        .map(|it| it.expected.as_ref().map_or(0, Vec::len))
        .sum()
}

/// A smaller transaction with the same effect and outcome on `state`. A conflict is logged
/// too, because callers take any outcome as proof that this node was the leader.
fn equivalent(transaction: &Transaction, state: &View) -> Result<Transaction, PhysicalError> {
    for precondition in &transaction.preconditions {
        if value_in(state, &precondition.key)?.as_deref() != precondition.expected.as_deref() {
            return Ok(Transaction {
                preconditions: vec![precondition.clone()],
                operations: Vec::new(),
            });
        }
    }
    Ok(Transaction {
        preconditions: Vec::new(),
        operations: transaction.operations.clone(),
    })
}
