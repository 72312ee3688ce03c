//! The entry that says who may write to shared storage: the *fence*. Whoever
//! writes replaces it in the same step, and only if it is as this writer left
//! it. So all writes form one chain, and a leader that was replaced while it
//! slept is off it.
//!
//! Pure: who may take over is decided here, from values alone.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use serde::{Deserialize, Serialize};

use super::Change;
use crate::physical::PhysicalError;

/// Where the fence is stored. It holds no secret and is not encrypted.
pub const FENCE_KEY: &str = "core/raft/fence";

/// No stamp of a write begins with it.
const QUESTION: char = '?';
/// Separates the parts of a step's stamp: its own, that of the write that began its epoch, and
/// that of the last write that may have changed a policy.
const INHERITED: char = '.';
const POLICIES: &str = "sys/policy/";

/// Who writes, and what was written last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The raft cluster that the storage belongs to, in hex; empty for a
    /// server without raft.
    pub cluster: String,
    /// The raft term whose leader writes; 0 until there was one.
    pub term: u64,
    /// That leader's `node_id`.
    pub holder: String,
    /// Steps of this holder in this term.
    pub sequence: u64,
    /// Random: tells one try to write from the next.
    pub stamp: String,
}

/// Who wants to write: the leader of a term. Raft elects one a term at most.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claimant {
    /// As [`Fence::cluster`].
    pub cluster: String,
    /// As [`Fence::term`].
    pub term: u64,
    /// As [`Fence::holder`].
    pub holder: String,
}

impl Fence {
    /// The fence as stored bytes say.
    ///
    /// # Errors
    /// Other bytes: nobody may write until somebody has looked at them.
    pub fn parse(stored: &[u8]) -> Result<Self, PhysicalError> {
        serde_json::from_slice(stored).map_err(|_| PhysicalError::Refused {
            reason: format!(
                "{FENCE_KEY} in storage is not a valid fencing record: was it written by another \
                 program?"
            ),
        })
    }

    /// As it is stored.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain fields always encode")
    }

    /// The fence of the next write by the same holder.
    #[must_use]
    pub fn following(&self, stamp: String) -> Self {
        Self {
            sequence: self.sequence + 1,
            stamp,
            ..self.clone()
        }
    }

    /// The fence of the next write in the same epoch, which makes `changes`.
    pub(super) fn after(&self, changes: &[Change<'_>], stamp: String) -> Self {
        let is_policy = |change: &Change<'_>| change.key.starts_with(POLICIES);
        let policy = match changes.iter().any(is_policy) {
            true => &stamp,
            false => self.policy_stamp(),
        };
        let epoch = self.epoch_stamp();
        self.following(format!("{stamp}{INHERITED}{epoch}{INHERITED}{policy}"))
    }

    /// `Reader::restore_epoch` for a view whose fence is `stored`. The states of one epoch
    /// form a single history: after a rollback, the next write begins another epoch.
    pub(super) fn epoch(stored: &[u8]) -> u64 {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        Self::parse(stored).map_or(0, |fence| hasher.hash_one(fence.epoch_stamp()))
    }

    /// A plain stamp begins an epoch. For an older version's step this is its policy stamp,
    /// which every seize changes too.
    fn epoch_stamp(&self) -> &str {
        self.stamp.split(INHERITED).nth(1).unwrap_or(&self.stamp)
    }

    /// `Reader::folder_digest` for a view whose fence is `stored`.
    pub(super) fn folder_digest(stored: &[u8], prefix: &str) -> Option<u128> {
        let fence = Self::parse(stored).ok().filter(|_| prefix == POLICIES)?;
        u128::from_str_radix(fence.policy_stamp(), 16).ok()
    }

    /// A seize or an older version writes a plain stamp, which counts as a policy change.
    fn policy_stamp(&self) -> &str {
        self.stamp.rsplit(INHERITED).next().unwrap_or_default()
    }

    /// Asks whether its holder is there: whoever is claims the storage anew.
    #[must_use]
    pub fn questioned(&self, stamp: &str) -> Self {
        self.following(format!("{QUESTION}{stamp}"))
    }

    /// Whether it is [`Self::questioned`].
    #[must_use]
    pub fn is_question(&self) -> bool {
        self.stamp.starts_with(QUESTION)
    }

    /// Takes the storage over from whoever held it in an earlier term.
    ///
    /// # Errors
    /// `NotLeader` when a later term has written; `Refused` when the storage
    /// belongs to another cluster.
    pub fn claimed(
        present: Option<&Self>,
        claimant: &Claimant,
        stamp: String,
    ) -> Result<Self, PhysicalError> {
        let claimed = Self {
            cluster: claimant.cluster.clone(),
            term: claimant.term,
            holder: claimant.holder.clone(),
            sequence: 0,
            stamp,
        };
        let Some(present) = present else {
            return Ok(claimed);
        };
        if present.cluster != claimant.cluster {
            return Err(belongs_to_another(present, claimant));
        }
        let order = (present.term, &present.holder);
        if order.0 < claimant.term || order == (claimant.term, &claimant.holder) {
            return Ok(claimed);
        }
        Err(PhysicalError::NotLeader)
    }

    /// Gives the storage to a new cluster, which nobody has led yet.
    ///
    /// # Errors
    /// `Refused` when it belongs to one that somebody has led.
    pub fn founded(
        present: Option<&Self>,
        founder: &Claimant,
        stamp: String,
    ) -> Result<Self, PhysicalError> {
        let is_free = |fence: &Self| fence.cluster.is_empty() || fence.term == 0;
        if present.is_none_or(is_free) {
            return Ok(Self {
                cluster: founder.cluster.clone(),
                term: 0,
                holder: founder.holder.clone(),
                sequence: 0,
                stamp,
            });
        }
        Err(PhysicalError::Refused {
            reason: "cluster already has state".to_owned(),
        })
    }

    /// Takes the storage from its cluster, whose nodes are said to be gone.
    /// Those that are not can write no more.
    #[must_use]
    pub fn disowned(present: Option<&Self>, stamp: String) -> Self {
        Self {
            term: present.map_or(0, |fence| fence.term) + 1,
            stamp,
            ..Self::default()
        }
    }
}

