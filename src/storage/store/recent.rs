//! The changes that are not in a table yet. A state without tables is entirely here.

use std::collections::VecDeque;
use std::ops::Bound;

use super::cursor::{Cursor, Head, ReadError};
use super::map::ByKey;
use crate::types::Pair;

/// A cursor fetches at most this many changes with one search.
const PAGE_CHANGES_MAX: usize = 256;

/// A persistent map, so a clone takes constant time.
pub(super) type Recent = imbl::OrdMap<ByKey, Change>;

/// The last write to a key.
#[derive(Clone)]
pub(super) struct Change {
    /// `None` for a delete.
    pub pair: Option<Pair>,
    /// The version of the entries that includes this write.
    pub version: u64,
}

/// Walks the changes after a version.
pub(super) struct Changes {
    recent: Recent,
    after: u64,
    page: VecDeque<(ByKey, Option<Pair>)>,
    /// Doubles with each page, so that a short walk copies little.
    page_changes: usize,
}

impl Changes {
    pub fn new(recent: &Recent, after: u64) -> Self {
        Self {
            recent: recent.clone(),
            after,
            page: VecDeque::new(),
            page_changes: 1,
        }
    }

    fn fetch(&mut self, from: Bound<&[u8]>, count: usize) {
        let range = self.recent.range::<_, [u8]>((from, Bound::Unbounded));
        let newer = range.filter(|(_, change)| self.after < change.version);
        let page = newer.map(|(key, change)| (key.clone(), change.pair.clone()));
        self.page.clear();
        self.page.extend(page.take(count));
        self.page_changes = count;
    }
}

impl Cursor for Changes {
    fn seek(&mut self, key: &[u8]) -> Result<(), ReadError> {
        if self.head().is_none_or(|head| head.key < key) {
            self.fetch(Bound::Included(key), 1);
        }
        Ok(())
    }

    fn advance(&mut self) -> Result<(), ReadError> {
        if let Some((last, _)) = self.page.pop_front()
            && self.page.is_empty()
        {
            let count = PAGE_CHANGES_MAX.min(2 * self.page_changes);
            self.fetch(Bound::Excluded(last.bytes()), count);
        }
        Ok(())
    }

    fn head(&self) -> Option<Head<'_>> {
        self.page.front().map(|(key, pair)| Head {
            key: key.bytes(),
            value_bytes: pair.as_ref().map(|pair| pair.value().len()),
        })
    }

    fn pair(&mut self) -> Result<Option<Pair>, ReadError> {
        Ok(self.page.front().and_then(|(_, pair)| pair.clone()))
    }
}
