//! One small record for each token's lease: when to check it, and what it counts toward.
//!
//! A record takes 48 bytes, because it holds the token's name in binary and shares the rest of
//! its key with the other leases of its path and role. The records are sharded by name into
//! blocks of one size. A tree would leave a third of its nodes empty and need a second one by
//! time, and growing vectors would fragment the heap as much.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use aws_lc_rs::digest;

use super::LEASES;
use super::lease::Holder;
use crate::vault::controls::quotas::Rule;
use crate::vault::controls::quotas::lease_count::LeaseQuotas;
use crate::vault::hex_after;

/// A million leases make shards of 122 records, which are searched linearly.
const SHARD_BITS: u32 = 13;
const BLOCK_RECORDS: usize = 8;
const BY_ROLE: &str = "auth/token/create/";

/// The leases that the active node knows of, and their totals.
#[derive(Default)]
pub(super) struct Ledger {
    shards: BTreeMap<u16, Shard>,
    totals: Totals,
}

/// What the leases of one path and role have in common.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Origin {
    /// The lease id without the digits of the token's name; all of it unless `has_digits`.
    stem: Box<str>,
    has_digits: bool,
    role: Box<str>,
    holder: Holder,
}

/// When to check a lease, in milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Due(u64);

/// A path that leads to the mount that issued some tokens, and their role.
pub(crate) type Issuer = Arc<(String, String)>;

#[derive(Default)]
struct Shard {
    /// Invariant: all but the last are full, and none is empty.
    blocks: Vec<Vec<Record>>,
    /// Invariant: no record is due before it.
    earliest: Due,
}

struct Record {
    name: [u8; 32],
    origin: Arc<Origin>,
    due: Due,
}

/// Invariant: every count is positive.
#[derive(Default)]
struct Totals {
    quotas: Arc<LeaseQuotas>,
    by_origin: BTreeMap<Arc<Origin>, Share>,
    by_quota: BTreeMap<String, u64>,
    by_issuer: BTreeMap<Issuer, u64>,
}

struct Share {
    count: u64,
    quota: Option<Arc<Rule>>,
}

impl Due {
    pub(super) const NEVER: Self = Self(u64::MAX - 1);
    /// The transaction that creates the lease has no outcome yet.
    pub(super) const RESERVED: Self = Self(u64::MAX);

    pub(super) fn at(time: SystemTime) -> Self {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
        let milliseconds = u64::try_from(since_epoch.unwrap_or_default().as_millis());
        Self(milliseconds.unwrap_or(u64::MAX)).min(Self::NEVER)
    }
}

impl Origin {
    /// Of the lease stored at `key`.
    pub(super) fn new(key: &str, holder: Holder, role: &str) -> Self {
        let id = key.strip_prefix(LEASES).unwrap_or(key);
        let stem = split(id).map(|(stem, _)| stem);
        Self {
            stem: stem.unwrap_or(id).into(),
            has_digits: stem.is_some(),
            role: role.to_lowercase().into(),
            holder,
        }
    }

    fn path(&self) -> &str {
        self.stem.rsplit_once('/').map_or("", |(path, _)| path)
    }

    fn quota(&self, quotas: &LeaseQuotas) -> Option<Arc<Rule>> {
        let is_limited = matches!(self.holder, Holder::Client | Holder::Secret);
        // A token role's `path_suffix` is no part of the request's path.
        let path = self.path();
        let suffix = path.strip_prefix(BY_ROLE).and_then(|role| role.find('/'));
        let path = suffix.map_or(path, |slash| &path[..BY_ROLE.len() + slash]);
        is_limited.then(|| quotas.closest(path, &self.role))?
    }

