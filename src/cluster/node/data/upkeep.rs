//! What a running node does beside its work: measures the disk, and reads its
//! closed log segments and snapshots again at a bounded rate.
//!
//! A flaw is told in the log and remembered. A snapshot that has one is replaced
//! by `replacing.rs`; a log that has one is repaired by `mending.rs`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;
use tokio::sync::mpsc::UnboundedSender;

use super::sizing;
use crate::disk::Disk;
use crate::snapshot::{SnapshotInfo, SnapshotScrub, SnapshotScrubbed, TableCare};
use crate::store::Layers;
use crate::sync::queue::{Nothing, Receiver};
use crate::sync::{Mutex, MutexGuard};
use crate::types::{LogIndex, Term};
use crate::wal::{Damage, Scrubbed, WalScrub};

use super::compaction::Compaction;
use super::purge::Purger;
use super::reclaim::Reclaim;
use super::space::Space;
use crate::node::options::ScrubOptions;
use crate::node::runtime::board::Board;
use crate::node::snapshotting::replacing::Replacing;
use crate::node::status::tally::Tally;
use crate::physical::timeline::{EventKind, Timeline};

/// Stored bytes that are not what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// In a closed segment of the log: where, and which entries.
    Log(Damage),
    /// In a snapshot.
    Snapshot {
        /// The file.
        path: PathBuf,
        /// Position it covers.
        index: LogIndex,
        /// Term of that entry.
        term: Term,
        /// What is wrong with it.
        reason: String,
    },
}

impl Finding {
    /// Whether both are about the same place: who reads it says in different words
    /// what is wrong there.
    fn is_of(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Log(one), Self::Log(other)) => {
                (one.segment, one.offset) == (other.segment, other.offset)
            }
            _ => self == other,
        }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Log(damage) => write!(f, "log: {damage}"),
            Self::Snapshot { reason, .. } => write!(f, "{reason}"),
        }
    }
}

/// What scrubbing has come to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubStatus {
    /// Bytes read since the node was started.
    pub bytes: u64,
    /// Times that everything was read.
    pub rounds: u64,
    /// Flaws found, each once; at most [`FINDINGS_MAX`].
    pub findings: Vec<Finding>,
    /// How often one was repaired: a snapshot set aside and another asked for,
    /// a log written anew.
    pub repaired: u64,
}

/// Findings kept.
pub const FINDINGS_MAX: usize = 100;

/// Where the status is found.
#[derive(Default)]
pub(crate) struct ScrubBoard {
    status: Mutex<ScrubStatus>,
    /// Segments that a repair was begun for.
    begun: Mutex<BTreeSet<u64>>,
    timeline: Arc<Timeline>,
}

impl ScrubBoard {
    pub fn new(timeline: Arc<Timeline>) -> Self {
        Self {
            timeline,
            ..Self::default()
        }
    }

    pub fn newest(&self) -> ScrubStatus {
        self.status().clone()
    }

    /// Notes a flaw, and says so in the log the first time.
    pub fn add(&self, finding: Finding) {
        let mut status = self.status();
        let is_known = status.findings.iter().any(|known| known.is_of(&finding));
        if is_known || status.findings.len() >= FINDINGS_MAX {
            return;
        }
        tracing::error!(%finding, "scrub detected corruption");
        let message = format!("this node found corruption: {finding}");
        self.timeline.record(EventKind::Repair, message);
        status.findings.push(finding);
    }

    /// Notes that something was repaired.
    pub fn add_repaired(&self) {
        self.status().repaired += 1;
        let message = "this node replaced a corrupt file".to_owned();
        self.timeline.record(EventKind::Repair, message);
    }

    /// Whether a repair for this segment may begin: each is tried once, unless
    /// it could not be begun.
    pub fn begin_repair(&self, segment: u64) -> bool {
        self.begun().insert(segment)
    }

