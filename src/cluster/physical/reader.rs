//! Reading one state of storage.

use super::{BoxFuture, ChangeMark, EntryIterator, PhysicalError, Scanned};
use crate::types::{Pair, StoredValue, Term};

/// A consistent picture of all entries at one applied index.
pub trait Reader: Send + Sync {
    /// The value at `key`. Equal reads of one `Reader` give equal answers.
    ///
    /// # Errors
    /// Only of a remote store.
    fn value<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>>;

    /// Names directly below `prefix` (which ends in `/` or is empty), sorted;
    /// a name with more below it ends in `/`.
    ///
    /// # Errors
    /// Only of a remote store.
    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>>;

    /// The names of [`Self::list`] that do not sort before `from`: the first `limit`,
    /// or all of them if the store cannot read a range.
    ///
    /// # Errors
    /// Only of a remote store.
    fn list_from<'a>(
        &'a self,
        prefix: &'a str,
        from: &'a str,
        _limit: usize,
    ) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        Box::pin(async move {
            let mut names = self.list(prefix).await?;
            names.retain(|name| from <= name.as_str());
            Ok(names)
        })
    }

    /// A value that changes with any entry below `prefix`, if one is available in constant time.
    #[doc(hidden)]
    fn folder_digest(&self, _prefix: &str) -> Option<u128> {
        None
    }

    /// Readers with the same value have the same entries outside `logical/`. `None` unless it is
    /// available in constant time.
    #[doc(hidden)]
    fn control_digest(&self) -> Option<u128> {
        None
    }

    /// This view, for a later [`Self::changed_since`]; `None` unless raft holds the entries.
    #[doc(hidden)]
    fn change_mark(&self) -> Option<ChangeMark> {
        None
    }

    /// The names directly below `prefix` that may have appeared or gone since `mark`, if they are
    /// known and there are at most `limit`.
    #[doc(hidden)]
    fn changed_since(
        &self,
        _mark: &ChangeMark,
        _prefix: &str,
        _limit: usize,
    ) -> Option<Vec<String>> {
        None
    }

    /// Always true. It remains only because it was released.
    #[doc(hidden)]
    fn is_consistent(&self) -> bool {
        true
    }

    /// Another value means that the state may have been replaced, by a restore or a database
    /// rollback: everything cached above must be read anew, keyring included. Raft storage
    /// counts its restores; the values of shared storage have no order.
    fn restore_epoch(&self) -> u64;

    /// The applied index of this picture.
    fn applied_index(&self) -> u64;

    /// The term of the last applied entry; `None` unless raft holds the entries.
    #[doc(hidden)]
    fn applied_term(&self) -> Option<Term> {
        None
    }

    /// The wrapping sum of every entry's XXH3-128; `None` unless raft holds the entries.
    #[doc(hidden)]
    fn digest(&self) -> Option<u128> {
        None
    }

    /// The size of all keys and values; `None` unless raft holds the entries.
    #[doc(hidden)]
    fn state_bytes(&self) -> Option<u64> {
        None
    }

    /// All entries in key order; `None` unless raft holds them. Panics at a corrupt table.
    #[doc(hidden)]
    fn entries(&self) -> Option<EntryIterator> {
        None
    }

    /// As [`Self::entries`], but ends with an error at a corrupt table, or if the entries do not
    /// match the digest.
    #[doc(hidden)]
    fn try_entries(&self) -> Option<Scanned<Pair>> {
        Some(Box::new(self.entries()?.map(Ok)))
    }

    /// As [`Self::try_entries`], with only the length of each value.
    #[doc(hidden)]
    fn sizes(&self) -> Option<Scanned<(String, usize)>> {
        let size = |pair: Pair| Ok((pair.key().to_owned(), pair.value().len()));
        Some(Box::new(self.entries()?.map(size)))
    }

    /// Whether `key` has a value that this node cannot read. It can still be overwritten or deleted.
    #[doc(hidden)]
    fn has_lost(&self, _key: &str) -> bool {
        false
    }

    /// As [`Self::has_lost`], for a caller that must not block.
    #[doc(hidden)]
    fn is_lost<'a>(&'a self, key: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(std::future::ready(self.has_lost(key)))
    }

    /// Whether `key` has a value, for a caller that cannot await. `None` if that takes a query, or
    /// the entry is unreadable.
    #[doc(hidden)]
    fn has_now(&self, key: &str) -> Option<bool> {
        let value = futures_util::FutureExt::now_or_never(self.value(key))?;
        value.ok().map(|it| it.is_some())
    }

    /// As [`Self::entries`], but goes on after a corrupt table.
    #[doc(hidden)]
    fn salvage(&self) -> Option<Salvaged> {
        Some(Box::new(self.entries()?.map(Ok)))
    }

    /// The first and last key of each range in which [`Self::salvage`] may have missed keys.
    #[doc(hidden)]
    fn lost_ranges(&self) -> Vec<(String, String)> {
        Vec::new()
    }
}

/// Entries in key order, with the key alone in place of a lost one.
#[doc(hidden)]
pub type Salvaged = Box<dyn Iterator<Item = Result<Pair, String>> + Send>;
