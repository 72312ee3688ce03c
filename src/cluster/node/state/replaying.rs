//! Building a large state at once, as after a start: from a snapshot, or from many
//! entries of the log. One thread makes ready what another one takes in.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread;

use crate::codec::note_of;
use crate::physical::feed::{Applied, Feed};
use crate::physical::notes::{Noted, RESET};
use crate::store::{self, Layers, ReadError, Ready, ReadyRecord, RestoreError, Store};
use crate::types::{Entry, EntryPayload, Outcome, Record, SnapshotMeta, StateHeader};

/// Applies consecutive committed entries; `each` is called after each of them.
/// Where they are many, one thread makes them ready and this one applies them.
///
/// # Panics
/// As [`Store::apply`].
pub fn apply_all(store: &mut Store, entries: &[Entry], each: impl FnMut()) {
    try_apply_all(store, entries, None, each).expect("the state's tables are readable");
}

/// As [`apply_all`], with an error for a corrupt table. The entries before it stay applied.
pub(crate) fn try_apply_all(
    store: &mut Store,
    entries: &[Entry],
    feed: Option<&Feed>,
    mut each: impl FnMut(),
) -> Result<(), ReadError> {
    let (first, rest) = entries.split_at(entries.len().min(CHUNK));
    let mut sources = entries.iter();
    let mut apply = |ready| {
        let entry = sources.next().expect("each was made from an entry");
        apply_entry(store, entry, ready, feed, true).map(|_| each())
    };
    if rest.is_empty() {
        return first.iter().map(Ready::new).try_for_each(apply);
    }
    thread::scope(|scope| {
        let (sender, coming) = sync_channel(CHUNKS_AHEAD);
        let make_ready = move || {
            let mut rest = rest;
            while !rest.is_empty() {
                let (chunk, later) = rest.split_at(chunk(rest));
                let ready: Vec<Ready<'_>> = chunk.iter().map(Ready::new).collect();
                if sender.send(ready).is_err() {
                    return;
                }
                rest = later;
            }
        };
        let thread = thread::Builder::new().name("replay".into());
        let beside = thread.spawn_scoped(scope, make_ready);
        first.iter().map(Ready::new).try_for_each(&mut apply)?;
        if beside.is_err() {
            rest.iter().map(Ready::new).try_for_each(&mut apply)?;
        }
        coming.into_iter().flatten().try_for_each(apply)
    })
}

/// Applies `ready`, which was made from `entry`, and records its effect in `feed`.
pub(crate) fn apply_entry(
    store: &mut Store,
    entry: &Entry,
    ready: Ready<'_>,
    feed: Option<&Feed>,
    keeps_command: bool,
) -> Result<Outcome, ReadError> {
    let (restore_epoch, staged) = (store.restore_epoch(), staged_bytes(store));
    let previous_digest = store.state().totals().digest;
    let outcome = store::try_apply(store, ready)?.unwrap_or(Outcome::Applied);
    let Some(feed) = feed else {
        return Ok(outcome);
    };
    let effect = match (&entry.payload, &outcome) {
        _ if restore_epoch != store.restore_epoch() => Some(None),
        // The chunks of a restore would only fill the feed.
        _ if staged != staged_bytes(store) => None,
        (EntryPayload::Command(command), Outcome::Applied) => Some(Some(command)),
        _ => None,
    };
    let (index, digest) = (entry.index.0, store.state().totals().digest);
    let note = match effect {
        Some(Some(command)) => note_of(command),
        Some(None) => Some(RESET.as_bytes()),
        None => Some(&[][..]),
    };
    // An entry without a note is left out, so no stream can resume across it.
    if let Some(note) = note {
        (feed.notes).record(previous_digest, Noted::new(index, digest, note));
    }
    if keeps_command {
        let applied = effect.map(|command| Applied {
            index,
            term: entry.term.0,
            previous_digest,
            digest,
            command: command.map(Arc::clone),
        });
        feed.record(index, applied);
    }
    Ok(outcome)
}

fn staged_bytes(store: &Store) -> u64 {
    store.staged().map_or(0, |staged| staged.totals().bytes)
}

/// How many of these entries are handed over at once.
fn chunk(entries: &[Entry]) -> usize {
    let mut bytes = 0;
    let fits = |entry: &&Entry| {
        let is_first = bytes == 0;
        bytes += entry.size();
        is_first || bytes <= CHUNK_BYTES
    };
    entries.iter().take(CHUNK).take_while(fits).count()
}

/// Replaces a store's state by a snapshot's, as [`Store::restore_from`]. Where the
/// records are many, another thread reads them and makes them ready.
///
/// # Errors
/// As [`Store::restore_from`].
pub fn restore_all<E: Send>(
    store: &mut Store,
    mut records: impl Iterator<Item = Result<Record, E>> + Send,
    meta: &SnapshotMeta,
    header: &StateHeader,
) -> Result<Store, RestoreError<E>> {
    let count = header.entry_count.saturating_add(header.staged_count);
    let beside = (CHUNK as u64) < count;
    let restored = beside.then(|| {
        thread::scope(|scope| {
            let (sender, coming) = sync_channel(CHUNKS_AHEAD);
            let records = &mut records;
            let read = move || {
                let mut chunks = std::iter::repeat_with(|| ready_records(records));
                chunks.all(|chunk| !chunk.is_empty() && sender.send(chunk).is_ok());
            };
            let thread = thread::Builder::new().name("restore".into());
            thread.spawn_scoped(scope, read).ok()?;
            Some(store.restore_from(coming.into_iter().flatten(), meta, header))
        })
    });
    match restored.flatten() {
        Some(restored) => restored,
        // Without the thread they are read here.
        None => store.restore_from(records, meta, header),
    }
}

