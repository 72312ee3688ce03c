//! Room on the disk and in memory: what would not fit is refused while what
//! makes room is still done.
//!
//! The disk must not run full under the log: then nothing at all could be
//! written, not even a deletion. So growth is refused while there is still room
//! for a snapshot of the state and the segments that the log needs meanwhile,
//! and the log keeps a reserve for what happens after that (`wal/rotate.rs`).
//! Nothing has to be restarted when there is room again.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use crate::disk::Disk;
use crate::physical::PhysicalError;
use crate::store::View;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::types::{Membership, NodeId, Operation, Transaction};

use crate::wal::reusable_bytes;

use super::directory::WAL_FOLDER;
use crate::node::runtime::board::{Board, value_in};

/// For what the first unseal of a founded cluster writes: its peer keyring and id.
const FIRST_BYTES: u64 = 64 << 10;

/// What is known of the room there is. Shared by all who propose.
pub(crate) struct Space {
    is_low: Arc<AtomicBool>,
    free_bytes: AtomicU64,
    /// How much of it may be used before growth is refused.
    spare_bytes: AtomicU64,
    /// The free space at which growth is accepted again, when last measured.
    needed_bytes: AtomicU64,
    /// What writes may add until the next measurement, so that a burst cannot use up the margin.
    /// It is negative by as much as the margin is used.
    budget: AtomicI64,
    has_refused: AtomicBool,
    /// A checkpoint or a merge is about to free space.
    is_reclaiming: AtomicBool,
    /// Some files will go once no view uses them.
    has_garbage: AtomicBool,
    /// Of a log segment.
    segment_bytes: u64,
    /// Bytes of keys and values that the state may have.
    memory_bytes_max: Option<u64>,
    /// By how much the transactions on their way will grow it.
    reserved_bytes: AtomicU64,
    /// Log bytes that clean-up may write before it must wait for compaction.
    allowance: AtomicU64,
    /// Orders clean-up while space is short.
    pub cleanup_turn: tokio::sync::RwLock<()>,
}

/// A transaction's part of the quota, as long as somebody waits for it.
pub(crate) struct Reservation<'a> {
    space: &'a Space,
    bytes: u64,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.space
            .reserved_bytes
            .fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

impl Space {
    pub fn new(segment_bytes: u64, memory_bytes_max: Option<u64>) -> Self {
        Self {
            is_low: Arc::default(),
            free_bytes: AtomicU64::new(u64::MAX),
            spare_bytes: AtomicU64::new(u64::MAX),
            needed_bytes: AtomicU64::new(0),
            budget: AtomicI64::new(i64::MAX),
            has_refused: AtomicBool::new(false),
            is_reclaiming: AtomicBool::new(false),
            has_garbage: AtomicBool::new(false),
            segment_bytes,
            memory_bytes_max,
            reserved_bytes: AtomicU64::new(0),
            allowance: AtomicU64::new(u64::MAX),
            cleanup_turn: tokio::sync::RwLock::default(),
        }
    }

