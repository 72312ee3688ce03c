//! What the disk holds when a node is opened or unsealed, made into a store
//! and a state the core can start from.
//!
//! Crash points of taking in a snapshot (rule 8): a staged file is deleted on
//! start; a published one whose reset record is missing is the newest snapshot
//! and the log does not contain its end: the record is written now. A newest
//! snapshot that does not verify is set aside, and the one before it serves,
//! because the log is kept from there.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use holdfast_formats::error::chain;

use crate::disk::Disk;
use crate::raft::Recovered;
use crate::snapshot::SnapshotInfo;
use crate::store::{Layers, Store, View, overwrite_losses};
use crate::types::{
    ClusterId, Entry, EntryPayload, HardState, Incarnation, LogIndex, LogWrite, NodeId,
    SnapshotMeta, Term,
};
use crate::wal::{Opened, Reading, Verdict, Wal, WalError, WalOptions, owner};

use super::replaying::try_apply_all;
use super::survivors::Forced;
use crate::node::data::identity::DirectoryIdentity;
use crate::node::error::NodeError;
use crate::node::snapshotting::snapshots::Snapshots;
use crate::node::status::opening::{OpeningBoard, OpeningPhase};

/// A log ready to be written, and what the core starts from.
pub(crate) struct Recovery {
    pub wal: Wal,
    pub cluster: ClusterId,
    pub recovered: Recovered,
    /// The log ended in an unfinished write, which was cut.
    #[cfg(any(test, feature = "sim"))]
    pub was_torn: bool,
    /// What an operator says in place of the log.
    pub forced: Option<Forced>,
}

impl Recovery {
    /// Durably moves to `term` if it is later, as a message from that term would.
    pub fn raise_term(&mut self, term: Term) -> Result<(), NodeError> {
        let mut next = self.recovered.hard_state;
        if next.term < term {
            (next.term, next.vote) = (term, None);
            let write = LogWrite {
                hard_state: Some(next),
                ..LogWrite::default()
            };
            self.wal.append(&[write]).map_err(NodeError::Log)?;
            self.recovered.hard_state = next;
        }
        Ok(())
    }

    /// Applies the log as far as `served`, a view that this process published before it had to
    /// load its state again. The WAL may not have recorded that those entries are committed.
    pub fn catch_up(&mut self, store: &mut Store, served: &View) -> Result<(), NodeError> {
        let (log, last) = (&mut self.recovered, served.applied_index());
        let is_last = |entry: &Entry| (entry.index, entry.term) == (last, served.applied_term());
        if store.applied_index() < last && log.entries.iter().any(is_last) {
            replay_past_damage(store, &log.entries, last, &OpeningBoard::default())?;
            (log.hard_state.commit_index, log.applied_index) = (last, store.applied_index());
        }
        Ok(())
    }

    /// Whether anything of a cluster has arrived here.
    pub fn has_storage(&self) -> bool {
        !self.recovered.entries.is_empty() || self.recovered.snapshot.is_some()
    }

    /// Whether this member has taken part in a cluster that stores nothing in Raft. An
    /// interrupted init stays in term 2, and a joiner gets the data before its own membership.
    pub fn holds_only_elections(&self, identity: &DirectoryIdentity, store: &Store) -> bool {
        let state = store.view();
        let (mut term, mut membership) = (state.applied_term(), state.membership());
        let entries = self.recovered.entries.iter();
        for entry in entries.skip_while(|entry| entry.index <= state.applied_index()) {
            term = entry.term;
            match &entry.payload {
                EntryPayload::Command(_) => return false,
                EntryPayload::Membership(newer) => membership = newer,
                EntryPayload::Noop => {}
            }
        }
        state.is_empty() && Term(2) < term && membership.members.contains_key(&identity.id)
    }
}

