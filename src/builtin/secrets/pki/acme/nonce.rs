//! Nonces that any node can issue without a write, and that are good once in the whole cluster.
//!
//! A nonce is a time and random bytes under the mount's MAC. Its use is committed with the request,
//! in one of a fixed number of buckets. A full bucket drops its oldest nonce, and from then on
//! refuses all that are as old. So a flood shortens the life of nonces and cannot fill storage.

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::constant_time::verify_slices_are_equal;

use super::problem::{Kind, Outcome};
use super::{from_base64url, to_base64url};
use crate::crypto::{Hash, Secret, random};
use crate::logical::{Storage, VaultError};

pub(super) const KEY: &str = "acme/nonce-key";
const LIFETIME_MILLISECONDS: u64 = 600_000;
/// How far the clock of the node that has issued a nonce may be ahead.
const SKEW_MILLISECONDS: u64 = 60_000;
const BUCKETS: u128 = 1024;
const BUCKET_LENGTH_MAX: usize = 32;
const TAG_BYTES: usize = 16;

/// The time in milliseconds, and then 64 random bits. So nonces sort by age.
type Id = u128;

fn first_id_at(milliseconds: u64) -> Id {
    Id::from(milliseconds) << 64
}

fn milliseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_millis().try_into().unwrap_or(u64::MAX)
}

pub(super) struct Nonces(Secret);

impl Nonces {
    /// The first call for a mount writes the key, so a standby then forwards its request.
    pub(super) async fn of(storage: &dyn Storage) -> Result<Self, VaultError> {
        if let Some(key) = storage.get(KEY).await? {
            return Ok(Self(key));
        }
        storage.get_for_update(KEY).await?;
        let key = random(32);
        storage.put(KEY, &key);
        Ok(Self(key))
    }

    fn tag(&self, id: &[u8]) -> Vec<u8> {
        Hash::Sha256.hmac(&self.0, id)[..TAG_BYTES].to_vec()
    }

    pub(super) fn issue(&self, now: SystemTime) -> String {
        let id = [&milliseconds(now).to_be_bytes(), &random(8)[..]].concat();
        to_base64url([&id[..], &self.tag(&id)].concat())
    }

    /// The id of a nonce that the cluster has issued and that is still young. It may be used.
    pub(super) fn check(&self, text: &str, now: SystemTime) -> Outcome<Id> {
        let bytes = from_base64url(text, "nonce").unwrap_or_default();
        let id = bytes.split_first_chunk::<16>().and_then(|(id, tag)| {
            verify_slices_are_equal(&self.tag(id), tag).ok()?;
            Some(Id::from_be_bytes(*id))
        });
        match id.filter(|id| window(now).contains(id)) {
            Some(id) => Ok(id),
            None => Kind::BadNonce.because("the nonce is missing, invalid or expired"),
        }
    }
}

fn window(now: SystemTime) -> std::ops::Range<Id> {
    let now = milliseconds(now);
    first_id_at(now.saturating_sub(LIFETIME_MILLISECONDS))
        ..first_id_at(now.saturating_add(SKEW_MILLISECONDS))
}

/// A bucket is a sorted list of ids. Its first is a floor: that id and all below it count as used.
pub(super) async fn redeem(storage: &dyn Storage, id: Id, now: SystemTime) -> Outcome<()> {
    let (path, window) = (format!("acme/nonces/{}", id % BUCKETS), window(now));
    let stored = storage.get_for_update(&path).await?.unwrap_or_default();
    let mut ids = Vec::from_iter(stored.as_chunks().0.iter().copied().map(Id::from_be_bytes));
    // A clock that was far ahead must not leave a floor that refuses every nonce for as long.
    let horizon = window.end.saturating_add(first_id_at(3_600_000));
    ids.retain(|it| *it < horizon);
    if ids.is_empty() {
        ids.push(0);
    }
    match ids.binary_search(&id) {
        Ok(_) | Err(0) => return Kind::BadNonce.because("the nonce has been used, or is too old"),
        Err(position) => ids.insert(position, id),
    }
    let expired = ids.partition_point(|it| *it < window.start);
    let floor = expired
        .max(ids.len().saturating_sub(BUCKET_LENGTH_MAX))
        .saturating_sub(1);
    storage.put(
        &path,
        &Vec::from_iter(ids[floor..].iter().flat_map(|it| it.to_be_bytes())),
    );
    Ok(())
}
