//! Which transactions fit on the disk and in memory. Those that free space always do.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_node::directory::space::Space;

use crate::node::state::reader::value_in;
use crate::physical::PhysicalError;
use crate::store::View;
use crate::types::{Membership, NodeId, Operation, Transaction};

/// For what the first unseal of a new cluster writes: its peer keyring and id.
const FIRST_BYTES: u64 = 64 << 10;

/// The limit on the bytes of keys and values in the state.
pub(crate) struct Quota {
    bytes_max: Option<u64>,
    /// By how much the pending transactions will grow the state.
    reserved_bytes: AtomicU64,
}

/// A pending transaction's part of the quota.
pub(crate) struct Reservation<'a>(&'a Quota, u64);

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.0.reserved_bytes.fetch_sub(self.1, Ordering::AcqRel);
    }
}

impl Quota {
    pub fn new(bytes_max: Option<u64>) -> Self {
        Self {
            bytes_max,
            reserved_bytes: AtomicU64::new(0),
        }
    }

    /// Whether a state of this size leaves too little for ordinary writes.
    pub fn is_reached(&self, state_bytes: u64) -> bool {
        self.bytes_max.is_some_and(|max| {
            let margin = (max / 100).max(FIRST_BYTES).min(max / 4);
            max - margin < state_bytes
        })
    }

    /// Refuses a state of this size.
    pub fn check(&self, bytes: u64) -> Result<(), PhysicalError> {
        match self.bytes_max {
            Some(max) if max < bytes => Err(PhysicalError::MemoryFull { bytes, max }),
            _ => Ok(()),
        }
    }

    /// Refuses a state that a new cluster could not be unsealed with, because that writes.
    pub fn check_founding(
        &self,
        space: &Space,
        free: u64,
        bytes: u64,
    ) -> Result<(), PhysicalError> {
        // All of it is in the log, too.
        match space.needed(bytes, true).saturating_add(bytes) {
            needed if free < needed => Err(PhysicalError::DiskFull { free, needed }),
            _ => self.check(bytes.saturating_add(FIRST_BYTES)),
        }
    }

    /// Refuses a transaction that grows the state beyond the quota.
    pub fn reserve(
        &self,
        transaction: &Transaction,
        newest: impl Fn() -> Arc<View>,
    ) -> Result<Option<Reservation<'_>>, PhysicalError> {
        if self.bytes_max.is_none() {
            return Ok(None);
        }
        let (added, removed) = difference(transaction, &newest());
        let bytes = added.saturating_sub(removed);
        let others = self.reserved_bytes.fetch_add(bytes, Ordering::AcqRel);
        // A second view, which includes every transaction that is no longer among the others.
        let (reservation, state) = (Reservation(self, bytes), newest());
        if 0 < bytes {
            self.check(state.bytes() + state.staged_bytes() + others + bytes)?;
        }
        Ok(Some(reservation))
    }
}

/// The refusal of a write for lack of disk space.
pub(crate) fn disk_full(space: &Space, state: &View) -> PhysicalError {
    let (free, needed) = (space.free_bytes(), space.resume_bytes(state.bytes()));
    PhysicalError::DiskFull { free, needed }
}

pub(crate) fn written_bytes(transaction: &Transaction) -> usize {
    let bytes = transaction.operations.iter().map(|it| match it {
        Operation::Put { key, value } => key.len() + value.len(),
        Operation::Delete { key } => key.len(),
    });
    bytes.sum()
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
    fn full_disk_takes_only_what_shrinks() {
        let accepts = |operations| !takes_room(&transaction(operations), &state());
        assert!(!accepts(vec![put("b", 10)]));
        assert!(!accepts(vec![put("a", 999)]));
        assert!(accepts(vec![put("a", 900)]));
        assert!(accepts(vec![delete("a"), put("c", 10)]));
        assert!(!accepts(vec![delete("none")]));
        assert!(accepts(vec![]));
    }

    #[test]
    fn founder_has_room_for_log_and_state_and_what_is_written_first() {
        let (space, quota) = (Space::new(10), Quota::new(Some(FIRST_BYTES + 100)));
        assert!(quota.check_founding(&space, 230, 100).is_ok());
        let full = quota.check_founding(&space, 229, 100);
        assert!(matches!(
            full,
            Err(PhysicalError::DiskFull { needed: 230, .. })
        ));
        let full = quota.check_founding(&space, u64::MAX, 101);
        assert!(matches!(full, Err(PhysicalError::MemoryFull { .. })));
    }

    #[test]
    fn memory_quota_refuses_growth_only() {
        let quota = Quota::new(Some(1500));
        let state = state();
        let check =
            |operations| quota.reserve(&transaction(operations), || Arc::new(state.clone()));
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
        let strict = Quota::new(Some(10));
        let check =
            |operations| strict.reserve(&transaction(operations), || Arc::new(state.clone()));
        assert!(check(vec![put("a", 999)]).is_ok());
        assert!(check(vec![put("a", 1000)]).is_err());
    }
}
