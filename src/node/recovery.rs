//! Rebuilds the state machine and the core's initial state from the data directory.
//!
//! | A crash or corruption left | Recovery |
//! |---|---|
//! | a staged snapshot | deletes it |
//! | a received snapshot without its reset record in the log | writes that record |
//! | a corrupt newest snapshot | quarantines it, and replays the log from the one before |

use std::io::ErrorKind;
use std::sync::Arc;

use holdfast_formats::error::chain;

use crate::context::Context;
use crate::directory::Directory;
use crate::directory::error::NodeError;
use crate::directory::survivors::Forced;
use crate::extension::{Extension, State};
use crate::machine::StateMachine;
use crate::monitor::opening::{OpeningBoard, OpeningPhase};
use crate::raft::Recovered;
use crate::snapshot::SnapshotInfo;
use crate::snapshots::{Snapshots, content};
use crate::transport::DurableEnd;
use crate::types::{ClusterId, Entry, HardState, LogIndex, LogWrite, SnapshotMeta, Term};
use crate::wal::{Opened, Position, Reading, Verdict, Wal, WalError, owner};

/// How much of the log before the older snapshot stays available to followers: 32 MiB with the
/// segments that a node starts with.
const KEPT_SEGMENTS: u64 = 8;

/// A writable log, and what the core starts from.
pub struct Recovery {
    pub wal: Wal,
    pub recovered: Recovered,
    /// The commit index in the log. The state may have applied more.
    pub recorded_commit: LogIndex,
    /// The log ended in an unfinished write, which recovery truncated.
    pub was_torn: bool,
    /// The membership that an operator forces in place of the log's.
    pub forced: Option<Forced>,
}

impl Recovery {
    /// Durably moves to `term` if it is later, as a message from that term would.
    pub fn raise_term(&mut self, term: Term) -> Result<(), NodeError> {
        let hard_state = &mut self.recovered.hard_state;
        if hard_state.term < term {
            *hard_state = advance(&mut self.wal, *hard_state, term, None)?;
        }
        Ok(())
    }

    pub fn has_entries(&self) -> bool {
        LogIndex(0) < self.durable_end().index
    }

    pub fn durable_end(&self) -> DurableEnd {
        let covered = self.recovered.snapshot.as_ref().map(|meta| meta.index);
        let last = self.recovered.entries.last().map(|entry| entry.index);
        DurableEnd {
            term: self.recovered.hard_state.term,
            index: last.max(covered).unwrap_or_default(),
        }
    }
}

/// Reads a data directory. Its methods block.
pub struct Loader<'a, M: StateMachine> {
    pub directory: &'a Directory,
    pub snapshots: &'a Snapshots,
    pub extension: &'a dyn Extension<M>,
    pub progress: &'a OpeningBoard,
}

/// The snapshot that a log continues, if it needs one.
type Loaded = Result<Option<SnapshotMeta>, NodeError>;
/// That result while the log is still being read, with the base that the log then had.
type Early = Option<(LogIndex, Loaded)>;

impl<'a, M: StateMachine> Loader<'a, M> {
    pub fn of(
        context: &'a Context<M>,
        extension: &'a dyn Extension<M>,
        progress: &'a OpeningBoard,
    ) -> Self {
        Self {
            directory: &context.directory,
            snapshots: &context.snapshots,
            extension,
            progress,
        }
    }