/// Opens the log and brings `store` (empty, or what this process already
/// applied) up to the durable commit index. `None` when there is no log.
///
/// # Errors
/// Damage, another node's log, a gap between snapshot and log, the disk.
pub(crate) fn recover(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    identity: &DirectoryIdentity,
    options: &WalOptions,
    snapshots: &Snapshots,
    store: &mut Store,
    board: &OpeningBoard,
) -> Result<Option<Recovery>, NodeError> {
    let read = read_log(disk, directory, identity, options, snapshots, store, board)?;
    let Some((mut wal, opened, loaded)) = read else {
        return Ok(None);
    };
    let owner = wal.identity();
    if (owner.node, owner.incarnation) != own(identity) {
        return Err(foreign(directory));
    }
    let Opened {
        mut hard_state,
        base,
        mut entries,
        verdict,
        ..
    } = opened;
    log_torn_tail(verdict);
    let snapshot = first_state(snapshots, store, (owner.cluster, base.0), loaded, board)?;
    if let Some(meta) = &snapshot
        && !contains(&entries, base, meta)
    {
        // The log does not know this snapshot: it was received, published, and
        // the crash came before its record.
        hard_state = redo_reset(&mut wal, hard_state, meta)?;
        entries.clear();
    }
    let last_index = entries.last().map_or_else(
        || snapshot.as_ref().map_or(base.0, |meta| meta.index),
        |entry| entry.index,
    );
    if hard_state.commit_index > last_index {
        // Written never ahead of the entries: the tail is lost, not torn.
        return Err(NodeError::LostTail {
            last: last_index,
            commit: hard_state.commit_index,
        });
    }
    if !replay_past_damage(store, &entries, hard_state.commit_index, board)?
        && snapshots
            .fall_back(store, base.0)
            .map_err(NodeError::Load)?
    {
        drop((wal, entries));
        return recover(disk, directory, identity, options, snapshots, store, board);
    }
    // What was applied was committed, whatever was noted of it.
    hard_state.commit_index = hard_state.commit_index.max(store.applied_index());
    Ok(Some(Recovery {
        wal,
        #[cfg(any(test, feature = "sim"))]
        was_torn: matches!(verdict, Verdict::TornTail { .. }),
        forced: None,
        cluster: owner.cluster,
        recovered: Recovered {
            hard_state,
            snapshot,
            entries,
            applied_index: store.applied_index(),
        },
    }))
}

fn log_torn_tail(verdict: Verdict) {
    if let Verdict::TornTail {
        segment,
        offset,
        discarded,
    } = verdict
    {
        let entries = discarded.map(|(first, last)| format!("{first} to {last}"));
        tracing::warn!(
            segment,
            offset,
            entries,
            "truncated an unfinished write at the end of the log"
        );
    }
}

fn own(identity: &DirectoryIdentity) -> (NodeId, Incarnation) {
    identity.log_owner()
}

fn foreign(directory: &Path) -> NodeError {
    let directory = directory.display().to_string();
    NodeError::ForeignLog { directory }
}

/// A foreign snapshot beyond the log would pass for one received, and replace it.
fn check_cluster(snapshots: &Snapshots, cluster: ClusterId) -> Result<(), NodeError> {
    let files = snapshots.newest_first();
    match files.iter().find(|info| info.cluster != cluster) {
        Some(info) => Err(NodeError::ForeignSnapshot {
            file: info.path.display().to_string(),
        }),
        None => Ok(()),
    }
}

/// Which snapshot, if any, was loaded for a log that begins there.
type Loaded = (LogIndex, Result<Option<SnapshotMeta>, NodeError>);

/// Opens the log; `None` when there is none. What is committed is applied by then,
/// as far as that was clear early.
fn read_log(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    identity: &DirectoryIdentity,
    options: &WalOptions,
    snapshots: &Snapshots,
    store: &mut Store,
    board: &OpeningBoard,
) -> Result<Option<(Wal, Opened, Option<Loaded>)>, NodeError> {
    board.begin(OpeningPhase::ReadingLog, 0);
    // Opening changes files: not those of another node.
    match owner(&**disk, directory) {
        Ok(Some(owner)) if (owner.node, owner.incarnation) != own(identity) => {
            return Err(foreign(directory));
        }
        Ok(Some(owner)) => check_cluster(snapshots, owner.cluster)?,
        Ok(None) => {}
        Err(WalError::Disk(error)) if error.source.kind() == ErrorKind::NotFound => {
            return Ok(None);
        }
        Err(error) => return Err(NodeError::Log(error)),
    }
    let mut early = Early {
        own: own(identity),
        snapshots,
        store,
        board,
        loaded: None,
        kept_bytes: KEPT_SEGMENTS * options.segment_bytes,
    };
    let disk = Arc::clone(disk);
    match Wal::open_trimmed(disk, directory, None, *options, &mut |read| {
        early.see(&read)
    }) {
        Ok((wal, opened)) => {
            tracing::info!(appends = wal.append_way(), "the log is open");
            Ok(Some((wal, opened, early.loaded)))
        }
        Err(WalError::Missing(_)) => Ok(None),
        Err(error) => Err(NodeError::Log(error)),
    }
}