    /// Omits user names and wrapped paths, so that there are no more issuers than roles.
    fn issuer(&self) -> Option<Issuer> {
        let path = self.path();
        let (path, role) = match (self.holder, path.strip_prefix(BY_ROLE)) {
            (Holder::Revoked | Holder::Secret, _) => return None,
            (Holder::Wrapper, _) => ("sys/wrapping", ""),
            (_, Some(rest)) => ("auth/token", rest.split('/').next().unwrap_or_default()),
            (_, None) => {
                // With the segment, because a mount may be called `login` too.
                let end = path.rfind("/login/").map(|at| at + "/login".len());
                (end.map_or(path, |end| &path[..end]), &*self.role)
            }
        };
        Some(Arc::new((path.to_owned(), role.to_lowercase())))
    }
}

impl Ledger {
    /// When the lease at `key` is due, if it is known.
    pub(super) fn due_of(&self, key: &str) -> Option<Due> {
        let (shard, name) = locate(key);
        let mut records = self.shards.get(&shard)?.blocks.iter().flatten();
        Some(records.find(|record| record.name == name)?.due)
    }

    /// Adds a lease. A known one keeps its origin, which a revoked lease no longer shows.
    pub(super) fn insert(&mut self, key: &str, origin: Origin, due: Due) {
        let (shard, name) = locate(key);
        let shard = self.shards.entry(shard).or_default();
        shard.earliest = shard.earliest.min(due);
        match shard.find(&name) {
            Some(record) => record.due = due,
            None => {
                let origin = self.totals.add(origin);
                shard.push(Record { name, origin, due });
            }
        }
    }

    /// Changes when a known lease is due.
    pub(super) fn schedule(&mut self, key: &str, due: Due) {
        let (shard, name) = locate(key);
        if let Some(shard) = self.shards.get_mut(&shard)
            && let Some(record) = shard.find(&name)
        {
            record.due = due;
            shard.earliest = shard.earliest.min(due);
        }
    }

    pub(super) fn remove(&mut self, key: &str) {
        let (shard, name) = locate(key);
        if let Some(shard) = self.shards.get_mut(&shard)
            && let Some(record) = shard.remove(&name)
        {
            self.totals.subtract(&record.origin);
        }
    }

    /// Forgets everything but the reservations, whose transactions may still be applied.
    pub(super) fn clear(&mut self) {
        let shards = std::mem::take(self).shards.into_values();
        let records = shards.flat_map(|shard| shard.blocks).flatten();
        for record in records.filter(|record| record.due == Due::RESERVED) {
            self.insert(&record.key(), Origin::clone(&record.origin), record.due);
        }
    }

    /// Adds the keys of the leases that are due before `now` to `keys`, until it has `count_max`.
    /// Those are not due again until they are scheduled.
    pub(super) fn take_due(&mut self, now: Due, keys: &mut Vec<String>, count_max: usize) {
        for shard in self.shards.values_mut().filter(|it| it.earliest < now) {
            if count_max <= keys.len() {
                return;
            }
            shard.earliest = Due::NEVER;
            for record in shard.blocks.iter_mut().flatten() {
                if record.due < now && keys.len() < count_max {
                    keys.push(record.key());
                    record.due = Due::NEVER;
                }
                shard.earliest = shard.earliest.min(record.due);
            }
        }
    }

    /// Counts by `quotas` from now on, unless they come from an older view than the present ones.
    pub(super) fn follow(&mut self, quotas: &Arc<LeaseQuotas>) {
        let totals = &mut self.totals;
        if Arc::ptr_eq(&totals.quotas, quotas) || quotas.index < totals.quotas.index {
            return;
        }
        totals.quotas = Arc::clone(quotas);
        totals.by_quota.clear();
        for (origin, share) in &mut totals.by_origin {
            share.quota = origin.quota(quotas);
            if let Some(quota) = &share.quota {
                *totals.by_quota.entry(quota.name.clone()).or_default() += share.count;
            }
        }
    }

    pub(super) fn quotas(&self) -> &LeaseQuotas {
        &self.totals.quotas
    }