    fn begun(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        // Every change is one step: a panic elsewhere left it whole.
        self.begun
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    fn status(&self) -> MutexGuard<'_, ScrubStatus> {
        // Every change is one step: a panic elsewhere left it whole.
        self.status
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// Everything the thread owns. It ends when the sending side is dropped.
pub(crate) struct Upkeep {
    pub disk: Arc<dyn Disk>,
    pub directory: PathBuf,
    pub board: Arc<Board>,
    pub space: Arc<Space>,
    pub tally: Arc<Tally>,
    pub scrub: Arc<ScrubBoard>,
    pub options: ScrubOptions,
    pub log: WalScrub,
    pub snapshots: SnapshotScrub,
    pub replacing: Replacing,
    pub compaction: Compaction,
    pub reclaim: Reclaim,
    pub purger: Purger,
    /// Told of every flaw in the log, each time it is met.
    pub flaws: UnboundedSender<Damage>,
    /// Whether the log was read to its end in this round.
    pub log_is_done: bool,
    pub stop: Receiver<()>,
}

impl Upkeep {
    pub fn run(mut self) {
        let mut next_scrub = Instant::now() + self.options.pause;
        while self.stop.recv_timeout(INTERVAL) == Err(Nothing::Yet) {
            // First, because a slow step below may outlast this run of the node.
            self.replacing.look_after_tables();
            self.measure();
            self.reclaim();
            self.replacing.look();
            let first = self.compaction.first_index();
            self.replacing.complete(first..=self.board.applied());
            if self.options.bytes_per_second > 0
                && Instant::now() >= next_scrub
                && self.scrub_some()
            {
                next_scrub = Instant::now() + self.options.pause;
            }
        }
    }

    fn reclaim(&mut self) {
        let state = self.board.newest();
        let purge = self.purger.step(&state, &mut self.reclaim);
        self.reclaim.step(&state, &self.space, purge);
    }

    /// Is there room for the next snapshot, beside what it has already?
    fn measure(&mut self) {
        let snapshots = self.snapshots.directory();
        let state = self.board.newest();
        if self.space.take_refusal() {
            self.compaction.advance(state.applied_index());
        }
        let free = self.disk.free_bytes(&self.directory).unwrap_or(0);
        let allotted = snapshots.allotted_bytes();
        // Compacting the log usually frees two segments.
        let room = free.saturating_add(allotted + 2 * self.space.segment_bytes());
        let usage = snapshots.usage(state.state().totals());
        let is_reclaiming = usage.is_some_and(|it| {
            it.fits(room) && (it.live_bytes / 32 < it.dead_bytes || self.compaction.log_exceeds(0))
        });
        self.space.set_reclaiming(is_reclaiming, 0 < allotted);
        // Refuse writes while the next checkpoint, and a merge of all tables after it, still fit.
        let merge = usage.map(|it| it.merge_bytes() + state.unsaved_bytes().unwrap_or(0));
        let needed = (merge.unwrap_or(state.bytes())).saturating_sub(allotted);
        let is_low = self.space.look(&*self.disk, &self.directory, needed);
        self.compaction.reserve.keep(self.space.free_bytes());
        let bytes = state.bytes() + state.staged_bytes();
        self.compaction
            .grow_segments(sizing::for_state(self.space.segment_bytes(), bytes));
        // On a small volume, compact before the log or deleted data makes the node refuse writes.
        let slack = self.space.free_bytes() / 4;
        let is_oversized = |file: &SnapshotInfo| (2 * bytes).saturating_add(slack) < file.bytes;
        let has_shrunk = snapshots.all().iter().any(is_oversized);
        if !is_low && !has_shrunk && !self.compaction.log_exceeds(slack) {
            self.space.set_allowance(u64::MAX);
            return self.compaction.bound_log(bytes);
        }
        if let Err(error) = snapshots.give_up_used() {
            tracing::warn!(error = chain(&error), "failed to remove an obsolete file");
        }
        let is_stalled = self.tally.log_lacks_space();
        self.compaction.make_room(&state, &self.space, is_stalled);
        if is_stalled {
            self.compaction.give_up_fallback();
        }
    }

    /// Reads as much as an interval allows; whether a round ended.
    fn scrub_some(&mut self) -> bool {
        let share = INTERVAL.as_millis() as u64 * self.options.bytes_per_second / 1000;
        let (read, is_end) = self.step(share.max(1));
        let mut status = self.scrub.status();
        status.bytes += read;
        status.rounds += u64::from(is_end);
        is_end
    }

    /// First the log to its end, then the snapshots.
    fn step(&mut self, bytes: u64) -> (u64, bool) {
        if !self.log_is_done {
            return match self.log.step(bytes) {
                Ok((Scrubbed::Sound, read)) => (read, false),
                Ok((Scrubbed::Flaw(damage), read)) => {
                    self.scrub.add(Finding::Log(damage.clone()));
                    // Nobody listens: the node is stopping, or runs alone.
                    let _ = self.flaws.send(damage);
                    (read, false)
                }
                Ok((Scrubbed::End, read)) => {
                    self.log_is_done = true;
                    (read, false)
                }
                Err(error) => {
                    tracing::warn!(error = chain(&error), "failed to scrub the log");
                    (0, true)
                }
            };
        }
        match self.snapshots.step(bytes) {
            Ok((SnapshotScrubbed::Sound, read)) => (read, false),
            Ok((SnapshotScrubbed::End, read)) => {
                self.log_is_done = false;
                (read, true)
            }
            Ok((SnapshotScrubbed::Flaw(info, error), read)) => {
                tracing::warn!(
                    error = chain(&error),
                    "scrub found an error in a snapshot; verifying it again"
                );
                self.replacing.replace(&info);
                (read, false)
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "failed to scrub a snapshot");
                self.log_is_done = false;
                (0, true)
            }
        }
    }
}

/// How often the disk is measured, and a share of scrubbing done.
const INTERVAL: Duration = Duration::from_millis(250);
