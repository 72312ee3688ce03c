//! What an accepted step changes, according to the runbooks.

use std::collections::BTreeSet;

use super::{
    Cluster, Data, Link, Member, Model, NO_SHARES, Receipt, Replication, Revocation, Role, Seal,
    State, Stored,
};
use crate::run::operator::step::{Action, CLUSTERS, Step};
use crate::run::operator::violation::{Invariant, Violation};

/// Where `mount` puts its engine, and where it moves it.
pub const MOUNTS: [&str; 2] = ["extra", "moved"];

/// What the server said about a step that it accepted.
#[derive(Clone, Default)]
pub struct Response {
    /// A restore seals the nodes.
    pub seals: bool,
    /// A promotion lost no write.
    pub is_lossless: bool,
    /// The names that a restore's dry run listed under `external`.
    pub undone: BTreeSet<String>,
    /// What the client received.
    pub receipts: Vec<Receipt>,
}

impl Model {
    /// Applies an action that [`Model::allows`] and that the server accepted.
    pub fn apply(&mut self, action: &Action, response: &Response) -> Result<(), Violation> {
        let former = self.clusters[action.cluster].stored.clone();
        self.change_storage(action, response);
        self.change_outside(action, response, former);
        self.change_keys(action);
        self.change_members(action);
        self.change_replication(action);
        match action.step {
            Step::DrPromote | Step::DrForcePromote => self.promote(action, response),
            _ => Ok(()),
        }
    }

    fn change_storage(&mut self, action: &Action, response: &Response) {
        let (at, now) = (action.cluster, self.now);
        let slot = action.snapshot().unwrap_or(0);
        let snapshot = self.snapshots[slot].clone().unwrap_or_default();
        let source = self.clusters[action.other()].stored.clone();
        let cluster = &mut self.clusters[at];
        match action.step {
            Step::Schedule if !action.has("tight") => {
                (self.points[at], cluster.owns_point) = (Some(cluster.stored.clone()), true);
            }
            Step::SavePoint => self.snapshots[slot].clone_from(&self.points[at]),
            Step::Import => {
                cluster.restore(source, true, true);
                cluster.owns_point = false;
                self.clusters[action.other()].members = Default::default();
                self.links_to(at).for_each(|link| link.may_discard = true);
                self.forget_revocations(at);
            }
            Step::Init => *cluster = Cluster::initialized(action, now),
            Step::Save => self.snapshots[slot] = Some(cluster.stored.clone()),
            Step::Restore | Step::ForceRestore => {
                cluster.restore(snapshot, action.step == Step::ForceRestore, response.seals);
                self.links_to(at).for_each(|link| link.may_discard = true);
            }
            Step::Rebuild => {
                *cluster = Cluster::default();
                (cluster.stored.seal, cluster.stored.data) = (snapshot.seal, snapshot.data);
                cluster.members[0] = Member::up();
            }
            Step::CopyVolumes => {
                *cluster = Cluster::default();
                (cluster.stored, cluster.members[0]) = (source, Member::up());
                // The secondaries know only the original's addresses.
                (cluster.stored.dr.line, cluster.stored.dr.secondaries) = (now, [None; 3]);
            }
            Step::BackUpDatabase => cluster.database_backup = Some(cluster.stored.clone()),
            Step::RestoreDatabase => {
                cluster.stored = cluster.database_backup.clone().unwrap_or_default();
            }
            Step::MigrateStorage => {
                cluster.table = cluster.table.is_none().then_some(now);
                cluster.stored.dr.upstream = None;
                cluster.stored.dr.secondaries = [None; 3];
                cluster.start_over();
            }
            Step::TakeOver => cluster.start_over(),
            Step::FillDisk => cluster.is_disk_full = true,
            Step::FreeDisk => cluster.is_disk_full = false,
            Step::SwitchVersion => cluster.is_mixed = true,
            Step::Mount => {
                let position = ["enable", "move"].iter().position(|it| action.has(it));
                cluster.stored.data.mount = Some(position.map(|it| MOUNTS[it]));
            }
            _ => {}
        }
        let replaces_keys = [
            Step::Restore,
            Step::ForceRestore,
            Step::DrAdd,
            Step::DrRepoint,
        ];
        if action.step.creates() {
            self.clusters[at].incarnation = now;
        }
        if action.step.creates() || replaces_keys.contains(&action.step) {
            self.forget_revocations(at);
        }
    }