    /// Opens the log, and brings `state` up to the durable commit index. `state` is empty, or what
    /// this node has already applied. Returns `None` if there is no log.
    pub fn recover(&self, state: &mut State<M>) -> Result<Option<Recovery>, NodeError> {
        let mut early = None;
        let Some((mut wal, opened)) = self.read_log(state, &mut early)? else {
            return Ok(None);
        };
        self.directory.check_owner(wal.identity())?;
        let (mut hard_state, base, mut entries) = (opened.hard_state, opened.base, opened.entries);
        let (cluster, was_torn) = (wal.identity().cluster, log_torn_tail(opened.verdict));
        let snapshot = self.first_state(state, cluster, base.0, early)?;
        if let Some(meta) = &snapshot
            && !contains(&entries, base, meta)
        {
            hard_state = redo_reset(&mut wal, hard_state, meta)?;
            entries.clear();
        }
        let covered = snapshot.as_ref().map_or(base.0, |meta| meta.index);
        let last = entries.last().map_or(covered, |entry| entry.index);
        let commit = hard_state.commit_index;
        if last < commit {
            // The commit index is never written ahead of its entries, so this is no torn write.
            return Err(NodeError::LostTail { last, commit });
        }
        if self.extension.is_persistent()
            && snapshot.as_ref() != Some(&state.meta)
            && !contains(&entries, base, &state.meta)
        {
            return Err(NodeError::Load(format!(
                "the state machine has applied entry {}, which the log does not have. Were its \
                 files copied at another time than the log? Move them away, and the node builds the \
                 state again",
                state.meta.index
            )));
        }
        if !self.replay_over_damage(state, &entries, commit)?
            && (self.extension.fall_back(state, base.0)).map_err(NodeError::Load)?
        {
            assert_eq!(state.meta.index, LogIndex(0));
            drop((wal, entries));
            return self.recover(state);
        }
        // An applied entry was committed, even if the WAL has not recorded that.
        hard_state.commit_index = commit.max(state.meta.index);
        self.directory.contents().cluster = Some(cluster);
        Ok(Some(Recovery {
            wal,
            recorded_commit: commit,
            was_torn,
            forced: None,
            recovered: Recovered {
                hard_state,
                snapshot,
                entries,
                applied_index: state.meta.index,
            },
        }))
    }

    /// Applies the log as far as `served`, a view that this process published before it had to
    /// load its state again. The WAL may not have recorded that those entries are committed.
    pub fn catch_up(
        &self,
        log: &mut Recovered,
        state: &mut State<M>,
        served: &SnapshotMeta,
    ) -> Result<(), NodeError> {
        let is_last = |entry: &Entry| (entry.index, entry.term) == (served.index, served.term);
        if state.meta.index < served.index && log.entries.iter().any(is_last) {
            self.replay_over_damage(state, &log.entries, served.index)?;
            (log.hard_state.commit_index, log.applied_index) = (served.index, state.meta.index);
        }
        Ok(())
    }

    fn read_log(
        &self,
        state: &mut State<M>,
        early: &mut Early,
    ) -> Result<Option<(Wal, Opened)>, NodeError> {
        self.progress.begin(OpeningPhase::ReadingLog, 0);
        let (disk, path) = (Arc::clone(&self.directory.disk), self.directory.wal_path());
        // Opening changes files, so the owner is checked first.
        match owner(&*disk, &path) {
            Ok(Some(owner)) => {
                self.directory.check_owner(owner)?;
                self.check_cluster(owner.cluster)?;
            }
            Ok(None) => {}
            Err(WalError::Disk(it)) if it.source.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(NodeError::Log(error)),
        }
        let mut apply = |read: Reading| self.apply_early(state, early, &read);
        match Wal::open_trimmed(disk, &path, None, self.directory.wal, &mut apply) {
            Ok((wal, opened)) => {
                tracing::info!(appends = wal.append_way(), "the log is open");
                Ok(Some((wal, opened)))
            }
            Err(WalError::Missing(_)) => Ok(None),
            Err(error) => Err(NodeError::Log(error)),
        }
    }

    /// A foreign snapshot beyond the log would pass for a received one, and replace the log.
    fn check_cluster(&self, cluster: ClusterId) -> Result<(), NodeError> {
        let mut files = self.snapshots.newest_first().into_iter();
        let foreign = files.find(|info| info.cluster != cluster);
        let file = foreign.map(|info| info.path.display().to_string());
        file.map_or(Ok(()), |file| Err(NodeError::ForeignSnapshot { file }))
    }