    /// The quota that a lease of `origin` counts toward.
    pub(super) fn quota_of(&self, origin: &Origin) -> Option<Arc<Rule>> {
        match self.totals.by_origin.get(origin) {
            Some(share) => share.quota.clone(),
            None => origin.quota(&self.totals.quotas),
        }
    }

    /// How many leases count toward the quota `name`.
    pub(super) fn counter(&self, name: &str) -> u64 {
        self.totals.by_quota.get(name).copied().unwrap_or(0)
    }

    pub(super) fn by_issuer(&self) -> &BTreeMap<Issuer, u64> {
        &self.totals.by_issuer
    }
}

impl Shard {
    fn find(&mut self, name: &[u8; 32]) -> Option<&mut Record> {
        let mut records = self.blocks.iter_mut().flatten();
        records.find(|record| record.name == *name)
    }

    fn push(&mut self, record: Record) {
        match self.blocks.last_mut() {
            Some(block) if block.len() < BLOCK_RECORDS => block.push(record),
            _ => {
                let mut block = Vec::with_capacity(BLOCK_RECORDS);
                block.push(record);
                self.blocks.push(block);
            }
        }
    }

    /// The last record fills the gap.
    fn remove(&mut self, name: &[u8; 32]) -> Option<Record> {
        self.find(name)?;
        let mut last = self.blocks.last_mut()?.pop()?;
        self.blocks.pop_if(|block| block.is_empty());
        if let Some(record) = self.find(name) {
            std::mem::swap(record, &mut last);
        }
        Some(last)
    }
}

impl Record {
    fn key(&self) -> String {
        let digits = self.origin.has_digits.then_some(&self.name[..]);
        let stem = format!("{LEASES}{}", self.origin.stem);
        hex_after(&stem, digits.unwrap_or_default())
    }
}

impl Totals {
    fn add(&mut self, origin: Origin) -> Arc<Origin> {
        let known = self.by_origin.get_key_value(&origin);
        let origin = known.map_or_else(|| Arc::new(origin), |(known, _)| Arc::clone(known));
        let share = self.by_origin.entry(Arc::clone(&origin));
        let share = share.or_insert_with(|| Share {
            count: 0,
            quota: origin.quota(&self.quotas),
        });
        share.count += 1;
        if let Some(quota) = &share.quota {
            *self.by_quota.entry(quota.name.clone()).or_default() += 1;
        }
        if let Some(issuer) = origin.issuer() {
            *self.by_issuer.entry(issuer).or_default() += 1;
        }
        origin
    }

    fn subtract(&mut self, origin: &Origin) {
        let share = self.by_origin.get_mut(origin).expect("a record counts");
        share.count -= 1;
        if let Some(quota) = &share.quota {
            decrement(&mut self.by_quota, &quota.name);
        }
        if share.count == 0 {
            self.by_origin.remove(origin);
        }
        if let Some(issuer) = origin.issuer() {
            decrement(&mut self.by_issuer, &issuer);
        }
    }
}

pub(super) fn decrement<K: Ord>(counts: &mut BTreeMap<K, u64>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if 1 < *count => *count -= 1,
        _ => drop(counts.remove(key)),
    }
}

/// The shard and the name of the record for `key`. A key of a custom token id is hashed instead.
fn locate(key: &str) -> (u16, [u8; 32]) {
    let name = split(key).map(|(_, name)| name).unwrap_or_else(|| {
        let hash = digest::digest(&digest::SHA256, key.as_bytes());
        hash.as_ref().try_into().expect("32 bytes")
    });
    (
        u16::from_be_bytes([name[0], name[1]]) >> (16 - SHARD_BITS),
        name,
    )
}

/// Splits off the 64 lowercase digits that end the name of a generated token.
fn split(key: &str) -> Option<(&str, [u8; 32])> {
    let (stem, digits) = key.split_at_checked(key.len().checked_sub(64)?)?;
    let mut name = [0; 32];
    hex::decode_to_slice(digits, &mut name).ok()?;
    (!digits.bytes().any(|digit| digit.is_ascii_uppercase())).then_some((stem, name))
}

