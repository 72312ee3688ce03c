//! A set of entries as recent changes in memory over immutable tables.
//!
//! Which entries are in which layer differs between replicas. Results never depend on it.

mod damage;

use std::ops::Bound;
use std::sync::Arc;

use super::cursor::{Cursor, Merged, ReadError, walk};
use super::digest::{ControlDigest, Fingerprint, Sum, Totals};
use super::map::ByKey;
use super::recent::{Change, Changes, Recent};
use crate::types::{NOTE_PREFIX, Pair};
pub use damage::Loss;

/// About what a change takes in memory beside its key and value.
const CHANGE_BYTES: u64 = 64;

/// The error for entries that have changed under valid checksums.
pub const MISMATCH: &str = "the stored entries do not match the state's digest";

/// Entries that a checkpoint has saved. They never change.
pub trait Tables: Send + Sync {
    /// The entry with this key.
    fn pair(&self, key: &str) -> Result<Option<Pair>, ReadError>;
    /// Its fingerprint, which may be known although the value is lost.
    fn fingerprint(&self, key: &str) -> Result<Option<Fingerprint>, ReadError>;
    /// Whether the files cannot yield that entry, even if the cache can.
    fn is_lost(&self, key: &str) -> bool;
    /// One cursor for each table, newest first.
    fn cursors(&self) -> Vec<Box<dyn Cursor>>;
    /// The same, but they pass over lost keys instead of failing.
    fn lenient_cursors(&self) -> Vec<Box<dyn Cursor>>;
    /// The records that reads have found lost, overwritten ones included.
    fn losses(&self) -> Box<dyn Iterator<Item = Loss> + Send>;
    /// Caches the entry of a key, for readers whose views are older than its repair.
    fn remember(&self, pair: &Pair);
    /// What a read found corrupt beyond local repair, if anything.
    fn damage(&self) -> Option<ReadError>;
    /// Records that entries which include these did not add up to their digest.
    fn suspect(&self);
}

/// The entries of the state, or those that a restore has staged.
#[derive(Clone, Default)]
pub struct Layered {
    recent: Recent,
    tables: Option<Arc<dyn Tables>>,
    totals: Totals,
    pub(super) control_digest: ControlDigest,
    /// Identifies this history of changes. A restore or a loaded snapshot starts another.
    lineage: Arc<()>,
    /// The bytes of all changes so far, so it grows with each.
    version: u64,
    /// The version that `tables` holds.
    saved_version: u64,
    /// A checkpoint may save these entries in tables, so a delete leaves a tombstone.
    pub(super) is_incremental: bool,
}

/// Tables that hold one version of a [`Layered`].
#[derive(Clone)]
pub struct Saved {
    lineage: Arc<()>,
    version: u64,
    totals: Totals,
    tables: Arc<dyn Tables>,
}

/// A point in the history of a [`Layered`].
#[derive(Clone)]
pub struct ChangeMark {
    lineage: Arc<()>,
    version: u64,
}

impl Saved {
    /// Tables that were loaded, and start a lineage.
    #[must_use]
    pub fn loaded(totals: Totals, tables: Arc<dyn Tables>) -> Self {
        Self {
            lineage: Arc::default(),
            version: 0,
            totals,
            tables,
        }
    }

    /// The same entries in other tables, as after a merge.
    #[must_use]
    pub fn moved_to(&self, tables: Arc<dyn Tables>) -> Self {
        Self {
            tables,
            ..self.clone()
        }
    }
}

impl From<&Saved> for Layered {
    fn from(saved: &Saved) -> Self {
        Self {
            recent: Recent::new(),
            tables: Some(Arc::clone(&saved.tables)),
            totals: saved.totals,
            control_digest: ControlDigest::starting_from(&saved.totals),
            lineage: Arc::clone(&saved.lineage),
            version: saved.version,
            saved_version: saved.version,
            is_incremental: true,
        }
    }
}

impl Layered {
    /// The entry with this key.
    pub fn pair(&self, key: &str) -> Result<Option<Pair>, ReadError> {
        match (self.recent.get(key.as_bytes()), &self.tables) {
            (Some(change), _) => Ok(change.pair.clone()),
            (None, Some(tables)) => tables.pair(key),
            (None, None) => Ok(None),
        }
    }

