//! Replacing the whole state through the log: `Begin`, chunks, `Commit`, with
//! a window of chunks whose outcome is still awaited. Anything going wrong
//! ends in `Abort`; only a lost `Commit` leaves doubt.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use holdfast_node::Error;
use holdfast_node::events::{Events, Response};
use tokio::sync::mpsc;

use super::error::physical;
use super::writer::Writer;
use crate::node::state::machine::{StoreMachine, payload};
use crate::physical::bounds::VALUE_BYTES_CEILING;
use crate::physical::{KEY_BYTES_MAX, PhysicalError, RestoreEntries};
use crate::types::{Command, Outcome, RestoreStep};

/// Restores from `entries`; returns when the state is applied here.
///
/// # Errors
/// `Refused` for entries over a limit or a store that refuses a step; a lack of space;
/// `OutcomeUnknown` when the last step's fate is; else what the entries or the
/// log say. Except for `OutcomeUnknown` the old state stays.
pub(crate) async fn restore(writer: &Writer, entries: RestoreEntries) -> Result<(), PhysicalError> {
    let events = writer.node.client.leading().map_err(physical)?;
    writer.check_restore(0).and(writer.check_voters(None))?;
    let id = uuid::Uuid::new_v4().as_u128();
    let _conducted = writer.store.autopilot.conduct_restore(id);
    let mut pipeline = Pipeline {
        events,
        outstanding: VecDeque::new(),
    };
    let prepared = prepare(writer, &mut pipeline, id, entries).await;
    let chunk_count = match prepared {
        Ok(chunk_count) => chunk_count,
        Err(error) => {
            // Best effort: a later Begin discards what was gathered anyway.
            let _ = pipeline.push(RestoreStep::Abort { id }).await;
            return Err(error);
        }
    };
    let commit = RestoreStep::Commit { id, chunk_count };
    pipeline.push(commit).await?;
    pipeline.settle(0).await
}

/// Begins and sends all chunks; how many there were, once all are applied.
async fn prepare(
    writer: &Writer,
    pipeline: &mut Pipeline,
    id: u128,
    entries: RestoreEntries,
) -> Result<u64, PhysicalError> {
    pipeline.push(RestoreStep::Begin { id }).await?;
    // Entries are produced by blocking reads: off the async threads.
    let (sender, mut chunks) = mpsc::channel(1);
    let producer = tokio::task::spawn_blocking(move || produce(entries, &sender));
    let (mut sequence, mut gathered) = (0, 0);
    while let Some(entries) = chunks.recv().await {
        let sizes = entries.iter().map(|(key, value)| key.len() + value.len());
        gathered += sizes.sum::<usize>() as u64;
        writer.check_restore(gathered)?;
        writer.check_voters(None)?;
        writer.throttle(|| false).await?;
        let step = RestoreStep::Chunk {
            id,
            sequence,
            entries,
        };
        pipeline.push(step).await?;
        sequence += 1;
    }
    producer.await.map_err(|_| PhysicalError::Refused {
        reason: "reading the archive failed".into(),
    })??;
    // The commit must not be in doubt because of a chunk.
    pipeline.settle(0).await.map_err(undone)?;
    Ok(sequence)
}

/// A step before `Commit` in doubt changes nothing visible.
fn undone(error: PhysicalError) -> PhysicalError {
    match error {
        PhysicalError::OutcomeUnknown { reason } => PhysicalError::Unavailable { reason },
        error => error,
    }
}

type Chunk = Vec<(String, Vec<u8>)>;

/// Sends the entries in chunks of bounded size, until one is invalid or the receiver has gone.
fn produce(entries: RestoreEntries, sender: &mpsc::Sender<Chunk>) -> Result<(), PhysicalError> {
    let send = |chunk| (sender.blocking_send(chunk)).map_err(|_| PhysicalError::NotRunning);
    let (mut chunk, mut bytes) = (Vec::new(), 0);
    for entry in entries {
        let (key, value) = checked(entry?)?;
        let size = ENTRY_OVERHEAD + key.len() + value.len();
        if bytes + size > CHUNK_BYTES_MAX && !chunk.is_empty() {
            send(std::mem::take(&mut chunk))?;
            bytes = 0;
        }
        bytes += size;
        chunk.push((key, value));
    }
    if bytes == 0 { Ok(()) } else { send(chunk) }
}

fn checked(entry: (String, Vec<u8>)) -> Result<(String, Vec<u8>), PhysicalError> {
    let (key, value) = &entry;
    if key.len() > KEY_BYTES_MAX {
        let (bytes, max) = (key.len(), KEY_BYTES_MAX);
        return Err(PhysicalError::KeyTooLarge { bytes, max });
    }
    // Not max_entry_size: a backup stays restorable after that limit is lowered.
    if value.len() > VALUE_BYTES_CEILING {
        let (bytes, max) = (value.len(), VALUE_BYTES_CEILING);
        return Err(PhysicalError::ValueTooLarge { bytes, max });
    }
    Ok(entry)
}

/// Steps on their way through the log.
struct Pipeline {
    events: Arc<Events<StoreMachine>>,
    outstanding: VecDeque<Response<Option<Outcome>>>,
}

impl Pipeline {
    /// Proposes a step after all earlier ones have their place, retrying while
    /// the log is busy; waits while too many outcomes are outstanding.
    async fn push(&mut self, step: RestoreStep) -> Result<(), PhysicalError> {
        self.settle(WINDOW - 1).await?;
        let command = payload(&Command::Restore(step));
        for _ in 0..BUSY_TRIES_MAX {
            let (accepted, outcome) = self.events.propose_in_order(command.clone());
            match accepted.await.unwrap_or(Err(Error::NotRunning)) {
                Ok(()) => {
                    self.outstanding.push_back(outcome);
                    return Ok(());
                }
                Err(Error::Busy) => tokio::time::sleep(BUSY_WAIT).await,
                Err(error) => return Err(physical(error)),
            }
        }
        Err(PhysicalError::Busy)
    }

    /// Waits until at most `left` outcomes are outstanding.
    async fn settle(&mut self, left: usize) -> Result<(), PhysicalError> {
        while self.outstanding.len() > left {
            let outcome = self.outstanding.pop_front().expect("more than `left`");
            let unknown = |reason: &str| physical(Error::OutcomeUnknown(reason.into()));
            let outcome = (tokio::time::timeout(OUTCOME_WAIT, outcome).await)
                .map_err(|_| unknown("a restore step was not committed in time"))?
                .map_err(|_| unknown("the node stopped during a restore"))?;
            let reason = match outcome.map_err(physical)?.expect("a step is a command") {
                Outcome::Applied => continue,
                Outcome::RestoreRefused { reason } => reason.into(),
                Outcome::PreconditionFailed { key } => {
                    format!("a restore step failed its precondition on {key}")
                }
            };
            return Err(PhysicalError::Refused { reason });
        }
        Ok(())
    }
}

/// Keys and values in one chunk, at most (one entry always fits).
const CHUNK_BYTES_MAX: usize = 512 << 10;
/// What an entry costs beside its bytes.
const ENTRY_OVERHEAD: usize = 16;
/// Steps whose outcome is awaited at one time.
const WINDOW: usize = 8;
/// Between two tries while the log is busy.
const BUSY_WAIT: Duration = Duration::from_millis(10);
/// Tries, i.e. ten seconds.
const BUSY_TRIES_MAX: usize = 1000;
/// For one step to be applied.
const OUTCOME_WAIT: Duration = Duration::from_secs(30);
