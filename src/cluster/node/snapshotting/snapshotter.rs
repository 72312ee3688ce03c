//! The thread that writes pictures of the store as snapshot files. One at a
//! time, never in the way of applying; a failure is reported and the log kept.
//! Between them it merges tables.

use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::snapshot::Merging;
use crate::store::{Saved, View};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::queue::{Nothing, Receiver, Sender};

use super::snapshots::Snapshots;
use crate::node::runtime::apply_thread::ApplyCommand;
use crate::node::runtime::event::{Event, EventSender};
use crate::node::status::tally::Tally;

/// A merge looks for a due snapshot this often.
const MERGE_STEP_BYTES: u64 = 1 << 20;
/// The conditions for a merge can change without a write.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Everything the thread owns. It ends when the apply thread does.
pub(crate) struct Snapshotter {
    pub views: Receiver<View>,
    pub snapshots: Arc<Snapshots>,
    pub events: EventSender,
    pub apply: Sender<ApplyCommand>,
    pub tally: Arc<Tally>,
    /// Set when the node is sealed: a snapshot half written is given up.
    pub stopping: Arc<AtomicBool>,
}

impl Snapshotter {
    pub fn run(self) {
        while !self.stopping.load(Ordering::Relaxed) {
            let view = match self.merge(MERGE_STEP_BYTES) {
                None if self.snapshots.is_behind() => continue,
                None => self.views.try_recv(),
                Some(pause) => self.views.recv_timeout(pause),
            };
            match view {
                _ if self.stopping.load(Ordering::Relaxed) => break,
                Ok(view) => self.write(view),
                Err(Nothing::Yet) => {}
                Err(Nothing::Ever) => break,
            }
        }
    }

    /// Merges about `bytes` of tables. Returns a pause, unless there may be more to do.
    pub fn merge(&self, bytes: u64) -> Option<Duration> {
        match self.snapshots.merge(bytes) {
            Ok(Merging::Idle) => return Some(IDLE_PAUSE),
            Ok(Merging::Busy) => {}
            Ok(Merging::Done(saved)) => {
                self.tally.merges.note(1.0);
                self.rebase(saved);
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "failed to merge tables; will retry");
                return Some(RETRY_PAUSE);
            }
        }
        None
    }

    fn rebase(&self, saved: Vec<Saved>) {
        if !saved.is_empty() {
            let _ = self.apply.send(ApplyCommand::Rebase(saved));
        }
    }

    /// Writes one picture and says how that ended.
    pub fn write(&self, view: View) {
        let meta = view.meta();
        let begun = Instant::now();
        match self.snapshots.write(view, &self.stopping) {
            Ok(saved) => {
                self.rebase(saved);
                self.tally.snapshot_writes.note_since(begun);
                tracing::info!(index = meta.index.0, term = meta.term.0, "snapshot written");
                self.events.send(Event::SnapshotTaken(meta));
            }
            // Disk full, for example: the log still holds everything, and
            // another try follows after as many entries.
            Err(reason) => {
                tracing::warn!(index = meta.index.0, reason, "snapshot aborted");
            }
        }
        let _ = self.apply.send(ApplyCommand::SnapshotEnded);
    }
}
