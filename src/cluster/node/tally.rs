//! What a node has counted and timed since its process began.

use std::time::Instant;

use holdfast_node::monitor::Monitor;

use crate::physical::PhysicalError;
use crate::physical::measure::{Measured, Metric, Series};
use crate::types::Outcome;

/// Shared by the node's threads. Times are in milliseconds.
#[derive(Default)]
pub(crate) struct Tally {
    commits: Series,
    proposals: Series,
    refusals: Series,
    pub merges: Series,
    pub throttled_writes: Series,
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
    pub fn metrics(&self, monitor: &Monitor) -> Vec<Metric> {
        let counter = |series: &Series| Measured::Counter(series.read());
        let summary = |series: &Series| Measured::Summary(series.read());
        vec![
            Metric::new(
                "vault.raft.apply",
                "Writes committed and applied by this node as leader.",
                counter(&self.proposals),
            ),
            Metric::new(
                "vault.raft.commitTime",
                "Milliseconds from the proposal of a write until it was applied.",
                summary(&self.commits),
            ),
            Metric::new(
                "holdfast.writes.refused",
                "Writes rejected because of low disk space, the memory quota, or too many \
                 pending writes.",
                counter(&self.refusals),
            ),
            Metric::new(
                "holdfast.log.write_ms",
                "Milliseconds to persist a batch of entries in the WAL.",
                summary(&monitor.log_writes),
            ),
            Metric::new(
                "holdfast.snapshot.write_ms",
                "Milliseconds to write a snapshot.",
                summary(&monitor.snapshot_writes),
            ),
            Metric::new(
                "holdfast.tables.merges",
                "Merges of tables that this node has completed.",
                counter(&self.merges),
            ),
            Metric::new(
                "holdfast.writes.throttled_ms",
                "Milliseconds that a write waited for checkpoints and merges to catch up.",
                summary(&self.throttled_writes),
            ),
        ]
    }
}
