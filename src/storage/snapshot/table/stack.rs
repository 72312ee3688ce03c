//! The tables that together hold a set of entries.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::Table;
use super::cursor::TableCursor;
use super::index::hash;
use crate::store::{Cursor, Fingerprint, Loss, ReadError, Tables};
use crate::types::Pair;

/// The cache starts again at this size.
const CACHE_BYTES_MAX: usize = 8 << 20;
/// About what a cached entry takes beside its key and value.
const CACHED_ENTRY_BYTES: usize = 64;

/// For each key, the newest table that has a record decides.
#[derive(Default)]
pub struct Stack {
    /// Oldest first.
    tables: Vec<Arc<Table>>,
    /// Every request reads the keyring, a token and a few other entries again.
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    /// By the hash of the key.
    pairs: BTreeMap<u64, Pair>,
    bytes: usize,
}

impl Stack {
    /// `tables` are ordered from oldest to newest.
    pub(in crate::snapshot) fn new(tables: Vec<Arc<Table>>) -> Arc<Self> {
        let cache = Mutex::default();
        Arc::new(Self { tables, cache })
    }

    pub(in crate::snapshot) fn tables(&self) -> &[Arc<Table>] {
        &self.tables
    }

    /// `false` if certainly no table has a record of `key`.
    pub fn may_contain(&self, key: &[u8]) -> bool {
        let hash = hash(key);
        self.tables.iter().any(|it| it.index.may_contain(hash))
    }

    /// This stack with `output` in place of the adjacent tables `inputs`, if it has them.
    pub(in crate::snapshot) fn replacing(
        &self,
        inputs: &[Arc<Table>],
        output: Option<&Arc<Table>>,
    ) -> Option<Arc<Self>> {
        let start = self.position(inputs)?;
        let mut tables = self.tables.clone();
        tables.splice(start..start + inputs.len(), output.cloned());
        Some(Self::new(tables))
    }

    /// Where `run` begins in this stack; `None` for an empty run.
    pub(in crate::snapshot) fn position(&self, run: &[Arc<Table>]) -> Option<usize> {
        let mut windows = self.tables.windows(run.first().map(|_| run.len())?);
        windows.position(|window| window.iter().zip(run).all(|(a, b)| Arc::ptr_eq(a, b)))
    }

    /// A cursor at the newest record of `key`.
    fn find(&self, key: &[u8], hash: u64) -> Result<Option<TableCursor>, ReadError> {
        let newest_first = self.tables.iter().rev();
        for table in newest_first.filter(|table| table.index.may_contain(hash)) {
            let mut cursor = TableCursor::new(table);
            cursor.seek(key)?;
            if cursor.head().is_some_and(|head| head.key == key) {
                return Ok(Some(cursor));
            }
        }
        Ok(None)
    }

    fn read(&self, key: &[u8], hash: u64) -> Result<Option<Pair>, ReadError> {
        (self.find(key, hash)?).map_or(Ok(None), |cursor| cursor.single_pair())
    }

    fn all_cursors(&self, is_lenient: bool) -> Vec<Box<dyn Cursor>> {
        let cursor = |table| -> Box<dyn Cursor> {
            let mut cursor = TableCursor::new(table);
            cursor.is_lenient = is_lenient;
            Box::new(cursor)
        };
        self.tables.iter().rev().map(cursor).collect()
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tables for Stack {
    fn pair(&self, key: &str) -> Result<Option<Pair>, ReadError> {
        let (key, hash) = (key.as_bytes(), hash(key.as_bytes()));
        let cached = self.cache().pairs.get(&hash).cloned();
        if let Some(pair) = cached.filter(|pair| pair.key_bytes() == key) {
            return Ok(Some(pair));
        }
        Ok(self.read(key, hash)?.inspect(|pair| self.remember(pair)))
    }

    fn fingerprint(&self, key: &str) -> Result<Option<Fingerprint>, ReadError> {
        let pair = self.pair(key).map(|it| it.as_ref().map(Fingerprint::from));
        pair.or_else(|error| {
            let found = self.find(key.as_bytes(), hash(key.as_bytes()))?;
            found.and_then(|it| it.fingerprint()).map(Some).ok_or(error)
        })
    }

    fn is_lost(&self, key: &str) -> bool {
        self.read(key.as_bytes(), hash(key.as_bytes())).is_err()
    }

    fn cursors(&self) -> Vec<Box<dyn Cursor>> {
        self.all_cursors(false)
    }

    fn lenient_cursors(&self) -> Vec<Box<dyn Cursor>> {
        self.all_cursors(true)
    }

    fn losses(&self) -> Box<dyn Iterator<Item = Loss> + Send> {
        Box::new(self.tables.clone().into_iter().flat_map(Table::losses))
    }

    fn remember(&self, pair: &Pair) {
        let mut cache = self.cache();
        let full = (CACHE_BYTES_MAX < cache.bytes).then(|| std::mem::take(&mut *cache));
        cache.bytes += CACHED_ENTRY_BYTES + pair.content().len();
        cache.pairs.insert(hash(pair.key_bytes()), pair.clone());
        // Free the old entries without the lock.
        drop(cache);
        drop(full);
    }

    fn damage(&self) -> Option<ReadError> {
        self.tables.iter().find_map(|table| table.damage().cloned())
    }

    fn suspect(&self) {
        self.tables.iter().for_each(|table| table.suspect());
    }
}
