//! Entries as they were under one fence: while it stands, nobody has written.
//! What a request needs each time (key ring, mounts, its token) is then asked
//! of the database once.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::super::Change;
use crate::types::{Pair, StoredValue};

/// Bytes of keys and values kept, at most.
const BYTES_MAX: usize = 32 << 20;
/// Larger values are read anew.
const VALUE_BYTES_MAX: usize = 64 << 10;

/// What was read under the newest fence.
#[derive(Default)]
pub(super) struct Seen(Mutex<UnderFence>);

#[derive(Default)]
struct UnderFence {
    fence: Vec<u8>,
    values: BTreeMap<String, Option<StoredValue>>,
    lists: BTreeMap<String, Vec<String>>,
    bytes: usize,
}

impl Seen {
    fn lock(&self) -> MutexGuard<'_, UnderFence> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A picture under this fence was begun.
    pub(super) fn begin(&self, fence: &[u8]) {
        let mut seen = self.lock();
        if seen.fence != fence {
            *seen = UnderFence {
                fence: fence.to_vec(),
                ..UnderFence::default()
            };
        }
    }

    pub(super) fn value(&self, fence: &[u8], key: &str) -> Option<Option<StoredValue>> {
        let seen = self.lock();
        let value = seen.values.get(key).filter(|_| seen.fence == fence);
        value.cloned()
    }

    pub(super) fn keep_value(&self, fence: &[u8], key: &str, value: Option<&StoredValue>) {
        self.lock().keep_value(fence, key, value.cloned());
    }

    pub(super) fn list(&self, fence: &[u8], prefix: &str) -> Option<Vec<String>> {
        let seen = self.lock();
        let list = seen.lists.get(prefix).filter(|_| seen.fence == fence);
        list.cloned()
    }

    pub(super) fn keep_list(&self, fence: &[u8], prefix: &str, names: &[String]) {
        let mut seen = self.lock();
        let bytes = prefix.len() + names.iter().map(String::len).sum::<usize>();
        if seen.fence == fence && bytes <= VALUE_BYTES_MAX {
            seen.make_room(bytes);
            seen.lists.insert(prefix.to_owned(), names.to_vec());
        }
    }

    /// This node wrote: what it knows holds under the next fence too, with
    /// these changes.
    pub(super) fn follow(&self, fence: &[u8], next: &[u8], changes: &[Change<'_>]) {
        let mut seen = self.lock();
        if seen.fence != fence {
            return;
        }
        seen.fence = next.to_vec();
        for change in changes {
            seen.lists
                .retain(|prefix, _| !change.key.starts_with(prefix.as_str()));
            let known = seen.values.remove(change.key).is_some();
            // What was read before is likely to be read again.
            if known {
                let value = change.value.map(|value| Pair::new("", value).stored());
                seen.keep_value(next, change.key, value);
            }
        }
    }
}

impl UnderFence {
    fn keep_value(&mut self, fence: &[u8], key: &str, value: Option<StoredValue>) {
        let bytes = key.len() + value.as_ref().map_or(0, |value| value.len());
        if self.fence == fence && bytes <= VALUE_BYTES_MAX {
            self.make_room(bytes);
            self.values.insert(key.to_owned(), value);
        }
    }

    fn make_room(&mut self, bytes: usize) {
        if BYTES_MAX < self.bytes + bytes {
            self.values.clear();
            self.lists.clear();
            self.bytes = 0;
        }
        self.bytes += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_seen_holds_under_its_fence_only() {
        let seen = Seen::default();
        let value = Pair::new("", b"1").stored();
        seen.begin(b"f1");
        seen.keep_value(b"f1", "a/b", Some(&value));
        seen.keep_value(b"f1", "a/c", None);
        seen.keep_list(b"f1", "a/", &["b".into()]);
        // An older picture is still being read.
        seen.keep_value(b"f0", "a/d", None);
        assert_eq!(seen.value(b"f1", "a/b"), Some(Some(value.clone())));
        assert_eq!(seen.value(b"f1", "a/c"), Some(None));
        assert_eq!(seen.value(b"f1", "a/d"), None);
        assert_eq!(seen.value(b"f0", "a/b"), None);

        // Its own writes are followed.
        let changes = [
            Change {
                key: "a/b",
                value: Some(b"2"),
            },
            Change {
                key: "a/e",
                value: None,
            },
        ];
        seen.follow(b"f1", b"f2", &changes);
        let now = seen.value(b"f2", "a/b").flatten();
        assert_eq!(now.as_deref(), Some(&b"2"[..]));
        assert_eq!(seen.value(b"f2", "a/c"), Some(None));
        assert_eq!(seen.list(b"f2", "a/"), None);
        assert_eq!(seen.value(b"f1", "a/b"), None);

        // Somebody else's are not known.
        seen.follow(b"f8", b"f9", &changes);
        assert_eq!(seen.value(b"f9", "a/b"), None);
        seen.begin(b"f3");
        assert_eq!(seen.value(b"f3", "a/c"), None);
    }
}
