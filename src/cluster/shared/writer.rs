//! Takes the leader's transactions to the storage, one step after the other,
//! as many in a step as are waiting.
//!
//! The outcome is exact even when an answer is lost: the fence then tells
//! whether the step was taken. It is sent again only in a way that cannot take
//! effect beside the first: both replace the same fence.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_node::lock::Lock;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::database::KEYRING_KEY;
use super::fence::{FENCE_KEY, Fence};
use super::plan::{Plan, keys_read};
use super::record::Position;
use super::{SharedStorage, StepError, stamp};
use crate::physical::PhysicalError;
use crate::types::{Outcome, Transaction};

/// Transactions waiting, at most.
const WAITING_MAX: usize = 4096;
/// Transactions of one step, at most.
const STEP_TRANSACTIONS_MAX: usize = 256;
/// Bytes of values in one step, apart from its last transaction.
const STEP_BYTES_MAX: usize = 4 << 20;
/// From a transaction's arrival until its step has to begin.
const BEGIN_WITHIN: Duration = Duration::from_secs(10);
/// From the beginning of a step until it is tried no more.
const TRY_FOR: Duration = Duration::from_secs(5);
/// Between two tries.
const PAUSE: Duration = Duration::from_millis(100);
/// How often an idle writer checks that the storage still has its fence.
const IDLE_CHECK: Duration = Duration::from_secs(1);

type Answer = Result<Outcome, PhysicalError>;

struct Waiting {
    transaction: Transaction,
    answer: oneshot::Sender<Answer>,
    deadline: Instant,
}

/// Where a leader's transactions go in. Dropping it ends the writer once the
/// step under way is over.
pub(super) struct Writer {
    queue: mpsc::Sender<Waiting>,
    position: Arc<Mutex<Position>>,
}

impl Writer {
    /// Writes as the holder of `fence`. The receiver ends when another one
    /// holds the storage.
    pub(super) fn start(
        storage: Arc<dyn SharedStorage>,
        fence: Fence,
    ) -> (Self, oneshot::Receiver<()>) {
        let (queue, waiting) = mpsc::channel(WAITING_MAX);
        let (holds, ended) = oneshot::channel();
        let position = Arc::new(Mutex::new(Position::of(Some(&fence))));
        let holder = Holder {
            position: Arc::clone(&position),
            storage,
            fence,
            open: Vec::new(),
        };
        tokio::spawn(holder.run(waiting, holds));
        (Self { queue, position }, ended)
    }

    /// Of the last step that is known to have been taken.
    pub(super) fn position(&self) -> Position {
        *self.position.locked()
    }

    /// Waits for the outcome.
    ///
    /// # Errors
    /// See [`PhysicalError`]; only `OutcomeUnknown` leaves doubt.
    pub(super) async fn commit(&self, transaction: Transaction) -> Answer {
        let (answer, outcome) = oneshot::channel();
        let waiting = Waiting {
            transaction,
            answer,
            deadline: Instant::now() + BEGIN_WITHIN,
        };
        match self.queue.try_send(waiting) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => return Err(PhysicalError::Busy),
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(PhysicalError::NotLeader),
        }
        outcome.await.unwrap_or_else(|_| {
            Err(PhysicalError::OutcomeUnknown {
                reason: "the storage writer stopped before responding".to_owned(),
            })
        })
    }
}

/// The storage's only writer, as far as it knows.
struct Holder {
    storage: Arc<dyn SharedStorage>,
    /// As it was left by the last step known to have been taken.
    fence: Fence,
    /// Steps after it whose outcome is not known: at most one was taken.
    open: Vec<Fence>,
    position: Arc<Mutex<Position>>,
}

/// Why a step ended without its outcomes.
#[derive(Clone)]
enum Trouble {
    /// To be said to all whose transactions were in it.
    Told(PhysicalError),
    /// The storage will never take it, because of one of them at least.
    Refused(PhysicalError),
    /// The same, and this writer is over.
    Deposed(PhysicalError),
}

impl Trouble {
    /// What to say to those behind, of whom nothing was sent yet.
    fn for_the_next(&self) -> Option<Self> {
        match self {
            Self::Refused(_) => None,
            Self::Told(_) => Some(Self::Told(PhysicalError::Unavailable {
                reason: "the storage is unreachable".to_owned(),
            })),
            Self::Deposed(_) => Some(Self::Deposed(PhysicalError::NotLeader)),
        }
    }
}

