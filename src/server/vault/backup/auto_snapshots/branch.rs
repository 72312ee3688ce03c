//! Decides which files at the destinations are this cluster's to delete.
//!
//! A copy of a cluster has the original's records, and so would its retention. A cluster that may
//! be a copy therefore begins a new *branch*, and leaves alone what was written before it.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::CONFIGS;
use super::continuous::microseconds;
use crate::clock;
use crate::vault::backup::auto_snapshots::Schedules;
use crate::vault::storage::outside::BRANCH;
use crate::vault::storage::{Committed, Session};
use crate::vault::{Result, VaultError, internal, random_hex};

/// How long a new leader waits for a majority of the voters to describe their volumes.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Branch {
    /// The Raft cluster id in hexadecimal, and after the first branch a random suffix.
    pub(super) id: String,
    /// Names its streams. It is random even in the first branch, whose id a copy may share.
    label: String,
    /// When this branch began, in microseconds since 1970.
    pub(super) since: u64,
    /// How many restores the cluster has had. Each may take a schedule's record back.
    pub(super) restores: u64,
    /// The volume of each voter; empty if unknown.
    volumes: BTreeMap<String, String>,
}

impl Branch {
    /// As the names of its streams have it.
    pub(super) fn short_id(&self) -> &str {
        &self.label
    }

    fn encoded(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("plain fields always encode")
    }

    /// Whether most of the recorded voters are gone or on other volumes. Ordinary changes of the
    /// membership affect one at a time, and the leader records each.
    fn is_replaced_by(&self, volumes: &BTreeMap<String, String>) -> bool {
        let is_lost = |(id, known): &(&String, &String)| {
            (volumes.get(*id))
                .is_none_or(|now| !known.is_empty() && !now.is_empty() && now != *known)
        };
        self.volumes.len() < 2 * self.volumes.iter().filter(is_lost).count()
    }

    /// A copy that is older than the first schedule records the same first branch as its original.
    /// The schedules of a later branch may still name that one.
    fn is_twin_of(&self, other: &Self) -> bool {
        other.id.starts_with(&self.id) && !other.label.is_empty() && self.label != other.label
    }

    fn begin_next(&mut self, since: SystemTime, reason: &str) {
        let cluster = self.id.split('-').next().unwrap_or_default();
        self.label = random_hex();
        (self.id, self.since) = (format!("{cluster}-{}", self.label), microseconds(since));
        tracing::warn!("this cluster begins a new branch of backups, because {reason}");
    }
}

impl Schedules {
    pub(super) async fn branch(&self, session: &Session) -> Result<Branch> {
        let id = hex::encode(self.backend.cluster_id().unwrap_or_default());
        let stored = session.stored(BRANCH).await?;
        let stored = stored.and_then(|it| serde_json::from_slice::<Branch>(&it).ok());
        // A storage migration copies the entry into another Raft cluster.
        Ok(stored
            .filter(|it| it.id.starts_with(&id))
            .unwrap_or_else(|| Branch {
                id,
                since: microseconds(self.storage.active_since()),
                ..Branch::default()
            }))
    }

    /// Records the voters' volumes, and once in each term checks them first. It must succeed before
    /// the active node changes anything at a destination.
    pub(crate) async fn follow_branch(&self) -> Result<()> {
        let mut checked_term = self.branch_term.lock().await;
        let term = self.backend.leadership().borrow().term;
        if self.storage.log().is_err() {
            return Ok(());
        }
        let session = self.storage.local_session().await?;
        if session.stored(BRANCH).await?.is_none() && session.reader.list(CONFIGS).await?.is_empty()
        {
            return Ok(());
        }
        let (mut branch, hosts) = (self.branch(&session).await?, self.storage.hosts());
        let (_, servers) = self.backend.servers();
        let volume_of = |id: &String| hosts.get(id).map(|it| it.volume.clone());
        let members = servers.iter().map(|it| {
            (
                it.node_id.clone(),
                volume_of(&it.node_id).unwrap_or_default(),
            )
        });
        let (members, before) = (BTreeMap::from_iter(members), branch.clone());
        let voters = Vec::from_iter(servers.iter().filter(|it| it.voter).map(|it| &it.node_id));
        if *checked_term != Some(term) {
            let heard = voters.iter().filter(|id| hosts.contains_key(**id)).count();
            let since = self.storage.active_since();
            let is_waiting = clock::now()
                .duration_since(since)
                .is_ok_and(|it| it < GOSSIP_TIMEOUT);
            if 2 * heard <= voters.len() && is_waiting {
                return Err(VaultError::NoActiveNode);
            } else if branch.is_replaced_by(&members) {
                branch.begin_next(
                    since,
                    "most of its voters were copied, moved or dropped at once",
                );
                branch.volumes.clear();
            }
        }
        if branch.label.is_empty() {
            branch.label = random_hex();
        }
        let known = |id: &String| {
            volume_of(id)
                .or(branch.volumes.get(id).cloned())
                .unwrap_or_default()
        };
        branch.volumes = voters
            .into_iter()
            .map(|id| (id.clone(), known(id)))
            .collect();
        if branch != before {
            self.put_branch(&session, &branch).await?;
        }
        *checked_term = Some(term);
        Ok(())
    }