/// Applies what is committed while the rest of the log is read. Whatever that
/// turns out to be, a committed entry stays one.
struct Early<'a> {
    own: (NodeId, Incarnation),
    snapshots: &'a Snapshots,
    store: &'a mut Store,
    board: &'a OpeningBoard,
    loaded: Option<Loaded>,
    /// How much of the log before the older snapshot stays available to followers.
    kept_bytes: u64,
}

/// 32 MiB with the segments that a node starts with.
const KEPT_SEGMENTS: u64 = 8;

impl Early<'_> {
    /// Returns how many of the oldest entries need not stay in memory.
    fn see(&mut self, read: &Reading<'_>) -> usize {
        let owner = (read.identity.node, read.identity.incarnation);
        if owner != self.own || read.entries.is_empty() {
            return 0;
        }
        let (since, _) = read.base;
        let known = self.loaded.take().filter(|(begin, _)| *begin == since);
        let (_, loaded) = self.loaded.insert(known.unwrap_or_else(|| {
            let loaded = load_snapshot(self.snapshots, self.store, since, self.board);
            (since, loaded)
        }));
        let (continues, covered) = match loaded {
            Ok(Some(meta)) => (contains(read.entries, read.base, meta), meta.index),
            Ok(None) => (true, LogIndex(0)),
            Err(_) => (false, LogIndex(0)),
        };
        if continues {
            // A gap is told when all is read.
            let _ = replay(self.store, read.entries, read.commit_index, self.board);
        }
        if !self.store.is_incremental() {
            return 0;
        }
        // A state in tables may exceed the memory, and so may the log that a transfer has pinned.
        // One entry before the floor always stays, so that the core can still purge up to it.
        let floor = self.snapshots.purge_floor().min(covered);
        let count = read
            .entries
            .partition_point(|entry| entry.index.next() < floor);
        let mut bytes = 0;
        let beyond = read.entries[..count].iter().rposition(|entry| {
            bytes += entry.size() as u64;
            self.kept_bytes < bytes
        });
        beyond.map_or(0, |last| last + 1)
    }
}

/// The snapshot that the log of this cluster, which begins after `base`, continues.
/// Where there is none, those set aside are read again: the flaw may have been of
/// the reading.
fn first_state(
    snapshots: &Snapshots,
    store: &mut Store,
    (cluster, base): (ClusterId, LogIndex),
    early: Option<Loaded>,
    board: &OpeningBoard,
) -> Result<Option<SnapshotMeta>, NodeError> {
    let loaded = match early {
        Some((since, loaded)) if since == base => loaded,
        _ => load_snapshot(snapshots, store, base, board),
    };
    if let Err(NodeError::Gap { .. }) = loaded {
        let is_wanted = |info: &SnapshotInfo| info.cluster == cluster && base <= info.meta.index;
        let reinstated = snapshots.directory().reinstate(is_wanted);
        if reinstated.map_err(NodeError::Snapshots)? {
            return load_snapshot(snapshots, store, base, board);
        }
    }
    loaded
}

