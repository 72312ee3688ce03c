//! A transaction of encrypted writes.

use super::contention::Turn;
use super::key_usage::{KeyUsage, Reservation};
use super::session::Session;
use super::tentative::Tentative;
use crate::barrier::Barrier;
use crate::physical::bounds::SizeLimits;
use crate::physical::notes;
use crate::physical::parts::Lifecycle;
use crate::types::{Operation, Precondition, Term, Transaction};

/// Writes that are applied atomically.
pub(crate) struct Batch<'a> {
    barrier: &'a Barrier,
    pub(super) transaction: Transaction,
    pub(super) is_removal: bool,
    pub(super) term: Option<Term>,
    pub(super) tentative: Option<&'a Tentative>,
    pub(super) key_usage: Option<&'a KeyUsage>,
    pub(super) turn: Option<&'a Turn>,
}

impl<'a> Batch<'a> {
    /// Prefer [`Session::batch`]. A batch from here must itself expect the stored keyring, or a
    /// restore can leave its entries under a key that storage no longer has.
    pub(crate) fn new(barrier: &'a Barrier) -> Self {
        Self {
            barrier,
            transaction: Transaction::default(),
            is_removal: false,
            term: None,
            tentative: None,
            key_usage: None,
            turn: None,
        }
    }

    /// Makes the batch queue with the request of `session` after a conflict.
    pub(crate) fn queued_with(mut self, session: &'a Session) -> Self {
        self.turn = session.client.turn.as_deref();
        self
    }

    /// Marks the batch as part of a deletion, which storage accepts even when it is full.
    pub(crate) fn begin_removal(&mut self) {
        self.is_removal = true;
    }

    /// Lets Raft storage append the batch only in the term of `session`.
    pub(crate) fn bind_to_term(&mut self, session: &Session) {
        self.term = session.reader.applied_term();
    }

    /// See [`notes::attach`].
    pub(crate) fn attach_note(&mut self, note: String) {
        notes::attach(&mut self.transaction, note);
    }

    /// Encrypts `plaintext` and stores it.
    pub(crate) fn put(&mut self, path: &str, plaintext: &[u8]) {
        self.put_plain(path, self.barrier.encrypt(path, plaintext));
    }

    /// Stores `value` without encrypting it.
    pub(crate) fn put_plain(&mut self, path: &str, value: Vec<u8>) {
        self.transaction.operations.push(Operation::Put {
            key: path.to_owned(),
            value,
        });
    }

    pub(crate) fn delete(&mut self, path: &str) {
        self.transaction.operations.push(Operation::Delete {
            key: path.to_owned(),
        });
    }

    /// Warnings for the client about values that are close to the size limit.
    pub(crate) fn warnings(&self, bytes_max: usize) -> Vec<String> {
        let large = self.large_values(bytes_max).map(|(_, bytes)| {
            format!(
                "the entry takes {bytes} bytes in storage, over 80 % of max_entry_size \
                 ({bytes_max}): beyond that, writes fail. Split it before it grows"
            )
        });
        large.collect()
    }

    pub(super) fn large_values(&self, bytes_max: usize) -> impl Iterator<Item = (&str, usize)> {
        let operations = self.transaction.operations.iter();
        operations.filter_map(move |operation| match operation {
            Operation::Put { key, value } if bytes_max / 5 * 4 < value.len() => {
                Some((key.as_str(), value.len()))
            }
            _ => None,
        })
    }

    /// Appends this batch's preconditions and writes to `other`.
    pub(crate) fn move_into(mut self, other: &mut Transaction) {
        append(other, &mut self.transaction);
    }

    /// The keys that this batch deletes.
    pub(crate) fn deleted(&self) -> impl Iterator<Item = String> {
        (self.transaction.operations.iter()).filter_map(|operation| match operation {
            Operation::Delete { key } => Some(key.clone()),
            Operation::Put { .. } => None,
        })
    }

    /// The entries that this batch sets, for a restore.
    pub(crate) fn into_puts(self) -> Vec<(String, Vec<u8>)> {
        let entry = |operation| match operation {
            Operation::Put { key, value } => Some((key, value)),
            Operation::Delete { .. } => None,
        };
        (self.transaction.operations.into_iter().filter_map(entry)).collect()
    }

    /// Takes over the preconditions and writes of `other`.
    pub(crate) fn take_from(&mut self, other: &mut Transaction) {
        append(&mut self.transaction, other);
    }

    /// The keys that the batch both expects and changes.
    pub(crate) fn read_and_written(&self) -> Vec<String> {
        let is_written = |read: &&String| {
            self.transaction
                .operations
                .iter()
                .any(|operation| match operation {
                    Operation::Put { key, .. } | Operation::Delete { key } => key == *read,
                })
        };
        let read = self
            .transaction
            .preconditions
            .iter()
            .map(|precondition| &precondition.key);
        read.filter(is_written).cloned().collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.transaction.operations.is_empty()
    }

    /// Whether further writes should go into another batch, because of this one's size in bytes.
    pub(crate) fn is_large(&self) -> bool {
        let bytes_max = (SizeLimits::current().transaction_bytes / 4).min(1 << 20);
        let written = self.transaction.operations.iter();
        let written = written.map(|operation| match operation {
            Operation::Put { value, .. } => value.len(),
            _ => 0,
        });
        let expected = self.transaction.preconditions.iter();
        let expected = expected.map(|known| known.expected.as_ref().map_or(0, Vec::len));
        bytes_max < written.chain(expected).sum::<usize>()
    }

    /// Reserves more encryptions if this node has used up its last block. A clean-up never does,
    /// because full storage could then refuse it.
    pub(super) async fn count_encryptions(
        &mut self,
        backend: &dyn Lifecycle,
    ) -> Option<Reservation<'a>> {
        let (barrier, operations) = (self.barrier, &self.transaction.operations);
        let usage = self.key_usage.filter(|usage| usage.needs_block(barrier))?;
        let is_put = |operation: &Operation| matches!(operation, Operation::Put { .. });
        if self.is_removal || operations.is_empty() || !operations.iter().all(is_put) {
            return None;
        }
        Box::pin(usage.reserve(backend.local().as_ref(), barrier, self)).await
    }

    /// Adds the precondition that `path` still holds these stored bytes.
    pub(crate) fn expect(&mut self, path: &str, stored: Option<&[u8]>) {
        self.transaction.preconditions.push(Precondition {
            key: path.to_owned(),
            expected: stored.map(<[u8]>::to_vec),
        });
    }
}

fn append(to: &mut Transaction, from: &mut Transaction) {
    fn move_all<T>(to: &mut Vec<T>, from: &mut Vec<T>) {
        match to.is_empty() {
            true => std::mem::swap(to, from),
            false => to.append(from),
        }
    }
    move_all(&mut to.preconditions, &mut from.preconditions);
    move_all(&mut to.operations, &mut from.operations);
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Committed {
    Applied,
    /// A concurrent write interfered; the caller must read again.
    Conflict,
}

/// The limits of one transaction's deletions: keys, and bytes of keys.
const DELETE_KEYS_MAX: usize = 500;
const DELETE_BYTES_MAX: usize = 1 << 20;

/// How many of `keys` fit one transaction: at least one, since a single key always fits.
pub(crate) fn bounded_count(keys: &[String]) -> usize {
    let mut bytes = 0;
    let within = keys.iter().take(DELETE_KEYS_MAX).take_while(|key| {
        bytes += key.len();
        bytes <= DELETE_BYTES_MAX
    });
    within.count().max(1)
}
