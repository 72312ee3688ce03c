//! A restore in progress: chunks gather beside the state until the last step
//! swaps them in.

use crate::types::{Outcome, Pair, RestoreProgress, RestoreStep};

use super::cursor::ReadError;
use super::digest::Sum;
use super::layered::Layered;

/// What a restore has gathered.
#[derive(Clone, Default)]
pub struct Shadow {
    /// Which restore, and how many chunks of it came.
    pub progress: RestoreProgress,
    /// The entries so far.
    pub entries: Layered,
}

/// What a step asks of the store.
pub enum Step {
    /// The shadow changed, or nothing did.
    Done(Outcome),
    /// These entries replace the state.
    Replace(Layered),
}

/// Takes one step. A refused step changes nothing.
pub fn step(shadow: &mut Option<Shadow>, step: RestoreStep) -> Result<Step, ReadError> {
    Ok(match step {
        RestoreStep::Begin { id } => {
            *shadow = Some(Shadow {
                progress: RestoreProgress { id, chunk_count: 0 },
                entries: Layered::default(),
            });
            Step::Done(Outcome::Applied)
        }
        RestoreStep::Chunk {
            id,
            sequence,
            entries,
        } => Step::Done(gather(shadow, id, sequence, entries)?),
        RestoreStep::Commit { id, chunk_count } => commit(shadow, id, chunk_count),
        RestoreStep::Abort { id } => match in_progress(shadow, id) {
            None => refused(NOT_IN_PROGRESS),
            Some(_) => {
                *shadow = None;
                Step::Done(Outcome::Applied)
            }
        },
    })
}

fn gather(
    shadow: &mut Option<Shadow>,
    id: u128,
    sequence: u64,
    entries: Vec<(String, Vec<u8>)>,
) -> Result<Outcome, ReadError> {
    let Some(shadow) = in_progress(shadow, id) else {
        return Ok(Outcome::RestoreRefused {
            reason: NOT_IN_PROGRESS,
        });
    };
    if sequence != shadow.progress.chunk_count {
        return Ok(Outcome::RestoreRefused {
            reason: OUT_OF_SEQUENCE,
        });
    }
    let replaced = entries
        .iter()
        .map(|(key, _)| shadow.entries.replaced_by(key));
    let replaced = replaced.collect::<Result<Vec<_>, _>>()?;
    for ((key, value), replaced) in entries.into_iter().zip(replaced) {
        let pair = Pair::new(&key, &value);
        let sum = Sum::of(&pair);
        shadow.entries.put(pair, sum, replaced);
    }
    shadow.progress.chunk_count += 1;
    Ok(Outcome::Applied)
}

fn commit(shadow: &mut Option<Shadow>, id: u128, chunk_count: u64) -> Step {
    match in_progress(shadow, id) {
        None => refused(NOT_IN_PROGRESS),
        Some(gathered) if gathered.progress.chunk_count != chunk_count => refused(INCOMPLETE),
        Some(gathered) => {
            let entries = std::mem::take(&mut gathered.entries);
            *shadow = None;
            Step::Replace(entries)
        }
    }
}

fn in_progress(shadow: &mut Option<Shadow>, id: u128) -> Option<&mut Shadow> {
    shadow.as_mut().filter(|shadow| shadow.progress.id == id)
}

fn refused(reason: &'static str) -> Step {
    Step::Done(Outcome::RestoreRefused { reason })
}

const NOT_IN_PROGRESS: &str = "this restore is not in progress";
const OUT_OF_SEQUENCE: &str = "a restore chunk is missing or repeated";
const INCOMPLETE: &str = "the restore's chunk count does not match the staged chunks";
