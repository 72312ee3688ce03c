//! What the operator knows about the clusters. The model does no I/O.
//!
//! [`rules`] says when the runbooks allow a step, and [`effects`] what an accepted step
//! changes. [`outside`] says what a cluster owes to the world outside its log.
//! Where the runbooks leave an outcome open, the model keeps every possibility.

mod effects;
mod outside;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use super::step::{Action, Step};
use super::violation::{Invariant, Violation};
pub use effects::{MOUNTS, Response};
pub use outside::{AUTOMATIC_ROLE, Proof, Receipt};

/// Names keys, tokens, tables and links by the number of the step that created them.
pub type Id = u32;
/// In place of a set of key shares: the cluster has zero recovery shares.
pub const NO_SHARES: Id = 0;

/// Up to three clusters, and the snapshots that the operator has saved.
#[derive(Clone, Default)]
pub struct Model {
    /// The number of the current step.
    pub now: Id,
    pub clusters: [Cluster; 3],
    pub snapshots: [Option<Stored>; 2],
    /// What each cluster held when its continuous schedule was last written.
    pub points: [Option<Stored>; 3],
    pub lacks_volumes: bool,
    pub lacks_postgresql: bool,
    pub lacks_clocks: bool,
    /// The servers run in real time.
    pub lacks_scheduler: bool,
    pub lacks_old_server: bool,
    /// The server predates drill mode, `-preserve-external` and branches.
    pub lacks_drills: bool,
}

#[derive(Clone, Default)]
pub struct Cluster {
    /// The step that created it.
    pub incarnation: Id,
    pub stored: Stored,
    pub members: [Member; 5],
    /// Its table in HA-only mode.
    pub table: Option<Id>,
    pub database_backup: Option<Stored>,
    /// The seal that it is migrating from.
    pub former_seal: Option<Seal>,
    pub is_key_service_down: bool,
    pub is_disk_full: bool,
    /// Writes that it has just claimed to hold, by reporting a lossless promotion.
    pub promised: BTreeSet<u64>,
    pub has_drill_stanza: bool,
    /// Some of its nodes have run release 0.3.0.
    pub is_mixed: bool,
    /// Its point belongs to its own history.
    owns_point: bool,
    /// The passwords and leases that a restore has named since the last check. `None` if the
    /// cluster may have missed any change to its database.
    excuses: Option<BTreeSet<String>>,
}

#[derive(Clone, Default)]
pub struct Member {
    pub state: State,
    pub is_non_voter: bool,
    /// The key shares that were valid when it was last up to date.
    pub shares: Vec<Id>,
    /// While it is away: what its disk holds.
    pub past: Option<Stored>,
    /// Rekeys and restores under other keys that it has missed.
    missed_key_changes: u8,
    missed_restore: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    #[default]
    Absent,
    Up,
    Stopped,
    /// It has restarted and is waiting for the key service.
    Waiting,
    /// It is still running, but is no longer a member.
    Removed,
}

/// What a cluster's storage holds.
#[derive(Clone, Default)]
pub struct Stored {
    pub seal: Seal,
    pub data: Data,
    pub dr: Replication,
    /// A restore or a stanza has put it in drill mode.
    pub is_drill: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Seal {
    /// The type of its stanza; `None` for Shamir.
    pub kind: Option<&'static str>,
    pub key: Id,
    /// How often a static key has been rotated.
    pub version: u32,
}

/// What snapshots and replication carry from one cluster to another.
#[derive(Clone, Default)]
pub struct Data {
    /// The `init` that created its keyring, if that is known.
    origin: Option<Id>,
    /// Acknowledged writes that it certainly holds.
    pub writes: BTreeSet<u64>,
    /// The `init` that created its transit key, its CA and its database accounts.
    pub world: Id,
    /// What clients hold, and it must honour.
    pub receipts: BTreeSet<Receipt>,
    /// One of these sets of key shares is valid.
    pub shares: Vec<Id>,
    /// Sets that were replaced, the latest last.
    pub retired_shares: Vec<Id>,
    pub revoked_roots: BTreeSet<Id>,
    /// Whether the test entity has its policy, if that is known.
    pub is_granted: Option<bool>,
    /// Whether the test entity is enabled, if that is known.
    pub is_enabled: Option<bool>,
    /// Whether emergency unseal is enabled, if that is known.
    pub has_emergency_unseal: Option<bool>,
    /// The path of the engine that `mount` changes, if that is known.
    pub mount: Option<Option<&'static str>>,
}

#[derive(Clone, Default)]
pub struct Replication {
    pub role: Role,
    /// Clusters share a line until a forced step splits them. A line has one primary.
    line: Id,
    promotions: Vec<Id>,
    /// One of its secondaries was promoted. That stops the others once it is demoted.
    has_successor: bool,
    /// It is a primary, and reports that a secondary has taken over.
    pub is_superseded: bool,
    pub upstream: Option<Link>,
    /// The registration of each cluster that may replicate from this one.
    pub secondaries: [Option<Id>; 3],
    pub revocations: [Option<Revocation>; 3],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    #[default]
    Disabled,
    Primary,
    Secondary,
}

#[derive(Clone, Copy)]
pub struct Link {
    pub primary: usize,
    registration: Id,
    /// A command that discards data has not reached the secondary yet.
    may_discard: bool,
    /// The primary may have lost writes, so the secondary may stop until a reindex.
    may_halt: bool,
}

/// What a primary has replaced since it revoked a secondary.
#[derive(Clone, Copy, Default)]
pub struct Revocation {
    pub has_rekeyed: bool,
    pub has_rotated: bool,
}

impl Model {
    /// The cluster that a secondary follows and is registered with.
    pub fn source(&self, secondary: usize) -> Option<usize> {
        let cluster = &self.clusters[secondary];
        let link = cluster.stored.dr.upstream.filter(|_| cluster.exists())?;
        let primary = &self.clusters[link.primary];
        let is_registered = primary.stored.dr.secondaries[secondary] == Some(link.registration);
        (is_registered && primary.exists()).then_some(link.primary)
    }