    /// The first `limit` names directly below `prefix` that do not sort before `from`. A name with
    /// more below it appears once and ends in `/`; one seek skips its entries.
    pub fn list(&self, prefix: &str, from: &str, limit: usize) -> Result<Vec<String>, ReadError> {
        let (mut names, mut cursor) = (Vec::new(), self.cursor());
        cursor.seek(format!("{prefix}{from}").as_bytes())?;
        while names.len() < limit
            && let Some(head) = cursor.head()
            && let Some(rest) = head.key.strip_prefix(prefix.as_bytes())
        {
            let slash = rest.iter().position(|byte| *byte == b'/');
            let name = String::from_utf8_lossy(slash.map_or(rest, |slash| &rest[..=slash]));
            let is_live = head.value_bytes.is_some();
            // The character after `/` is `0`.
            let folder = name.strip_suffix('/').filter(|_| is_live);
            let after_folder = folder.map(|folder| format!("{prefix}{folder}0"));
            if is_live && !name.is_empty() && from <= &*name {
                names.push(name.into_owned());
            }
            match after_folder {
                Some(key) if head.key < key.as_bytes() => cursor.seek(key.as_bytes())?,
                _ => cursor.advance()?,
            }
        }
        Ok(names)
    }

    /// The present point, for [`Self::changed_since`].
    #[must_use]
    pub fn mark(&self) -> ChangeMark {
        ChangeMark {
            lineage: Arc::clone(&self.lineage),
            version: self.version,
        }
    }

    /// The names directly below `prefix`, as in [`Self::list`], at or below which something was
    /// written or deleted after `mark`. `None` if those changes are not all in memory, or if there
    /// are more than `limit` names.
    #[must_use]
    pub fn changed_since(
        &self,
        mark: &ChangeMark,
        prefix: &str,
        limit: usize,
    ) -> Option<Vec<String>> {
        // Without tables a delete may leave no trace, and memory holds the whole folder.
        let is_known = self.tables.is_some()
            && Arc::ptr_eq(&self.lineage, &mark.lineage)
            && (self.saved_version..=self.version).contains(&mark.version);
        let from = (Bound::Included(prefix.as_bytes()), Bound::Unbounded);
        let changes = is_known.then(|| self.recent.range::<_, [u8]>(from))?;
        let mut names: Vec<String> = Vec::new();
        for (key, change) in changes {
            let Some(rest) = key.bytes().strip_prefix(prefix.as_bytes()) else {
                break;
            };
            if mark.version < change.version
                && let Some(name) = rest.split_inclusive(|byte| *byte == b'/').next()
                && names.last().is_none_or(|last| last.as_bytes() != name)
            {
                (names.len() < limit)
                    .then(|| names.push(String::from_utf8_lossy(name).into_owned()))?;
            }
        }
        Some(names)
    }

    /// All entries in key order.
    pub fn scan(&self) -> impl Iterator<Item = Result<Pair, ReadError>> + Send + Sync + use<> {
        walk(self.cursor(), String::new(), Merged::pair)
    }

    /// As [`Self::scan`], and ends with an error unless the entries add up to [`Self::totals`].
    pub fn verified_scan(&self) -> impl Iterator<Item = Result<Pair, ReadError>> + Send + use<> {
        let (mut scan, expected, tables) = (self.scan(), self.totals, self.tables.clone());
        let mut found = Some(Totals::default());
        std::iter::from_fn(move || match scan.next() {
            Some(Ok(pair)) => {
                found.as_mut()?.add(&pair, Sum::of(&pair));
                Some(Ok(pair))
            }
            Some(error) => found.take().and(Some(error)),
            None => found.take().filter(|it| *it != expected).map(|_| {
                tables.iter().for_each(|it| it.suspect());
                Err(ReadError(MISMATCH.to_owned()))
            }),
        })
    }

    /// Every key with the length of its value, in key order. Reads no value.
    pub fn sizes(&self) -> impl Iterator<Item = Result<(String, usize), ReadError>> + Send + use<> {
        walk(self.cursor(), String::new(), |cursor| {
            let head = cursor.head();
            let key = head.map(|head| String::from_utf8_lossy(head.key).into_owned());
            Ok(key.zip(head.and_then(|head| head.value_bytes)))
        })
    }

    /// The count, size and digests of the entries.
    #[must_use]
    pub fn totals(&self) -> Totals {
        self.totals
    }

    /// An upper bound on the bytes that changed since the last checkpoint; `None` without tables.
    #[must_use]
    pub fn unsaved_bytes(&self) -> Option<u64> {
        let bytes = self.version - self.saved_version;
        self.tables.as_ref().map(|_| bytes)
    }

    /// How many changes are in memory.
    #[must_use]
    pub fn recent_count(&self) -> usize {
        self.recent.len()
    }

    /// How many of them are deletes. It looks at each.
    #[must_use]
    pub fn recent_tombstones(&self) -> usize {
        self.recent.values().filter(|it| it.pair.is_none()).count()
    }

