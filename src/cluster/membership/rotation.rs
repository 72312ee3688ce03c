//! When the peers' TLS key is renewed, and by which steps.
//!
//! ```text
//!            keys        dials
//! settled    old         old
//!   │ the period is over: offer
//! offered    old, new    old      until every member says that it holds both
//!   │ activate
//! taken over old, new    new      until every member says that it dials the new
//!   │ retire
//! settled    new         new
//! ```
//!
//! Two members that are one step apart can call each other, both ways: the key
//! that one dials with is held by the other. Two steps apart they could not, so
//! nobody goes on before the others have followed; but not for ever, or the key
//! of a machine that was stolen would stay good as long as it is missing. Who is
//! left behind asks the others for their keyring (see [`super::member_key`]).
//!
//! The stored keyring alone says which step is due, so any new leader goes on
//! where the last one stopped. How much time has passed is measured by the
//! node, from when it first saw a key. Clocks are only asked when nodes start
//! so often that none would ever see a period pass, and a wrong one costs one
//! rotation in a twenty-fourth of the period.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};

use super::keyring::{Keyring, KeyringKey};
use crate::types::Millis;

/// Names what a keyring does: its keys' ids in their order and the active one.
/// By it a member acknowledges; the term would not do, for two clusters count
/// alike.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyringDigest(pub [u8; 8]);

/// How far a rotation is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// One key.
    Settled,
    /// The newest key is accepted, and does not dial yet.
    Offered,
    /// The newest key dials, older ones are still accepted.
    TakenOver,
}

/// What is to be done next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Add a new key, to be accepted.
    Offer,
    /// Dial with the newest key.
    Activate,
    /// Accept only the newest key.
    Retire,
}

/// How often keys are renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// For how long a key dials.
    pub period: Millis,
}

/// What a node knows when it decides.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Observation {
    /// For how long it has known the keyring as it is.
    pub unchanged_for: Millis,
    /// For how long it has known the newest key.
    pub newest_known_for: Millis,
    /// The newest key's age by this node's clock, which may be wrong; 0 for a
    /// key of the future.
    pub newest_age: Millis,
    /// Whether every other member says that it uses this keyring.
    pub all_follow: bool,
}

/// Since when a node has known what is in the keyring, by its own steady time.
#[derive(Clone, Debug, Default)]
pub struct KeyringWatch {
    known: Option<(KeyringDigest, Millis)>,
    newest: Option<(String, Millis)>,
}

impl Rotation {
    /// As real servers have it.
    pub const DEFAULT_PERIOD: Millis = Millis(24 * 3600 * 1000);

    /// For how long a step waits for members that do not follow: a key is
    /// accepted for two periods at most.
    #[must_use]
    pub fn patience(self) -> Millis {
        Millis(self.period.0 / 2)
    }

    /// What is due, if anything.
    #[must_use]
    pub fn due(self, keyring: &Keyring, seen: &Observation) -> Option<Step> {
        let patience = self.patience();
        match keyring.phase() {
            Phase::Settled => {
                let known_for = seen.newest_known_for;
                let is_over = passed(self.period, known_for, seen.newest_age, self.period);
                is_over.then_some(Step::Offer)
            }
            Phase::Offered => {
                let waited = passed(patience, seen.unchanged_for, seen.newest_age, patience);
                (seen.all_follow || waited).then_some(Step::Activate)
            }
            Phase::TakenOver => {
                let waited = passed(patience, seen.unchanged_for, seen.newest_age, self.period);
                (seen.all_follow || waited).then_some(Step::Retire)
            }
        }
    }
}

/// Whether `limit` has passed: this node saw it pass, or its clock says that
/// the key is as old as `age_limit` and the node has run for long enough that
/// a wrong clock cannot make a storm.
fn passed(limit: Millis, known_for: Millis, age: Millis, age_limit: Millis) -> bool {
    limit <= known_for || (age_limit <= age && Millis(limit.0 / CLOCK_TRUST) <= known_for)
}

/// A clock is believed after this part of a limit.
const CLOCK_TRUST: u64 = 24;

impl KeyringWatch {
    /// Notes the keyring as it is `now`; whether it is another than before.
    pub fn note(&mut self, keyring: &Keyring, now: Millis) -> bool {
        let digest = keyring.digest();
        let newest = keyring.newest().map(|key| key.id.as_str());
        if self.newest.as_ref().map(|(id, _)| id.as_str()) != newest {
            self.newest = newest.map(|id| (id.to_owned(), now));
        }
        let is_new = self.known.is_none_or(|(known, _)| known != digest);
        if is_new {
            self.known = Some((digest, now));
        }
        is_new
    }

    /// What is known `now`, of the keyring noted last.
    #[must_use]
    pub fn observe(&self, now: Millis, newest_age: Millis, all_follow: bool) -> Observation {
        let since = |then: Option<Millis>| {
            then.map_or(Millis(0), |then| Millis(now.0.saturating_sub(then.0)))
        };
        Observation {
            unchanged_for: since(self.known.map(|(_, then)| then)),
            newest_known_for: since(self.newest.as_ref().map(|(_, then)| *then)),
            newest_age,
            all_follow,
        }
    }
}

impl Keyring {
    /// How far its rotation is.
    #[must_use]
    pub fn phase(&self) -> Phase {
        let newest_dials = self
            .newest()
            .is_some_and(|key| key.id == self.active_key_id);
        match (self.keys.len(), newest_dials) {
            (0 | 1, _) => Phase::Settled,
            (_, false) => Phase::Offered,
            (_, true) => Phase::TakenOver,
        }
    }

    /// The key made last.
    #[must_use]
    pub fn newest(&self) -> Option<&KeyringKey> {
        self.keys.last()
    }

    /// What it does, in short.
    #[must_use]
    pub fn digest(&self) -> KeyringDigest {
        let mut text = self.active_key_id.clone();
        for key in &self.keys {
            text.push('\n');
            text.push_str(&key.id);
        }
        let hash = digest(&SHA256, text.as_bytes());
        let mut short = [0; 8];
        short.copy_from_slice(&hash.as_ref()[..8]);
        KeyringDigest(short)
    }

    /// [`Step::Offer`]: `key` too is accepted. `index` is a log position that
    /// the keyring will not be written before; real servers wait for it.
    #[must_use]
    pub fn offering(&self, mut key: KeyringKey, index: u64) -> Self {
        key.applied_index = index;
        let mut next = self.clone();
        next.keys.push(key);
        next.applied_index = index;
        next.term += 1;
        next
    }

    /// [`Step::Activate`]: the newest key dials.
    #[must_use]
    pub fn activated(&self) -> Self {
        let mut next = self.clone();
        if let Some(newest) = self.newest() {
            next.active_key_id.clone_from(&newest.id);
        }
        next.term += 1;
        next
    }

    /// [`Step::Retire`]: only the key that dials is accepted.
    #[must_use]
    pub fn retired(&self) -> Self {
        let mut next = self.clone();
        next.keys.retain(|key| key.id == self.active_key_id);
        next.term += 1;
        next
    }
}

impl fmt::Debug for KeyringDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "keyring {:016x}", u64::from_be_bytes(self.0))
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Settled => "settled",
            Self::Offered => "offered",
            Self::TakenOver => "taken_over",
        })
    }
}

#[cfg(test)]
mod tests;
