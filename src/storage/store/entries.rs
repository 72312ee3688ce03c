//! A set of storage entries that is entirely in memory. Tools use it, and tests compare the store
//! with it.

use std::ops::Bound;

use super::digest::{Sum, Totals};
use super::map::{PersistentMap, StateMap};
use crate::types::Pair;

/// Storage entries with their byte count and digest.
#[derive(Clone, Default)]
pub struct Entries<M = PersistentMap> {
    map: M,
    totals: Totals,
}

impl<M: StateMap> Entries<M> {
    /// The pair with this key.
    pub fn pair(&self, key: &str) -> Option<&Pair> {
        self.map.pair(key)
    }

    /// Sets a key.
    pub fn put(&mut self, pair: Pair) {
        let sum = Sum::of(&pair);
        self.put_summed(pair, sum);
    }

    /// The same, with the pair's own sum.
    pub fn put_summed(&mut self, pair: Pair, sum: Sum) {
        self.totals.add(&pair, sum);
        if let Some(former) = self.map.set(pair) {
            self.totals.subtract(former.key_bytes(), (&former).into());
        }
    }

    /// Removes a key; absent is fine.
    pub fn delete(&mut self, key: &str) {
        if let Some(former) = self.map.unset(key) {
            self.totals.subtract(former.key_bytes(), (&former).into());
        }
    }

    /// Number of entries.
    pub fn count(&self) -> usize {
        self.map.count()
    }

    /// Length of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.totals.bytes
    }

    /// What they amount to.
    pub fn sum(&self) -> Sum {
        self.totals.sum()
    }

    /// Names directly below `prefix`, ascending; a name with more below it
    /// appears once and ends in `/`. Costs O(names × log entries): everything
    /// below a sub-folder is skipped by one search.
    pub fn list(&self, prefix: &str) -> Vec<String> {
        let mut names = Vec::new();
        let mut range = self.map.range_from(Bound::Included(prefix));
        while let Some(pair) = range.next() {
            let key = pair.key();
            let Some(rest) = key.strip_prefix(prefix) else {
                break;
            };
            match rest.find('/') {
                None if rest.is_empty() => {}
                None => names.push(rest.to_owned()),
                Some(slash) => {
                    names.push(rest[..=slash].to_owned());
                    let folder = &key[..prefix.len() + slash];
                    let after = format!("{folder}{AFTER_SLASH}");
                    range = self.map.range_from(Bound::Included(after.as_str()));
                }
            }
        }
        names
    }
}

impl Entries {
    /// Walks a picture of all entries in key order.
    pub fn scan(&self) -> Scan {
        let map = self.map.clone();
        let first = map.range_from(Bound::Unbounded).next().cloned();
        let next = move |last: &Pair| map.range_from(Bound::Excluded(last.key())).next().cloned();
        Scan(Box::new(std::iter::successors(first, next)))
    }
}

/// An owned walk over a picture of the entries, in key order: it borrows
/// nothing, so it can move to another thread and outlive the store.
pub struct Scan(pub(super) Box<dyn Iterator<Item = Pair> + Send + Sync>);

impl Iterator for Scan {
    type Item = Pair;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next()
    }
}

/// The character after `/`: no key below a folder reaches it.
const AFTER_SLASH: char = '0';