#[cfg(test)]
impl Ledger {
    pub(super) fn len(&self) -> usize {
        let blocks = self.shards.values().flat_map(|shard| &shard.blocks);
        blocks.map(Vec::len).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> String {
        let hash = digest::digest(&digest::SHA256, &number.to_le_bytes());
        hex_after("sys/expire/id/auth/approle/login/h", hash.as_ref())
    }

    fn insert(ledger: &mut Ledger, key: &str, due: Due) {
        ledger.insert(key, Origin::new(key, Holder::Client, ""), due);
    }

    fn due(ledger: &mut Ledger, now: u64, count_max: usize) -> Vec<String> {
        let mut keys = Vec::new();
        ledger.take_due(Due(now), &mut keys, count_max);
        keys
    }

    #[test]
    fn every_shape_of_key_comes_back_once_when_it_is_due() {
        let odd = ["a/".to_owned(), "é".repeat(32) + "a", "AB".repeat(32)];
        let odd = odd.into_iter().chain([format!("a/{}", "ab".repeat(20))]);
        let odd = odd.map(|id| format!("{LEASES}{id}"));
        let keys: Vec<String> = odd.chain((0..5000).map(key)).collect();
        let mut ledger = Ledger::default();
        for (time, key) in (0..).zip(&keys) {
            insert(&mut ledger, key, Due(time));
        }
        for (round, expected) in (1..).zip(keys.chunks(1000)) {
            let mut found = due(&mut ledger, round * 1000, 3);
            assert_eq!(found.len(), 3);
            found.extend(due(&mut ledger, round * 1000, usize::MAX));
            let mut expected = expected.to_vec();
            expected.sort();
            found.sort();
            assert_eq!(found, expected);
        }
        ledger.schedule(&keys[1], Due(7));
        assert_eq!(due(&mut ledger, 8, 10), keys[1..2]);
        keys.iter().for_each(|key| ledger.remove(key));
        assert!(ledger.totals.by_origin.is_empty() && ledger.by_issuer().is_empty());
    }

    #[test]
    fn only_reservations_survive_clearing() {
        let mut ledger = Ledger::default();
        insert(&mut ledger, &key(0), Due::NEVER);
        insert(&mut ledger, &key(1), Due::RESERVED);
        ledger.clear();
        assert_eq!(ledger.due_of(&key(1)), Some(Due::RESERVED));
        assert_eq!(ledger.by_issuer().values().sum::<u64>(), 1);
    }

    // The leases fill 16 shards as a million fill all.
    #[test]
    fn lease_takes_under_60_bytes_while_the_ledger_grows_and_shrinks() {
        let crowded = |number| {
            let mut key = key(number);
            let start = key.len() - 64;
            key.replace_range(start..start + 3, &format!("{:03x}", number % 8));
            key
        };
        let check = |ledger: &Ledger, count| {
            let shards = ledger.shards.values();
            let bytes = shards.map(|Shard { blocks, .. }| {
                let records: usize = blocks.iter().map(Vec::capacity).sum();
                records * size_of::<Record>() + blocks.capacity() * size_of::<Vec<Record>>()
            });
            assert!(bytes.sum::<usize>() < 60 * count);
            assert_eq!((ledger.len(), ledger.totals.by_origin.len()), (count, 1));
        };
        let (mut ledger, keys) = (Ledger::default(), Vec::from_iter((0..1950).map(crowded)));
        keys.iter().for_each(|it| insert(&mut ledger, it, Due(1)));
        check(&ledger, 1950);
        keys[..950].iter().for_each(|key| ledger.remove(key));
        check(&ledger, 1000);
        assert!(keys[950..].iter().all(|key| ledger.due_of(key).is_some()));
    }
}