    /// Whether these entries are `saved` plus changes that are still in memory.
    #[must_use]
    pub fn continues(&self, saved: &Saved) -> bool {
        Arc::ptr_eq(&self.lineage, &saved.lineage)
            && (self.saved_version..=self.version).contains(&saved.version)
    }

    /// The changes to write on top of `saved`, or all entries.
    ///
    /// # Panics
    /// If the result would miss a change.
    #[must_use]
    pub fn changes_since(&self, saved: Option<&Saved>) -> Merged {
        assert!(self.is_incremental);
        assert!(saved.map_or(self.tables.is_none(), |saved| self.continues(saved)));
        let after = saved.map_or(0, |saved| saved.version);
        Merged::new(vec![Box::new(Changes::new(&self.recent, after))])
    }

    /// Records that `tables` hold exactly these entries.
    #[must_use]
    pub fn saved_in(&self, tables: Arc<dyn Tables>) -> Saved {
        Saved {
            lineage: Arc::clone(&self.lineage),
            version: self.version,
            totals: self.totals,
            tables,
        }
    }

    /// Drops the changes that `saved` holds, if it is of this lineage.
    pub(super) fn rebase(&mut self, saved: &Saved) {
        if !self.continues(saved) {
            return;
        }
        if self.saved_version < saved.version {
            let newer = self.recent.iter().filter(|it| saved.version < it.1.version);
            self.recent = newer.map(|(key, it)| (key.clone(), it.clone())).collect();
        }
        self.saved_version = saved.version;
        self.tables = Some(Arc::clone(&saved.tables));
    }

    /// The entry in the tables that a write to `key` would replace. Callers read these before
    /// they change anything, so that a failed read leaves no half of a command behind.
    pub(super) fn replaced_by(&self, key: &str) -> Result<Option<Fingerprint>, ReadError> {
        match &self.tables {
            Some(tables) if !self.recent.contains_key(key.as_bytes()) => tables.fingerprint(key),
            _ => Ok(None),
        }
    }

    /// Whether `key` has the `expected` value. For a lost one, its hash decides.
    pub(super) fn holds(&self, key: &str, expected: Option<&[u8]>) -> Result<bool, ReadError> {
        if expected.is_none() && key.starts_with(NOTE_PREFIX) {
            return Ok(true);
        }
        Ok(match self.pair(key) {
            Ok(pair) => pair.as_ref().map(Pair::value) == expected,
            Err(_) => self.replaced_by(key)? == expected.map(|it| (&Pair::new(key, it)).into()),
        })
    }

    /// Sets a key. `replaced` comes from [`Self::replaced_by`].
    pub(super) fn put(&mut self, pair: Pair, sum: Sum, replaced: Option<Fingerprint>) {
        self.totals.add(&pair, sum);
        self.control_digest.add(&pair, sum);
        self.record(ByKey::of(&pair), Some(pair), replaced);
    }

    /// Removes a key. `replaced` comes from [`Self::replaced_by`].
    pub(super) fn delete(&mut self, key: &str, replaced: Option<Fingerprint>) {
        if !self.is_incremental {
            if let Some(former) = self.recent.remove(key.as_bytes()).and_then(|it| it.pair) {
                self.version += CHANGE_BYTES;
                self.subtract(key.as_bytes(), (&former).into());
            }
        } else if replaced.is_some() || self.recent.contains_key(key.as_bytes()) {
            self.record(ByKey::of(&Pair::new(key, &[])), None, replaced);
        }
    }

    fn record(&mut self, key: ByKey, pair: Option<Pair>, replaced: Option<Fingerprint>) {
        let bytes = pair.as_ref().map_or(key.bytes(), Pair::content).len();
        self.version += CHANGE_BYTES + bytes as u64;
        let version = self.version;
        if let Some(replaced) = replaced.filter(|_| !self.recent.contains_key(key.bytes())) {
            self.subtract(key.bytes(), replaced);
        }
        let former = self.recent.insert(key, Change { pair, version });
        if let Some(former) = former.and_then(|change| change.pair) {
            self.subtract(former.key_bytes(), (&former).into());
        }
    }

    fn subtract(&mut self, key: &[u8], former: Fingerprint) {
        self.totals.subtract(key, former);
        self.control_digest.subtract(key, former.sum);
    }

    fn cursor(&self) -> Merged {
        let mut layers: Vec<Box<dyn Cursor>> = vec![Box::new(Changes::new(&self.recent, 0))];
        layers.extend(self.tables.iter().flat_map(|tables| tables.cursors()));
        Merged::new(layers)
    }
}
