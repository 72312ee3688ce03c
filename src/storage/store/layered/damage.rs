//! What is lost of the entries in corrupt tables, and how it comes back.

use super::{ByKey, Changes, Cursor, Fingerprint, Layered, Merged, ReadError, Totals, walk};
use crate::types::Pair;

/// What a table no longer yields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The value of a key. The key can still be listed, overwritten and deleted.
    Value(String, Fingerprint),
    /// Everything about the keys from the first to the second, both included.
    Range(String, String),
}

impl Layered {
    /// As [`Tables::damage`](super::Tables::damage). The lost records may all be overwritten.
    #[must_use]
    pub fn damage(&self) -> Option<ReadError> {
        self.tables.as_ref()?.damage()
    }

    /// The entries that reads have found lost, in no order.
    pub fn losses(&self) -> impl Iterator<Item = Loss> + Send + use<> {
        let (entries, recorded) = (self.clone(), self.tables.as_ref().map(|it| it.losses()));
        recorded
            .into_iter()
            .flatten()
            .filter(move |loss| match loss {
                Loss::Value(key, fingerprint) => entries.lacks(key, *fingerprint),
                Loss::Range(first, last) => first != last || entries.is_lost(first),
            })
    }

    /// Whether `pair` is an entry whose value is lost here.
    #[must_use]
    pub fn needs(&self, pair: &Pair) -> bool {
        self.lacks(pair.key(), pair.into())
    }

    /// Fails unless a write to `key` can be applied.
    pub fn check_writable(&self, key: &str) -> Result<(), ReadError> {
        self.replaced_by(key).map(drop)
    }

    /// The entries from `from` on, with the key alone in place of a lost one. A [`Loss::Range`]
    /// may hide more.
    pub fn salvage(&self, from: &str) -> impl Iterator<Item = Result<Pair, String>> + Send + use<> {
        let mut layers: Vec<Box<dyn Cursor>> = vec![Box::new(Changes::new(&self.recent, 0))];
        layers.extend(self.tables.iter().flat_map(|it| it.lenient_cursors()));
        let key = |cursor: &mut Merged| Ok(cursor.head().map(|it| it.key.to_vec()));
        let (keys, entries) = (
            walk(Merged::new(layers), from.to_owned(), key),
            self.clone(),
        );
        // Only a lookup tells whether a lost record hides this one.
        keys.flatten().filter_map(move |key| {
            let key = String::from_utf8_lossy(&key).into_owned();
            entries.pair(&key).map_err(|_| key).transpose()
        })
    }

    /// Whether all keys from `first` to `last` can be listed.
    #[must_use]
    pub fn has_keys(&self, first: &str, last: &str) -> bool {
        let is_before =
            |it: &mut Merged| Ok(it.head().filter(|it| it.key < last.as_bytes()).map(drop));
        walk(self.cursor(), first.to_owned(), is_before).all(|it| it.is_ok())
    }

    /// All entries, if a lost key is in `found` or absent. Only [`Self::totals`] can confirm that.
    pub fn patched(&self, found: &[Pair]) -> impl Iterator<Item = Pair> + use<> {
        let mut entries = self.clone();
        for pair in found.iter().filter(|it| self.pair(it.key()).is_err()) {
            entries.rewrite(pair);
        }
        entries.salvage("").flatten()
    }

    /// Takes `pair` if it [`needs`](Self::needs) it.
    pub(in crate::store) fn heal(&mut self, pair: &Pair) {
        if self.needs(pair) {
            self.tables.iter().for_each(|tables| tables.remember(pair));
            self.rewrite(pair);
        }
    }

    /// Makes `key` writable although nothing is known of its value. The totals are then wrong
    /// until [`Self::recount`].
    pub(in crate::store) fn forget(&mut self, key: &str) {
        if self.check_writable(key).is_err() {
            self.record(ByKey::of(&Pair::new(key, &[])), None, None);
        }
    }

    /// Computes the totals from all entries.
    pub(in crate::store) fn recount(&mut self) -> Result<(), ReadError> {
        self.totals = self.scan().collect::<Result<Totals, _>>()?;
        Ok(())
    }

    fn lacks(&self, key: &str, fingerprint: Fingerprint) -> bool {
        self.is_lost(key) && self.replaced_by(key) == Ok(Some(fingerprint))
    }

    fn is_lost(&self, key: &str) -> bool {
        let tables = self.tables.as_ref();
        !self.recent.contains_key(key.as_bytes()) && tables.is_some_and(|it| it.is_lost(key))
    }

    /// Records an entry as a change, so that the next checkpoint saves it again.
    fn rewrite(&mut self, pair: &Pair) {
        self.record(ByKey::of(pair), Some(pair.clone()), None);
    }
}
