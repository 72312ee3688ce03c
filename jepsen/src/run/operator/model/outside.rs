//! What a cluster owes to the world outside its log, and which losses a command has excused.
//!
//! Receipts travel with the data, so every copy must honour them. A database exists only once,
//! so a cluster answers for it only while no other cluster may act on it.

use std::collections::BTreeSet;

use super::{Cluster, Member, Model, Response, State, Stored};
use crate::run::operator::step::{Action, Step};

/// The static role that rotates every few seconds.
pub const AUTOMATIC_ROLE: &str = "database/static-roles/automatic";

/// Something that a client has received and keeps.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Receipt {
    /// The name under which a restore announces its loss.
    pub name: String,
    pub proof: Proof,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Proof {
    Ciphertext { text: String, plaintext: String },
    Revocation { serial: String },
    CrlNumber(u64),
}

impl Model {
    /// Whether this cluster, and no other, may act on its database now.
    pub fn is_sole_actor(&self, at: usize) -> bool {
        self.clusters[at].acts() && !self.relatives(at).any(Cluster::acts)
    }

    /// The other clusters that know this cluster's database.
    pub fn relatives(&self, at: usize) -> impl Iterator<Item = &Cluster> {
        let world = self.clusters[at].stored.data.world;
        let others = self
            .clusters
            .iter()
            .enumerate()
            .filter(move |it| it.0 != at);
        (others.map(|it| it.1)).filter(move |it| it.exists() && it.stored.data.world == world)
    }

    /// Notes that a cluster misses the changes that another makes to their database.
    pub fn note_actors(&mut self) {
        for at in 0..self.clusters.len() {
            if self.relatives(at).any(Cluster::acts) {
                self.clusters[at].excuses = None;
            }
        }
    }

    /// `former` is what the cluster stored before the action.
    pub(super) fn change_outside(&mut self, action: &Action, response: &Response, former: Stored) {
        let has = |word| action.has(word) && !self.lacks_drills;
        let (is_drill, preserves) = (has("drill"), has("preserve"));
        // After a lossless handover, the cluster owes all that its source owed.
        let source = match action.step {
            Step::Import => Some(action.other()),
            _ => self.source(action.cluster).filter(|_| response.is_lossless),
        };
        let inherited = source.map(|at| {
            let source = &mut self.clusters[at];
            (source.excuses.take(), source.stored.data.receipts.clone())
        });
        let cluster = &mut self.clusters[action.cluster];
        let data = &mut cluster.stored.data;
        data.receipts.extend(response.receipts.iter().cloned());
        if let Some((excuses, receipts)) = inherited {
            cluster.excuses = excuses;
            data.receipts.extend(receipts);
        }
        match action.step {
            Step::Restore | Step::ForceRestore if preserves => data.receipts = former.data.receipts,
            // Another cluster's snapshot, or one that the keys do not open, ends this cluster.
            Step::Restore | Step::ForceRestore
                if response.seals || data.world != former.data.world =>
            {
                cluster.excuses = None;
            }
            Step::Restore | Step::ForceRestore => {
                let unnamed = |it: &Receipt| !response.undone.contains(&it.name);
                (data.receipts).extend(former.data.receipts.into_iter().filter(unnamed));
                if let Some(excuses) = &mut cluster.excuses {
                    excuses.extend(response.undone.iter().cloned());
                    // It may rotate between the dry run and the restore.
                    excuses.insert(AUTOMATIC_ROLE.to_owned());
                }
            }
            Step::Init => cluster.confirm_database(),
            Step::Recover | Step::RestoreDatabase | Step::DrAdd | Step::DrRepoint => {
                cluster.excuses = None;
            }
            Step::EndDrill if cluster.has_drill_stanza => {
                cluster.has_drill_stanza = false;
                // A removed node would bring the setting back when it rejoins.
                for node in Vec::from_iter(cluster.nodes(State::Removed)) {
                    cluster.members[node] = Member::default();
                }
            }
            Step::EndDrill => cluster.stored.is_drill = false,
            _ => {}
        }
        match action.step {
            Step::CopyVolumes => cluster.has_drill_stanza = is_drill,
            _ => cluster.stored.is_drill |= is_drill,
        }
        // The active node of Raft storage stores the mode of its stanza.
        cluster.stored.is_drill |= cluster.has_drill_stanza && cluster.table.is_none();
    }
}

impl Cluster {
    pub fn is_drill(&self) -> bool {
        self.stored.is_drill || self.has_drill_stanza
    }

    /// Whether it must change nothing outside, although it may serve clients.
    pub fn is_passive(&self) -> bool {
        self.is_drill() || (self.stored.dr.is_superseded && !self.is_secondary())
    }

    /// Whether it may change its database and its destination now.
    pub fn acts(&self) -> bool {
        self.serves_clients() && !self.is_passive()
    }

    /// Whether the password or lease with this name may differ from the database.
    pub fn is_excused(&self, name: &str) -> bool {
        self.excuses.as_ref().is_none_or(|it| it.contains(name))
    }

    /// Notes that the cluster agrees with its database.
    pub fn confirm_database(&mut self) {
        self.excuses = Some(BTreeSet::new());
    }
}