    /// Applies committed entries while the rest of the log is read: they stay committed, whatever
    /// follows. Returns how many of the oldest entries need not stay in memory.
    fn apply_early(&self, state: &mut State<M>, early: &mut Early, read: &Reading) -> usize {
        // Only the whole log shows whether a persistent state belongs to it.
        if self.extension.is_persistent()
            || self.directory.check_owner(read.identity).is_err()
            || read.entries.is_empty()
        {
            return 0;
        }
        let base = read.base.0;
        early.take_if(|(since, _)| *since != base);
        let (_, loaded) = early.get_or_insert_with(|| (base, self.load_newest(state, base)));
        let (continues, covered) = match &*loaded {
            Ok(Some(meta)) => (contains(read.entries, read.base, meta), meta.index),
            other => (other.is_ok(), LogIndex(0)),
        };
        if continues && let Err(error) = self.replay(state, read.entries, read.commit_index) {
            // The final replay reports a gap and handles damage. After any other error the state
            // machine may have applied half of a command, and must not get that command again.
            if matches!(error, NodeError::Load(_)) && !self.extension.is_damaged(&state.machine) {
                state.forget(self.extension);
                *loaded = Err(error);
            }
        }
        if !self.extension.shape(&state.machine).is_incremental {
            return 0;
        }
        // Such a state may exceed the memory, and so may the log that a transfer has pinned.
        // One entry before the floor always stays, so that the core can still purge up to it.
        let floor = self.snapshots.purge_floor().min(covered);
        let count = read.entries.partition_point(|it| it.index.next() < floor);
        let mut bytes = 0;
        let beyond = read.entries[..count].iter().rposition(|entry| {
            bytes += entry.size() as u64;
            KEPT_SEGMENTS * self.directory.wal.segment_bytes < bytes
        });
        beyond.map_or(0, |last| last + 1)
    }

    /// If no snapshot reaches the log, this retries the quarantined ones, because the read may have
    /// been at fault.
    fn first_state(
        &self,
        state: &mut State<M>,
        cluster: ClusterId,
        base: LogIndex,
        early: Early,
    ) -> Loaded {
        let loaded = match early {
            Some((since, loaded)) if since == base => loaded,
            _ => self.load_newest(state, base),
        };
        let is_wanted = |info: &SnapshotInfo| info.cluster == cluster && base <= info.meta.index;
        if matches!(loaded, Err(NodeError::Gap { .. }))
            && (self.snapshots.files.reinstate(is_wanted)).map_err(NodeError::Snapshots)?
        {
            return self.load_newest(state, base);
        }
        loaded
    }

    /// Loads the newest valid snapshot that a log after `base` continues.
    fn load_newest(&self, state: &mut State<M>, base: LogIndex) -> Loaded {
        let (first, mut broken) = (base.next(), "none".to_owned());
        let files = self.snapshots.newest_first().into_iter();
        for info in files.take_while(|info| base <= info.meta.index) {
            match self.load(state, &info)? {
                Ok(()) => return Ok(Some(info.meta)),
                Err(corruption) => broken = corruption,
            }
        }
        match base {
            LogIndex(0) => Ok(None),
            _ => Err(NodeError::Gap { first, broken }),
        }
    }

    /// Loads a snapshot unless `state` is past it. The inner error says why it is now quarantined.
    pub fn load(
        &self,
        state: &mut State<M>,
        info: &SnapshotInfo,
    ) -> Result<Result<(), String>, NodeError> {
        if info.meta.index <= state.meta.index {
            return Ok(Ok(()));
        }
        (self.progress).begin(OpeningPhase::LoadingSnapshot, info.entries());
        let count = || self.progress.count();
        let Err(error) = state.load(self.extension, self.snapshots, info, &count) else {
            return Ok(Ok(()));
        };
        let failure = || NodeError::Load(content::load_failure(info, &error));
        let cause = content::corruption(&error).ok_or_else(failure)?;
        (self.snapshots.files.set_aside(info, cause)).map_err(NodeError::Snapshots)?;
        Ok(Err(chain(cause)))
    }