    /// Whether a secondary with a reachable source has no excuse to fall behind.
    pub fn must_stream(&self, secondary: usize) -> bool {
        let cluster = &self.clusters[secondary];
        cluster.stored.dr.upstream.is_some_and(|link| {
            let (ours, theirs) = (&cluster.stored, &self.clusters[link.primary].stored);
            let is_impaired = cluster.is_disk_full || cluster.lacks_key_service();
            let is_superseded = theirs.dr.has_successor && theirs.dr.role == Role::Secondary;
            !(is_impaired || link.may_halt || is_superseded)
                && theirs.dr.promotions.starts_with(&ours.dr.promotions)
                && (ours.seal.kind.is_some() || theirs.data.has_shares())
        })
    }

    /// Whether a primary is about to hear from a secondary that has taken over from it.
    pub fn expects_successor(&self, primary: usize) -> bool {
        let (cluster, ours) = (&self.clusters[primary], &self.clusters[primary].stored.dr);
        let announces = |(other, registration): (&Cluster, Option<Id>)| {
            let theirs = &other.stored.dr;
            let earlier = theirs.promotions.split_last().map(|(_, earlier)| earlier);
            let is_next = theirs.role == Role::Primary && earlier == Some(&ours.promotions[..]);
            is_next && registration.is_some() && other.serves_clients() && !other.is_drill()
        };
        ours.has_successor
            && !cluster.is_disk_full
            && self.clusters.iter().zip(ours.secondaries).any(announces)
    }

    /// An operator who is told that a rekey is complete destroys the old shares.
    pub fn discard_shares(&mut self, action: &Action) {
        let cluster = &mut self.clusters[action.cluster];
        for member in cluster.members.iter_mut().filter(|it| it.past.is_none()) {
            if action.step == Step::Rekey {
                member.shares.clone_from(&cluster.stored.data.shares);
            }
        }
    }

    /// Notes that a secondary may receive its source's data at any moment.
    pub fn expect_replication(&mut self, secondary: usize) {
        let Some(primary) = self.source(secondary) else {
            return;
        };
        let theirs = self.clusters[primary].stored.data.clone();
        let Stored { data, dr, .. } = &mut self.clusters[secondary].stored;
        data.allow_shares(&theirs.shares);
        data.origin.take_if(|it| Some(*it) != theirs.origin);
        data.is_granted.take_if(|it| Some(*it) != theirs.is_granted);
        data.is_enabled.take_if(|it| Some(*it) != theirs.is_enabled);
        (data.has_emergency_unseal).take_if(|it| Some(*it) != theirs.has_emergency_unseal);
        data.mount.take_if(|it| Some(*it) != theirs.mount);
        data.revoked_roots = &data.revoked_roots & &theirs.revoked_roots;
        if dr.upstream.is_some_and(|link| link.may_discard) {
            data.writes = &data.writes & &theirs.writes;
            data.receipts = &data.receipts & &theirs.receipts;
        }
    }

    /// Notes that a secondary now holds exactly its source's data.
    pub fn caught_up(&mut self, secondary: usize, primary: usize) -> Result<(), Violation> {
        let theirs = self.clusters[primary].stored.clone();
        let Stored { data, dr, seal, .. } = &mut self.clusters[secondary].stored;
        let lost = data.writes.difference(&theirs.data.writes).count();
        if lost != 0 {
            let detail = format!("it held {lost} writes that its primary lacks");
            return Err(Invariant::Durability.broken("a secondary discards writes", detail));
        }
        let former = std::mem::replace(data, theirs.data);
        data.retire(&former.shares);
        // A Shamir secondary has no such setting, and may get an auto seal later.
        data.has_emergency_unseal.take_if(|_| seal.kind.is_none());
        (dr.line, dr.promotions) = (theirs.dr.line, theirs.dr.promotions);
        if let Some(link) = &mut dr.upstream {
            (link.may_discard, link.may_halt) = (false, false);
        }
        Ok(())
    }
}

impl Cluster {
    /// The nodes in one state.
    pub fn nodes(&self, state: State) -> impl Iterator<Item = usize> + '_ {
        (0..self.members.len()).filter(move |&node| self.members[node].state == state)
    }

