//! Saves the HMAC that turns a token into the name of its storage entry.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::{Arc, Mutex};

use super::{CACHED_MAX, name_of};
use crate::vault::lock;

/// Keyed by a randomly keyed hash, so a lookup's timing reveals nothing about other tokens.
/// A collision grants nothing, because the caller compares the token with the entry.
#[derive(Default)]
pub(super) struct NameCache(Mutex<HashMap<u64, Arc<str>>>);

impl NameCache {
    pub(super) fn of(&self, salt: &str, token: &str) -> Arc<str> {
        let names = lock(&self.0);
        let key = names.hasher().hash_one((salt, token));
        if let Some(name) = names.get(&key) {
            return Arc::clone(name);
        }
        drop(names);
        let name = Arc::from(name_of(salt, token));
        let mut names = lock(&self.0);
        if CACHED_MAX <= names.len() {
            names.clear();
        }
        names.insert(key, Arc::clone(&name));
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_name_depends_on_salt_and_token() {
        let names = NameCache::default();
        for (salt, token) in [("a", "s.b"), ("as", ".b"), ("c", "s.b"), ("a", "s.c")].repeat(2) {
            assert_eq!(*names.of(salt, token), name_of(salt, token));
        }
    }

    #[test]
    fn unknown_tokens_do_not_grow_the_cache_without_bound() {
        let names = NameCache::default();
        for number in 0..=CACHED_MAX {
            names.of("salt", &number.to_string());
        }
        assert!(lock(&names.0).len() <= CACHED_MAX);
    }
}