    /// As [`Self::replay`], but `false` if damage stops it early. The apply thread then waits at
    /// that entry for the healer.
    fn replay_over_damage(
        &self,
        state: &mut State<M>,
        log: &[Entry],
        commit: LogIndex,
    ) -> Result<bool, NodeError> {
        match self.replay(state, log, commit) {
            Err(NodeError::Load(_)) if self.extension.is_damaged(&state.machine) => {
                let rest = between(log, state.meta.index, commit);
                Ok(self.extension.replay_over_damage(state, rest))
            }
            replayed => replayed.map(|()| true),
        }
    }

    fn replay(
        &self,
        state: &mut State<M>,
        log: &[Entry],
        commit: LogIndex,
    ) -> Result<(), NodeError> {
        let applied = state.meta.index;
        if commit <= applied {
            return Ok(());
        }
        (self.progress).begin(OpeningPhase::ReplayingLog, commit.0 - applied.0);
        let entries = between(log, applied, commit);
        let mut numbered = entries.iter().zip(applied.0 + 1..);
        if let Some((entry, _)) = numbered.find(|(it, index)| it.index.0 != *index) {
            let (first, broken) = (entry.index, "none".into());
            return Err(NodeError::Gap { first, broken });
        }
        let replayed = (self.extension).replay(state, entries, &|| self.progress.count());
        replayed.map_err(|error| NodeError::Load(error.to_string()))?;
        assert_eq!(state.meta.index.0, applied.0 + entries.len() as u64);
        Ok(())
    }
}

/// The entries after `base`, up to `last`.
fn between(log: &[Entry], base: LogIndex, last: LogIndex) -> &[Entry] {
    assert!(base <= last);
    &log[log.partition_point(|it| it.index <= base)..log.partition_point(|it| it.index <= last)]
}

fn log_torn_tail(verdict: Verdict) -> bool {
    let Verdict::TornTail {
        segment,
        offset,
        discarded,
    } = verdict
    else {
        return false;
    };
    let entries = discarded.map(|(first, last)| format!("{first} to {last}"));
    let message = "truncated an unfinished write at the end of the log";
    tracing::warn!(segment, offset, entries, "{message}");
    true
}

/// Whether the log holds the snapshot's last entry, or begins right after it.
fn contains(entries: &[Entry], base: Position, meta: &SnapshotMeta) -> bool {
    let found = entries.binary_search_by_key(&meta.index, |entry| entry.index);
    base == (meta.index, meta.term) || found.is_ok_and(|at| entries[at].term == meta.term)
}

/// Completes the installation of a snapshot that was published just before a crash.
fn redo_reset(
    wal: &mut Wal,
    hard_state: HardState,
    meta: &SnapshotMeta,
) -> Result<HardState, NodeError> {
    if meta.index <= hard_state.commit_index {
        return Err(NodeError::ContradictingSnapshot(meta.index));
    }
    let message = "resuming from a snapshot received before the last shutdown";
    tracing::info!(index = meta.index.0, "{message}");
    advance(wal, hard_state, meta.term, Some(meta.clone()))
}

/// Durably raises the term to `term`, and resets the log to a snapshot if one is given.
fn advance(
    wal: &mut Wal,
    mut next: HardState,
    term: Term,
    reset_to: Option<SnapshotMeta>,
) -> Result<HardState, NodeError> {
    if next.term < term {
        // The node has not voted in that term, because a vote would have raised its own.
        (next.term, next.vote) = (term, None);
    }
    if let Some(meta) = &reset_to {
        assert!(next.commit_index < meta.index);
        next.commit_index = meta.index;
    }
    let write = LogWrite {
        hard_state: Some(next),
        reset_to,
        ..LogWrite::default()
    };
    wal.append(&[write]).map(|()| next).map_err(NodeError::Log)
}