impl Holder {
    async fn run(mut self, mut queue: mpsc::Receiver<Waiting>, holds: oneshot::Sender<()>) {
        loop {
            let first = match tokio::time::timeout(IDLE_CHECK, queue.recv()).await {
                Ok(Some(first)) => first,
                Err(_) if !self.has_lost_fence().await => continue,
                _ => break,
            };
            let (transactions, answers) = gather(first, &mut queue);
            if self.take_and_tell(&transactions, answers).await {
                break;
            }
        }
        if !queue.is_closed() {
            tracing::warn!("another leader is writing to the storage, or it is in an older state");
        }
        drop(holds);
        queue.close();
        while let Some(waiting) = queue.recv().await {
            let _ = waiting.answer.send(Err(PhysicalError::NotLeader));
        }
    }

    /// Finds a rollback without waiting for a write to fail.
    async fn has_lost_fence(&self) -> bool {
        let Ok(values) = self.storage.values(&[FENCE_KEY, KEYRING_KEY]).await else {
            return false;
        };
        let present = values.first().and_then(Option::as_deref);
        let present = present.and_then(|bytes| Fence::parse(bytes).ok());
        match &present {
            Some(it) => *it != self.fence && !self.open.contains(it) && !it.is_question(),
            // An empty table is being restored.
            None => values.iter().any(Option::is_some),
        }
    }

    /// Whether this writer is over. What the storage refuses is halved until only
    /// those fail which it cannot take.
    async fn take_and_tell(
        &mut self,
        transactions: &[Transaction],
        answers: Vec<oneshot::Sender<Answer>>,
    ) -> bool {
        let mut left = vec![(transactions, answers)];
        // Once it is out of reach, nobody behind waits for more tries.
        let mut trouble: Option<Trouble> = None;
        while let Some((transactions, mut answers)) = left.pop() {
            let taken = match &trouble {
                Some(trouble) => Err(trouble.clone()),
                None => self.take(transactions, Instant::now() + TRY_FOR).await,
            };
            if matches!(taken, Err(Trouble::Refused(_))) && 1 < transactions.len() {
                let half = transactions.len() / 2;
                let (first, second) = transactions.split_at(half);
                left.push((second, answers.split_off(half)));
                left.push((first, answers));
                continue;
            }
            trouble = trouble.or_else(|| taken.as_ref().err().and_then(Trouble::for_the_next));
            tell(taken, answers);
        }
        matches!(trouble, Some(Trouble::Deposed(_)))
    }

    async fn take(
        &mut self,
        transactions: &[Transaction],
        deadline: Instant,
    ) -> Result<Vec<Outcome>, Trouble> {
        // What is read below must not be changed by an earlier step.
        self.settle(deadline).await?;
        let mut keys = keys_read(transactions);
        // Under another fence the values may be those of an old primary or an emptied table.
        keys.extend((!keys.is_empty()).then_some(FENCE_KEY));
        let stored = self.read(&keys, deadline).await.map_err(Trouble::Told)?;
        if let Some(fence) = stored.last()
            && fence.as_deref() != Some(&self.fence.to_bytes())
        {
            return Err(Trouble::Deposed(PhysicalError::NotLeader));
        }
        let stored = keys.iter().copied().zip(stored).collect::<BTreeMap<_, _>>();
        let plan = Plan::new(transactions, &stored);
        if !plan.changes.is_empty() {
            self.step(&plan, deadline).await?;
        }
        Ok(plan.outcomes)
    }