fn belongs_to_another(present: &Fence, claimant: &Claimant) -> PhysicalError {
    let reason = if claimant.cluster.is_empty() {
        "the storage belongs to a raft cluster: configure ha_storage \"raft\" on this server too"
    } else if present.cluster.is_empty() {
        "the storage was taken over by a server without ha_storage \"raft\": stop that server, \
         empty every node's raft directory and force a bootstrap"
    } else {
        "the storage belongs to another raft cluster: empty this node's raft directory and let it \
         join that one, or force a bootstrap if that cluster is lost"
    };
    PhysicalError::Refused {
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fence(cluster: &str, term: u64, holder: &str) -> Fence {
        Fence {
            cluster: cluster.into(),
            term,
            holder: holder.into(),
            sequence: 7,
            stamp: "s".into(),
        }
    }

    fn claimant(cluster: &str, term: u64, holder: &str) -> Claimant {
        Claimant {
            cluster: cluster.into(),
            term,
            holder: holder.into(),
        }
    }

    #[test]
    fn claim_needs_a_later_term_of_the_same_cluster() {
        for (present, term, holder, allowed) in [
            (None, 5, "n1", true),
            (Some(fence("c", 4, "n2")), 5, "n1", true),
            // Its own: an answer was lost, or the connection.
            (Some(fence("c", 5, "n1")), 5, "n1", true),
            // Two leaders of one term: raft has none, and here neither.
            (Some(fence("c", 5, "n2")), 5, "n1", false),
            (Some(fence("c", 6, "n2")), 5, "n1", false),
            // The same node led later, and this is its former self.
            (Some(fence("c", 6, "n1")), 5, "n1", false),
            (Some(fence("d", 1, "n1")), 5, "n1", false),
            (Some(fence("", 1, "n1")), 5, "n1", false),
        ] {
            let claimed =
                Fence::claimed(present.as_ref(), &claimant("c", term, holder), "t".into());
            assert_eq!(claimed.is_ok(), allowed, "{present:?}");
            if let Ok(claimed) = claimed {
                assert_eq!((claimed.term, claimed.holder.as_str()), (5, "n1"));
            }
        }
    }

    #[test]
    fn of_two_claimants_in_any_order_the_later_term_holds() {
        let older = claimant("c", 3, "n1");
        let newer = claimant("c", 4, "n2");
        for order in [[&older, &newer], [&newer, &older]] {
            let mut present = None;
            for claimant in order {
                if let Ok(next) = Fence::claimed(present.as_ref(), claimant, "t".into()) {
                    present = Some(next);
                }
            }
            assert_eq!(present.map(|fence| fence.term), Some(4));
        }
    }

    #[test]
    fn founding_spares_a_cluster_that_somebody_led() {
        let founder = claimant("new", 0, "n1");
        for (present, allowed) in [
            (None, true),
            (Some(fence("", 9, "")), true),
            (Some(fence("c", 0, "n2")), true),
            (Some(fence("c", 1, "n2")), false),
        ] {
            let founded = Fence::founded(present.as_ref(), &founder, "t".into());
            assert_eq!(founded.is_ok(), allowed, "{present:?}");
        }
        // Of two founders only the last can claim.
        let first = Fence::founded(None, &founder, "t".into()).unwrap();
        let other = claimant("other", 0, "n2");
        let second = Fence::founded(Some(&first), &other, "t".into()).unwrap();
        assert!(Fence::claimed(Some(&second), &claimant("new", 1, "n1"), "t".into()).is_err());
        assert!(Fence::claimed(Some(&second), &claimant("other", 1, "n2"), "t".into()).is_ok());
    }

    #[test]
    fn disowned_storage_is_lost_to_its_cluster_and_free_for_another() {
        let lost = fence("c", 8, "n1");
        let free = Fence::disowned(Some(&lost), "t".into());
        assert!(Fence::claimed(Some(&free), &claimant("c", 9, "n1"), "t".into()).is_err());
        assert!(Fence::founded(Some(&free), &claimant("d", 0, "n1"), "t".into()).is_ok());
    }

    #[test]
    fn policy_digest_survives_only_writes_known_to_change_no_policy() {
        let digest = |fence: &Fence| Fence::folder_digest(&fence.to_bytes(), POLICIES);
        let delete = |key| [Change { key, value: None }];
        let first = fence("c", 5, "n1").following("a1".into());
        let second = first.after(&delete("logical/a"), "a2".into());
        let third = second.after(&[], "a3".into());
        assert_eq!([&first, &second, &third].map(digest), [Some(0xa1); 3]);
        assert_ne!(second.stamp, third.stamp);
        let changed = third.after(&delete("sys/policy/a"), "a4".into());
        assert_eq!(digest(&changed), Some(0xa4));
        assert_eq!(digest(&third.following("a5".into())), Some(0xa5));
        assert_eq!(Fence::folder_digest(&third.to_bytes(), "logical/"), None);
        assert_eq!(Fence::folder_digest(b"", POLICIES), None);
    }

    #[test]
    fn epoch_lasts_through_steps_and_ends_with_a_seize() {
        let epoch = |fence: &Fence| Fence::epoch(&fence.to_bytes());
        let seize = |stamp: &str| Fence::claimed(None, &claimant("c", 5, "n1"), stamp.into());
        let policy = Change {
            key: "sys/policy/a",
            value: None,
        };
        let first = seize("a1").unwrap();
        let second = first.after(&[policy], "a2".into());
        let third = second.after(&[], "a3".into());
        assert_eq!([&second, &third].map(epoch), [epoch(&first); 2]);
        // The same leader in the same term, with the same sequence numbers.
        let again = seize("b1").unwrap().after(&[], "b2".into());
        assert_ne!(epoch(&again), epoch(&second));
        let older_version = |stamp: &str| epoch(&first.following(stamp.into()));
        assert_eq!(older_version("a2.a1"), epoch(&first));
        assert_ne!(older_version("b2.b1"), epoch(&first));
    }

    #[test]
    fn fence_is_read_as_written_and_nothing_else_is() {
        let written = fence("c", 5, "n1").following("t".into());
        assert_eq!((written.sequence, written.stamp.as_str()), (8, "t"));
        assert_eq!(Fence::parse(&written.to_bytes()).unwrap(), written);
        assert!(Fence::parse(b"{}").is_err());
        assert!(Fence::parse(b"\0\0").is_err());
    }
}