    pub fn member_count(&self) -> usize {
        self.members.iter().filter(|it| it.is_member()).count()
    }

    pub fn exists(&self) -> bool {
        self.member_count() != 0
    }

    pub fn has_quorum(&self) -> bool {
        self.voter_count() < 2 * self.voters_up().count()
    }

    pub fn voter_count(&self) -> usize {
        self.members
            .iter()
            .filter(|it| it.is_member() && !it.is_non_voter)
            .count()
    }

    pub fn voters_up(&self) -> impl Iterator<Item = usize> + '_ {
        self.nodes(State::Up)
            .filter(|&node| !self.members[node].is_non_voter)
    }

    pub fn is_secondary(&self) -> bool {
        self.stored.dr.role == Role::Secondary
    }

    pub fn serves_clients(&self) -> bool {
        self.has_quorum() && !self.is_secondary()
    }

    pub fn lacks_key_service(&self) -> bool {
        self.is_key_service_down && self.stored.seal.uses_service()
    }

    /// Whether the runbooks say that this node must return with an empty data directory.
    pub fn must_wipe(&self, node: usize) -> bool {
        let (member, now) = (&self.members[node], &self.stored);
        let Some(past) = &member.past else {
            return false;
        };
        if member.state == State::Removed {
            let has_same_keys = past.seal == now.seal && past.data.shares == now.data.shares;
            return !(has_same_keys && now.data.has_shares());
        }
        let is_auto = past.seal.kind.or(now.seal.kind).is_some();
        member.missed_restore && (is_auto || 1 < member.missed_key_changes)
    }

    /// Whether the node was away while the seal or its key changed.
    fn has_old_seal(&self, node: usize) -> bool {
        let past = self.members[node].past.as_ref();
        past.is_some_and(|past| past.seal != self.stored.seal)
    }

    /// One of these sets of key shares must unseal the node. It may need its previous ones only
    /// if no peer can tell it about the current ones, or if it missed a restore.
    pub fn shares_for(&self, node: usize) -> Vec<Id> {
        let (member, mut shares) = (&self.members[node], self.stored.data.shares.clone());
        let has_peer = self
            .nodes(State::Up)
            .any(|it| self.members[it].past.is_none());
        if member.past.is_none() || !has_peer || member.missed_restore {
            shares.extend(&member.shares);
        }
        shares
    }

    /// Notes that every running member is up to date.
    pub fn confirm(&mut self) {
        for member in self.members.iter_mut().filter(|it| it.state == State::Up) {
            *member = Member {
                is_non_voter: member.is_non_voter,
                ..Member::up()
            };
            member.shares.clone_from(&self.stored.data.shares);
        }
        self.former_seal = None;
        self.promised.clear();
    }
}

impl Member {
    fn up() -> Self {
        Self {
            state: State::Up,
            ..Self::default()
        }
    }

    fn is_member(&self) -> bool {
        !matches!(self.state, State::Absent | State::Removed)
    }
}

impl Seal {
    fn new(word: &'static str, key: Id) -> Self {
        match word {
            "shamir" => Self::default(),
            _ => Self {
                kind: Some(word),
                key,
                version: 0,
            },
        }
    }

    pub fn uses_service(self) -> bool {
        self.kind.is_some_and(|kind| kind != "static")
    }
}

impl Data {
    /// Whether it certainly has unseal or recovery keys.
    pub fn has_shares(&self) -> bool {
        !self.shares.contains(&NO_SHARES)
    }

    /// Makes one set of key shares the only valid one.
    pub fn use_shares(&mut self, id: Id) {
        let former = std::mem::replace(&mut self.shares, vec![id]);
        self.retire(&former);
    }

    /// The latest set of key shares that must no longer work.
    pub fn last_retired(&self) -> Option<Id> {
        let mut retired = self.retired_shares.iter().copied();
        retired.rfind(|id| *id != NO_SHARES && !self.shares.contains(id))
    }

    /// Whether the test entity's token can read, if that is known.
    pub fn has_access(&self) -> Option<bool> {
        match (self.is_granted, self.is_enabled) {
            (Some(false), _) | (_, Some(false)) => Some(false),
            (granted, enabled) => granted.and(enabled),
        }
    }

    fn allow_shares(&mut self, ids: &[Id]) {
        self.shares.retain(|id| !ids.contains(id));
        self.shares.splice(..0, ids.iter().copied());
    }

    fn retire(&mut self, ids: &[Id]) {
        let retired = ids.iter().filter(|id| !self.shares.contains(id));
        self.retired_shares.extend(retired);
    }
}