    /// Begins a branch because of what the destination shows.
    pub(super) async fn branch_off(&self, reason: &str) -> Result<()> {
        let (_turn, session) = (self.branch_term.lock().await, self.storage.session().await?);
        let mut branch = self.branch(&session).await?;
        branch.begin_next(clock::now(), reason);
        self.put_branch(&session, &branch).await
    }

    /// The entry that a restore leaves. `archived` is the snapshot's own entry, and `inherits`
    /// says whether the snapshot has another cluster's schedules.
    pub(in crate::vault::backup) async fn branch_after_restore(
        &self,
        session: &Session,
        archived: &[u8],
        inherits: bool,
    ) -> Result<Option<(String, Vec<u8>)>> {
        let mut branch = self.branch(session).await?;
        branch.restores += 1;
        let is_twin = serde_json::from_slice(archived).is_ok_and(|it| branch.is_twin_of(&it));
        if is_twin {
            branch.begin_next(
                clock::now(),
                "the snapshot is from its copy or its original",
            );
        } else if inherits {
            branch.since = microseconds(clock::now());
        }
        let is_needed = is_twin || inherits || session.stored(BRANCH).await?.is_some();
        Ok(is_needed.then(|| (BRANCH.to_owned(), branch.encoded())))
    }

    async fn put_branch(&self, session: &Session, branch: &Branch) -> Result<()> {
        // A restore carries over the entry that it read when it began.
        self.storage.refuse_during_restore()?;
        let mut batch = session.batch();
        batch.expect(BRANCH, session.stored(BRANCH).await?.as_deref());
        batch.put_plain(BRANCH, branch.encoded());
        batch.begin_removal();
        match self.storage.commit(batch).await? {
            Committed::Applied => Ok(()),
            Committed::Conflict => internal("the branch of backups changed meanwhile"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twin_has_the_same_branch_or_a_later_one_under_another_label() {
        let branch = |(id, label): (&str, &str)| Branch {
            id: id.to_owned(),
            label: label.to_owned(),
            ..Branch::default()
        };
        for (own, archived, is_twin) in [
            (("c", "1"), ("c", "1"), false),
            (("c", ""), ("c", "1"), true),
            (("c", "2"), ("c", "1"), true),
            (("c", "2"), ("c-3", "3"), true),
            (("c-3", "3"), ("c", "1"), false),
            (("c-3", "3"), ("c-3", "3"), false),
            (("c", "1"), ("d", "2"), false),
        ] {
            let found = branch(own).is_twin_of(&branch(archived));
            assert_eq!(found, is_twin, "{own:?} restores {archived:?}");
        }
    }

    #[test]
    fn only_the_loss_of_most_voters_makes_a_copy() {
        let volumes = |text: &str| {
            let pairs = text.split(' ').filter_map(|it| it.split_once('='));
            BTreeMap::from_iter(pairs.map(|(id, volume)| (id.to_owned(), volume.to_owned())))
        };
        for (recorded, now, is_copy) in [
            ("a=1", "a=1", false),
            ("a=1", "a=2", true),
            ("a=1 b=2 c=3", "a=1 b=9 c=", false),
            ("a=1 b=2 c=3", "a=8 b=9 c=", true),
            ("a=1 b=2 c=3", "a=1", true),
            ("a=1 b=2 c=3", "a=1 b=2", false),
            ("a=1 b=2", "b=2", false),
            ("a=1 b= c=", "a= b=2 c=3", false),
            ("", "a=1", false),
        ] {
            let branch = Branch {
                volumes: volumes(recorded),
                ..Branch::default()
            };
            assert_eq!(
                branch.is_replaced_by(&volumes(now)),
                is_copy,
                "{recorded} to {now}"
            );
        }
    }
}