    fn change_keys(&mut self, action: &Action) {
        let cluster = &mut self.clusters[action.cluster];
        let Stored { seal, data, dr, .. } = &mut cluster.stored;
        let revocations = dr.revocations.iter_mut().flatten();
        match action.step {
            Step::Rekey => {
                data.use_shares(self.now);
                revocations.for_each(|it| it.has_rekeyed = true);
                cluster
                    .absentees()
                    .for_each(|it| it.missed_key_changes += 1);
            }
            Step::RotateKey => revocations.for_each(|it| it.has_rotated = true),
            Step::RotateWrappingKey if !seal.uses_service() => seal.version += 1,
            Step::MigrateSeal | Step::LoseSealKey => {
                let new = Seal::new(action.words[0], self.now);
                data.has_emergency_unseal =
                    data.has_emergency_unseal.filter(|_| new.kind.is_some());
                let former = std::mem::replace(seal, new);
                cluster.former_seal = (action.step == Step::MigrateSeal).then_some(former);
            }
            Step::ConfigureEmergency => data.has_emergency_unseal = Some(action.has("enable")),
            Step::KeyServiceDown => cluster.is_key_service_down = true,
            Step::KeyServiceUp => {
                cluster.is_key_service_down = false;
                for node in Vec::from_iter(cluster.nodes(State::Waiting)) {
                    cluster.members[node].state = State::Up;
                }
            }
            Step::RevokeRoot => drop(data.revoked_roots.insert(self.now)),
            Step::ChangeAccess => match action.words[0] {
                word @ ("grant" | "withdraw") => data.is_granted = Some(word == "grant"),
                word => data.is_enabled = Some(word == "enable"),
            },
            _ => {}
        }
    }

    fn change_members(&mut self, action: &Action) {
        let (cluster, node) = (&mut self.clusters[action.cluster], action.node());
        match action.step {
            Step::Kill if action.has("all") => {
                let nodes = Vec::from_iter(cluster.nodes(State::Up));
                nodes.into_iter().for_each(|node| cluster.restart(node));
            }
            Step::Kill | Step::Start => cluster.restart(node),
            Step::Stop => cluster.leave(node, State::Stopped),
            Step::Remove if cluster.members[node].state == State::Up => {
                cluster.leave(node, State::Removed);
            }
            Step::Remove => cluster.members[node] = Member::default(),
            Step::Join | Step::Rejoin | Step::Replace => {
                let is_non_voter = action.has("non-voter");
                cluster.members[node] = Member {
                    is_non_voter,
                    ..Member::up()
                };
            }
            Step::Recover => self.recover(action.cluster, node),
            Step::Lose => cluster.members = Default::default(),
            _ => {}
        }
    }

    fn change_replication(&mut self, action: &Action) {
        let (at, other, now) = (action.cluster, action.other(), self.now);
        let line = self.clusters[other].stored.dr.line;
        let dr = &mut self.clusters[at].stored.dr;
        match action.step {
            Step::DrEnable => (dr.role, dr.line, dr.promotions) = (Role::Primary, now, vec![now]),
            Step::DrAdd | Step::DrRepoint => {
                (dr.role, dr.secondaries) = (Role::Secondary, [None; 3]);
                dr.upstream = Some(Link {
                    primary: other,
                    registration: now,
                    may_discard: true,
                    // After a failover, another secondary may be ahead of the promoted one.
                    may_halt: dr
                        .upstream
                        .is_some_and(|link| link.may_halt || dr.line != line),
                });
                self.clusters[other].stored.dr.secondaries[at] = Some(now);
            }
            Step::DrDemote => dr.role = Role::Secondary,
            Step::DrRevoke => {
                dr.secondaries[other] = None;
                let upstream = self.clusters[other].stored.dr.upstream;
                if upstream.is_some_and(|link| link.primary == at) {
                    self.clusters[at].stored.dr.revocations[other] = Some(Revocation::default());
                }
            }
            Step::DrReindex => {
                if let Some(link) = &mut dr.upstream {
                    link.may_discard = true;
                    link.may_halt &= action.kills;
                }
            }
            Step::DrDisable => *dr = Replication::default(),
            _ => {}
        }
    }

    fn promote(&mut self, action: &Action, response: &Response) -> Result<(), Violation> {
        let (at, is_forced) = (action.cluster, action.step == Step::DrForcePromote);
        let line = self.clusters[at].stored.dr.line;
        for (other, name) in CLUSTERS.iter().enumerate() {
            let cluster = &self.clusters[other];
            let dr = &cluster.stored.dr;
            let is_rival = dr.role == Role::Primary && dr.line == line;
            if is_rival && cluster.exists() && !is_forced {
                let detail = format!("{name} is a primary too");
                let claim = "an unforced promotion makes a second primary";
                return Err(Invariant::OnePrimary.broken(claim, detail));
            }
            if response.is_lossless && (is_rival || self.source(at) == Some(other)) {
                let writes = cluster.stored.data.writes.clone();
                self.clusters[at].promised.extend(writes);
            }
        }
        if let Some(source) = self.source(at) {
            self.clusters[source].stored.dr.has_successor = true;
        }
        let dr = &mut self.clusters[at].stored.dr;
        (dr.role, dr.upstream, dr.has_successor) = (Role::Primary, None, false);
        dr.promotions.push(self.now);
        if is_forced {
            dr.line = self.now;
        }
        Ok(())
    }

