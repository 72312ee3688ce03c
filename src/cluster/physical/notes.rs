//! The part of the feed that is always on: the [notes](NOTE_PREFIX) of the latest entries.
//!
//! The server describes each change in a note, and makes its events from them. Notes are small,
//! so they reach back much further than whole commands could.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bincode::{Decode, Encode};

use crate::types::{NOTE_PREFIX, Precondition, Transaction};

/// The note of an entry after which the data may differ in ways that no note describes.
pub const RESET: &str = "reset";
const BYTES_MAX: usize = 8 << 20;

/// An applied entry.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub struct Noted {
    /// Its log index.
    pub index: u64,
    /// The low half of the state's digest after it, which tells histories apart.
    pub digest: u64,
    /// `None` if its note is empty, or it had no effect.
    pub note: Option<Arc<[u8]>>,
}

/// Adds a note, given with [`NOTE_PREFIX`], to a transaction that has none.
pub fn attach(transaction: &mut Transaction, key: String) {
    debug_assert!(key.starts_with(NOTE_PREFIX) && split(transaction).0.is_empty());
    let expected = None;
    (transaction.preconditions).insert(0, Precondition { key, expected });
}

/// The precondition that carries the note, if any, and the others.
pub(crate) fn split(transaction: &Transaction) -> (&[Precondition], &[Precondition]) {
    let all = &transaction.preconditions;
    let has_note = all
        .first()
        .is_some_and(|it| it.key.starts_with(NOTE_PREFIX));
    all.split_at(has_note.into())
}

#[derive(Default)]
pub(crate) struct Notes(Mutex<Window>);

/// Invariant: the indexes are consecutive. The first entry only marks where the history begins.
#[derive(Default)]
struct Window {
    entries: VecDeque<Noted>,
    bytes: usize,
}

impl Noted {
    pub(crate) fn new(index: u64, digest: u128, note: &[u8]) -> Self {
        Self {
            index,
            digest: digest as u64,
            note: (!note.is_empty()).then(|| note.into()),
        }
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.note.as_ref().map_or(0, |note| note.len())
    }
}

impl Window {
    /// The number of entries up to and including `last`; 0 if it is not in this history.
    fn count_through(&self, last: &Noted) -> usize {
        let found = || {
            let offset = last.index.checked_sub(self.entries.front()?.index)?;
            let offset = usize::try_from(offset).ok()?;
            (self.entries.get(offset)?.digest == last.digest).then_some(offset + 1)
        };
        found().unwrap_or(0)
    }

    fn push(&mut self, entry: Noted) {
        self.bytes += entry.bytes();
        self.entries.push_back(entry);
        while BYTES_MAX < self.bytes
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.bytes();
        }
    }
}

impl Notes {
    fn window(&self) -> MutexGuard<'_, Window> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records `entry`. The history starts over unless it has the state before that entry.
    pub(crate) fn record(&self, previous_digest: u128, entry: Noted) {
        let mut window = self.window();
        let previous = Noted::new(entry.index - 1, previous_digest, &[]);
        let kept = window.count_through(&previous);
        while kept < window.entries.len()
            && let Some(newest) = window.entries.pop_back()
        {
            window.bytes -= newest.bytes();
        }
        if kept == 0 {
            window.push(previous);
        }
        window.push(entry);
    }

    /// Replaces the history, unless the indexes have a gap.
    pub(crate) fn load(&self, entries: Vec<Noted>) {
        if entries.is_sorted_by(|one, next| one.index.checked_add(1) == Some(next.index)) {
            let mut window = Window::default();
            entries.into_iter().for_each(|entry| window.push(entry));
            *self.window() = window;
        }
    }

    /// See [`Backend::notes_from`](super::Backend::notes_from).
    pub(crate) fn read(&self, first: u64, last: Noted, limit: usize) -> Vec<Noted> {
        let window = self.window();
        let Some(end) = window.count_through(&last).checked_sub(1) else {
            return vec![last];
        };
        let start = window.entries.partition_point(|it| it.index < first);
        let entries = window.entries.range(start.min(end)..=end);
        entries.take(limit).cloned().collect()
    }

    /// The entries up to and including `last` that fit in `bytes`.
    pub(crate) fn tail(&self, last: &Noted, mut bytes: usize) -> Vec<Noted> {
        let window = self.window();
        let entries = window.entries.range(..window.count_through(last)).rev();
        let mut tail = Vec::from_iter(entries.map_while(|entry| {
            bytes = bytes.checked_sub(entry.bytes())?;
            Some(entry.clone())
        }));
        tail.reverse();
        tail
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{encode_command, note_of};
    use crate::types::{Command, Operation, RestoreStep};

    /// The digest after each entry is its index.
    fn record(notes: &Notes, indexes: impl IntoIterator<Item = u64>, bytes: usize) {
        for index in indexes {
            let entry = Noted::new(index, index.into(), &vec![1; bytes]);
            notes.record((index - 1).into(), entry);
        }
    }

    fn indexes(notes: &Notes, first: u64, last: u64) -> Vec<u64> {
        let read = notes.read(first, Noted::new(last, last.into(), &[]), 9);
        read.iter().map(|it| it.index).collect()
    }

    #[test]
    fn history_has_no_gap_and_a_bounded_size() {
        let notes = Notes::default();
        record(&notes, 5..=7, 1);
        assert_eq!(indexes(&notes, 0, 6), [4, 5, 6]);
        assert_eq!(indexes(&notes, 9, 7), [7]);
        assert_eq!(indexes(&notes, 0, 8), [8], "a snapshot has skipped it");
        record(&notes, [9], 1);
        assert_eq!(indexes(&notes, 0, 9), [8, 9]);
        record(&notes, 10..=12, BYTES_MAX / 3);
        assert_eq!(indexes(&notes, 0, 12), [11, 12]);
    }

    #[test]
    fn loaded_history_continues_only_from_its_own_states() {
        let (old, notes) = (Notes::default(), Notes::default());
        record(&old, 1..=9, 1000);
        notes.load(old.tail(&Noted::new(8, 8, &[]), 4500));
        record(&notes, [7], 1);
        assert_eq!(indexes(&notes, 0, 7), [5, 6, 7]);
        notes.record(99, Noted::new(8, 8, &[]));
        assert_eq!(indexes(&notes, 0, 8), [7, 8]);
    }

    #[test]
    fn only_a_transaction_of_an_older_release_has_no_note() {
        let note = |command| note_of(&encode_command(&command)).map(<[u8]>::to_vec);
        let of = |it: &Transaction| note(Command::Transaction(it.clone()));
        let step = RestoreStep::Abort { id: u128::MAX };
        assert_eq!(note(Command::Restore(step)), Some(vec![]));
        let (mut it, key, expected) = (Transaction::default(), "a".to_owned(), None);
        assert_eq!(of(&it), Some(vec![]));
        it.operations.push(Operation::Delete { key: key.clone() });
        assert_eq!(of(&it), None);
        it.preconditions.push(Precondition { key, expected });
        assert_eq!(of(&it), None);
        attach(&mut it, format!("{NOTE_PREFIX}x"));
        assert_eq!(of(&it), Some(b"x".to_vec()));
    }
}