    /// Whether growth is refused for lack of disk space.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed)
    }

    /// Whether a state of this size leaves too little of the memory quota for ordinary writes.
    pub fn is_at_quota(&self, state_bytes: u64) -> bool {
        self.memory_bytes_max.is_some_and(|max| {
            let margin = (max / 100).max(FIRST_BYTES).min(max / 4);
            max - margin < state_bytes
        })
    }

    /// Sets how much clean-up may log until the next measurement.
    pub fn set_allowance(&self, bytes: u64) {
        self.allowance.store(bytes, Ordering::Relaxed);
    }

    /// Charges a write to the allowance, unless that is used up.
    pub fn spend_allowance(&self, bytes: u64) -> bool {
        let spend = |left: u64| (0 < left).then(|| left.saturating_sub(bytes));
        let spent = self
            .allowance
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, spend);
        spent.is_ok()
    }

    /// Set while there is too little room on the disk.
    pub fn low_mark(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_low)
    }

    /// Measures the disk: is there room for a snapshot of so many bytes? An
    /// unmeasured disk counts as before. Whether there is too little.
    pub fn look(&self, disk: &dyn Disk, directory: &Path, state_bytes: u64) -> bool {
        let Ok(free) = disk.free_bytes(directory) else {
            self.budget.store(i64::MAX, Ordering::Relaxed);
            return self.is_low.load(Ordering::Relaxed);
        };
        self.free_bytes.store(free, Ordering::Relaxed);
        // Segments that take over old files need no free space. One is left as a margin.
        let reusable = reusable_bytes(disk, &directory.join(WAL_FOLDER));
        let available =
            |is_low| free.saturating_add(reusable.min(self.needed(0, is_low) - self.segment_bytes));
        let needed = self.needed(state_bytes, true);
        self.needed_bytes.store(needed, Ordering::Relaxed);
        let spare = available(true).saturating_sub(needed);
        self.spare_bytes.store(spare, Ordering::Relaxed);
        let budget = i128::from(available(false)) - i128::from(self.needed(state_bytes, false));
        (self.budget).store(budget.try_into().unwrap_or(i64::MAX), Ordering::Relaxed);
        // Some room more before growth is accepted again than when it is
        // refused, lest the two follow each other with every write.
        let was_low = self.is_low.load(Ordering::Relaxed);
        let is_low = available(was_low) < self.needed(state_bytes, was_low);
        self.is_low.store(is_low, Ordering::Relaxed);
        if is_low && !was_low {
            tracing::error!(
                free_bytes = free,
                "the disk is nearly full: accepting only deletes"
            );
        } else if was_low && !is_low {
            tracing::info!(free_bytes = free, "the disk has enough free space again");
        }
        is_low
    }

    /// Whether a write that does not fit now should wait, instead of being refused.
    pub fn is_reclaiming(&self) -> bool {
        self.is_reclaiming.load(Ordering::Relaxed)
    }

    /// Whether writes have used up the space that the last measurement found.
    pub fn is_spent(&self) -> bool {
        self.budget.load(Ordering::Relaxed) < 0 && !self.is_low()
    }

    /// Whether a write that has waited may take half of the margin. Its caller's view may keep
    /// replaced tables on the disk, and so hold up the merge that it waits for.
    pub fn allows_overdraft(&self) -> bool {
        let overdraft = self.budget.load(Ordering::Relaxed).min(0).unsigned_abs();
        self.has_garbage.load(Ordering::Relaxed)
            && self.is_reclaiming()
            && overdraft < self.segment_bytes
    }

    pub fn set_reclaiming(&self, is_reclaiming: bool, has_garbage: bool) {
        self.is_reclaiming.store(is_reclaiming, Ordering::Relaxed);
        self.has_garbage.store(has_garbage, Ordering::Relaxed);
    }

    /// The length of the longest WAL segment.
    pub fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Bytes free on the disk, when last measured.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// How much more the files may take before the disk counts as short. Merges go by this too.
    pub fn spare_bytes(&self) -> u64 {
        self.spare_bytes.load(Ordering::Relaxed)
    }

    /// A write was refused for a disk: this node's, or other voters'.
    pub fn note_refusal(&self) {
        self.has_refused.store(true, Ordering::Relaxed);
    }

    /// Whether one was, since this was last asked.
    pub fn take_refusal(&self) -> bool {
        self.has_refused.swap(false, Ordering::Relaxed)
    }

    /// Refuses a transaction that there is no room for, or keeps room for it.
    ///
    /// # Errors
    /// `DiskFull` if it [`takes_room`], `MemoryFull` if it grows the state.
    pub fn admit(
        &self,
        transaction: &Transaction,
        board: &Board,
    ) -> Result<Option<Reservation<'_>>, PhysicalError> {
        if self.is_low() && takes_room(transaction, &board.newest()) {
            self.note_refusal();
            return Err(self.disk_full(board.newest().bytes()));
        }
        self.reserve(transaction, board)
    }

    /// As [`Self::admit`], however short the disk is.
    pub fn reserve(
        &self,
        transaction: &Transaction,
        board: &Board,
    ) -> Result<Option<Reservation<'_>>, PhysicalError> {
        let bytes = transaction.operations.iter().map(|it| match it {
            Operation::Put { key, value } => key.len() + value.len(),
            Operation::Delete { key } => key.len(),
        });
        // In the log, and in a table.
        (self.budget).fetch_sub(2 * bytes.sum::<usize>() as i64, Ordering::Relaxed);
        let Some(max) = self.memory_bytes_max else {
            return Ok(None);
        };
        let (added, removed) = difference(transaction, &board.newest());
        let bytes = added.saturating_sub(removed);
        let others = self.reserved_bytes.fetch_add(bytes, Ordering::AcqRel);
        let reservation = Reservation { space: self, bytes };
        // Once more: it shows all that are no longer among the others.
        let state = board.newest();
        let after = state.bytes() + state.staged_bytes() + others + bytes;
        match 0 < bytes && max < after {
            true => Err(PhysicalError::MemoryFull { bytes: after, max }),
            false => Ok(Some(reservation)),
        }
    }

    /// Refuses to gather a second state of so many `bytes` beside this one. What an
    /// earlier restore had gathered is no reason: this one discards it.
    ///
    /// # Errors
    /// `DiskFull`; `MemoryFull` if the state would be too large in place of this one.
    pub fn check_restore(&self, bytes: u64, state: &View) -> Result<(), PhysicalError> {
        if self.is_low.load(Ordering::Relaxed) {
            return Err(self.disk_full(state.bytes()));
        }
        match self.memory_bytes_max {
            Some(max) if bytes > max => Err(PhysicalError::MemoryFull { bytes, max }),
            _ => Ok(()),
        }
    }

    /// Refuses a state that a new cluster could not be unsealed with, because that
    /// writes. `free` bytes are on the disk before it is written.
    ///
    /// # Errors
    /// `DiskFull`, `MemoryFull`.
    pub fn check_founding(&self, free: u64, state_bytes: u64) -> Result<(), PhysicalError> {
        // All of it is in the log, too.
        let needed = self.needed(state_bytes, true).saturating_add(state_bytes);
        if free < needed {
            return Err(PhysicalError::DiskFull { free, needed });
        }
        let bytes = state_bytes.saturating_add(FIRST_BYTES);
        match self.memory_bytes_max {
            Some(max) if bytes > max => Err(PhysicalError::MemoryFull { bytes, max }),
            _ => Ok(()),
        }
    }

    /// The refusal of a write for lack of disk space.
    pub fn disk_full(&self, state_bytes: u64) -> PhysicalError {
        PhysicalError::DiskFull {
            free: self.free_bytes(),
            needed: (self.needed(state_bytes, true)).max(self.needed_bytes.load(Ordering::Relaxed)),
        }
    }

    /// A snapshot of the state, the segment begun meanwhile and the one after.
    pub fn needed(&self, state_bytes: u64, is_low: bool) -> u64 {
        let segments = if is_low { 3 } else { 2 };
        state_bytes.saturating_add(segments * self.segment_bytes)
    }
}