/// The next records that are handed over at once; none after the last.
fn ready_records<E>(
    records: &mut impl Iterator<Item = Result<Record, E>>,
) -> Vec<Result<ReadyRecord, E>> {
    let mut bytes = 0;
    let mut chunk = Vec::with_capacity(CHUNK);
    while chunk.len() < CHUNK && bytes < CHUNK_BYTES {
        let Some(record) = records.next() else { break };
        bytes += record.as_ref().map_or(0, |it| it.pair.content().len());
        chunk.push(record.map(ReadyRecord::from));
    }
    chunk
}

/// Entries handed over at once, and their bytes, at most; a larger one comes alone.
const CHUNK: usize = 1024;
const CHUNK_BYTES: usize = 4 << 20;
/// How far one thread may be ahead of the other.
const CHUNKS_AHEAD: usize = 4;

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;

    use super::{CHUNK, apply_all, restore_all};
    use crate::codec::encode_command;
    use crate::store::{RestoreError, Store};
    use crate::types::{
        Command, Entry, EntryPayload, LogIndex, Membership, Operation, Precondition, Term,
        Transaction,
    };

    /// Entries of every kind, whose outcomes hang on what came before.
    fn payload(number: u64) -> EntryPayload {
        let key = |number: u64| format!("{}", number % 50);
        let value = number.to_le_bytes().to_vec();
        let precondition = Precondition {
            key: key(number),
            expected: (!number.is_multiple_of(3)).then(|| (number - 50).to_le_bytes().to_vec()),
        };
        let put = |key| Operation::Put {
            key,
            value: value.clone(),
        };
        let delete = Operation::Delete {
            key: key(number + 2),
        };
        let (preconditions, operations) = match number % 11 {
            0 => return EntryPayload::Noop,
            1 => return EntryPayload::Membership(Arc::new(Membership::default())),
            2 => return EntryPayload::Command(Arc::from([7; 9])),
            3..6 => (vec![precondition], vec![put(key(number))]),
            6 => (vec![], vec![delete, put(key(number + 7))]),
            _ => (vec![], vec![put(key(number))]),
        };
        let command = Command::Transaction(Transaction {
            preconditions,
            operations,
        });
        EntryPayload::Command(encode_command(&command))
    }

    #[test]
    fn many_entries_at_once_are_applied_as_one_by_one() {
        for count in [0, 1, CHUNK, CHUNK + 1, 9 * CHUNK + 5] {
            let entries: Vec<Entry> = (1..=count as u64)
                .map(|number| Entry {
                    index: LogIndex(number),
                    term: Term(number / 900),
                    payload: payload(number + 50),
                })
                .collect();
            let (mut at_once, mut one_by_one) = (Store::new(), Store::new());
            let mut applied = 0;
            apply_all(&mut at_once, &entries, || applied += 1);
            assert_eq!(applied, count);
            for entry in &entries {
                one_by_one.apply(entry);
            }
            assert_eq!(at_once.checkpoint(), one_by_one.checkpoint());
        }
    }

    /// A store with so many entries.
    fn filled(count: usize) -> Store {
        let mut store = Store::new();
        for number in 1..=count as u64 {
            let key = format!("{number}");
            let value = vec![7; 30];
            let command = Command::Transaction(Transaction {
                preconditions: vec![],
                operations: vec![Operation::Put { key, value }],
            });
            store.apply(&Entry {
                index: LogIndex(number),
                term: Term(1),
                payload: EntryPayload::Command(encode_command(&command)),
            });
        }
        store
    }

    #[test]
    fn many_records_at_once_give_the_same_state() {
        for count in [0, 1, CHUNK, CHUNK + 1, 9 * CHUNK + 5] {
            let view = filled(count).view();
            let records = view.records().map(Ok::<_, Infallible>);
            let mut store = Store::new();
            restore_all(&mut store, records, &view.meta(), &view.header()).expect("it is whole");
            assert_eq!(store.checkpoint(), filled(count).checkpoint());
        }
    }

    #[test]
    fn record_that_cannot_be_read_leaves_the_store_as_it_was() {
        let view = filled(9 * CHUNK).view();
        for broken in [0, CHUNK, 5 * CHUNK + 7] {
            let records = view.records().enumerate();
            let records = records.map(|(at, it)| if at == broken { Err(at) } else { Ok(it) });
            let mut store = filled(3);
            let restored = restore_all(&mut store, records, &view.meta(), &view.header());
            assert_eq!(restored.err(), Some(RestoreError::Records(broken)));
            assert_eq!(store.checkpoint(), filled(3).checkpoint());
        }
    }
}
