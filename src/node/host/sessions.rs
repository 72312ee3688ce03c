//! The replicated table of client sessions. Only log entries change it, so replicas evict the same ones.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::codec;
use crate::error::Error;
use crate::exactly_once::RequestId;

/// Replicas must agree on both limits, so a change needs a new kind of envelope.
const OUTPUT_BYTES_MAX: usize = 1 << 20;
const TOTAL_BYTES_MAX: usize = 64 << 20;

/// The sessions by the index that opened them. A clone is cheap.
pub type Records = imbl::OrdMap<u64, Arc<Record>>;

/// A session and its last request.
#[derive(Debug, Encode, Decode)]
pub struct Record {
    nonce: u32,
    /// The index of its last entry.
    used_at: u64,
    /// 0 before the first request.
    sequence: u64,
    /// Of the command. It finds a client that uses an id twice.
    checksum: u32,
    /// The encoded output, or why it has no encoding.
    pub output: Result<Vec<u8>, String>,
}

impl Record {
    fn bytes(&self) -> usize {
        self.output.as_ref().map_or_else(String::len, Vec::len)
    }
}

#[derive(Default)]
pub struct Table {
    records: Records,
    /// `used_at` and the key of each record.
    by_use: BTreeSet<(u64, u64)>,
    bytes: usize,
    /// The keys that were written or removed since [`Self::take_changes`].
    changed: BTreeSet<u64>,
}

impl Table {
    pub fn records(&self) -> Records {
        self.records.clone()
    }

    /// Opens a session with the entry at `index`, and returns the id of its first request.
    pub fn open(&mut self, (index, nonce): (u64, u32), capacity: u32) -> RequestId {
        let record = Record {
            nonce,
            used_at: index,
            sequence: 0,
            checksum: 0,
            output: Ok(Vec::new()),
        };
        self.insert(index, Arc::new(record));
        self.evict(capacity as usize);
        RequestId {
            session: index,
            nonce,
            sequence: 1,
        }
    }

    /// The record of a request that was applied before, or `None` if it is new.
    pub fn find(&self, id: RequestId, command: &[u8]) -> Result<Option<Arc<Record>>, Error> {
        let found = self
            .records
            .get(&id.session)
            .filter(|it| it.nonce == id.nonce);
        let record = found.ok_or(Error::SessionExpired)?;
        let reason = match record.sequence {
            last if last < id.sequence => return Ok(None),
            last if id.sequence < last.max(1) => "the session has already applied a later request",
            _ if record.checksum == codec::crc32(0, command) => {
                return Ok(Some(Arc::clone(record)));
            }
            _ => "the session has already used this id for another command: call `next` on it",
        };
        Err(Error::Refused(reason.into()))
    }

    /// Keeps the output of a new request, which the entry at `index` holds.
    pub fn record(
        &mut self,
        id: RequestId,
        (index, command): (u64, &[u8]),
        output: Result<Vec<u8>, String>,
    ) -> Arc<Record> {
        let record = Arc::new(Record {
            nonce: id.nonce,
            used_at: index,
            sequence: id.sequence,
            checksum: codec::crc32(0, command),
            output,
        });
        match record.bytes() <= OUTPUT_BYTES_MAX {
            true => self.insert(id.session, Arc::clone(&record)),
            false => self.remove(id.session),
        }
        self.evict(usize::MAX);
        record
    }

    pub fn clear(&mut self) {
        self.evict(0);
    }

    /// The records that have changed, encoded; `None` for one that is gone.
    pub fn take_changes(&mut self) -> impl Iterator<Item = (u64, Option<Vec<u8>>)> {
        let encoded = |key| (key, self.records.get(&key).map(codec::encode));
        std::mem::take(&mut self.changed).into_iter().map(encoded)
    }

    /// Adds a record that [`Self::take_changes`] or [`save`] has encoded.
    pub fn restore(&mut self, key: u64, bytes: &[u8]) -> io::Result<()> {
        self.insert(
            key,
            codec::decode("session", bytes).map_err(io::Error::other)?,
        );
        Ok(())
    }

