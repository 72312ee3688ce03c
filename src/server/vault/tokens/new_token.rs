//! Tokens that come into being, whoever asks for them.

use std::time::{Duration, SystemTime};

use serde_json::Value;
use zeroize::Zeroizing;

use super::lease::{Lease, Terms};
use super::{
    ACCESSOR_PREFIX, ID_PREFIX, PARENT_PREFIX, TOKEN_LETTERS, TYPE_SERVICE, TokenEntry, Zeroized,
    name_of, salted, unix_seconds,
};
use crate::vault::random_text;
use crate::vault::storage::Batch;

impl TokenEntry {
    /// A service token with names of its own, and no rights.
    pub(super) fn service(now: SystemTime) -> Self {
        let letters = Zeroizing::new(random_text::<TOKEN_LETTERS>());
        Self {
            kind: TYPE_SERVICE,
            id: Zeroized(Zeroizing::new(format!("s.{}", letters.as_str()))),
            accessor: random_text::<24>(),
            creation_time: unix_seconds(now),
            namespace_id: "root".to_owned(),
            cubbyhole_id: random_text::<24>(),
            ..Self::default()
        }
    }

    /// All entries of a new service token but its lease.
    pub(super) fn put(&self, batch: &mut Batch<'_>, salt: &str) {
        let name = name_of(salt, self.id.as_str());
        if !self.parent.as_str().is_empty() {
            let parent = name_of(salt, self.parent.as_str());
            batch.put(&format!("{PARENT_PREFIX}{parent}/{name}"), b"");
        }
        batch.put(&format!("{ID_PREFIX}{name}"), &self.to_json());
        // Nothing in it needs escaping: letters, digits, and what a chosen
        // token may have.
        let accessor = Zeroizing::new(format!(
            "{{\"token_id\":{},\"accessor_id\":\"{}\",\"namespace_id\":\"root\"}}\n",
            Zeroizing::new(Value::from(self.id.as_str()).to_string()).as_str(),
            self.accessor
        ));
        let path = format!("{ACCESSOR_PREFIX}{}", salted(salt, &self.accessor));
        batch.put(&path, accessor.as_bytes());
    }
}

/// A service token as its maker wants it; it is one when the batch that it is
/// put into has taken effect.
pub(in crate::vault) struct NewToken {
    pub(super) entry: TokenEntry,
    pub(super) terms: Terms,
    now: SystemTime,
}

impl NewToken {
    pub(super) fn of(entry: TokenEntry, now: SystemTime) -> Self {
        let terms = Terms::of(&entry);
        Self { entry, terms, now }
    }

    /// A token without parent that a path gave out, with these policies.
    pub(in crate::vault) fn by(
        path: &str,
        display_name: &str,
        policies: Vec<String>,
        ttl: Duration,
        now: SystemTime,
    ) -> Self {
        let entry = TokenEntry {
            policies: Some(policies),
            path: path.to_owned(),
            display_name: display_name.to_owned(),
            ttl: nanoseconds(ttl),
            ..TokenEntry::service(now)
        };
        Self::of(entry, now)
    }

    /// Usable `count` times, and until its first end: it cannot be renewed.
    pub(in crate::vault) fn for_uses(mut self, count: u32) -> Self {
        self.entry.num_uses = i64::from(count);
        self.entry.explicit_max_ttl = self.entry.ttl;
        self.terms.num_uses = self.entry.num_uses;
        self.terms.explicit_max_ttl = self.entry.ttl;
        self
    }

    pub(in crate::vault) fn text(&self) -> &str {
        self.entry.id.as_str()
    }

    pub(in crate::vault) fn accessor(&self) -> &str {
        &self.entry.accessor
    }

    pub(in crate::vault) fn cubbyhole_id(&self) -> &str {
        &self.entry.cubbyhole_id
    }

    /// `auth` of the reply.
    pub(in crate::vault) fn shown(&self) -> Value {
        self.terms.shown("service")
    }

    /// Adds all its entries, and returns the key of its lease.
    pub(in crate::vault) fn put(&self, batch: &mut Batch<'_>, salt: &str) -> String {
        self.entry.put(batch, salt);
        let ttl = Duration::from_nanos(u64::try_from(self.entry.ttl).unwrap_or(0));
        let expires = (!ttl.is_zero()).then(|| self.now.checked_add(ttl));
        let name = name_of(salt, self.entry.id.as_str());
        let terms = self.terms.clone();
        Lease::new(&self.entry, &name, terms, self.now, expires.flatten()).put(batch)
    }
}

fn nanoseconds(span: Duration) -> i64 {
    i64::try_from(span.as_nanos()).unwrap_or(i64::MAX)
}