/// Loads the newest snapshot that verifies and that the log reaches back to;
/// into a store that already holds later state nothing needs loading.
fn load_snapshot(
    snapshots: &Snapshots,
    store: &mut Store,
    base: LogIndex,
    board: &OpeningBoard,
) -> Result<Option<SnapshotMeta>, NodeError> {
    let first = base.next();
    let mut broken = None;
    for info in snapshots.newest_first() {
        let meta = info.meta.clone();
        if meta.index.next() < first {
            break;
        }
        if meta.index <= store.applied_index() {
            return Ok(Some(meta));
        }
        board.begin(OpeningPhase::LoadingSnapshot, info.entries());
        match snapshots.load_counted(store, &meta, || board.count()) {
            Ok(_empty) => return Ok(Some(meta)),
            Err(error) if error.is_damage() => {
                broken = Some(chain(&error));
                snapshots
                    .set_aside(&info, error)
                    .map_err(NodeError::Snapshots)?;
            }
            Err(error) => return Err(NodeError::Load(chain(&error))),
        }
    }
    if LogIndex(1) < first {
        return Err(NodeError::Gap {
            first,
            broken: broken.unwrap_or_else(|| "none".into()),
        });
    }
    Ok(None)
}

/// Whether the log holds the snapshot's last entry, or begins right after it.
fn contains(entries: &[Entry], base: (LogIndex, Term), meta: &SnapshotMeta) -> bool {
    if base == (meta.index, meta.term) {
        return true;
    }
    let first = entries.first().map_or(base.0.next(), |entry| entry.index);
    let Some(offset) = meta.index.0.checked_sub(first.0) else {
        return false;
    };
    usize::try_from(offset)
        .ok()
        .and_then(|offset| entries.get(offset))
        .is_some_and(|entry| entry.term == meta.term)
}

fn redo_reset(
    wal: &mut Wal,
    hard_state: HardState,
    meta: &SnapshotMeta,
) -> Result<HardState, NodeError> {
    if meta.index <= hard_state.commit_index {
        return Err(NodeError::ContradictingSnapshot(meta.index));
    }
    tracing::info!(
        index = meta.index.0,
        "resuming from a snapshot received before the last shutdown"
    );
    let mut next = hard_state;
    if next.term < meta.term {
        // Nothing was voted in that term: a vote would have raised the term.
        next.term = meta.term;
        next.vote = None;
    }
    next.commit_index = next.commit_index.max(meta.index);
    wal.append(&[LogWrite {
        hard_state: Some(next),
        reset_to: Some(meta.clone()),
        ..LogWrite::default()
    }])
    .map_err(NodeError::Log)?;
    Ok(next)
}

/// As [`replay`], but `false` if a corrupt table stops it early. The apply thread then waits at
/// that entry for the healer.
fn replay_past_damage(
    store: &mut Store,
    entries: &[Entry],
    commit: LogIndex,
    board: &OpeningBoard,
) -> Result<bool, NodeError> {
    match replay(store, entries, commit, board) {
        Err(NodeError::Load(_)) if store.damage().is_some() => {
            let from = entries.partition_point(|entry| entry.index <= store.applied_index());
            let to = entries.partition_point(|entry| entry.index <= commit);
            Ok(overwrite_losses(store, &entries[from..to]).is_ok())
        }
        replayed => replayed.map(|()| true),
    }
}

fn replay(
    store: &mut Store,
    entries: &[Entry],
    commit: LogIndex,
    board: &OpeningBoard,
) -> Result<(), NodeError> {
    let missing = commit.0.saturating_sub(store.applied_index().0);
    if missing == 0 {
        return Ok(());
    }
    board.begin(OpeningPhase::ReplayingLog, missing);
    let applied = store.applied_index();
    let from = entries.partition_point(|entry| entry.index <= applied);
    let to = entries.partition_point(|entry| entry.index <= commit);
    let entries = entries.get(from..to).unwrap_or_default();
    let expected = (applied.0 + 1..).map(LogIndex);
    if let Some((entry, _)) = entries
        .iter()
        .zip(expected)
        .find(|(it, at)| it.index != *at)
    {
        return Err(NodeError::Gap {
            first: entry.index,
            broken: "none".into(),
        });
    }
    let applied = try_apply_all(store, entries, Some(&board.feed), || board.count());
    applied.map_err(|error| NodeError::Load(error.to_string()))
}

#[cfg(test)]
mod tests;