    /// Reads what [`save`] wrote.
    pub fn load(&mut self, from: &mut impl Read) -> io::Result<()> {
        let number = |from: &mut dyn Read| {
            let mut bytes = [0; 8];
            from.read_exact(&mut bytes)
                .map(|()| u64::from_le_bytes(bytes))
        };
        for _ in 0..number(from)? {
            let (key, length, mut bytes) = (number(from)?, number(from)?, Vec::new());
            let length = length.min(codec::DECODE_BYTES_MAX as u64);
            from.by_ref().take(length).read_to_end(&mut bytes)?;
            self.restore(key, &bytes)?;
        }
        Ok(())
    }

    /// Removes the least recently used sessions.
    fn evict(&mut self, capacity: usize) {
        while (capacity < self.records.len() || TOTAL_BYTES_MAX < self.bytes)
            && let Some(&(_, key)) = self.by_use.first()
        {
            self.remove(key);
        }
    }

    fn insert(&mut self, key: u64, record: Arc<Record>) {
        self.remove(key);
        self.by_use.insert((record.used_at, key));
        self.bytes += record.bytes();
        self.records.insert(key, record);
    }

    fn remove(&mut self, key: u64) {
        self.changed.insert(key);
        if let Some(old) = self.records.remove(&key) {
            assert!(self.by_use.remove(&(old.used_at, key)));
            self.bytes -= old.bytes();
        }
    }
}

/// Writes the count, and then each record's key, length and encoding.
pub fn save(records: &Records, to: &mut impl Write) -> io::Result<()> {
    to.write_all(&(records.len() as u64).to_le_bytes())?;
    records.iter().try_for_each(|(key, record)| {
        let bytes = codec::encode(record);
        to.write_all(
            [*key, bytes.len() as u64]
                .map(u64::to_le_bytes)
                .as_flattened(),
        )?;
        to.write_all(&bytes)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_open(table: &Table, id: RequestId) -> bool {
        table.find(id, b"").err() != Some(Error::SessionExpired)
    }

    #[test]
    fn only_the_last_request_can_be_repeated_and_only_with_its_command() {
        let mut table = Table::default();
        let first = table.open((1, 1), 10);
        assert!(table.find(first, b"a").unwrap().is_none());
        assert!(
            table
                .find(
                    RequestId {
                        sequence: 0,
                        ..first
                    },
                    b""
                )
                .is_err()
        );
        table.record(first, (2, b"a"), Ok(vec![7]));
        assert_eq!(
            table.find(first, b"a").unwrap().unwrap().output,
            Ok(vec![7])
        );
        assert!(matches!(table.find(first, b"b"), Err(Error::Refused(_))));
        // A client may give up on a request, which then must not take effect after a later one.
        table.record(first.next().next(), (3, b"c"), Ok(vec![]));
        assert!(matches!(
            table.find(first.next(), b"b"),
            Err(Error::Refused(_))
        ));
        assert!(!is_open(&table, RequestId { nonce: 2, ..first }));
    }

    #[test]
    fn least_recently_used_session_is_evicted_also_after_a_load() {
        let (mut table, mut copy, mut bytes) = (Table::default(), Table::default(), Vec::new());
        let ids = [1, 2].map(|index| table.open((index, 1), 2));
        table.record(ids[0], (3, b""), Ok(vec![]));
        save(&table.records(), &mut bytes).unwrap();
        copy.load(&mut &bytes[..]).unwrap();
        for mut table in [table, copy] {
            table.open((4, 1), 2);
            assert_eq!(ids.map(|id| is_open(&table, id)), [true, false]);
            let changes = table
                .take_changes()
                .map(|(key, value)| (key, value.is_some()));
            assert_eq!(Vec::from_iter(changes), [(1, true), (2, false), (4, true)]);
        }
    }

    #[test]
    fn outputs_are_bounded() {
        let mut table = Table::default();
        let ids = Vec::from_iter((1..=66).map(|index| table.open((index, 1), 100)));
        for (id, index) in ids[..65].iter().zip(100..) {
            table.record(*id, (index, b""), Ok(vec![0; OUTPUT_BYTES_MAX]));
            table.record(ids[65], (index + 100, b""), Ok(vec![]));
        }
        assert_eq!(
            [0, 1, 65].map(|it| is_open(&table, ids[it])),
            [false, true, true]
        );
        table.record(ids[65], (300, b""), Ok(vec![0; OUTPUT_BYTES_MAX + 1]));
        assert_eq!([1, 65].map(|it| is_open(&table, ids[it])), [true, false]);
    }
}
