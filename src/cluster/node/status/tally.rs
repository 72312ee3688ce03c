//! What a node has counted and timed since its process began.

use std::time::Instant;

use crate::physical::PhysicalError;
use crate::physical::measure::{Measured, Metric, Series};
use crate::types::Outcome;

/// Shared by the node's threads. Times are in milliseconds.
#[derive(Default)]
pub(crate) struct Tally {
    commits: Series,
    proposals: Series,
    refusals: Series,
    pub log_writes: Series,
    pub snapshot_writes: Series,
}

impl Tally {
    /// A write that began then came to this.
    pub fn note_commit(&self, begun: Instant, outcome: &Result<Outcome, PhysicalError>) {
        match outcome {
            Ok(_) => {
                self.proposals.note(1.0);
                self.commits.note_since(begun);
            }
            Err(
                PhysicalError::Busy
                | PhysicalError::DiskFull { .. }
                | PhysicalError::VotersFull { .. }
                | PhysicalError::MemoryFull { .. },
            ) => self.refusals.note(1.0),
            Err(_) => {}
        }
    }

    /// All of it.
    pub fn metrics(&self) -> Vec<Metric> {
        let counter = |series: &Series| Measured::Counter(series.read());
        let summary = |series: &Series| Measured::Summary(series.read());
        vec![
            Metric::new(
                "vault.raft.apply",
                "Writes committed and applied by this node while it led.",
                counter(&self.proposals),
            ),
            Metric::new(
                "vault.raft.commitTime",
                "Milliseconds from the proposal of a write until it was applied.",
                summary(&self.commits),
            ),
            Metric::new(
                "holdfast.writes.refused",
                "Writes refused for want of room on the disk or in memory, or because too many waited.",
                counter(&self.refusals),
            ),
            Metric::new(
                "holdfast.log.write_ms",
                "Milliseconds until a group of entries was durable in the log.",
                summary(&self.log_writes),
            ),
            Metric::new(
                "holdfast.snapshot.write_ms",
                "Milliseconds that writing a snapshot of the state took.",
                summary(&self.snapshot_writes),
            ),
        ]
    }
}