    /// Continues from one survivor's disk, which may be out of date.
    fn recover(&mut self, at: usize, node: usize) {
        let cluster = &mut self.clusters[at];
        let survivor = std::mem::take(&mut cluster.members[node]);
        cluster.members = Default::default();
        cluster.members[node] = Member::up();
        cluster.members[node].shares = survivor.shares;
        if let Some(past) = survivor.past.filter(|_| cluster.table.is_none()) {
            cluster.stored = past;
            cluster.stored.dr.line = self.now;
            if let Some(link) = &mut cluster.stored.dr.upstream {
                (link.may_discard, link.may_halt) = (true, true);
            }
            self.forget_revocations(at);
        }
        self.links_to(at).for_each(|link| link.may_halt = true);
    }

    fn links_to(&mut self, primary: usize) -> impl Iterator<Item = &mut Link> {
        let clusters = self.clusters.iter_mut();
        let links = clusters.filter_map(|it| it.stored.dr.upstream.as_mut());
        links.filter(move |link| link.primary == primary)
    }

    /// A cluster that takes its keys from elsewhere may share them with any other again.
    fn forget_revocations(&mut self, at: usize) {
        self.clusters[at].stored.dr.revocations = [None; 3];
        for cluster in &mut self.clusters {
            cluster.stored.dr.revocations[at] = None;
        }
    }
}

impl Cluster {
    fn initialized(action: &Action, now: super::Id) -> Self {
        let mut cluster = Self::default();
        let size = 1
            + 2 * usize::from(action.has("three-nodes"))
            + 4 * usize::from(action.has("five-nodes"));
        cluster.is_mixed = action.has("mixed");
        cluster.members[..size].fill(Member::up());
        cluster.table = action.has("postgresql").then_some(now);
        cluster.stored.seal = Seal::new(action.words[0], now);
        cluster.stored.data = Data {
            origin: Some(now),
            world: now,
            shares: vec![if action.has("shares") && !action.has("self-init") {
                now
            } else {
                NO_SHARES
            }],
            mount: Some(None),
            is_granted: Some(false),
            is_enabled: Some(true),
            has_emergency_unseal: Some(false),
            ..Data::default()
        };
        cluster
    }

    fn restore(&mut self, snapshot: Stored, is_forced: bool, seals: bool) {
        let has_other_seal = snapshot.seal != self.stored.seal;
        if seals || has_other_seal {
            for member in self.absentees() {
                member.missed_restore = true;
                member.missed_key_changes += 1;
            }
        }
        if seals {
            self.stored.seal = snapshot.seal;
        }
        let former = std::mem::replace(&mut self.stored.data, snapshot.data);
        let data = &mut self.stored.data;
        // The cluster keeps its own setting, unless the snapshot is another cluster's.
        let is_alike = data.has_emergency_unseal == former.has_emergency_unseal;
        data.has_emergency_unseal
            .take_if(|_| !is_alike || has_other_seal);
        // What a cluster held before it became a secondary counts as another cluster's.
        let is_own = data.origin.is_some() && data.origin == former.origin;
        let keeps_shares = is_own || self.stored.dr.role == Role::Primary;
        let are_retired = (data.shares.iter()).all(|id| former.retired_shares.contains(id));
        if keeps_shares && are_retired && !is_forced && former.has_shares() {
            // Only `-force` may take away the keys that the operator was last given.
            (data.shares, data.retired_shares) = (former.shares, former.retired_shares);
        } else if !seals {
            data.allow_shares(&former.shares);
        } else {
            data.retire(&former.shares);
        }
        if seals {
            for node in Vec::from_iter(self.nodes(State::Up)) {
                self.restart(node);
            }
        }
    }

    /// Continues with the same data on one new node.
    fn start_over(&mut self) {
        self.members = Default::default();
        self.members[0] = Member::up();
        self.database_backup = None;
    }

    fn restart(&mut self, node: usize) {
        match self.lacks_key_service() {
            true => self.leave(node, State::Waiting),
            false => self.members[node].state = State::Up,
        }
    }

    fn leave(&mut self, node: usize, state: State) {
        let member = &mut self.members[node];
        member.state = state;
        member.past.get_or_insert_with(|| self.stored.clone());
    }

    fn absentees(&mut self) -> impl Iterator<Item = &mut Member> {
        self.members.iter_mut().filter(|it| it.past.is_some())
    }
}