/// Whether a full disk must refuse it. One that leaves the state as large as it is
/// grows the log; empty ones are the server's own, and few.
pub(crate) fn takes_room(transaction: &Transaction, state: &View) -> bool {
    let (added, removed) = difference(transaction, state);
    removed <= added && !transaction.operations.is_empty()
}

/// Refuses growth when no majority does without a voter whose disk is nearly full:
/// once that is full, nothing commits. `has_room` is `None` of whom nothing is heard.
///
/// # Errors
/// `VotersFull`, naming them.
pub(crate) fn check_voters(
    membership: &Membership,
    has_room: impl Fn(NodeId) -> Option<bool>,
) -> Result<(), PhysicalError> {
    let voters = &membership.voters;
    let roomy = voters.iter().filter(|id| has_room(**id) == Some(true));
    if voters.len() < 2 * roomy.count() {
        return Ok(());
    }
    let full = voters.iter().filter(|id| has_room(**id) == Some(false));
    let members = full.filter_map(|id| membership.members.get(id));
    let names: Vec<String> = members.map(|member| member.name.clone()).collect();
    match names.is_empty() {
        true => Ok(()),
        false => Err(PhysicalError::VotersFull { names }),
    }
}

/// Bytes of keys and values that a transaction adds, and that it removes or
/// replaces. Of two operations on one key the earlier counts too: what is told
/// here decides about refusing, not about anything stored.
fn difference(transaction: &Transaction, state: &View) -> (u64, u64) {
    let (mut added, mut removed) = (0, 0);
    for operation in &transaction.operations {
        let (Operation::Put { key, .. } | Operation::Delete { key }) = operation;
        match value_in(state, key) {
            Ok(Some(former)) => removed += (key.len() + former.len()) as u64,
            Ok(None) => {}
            // The value is lost, but it can be deleted.
            Err(_) => removed += key.len() as u64,
        }
        if let Operation::Put { key, value } = operation {
            added += (key.len() + value.len()) as u64;
        }
    }
    (added, removed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;
    use crate::store::Store;
    use crate::types::{Command, Entry, EntryPayload, LogIndex, Term};

    fn put(key: &str, bytes: usize) -> Operation {
        Operation::Put {
            key: key.into(),
            value: vec![7; bytes],
        }
    }

    fn delete(key: &str) -> Operation {
        Operation::Delete { key: key.into() }
    }

    fn transaction(operations: Vec<Operation>) -> Transaction {
        Transaction {
            operations,
            ..Transaction::default()
        }
    }

    /// 1000 bytes under `a`.
    fn state() -> View {
        let mut store = Store::new();
        let command = Command::Transaction(transaction(vec![put("a", 999)]));
        store.apply(&Entry {
            index: LogIndex(1),
            term: Term(1),
            payload: EntryPayload::Command(crate::codec::encode_command(&command)),
        });
        store.view()
    }

    #[test]
    fn full_disk_takes_only_what_shrinks_and_recovers_by_itself() {
        let disk = MemoryDisk::new();
        let space = Space::new(64 << 20, None);
        let state = state();
        let accepts = |operations| {
            space
                .admit(&transaction(operations), &Board::new(state.clone()))
                .is_ok()
        };
        assert!(accepts(vec![put("b", 10)]));
        disk.set_full(true);
        space.look(&disk, Path::new("/"), state.bytes());
        assert!(!accepts(vec![put("b", 10)]));
        assert!(!accepts(vec![put("a", 999)]));
        assert!(accepts(vec![put("a", 900)]));
        assert!(accepts(vec![delete("a"), put("c", 10)]));
        assert!(!accepts(vec![delete("none")]));
        assert!(accepts(vec![]));
        assert!(space.check_restore(0, &state).is_err());
        let error = space.admit(&transaction(vec![put("b", 1)]), &Board::new(state.clone()));
        assert!(matches!(
            error,
            Err(PhysicalError::DiskFull { free: 0, .. })
        ));
        disk.set_full(false);
        space.look(&disk, Path::new("/"), state.bytes());
        assert!(accepts(vec![put("b", 10)]));
        assert!(space.check_restore(0, &state).is_ok());
    }

    #[test]
    fn founder_has_room_for_log_and_state_and_what_is_written_first() {
        let space = Space::new(10, Some(FIRST_BYTES + 100));
        assert!(space.check_founding(230, 100).is_ok());
        let full = space.check_founding(229, 100);
        assert!(matches!(
            full,
            Err(PhysicalError::DiskFull { needed: 230, .. })
        ));
        let full = space.check_founding(u64::MAX, 101);
        assert!(matches!(full, Err(PhysicalError::MemoryFull { .. })));
    }

    #[test]
    fn memory_quota_refuses_growth_only() {
        let space = Space::new(4096, Some(1500));
        let state = state();
        let check = |operations| space.admit(&transaction(operations), &Board::new(state.clone()));
        assert!(check(vec![put("b", 499)]).is_ok());
        assert!(matches!(
            check(vec![put("b", 500)]),
            Err(PhysicalError::MemoryFull {
                bytes: 1501,
                max: 1500
            })
        ));
        assert!(check(vec![delete("a")]).is_ok());
        let on_its_way = check(vec![put("b", 299)]).unwrap();
        assert!(check(vec![put("c", 299)]).is_err());
        drop(on_its_way);
        assert!(check(vec![put("c", 299)]).is_ok());
        // Already over: replacing by less is fine, by more is not.
        let strict = Space::new(4096, Some(10));
        let check = |operations| strict.admit(&transaction(operations), &Board::new(state.clone()));
        assert!(check(vec![put("a", 999)]).is_ok());
        assert!(check(vec![put("a", 1000)]).is_err());
    }
}