    async fn step(&mut self, plan: &Plan<'_>, deadline: Instant) -> Result<(), Trouble> {
        loop {
            // Readers may have seen an open step that a database failover then lost. This one
            // would fork that history, so it begins a new epoch.
            let next = match self.open.is_empty() {
                true => self.fence.after(&plan.changes, stamp()),
                false => self.fence.following(stamp()),
            };
            let (expected, bytes) = (self.fence.to_bytes(), next.to_bytes());
            let error = match self.storage.step(&expected, &bytes, &plan.changes).await {
                Ok(true) => {
                    self.settled(next);
                    return Ok(());
                }
                // An earlier try was taken, or another leader writes.
                Ok(false) => return self.look(deadline).await,
                Err(StepError::NotTaken(error)) => error,
                // Not if an earlier try may have been taken.
                Err(StepError::Refused { reason }) if self.open.is_empty() => {
                    return Err(Trouble::Refused(PhysicalError::Refused { reason }));
                }
                Err(StepError::Refused { reason }) => PhysicalError::Refused { reason },
                Err(StepError::Unknown { reason }) => {
                    self.open.push(next);
                    PhysicalError::Unavailable { reason }
                }
            };
            if deadline <= Instant::now() + PAUSE {
                return Err(Trouble::Told(self.given_up(error)));
            }
            tracing::warn!(%error, "failed to write to storage; will retry");
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Finds out which step was the last one taken, and lets none follow that
    /// is still on its way.
    async fn settle(&mut self, deadline: Instant) -> Result<(), Trouble> {
        if self.open.is_empty() {
            return Ok(());
        }
        let nothing = Plan {
            outcomes: Vec::new(),
            changes: Vec::new(),
        };
        match self.step(&nothing, deadline).await {
            // None of these transactions has been sent yet.
            Err(Trouble::Told(PhysicalError::OutcomeUnknown { reason })) => {
                Err(Trouble::Told(PhysicalError::Unavailable { reason }))
            }
            Err(Trouble::Deposed(_)) => Err(Trouble::Deposed(PhysicalError::NotLeader)),
            settled => settled,
        }
    }

    /// The fence is not as it was left: says whose it is. `Ok`: an open step
    /// was taken.
    async fn look(&mut self, deadline: Instant) -> Result<(), Trouble> {
        let stored = self.read(&[FENCE_KEY], deadline).await;
        let stored = stored.map_err(|error| Trouble::Told(self.given_up(error)))?;
        let present = stored.first().and_then(Option::as_deref);
        let present = present.and_then(|bytes| Fence::parse(bytes).ok());
        if let Some(present) = &present
            && self.open.contains(present)
        {
            self.settled(present.clone());
            return Ok(());
        }
        Err(Trouble::Deposed(match self.open.is_empty() {
            true => PhysicalError::NotLeader,
            false => PhysicalError::OutcomeUnknown {
                reason: "the response was lost, and another leader has taken over since".to_owned(),
            },
        }))
    }

    fn settled(&mut self, fence: Fence) {
        assert!(
            self.fence.sequence < fence.sequence && self.fence.term == fence.term,
            "steps of a holder only follow each other"
        );
        *self.position.locked() = Position::of(Some(&fence));
        self.fence = fence;
        self.open.clear();
    }

    fn given_up(&self, error: PhysicalError) -> PhysicalError {
        if self.open.is_empty() {
            return error;
        }
        PhysicalError::OutcomeUnknown {
            reason: error.to_string(),
        }
    }

    async fn read(
        &self,
        keys: &[&str],
        deadline: Instant,
    ) -> Result<Vec<Option<crate::types::StoredValue>>, PhysicalError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        loop {
            match self.storage.values(keys).await {
                Err(_) if Instant::now() + PAUSE < deadline => tokio::time::sleep(PAUSE).await,
                result => return result,
            }
        }
    }
}

/// Says what came of a step. Nobody may be waiting any more.
fn tell(taken: Result<Vec<Outcome>, Trouble>, answers: Vec<oneshot::Sender<Answer>>) {
    match taken {
        Ok(outcomes) => {
            for (answer, outcome) in answers.into_iter().zip(outcomes) {
                let _ = answer.send(Ok(outcome));
            }
        }
        Err(Trouble::Told(error) | Trouble::Refused(error) | Trouble::Deposed(error)) => {
            for answer in answers {
                let _ = answer.send(Err(error.clone()));
            }
        }
    }
}

/// What is waiting, up to the limits of a step. What has waited too long is
/// told so.
fn gather(
    first: Waiting,
    queue: &mut mpsc::Receiver<Waiting>,
) -> (Vec<Transaction>, Vec<oneshot::Sender<Answer>>) {
    let now = Instant::now();
    let (mut transactions, mut answers, mut bytes) = (Vec::new(), Vec::new(), 0);
    let mut next = Some(first);
    while let Some(waiting) = next {
        if waiting.deadline < now {
            let reason = "the storage was busy or unreachable for too long".to_owned();
            let _ = waiting
                .answer
                .send(Err(PhysicalError::Unavailable { reason }));
        } else {
            bytes += bytes_of(&waiting.transaction);
            transactions.push(waiting.transaction);
            answers.push(waiting.answer);
        }
        let is_full = STEP_TRANSACTIONS_MAX <= transactions.len() || STEP_BYTES_MAX <= bytes;
        next = if is_full { None } else { queue.try_recv().ok() };
    }
    (transactions, answers)
}

fn bytes_of(transaction: &Transaction) -> usize {
    let value = |operation: &crate::types::Operation| match operation {
        crate::types::Operation::Put { value, .. } => value.len(),
        crate::types::Operation::Delete { .. } => 0,
    };
    transaction.operations.iter().map(value).sum()
}
