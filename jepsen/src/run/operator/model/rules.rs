//! When the runbooks allow a step. The server may still refuse an allowed step.

use super::{Model, Response, Role, State};
use crate::run::operator::fault::{Fault, Kind};
use crate::run::operator::step::{Action, Step};

/// A precondition that does not hold.
#[derive(Clone, Copy, Debug)]
pub struct Unmet {
    /// What the step needs.
    pub need: &'static str,
    /// A step and cluster that can provide it.
    pub setup: Option<(Step, usize)>,
}

/// A precondition on one cluster.
#[derive(Clone, Copy)]
enum Need {
    Cluster,
    NoCluster,
    Quorum,
    Peers,
    Raft,
    HaOnly,
    DatabaseBackup,
    Shares,
    AutoSeal,
    EmergencyUnseal,
    ServiceSeal,
    KeyService,
    Outage,
    Space,
    FullDisk,
    Clients,
    NoRole,
    Primary,
    Secondary,
    AnyRole,
    Drill,
    NoDrill,
    Acting,
    Archive,
}

/// What a step needs of its own cluster, in the order in which to provide it.
fn needs(step: Step) -> &'static [Need] {
    use Need::*;
    match step {
        Step::Init | Step::Rebuild | Step::CopyVolumes => &[NoCluster],
        Step::Kill | Step::Stop | Step::Start | Step::Lose => &[],
        Step::Save | Step::Restore | Step::ForceRestore => &[Raft, Clients, Quorum],
        Step::Schedule => &[Raft, Clients, Acting, KeyService, Space, Quorum],
        Step::SavePoint | Step::DisturbDestination => &[Archive],
        Step::Adopt => &[Archive, Raft, Clients, Acting, Space, Quorum],
        Step::EndDrill => &[Drill, KeyService, Space, Quorum],
        Step::DrillSnapshot => &[KeyService],
        Step::UseKeys | Step::UseDatabase => &[Clients, Space, Quorum],
        Step::JumpClock => &[Quorum],
        Step::Import => &[Raft, Clients, KeyService, Space, Quorum],
        Step::ConfigureEmergency => &[AutoSeal, Shares, Clients, Quorum],
        Step::LoseSealKey => &[
            AutoSeal,
            Shares,
            Clients,
            EmergencyUnseal,
            KeyService,
            Space,
            Quorum,
        ],
        Step::Prioritize => &[Peers, KeyService, Space, Quorum],
        Step::BackUpDatabase => &[HaOnly],
        Step::RestoreDatabase => &[DatabaseBackup, KeyService, Quorum],
        Step::MigrateStorage => &[NoDrill, KeyService, Space, Quorum],
        Step::Rekey | Step::RotateKey | Step::RotateRoot | Step::RotatePeerKey => {
            &[Clients, Quorum]
        }
        Step::ChangeAccess | Step::DrToken => &[Clients, Quorum],
        Step::RotateWrappingKey => &[AutoSeal, KeyService, Space, Quorum],
        Step::MigrateSeal => &[Shares, KeyService, Space, Quorum],
        Step::KeyServiceDown => &[ServiceSeal, KeyService],
        Step::KeyServiceUp => &[Outage],
        Step::RevokeRoot => &[Shares, Clients, Quorum],
        Step::Join | Step::Rejoin => &[KeyService, Space, Quorum],
        Step::Remove => &[Peers, Quorum],
        Step::Replace => &[Peers, KeyService, Space, Quorum],
        Step::Recover => &[Peers, KeyService],
        Step::TakeOver => &[HaOnly, KeyService],
        Step::FillDisk => &[Raft, Space, Quorum],
        Step::FreeDisk => &[FullDisk],
        Step::Mount | Step::Purge => &[Raft, Clients, Space, Quorum],
        Step::Restart | Step::SwitchVersion => &[KeyService, Space, Quorum],
        Step::Pass => &[],
        Step::Sicken | Step::Diverge => &[Raft, Clients, NoRole, KeyService, Space, Quorum],
        Step::DrEnable | Step::DrAdd => &[NoDrill, NoRole, Raft, Quorum],
        Step::DrDemote | Step::DrRevoke => &[NoDrill, Primary, Quorum],
        Step::DrPromote | Step::DrForcePromote | Step::DrRepoint | Step::DrReindex => {
            &[Secondary, Quorum]
        }
        Step::DrDisable => &[AnyRole, Quorum],
    }
}

impl Model {
    /// Fails with the first precondition of an action that does not hold.
    pub fn allows(&self, action: &Action) -> Result<(), Unmet> {
        let (step, at) = (action.step, action.cluster);
        if let Some(need) = self.lacks_for(step) {
            return forbid(true, need);
        }
        if !step.creates() && !action.has("offline") {
            self.require(at, Need::Cluster)?;
        }
        if let Some(snapshot) = action.snapshot().filter(|_| !step.saves()) {
            let is_saved = self.snapshots[snapshot].is_some();
            require(is_saved, "a snapshot", Step::Save, at)?;
        }
        for &need in needs(step) {
            self.require(at, need)?;
        }
        if action.kills {
            let cluster = &self.clusters[at];
            let is_lethal = cluster.lacks_key_service() || !cluster.has_quorum();
            forbid(is_lethal || !step.is_killable(), "an active node to kill")?;
        }
        let is_large = ["five-nodes", "4", "5"].iter().any(|it| action.has(it));
        forbid(
            self.lacks_scheduler && (is_large || !action.faults.is_empty()),
            "the scheduler",
        )?;
        let is_outage =
            step == Step::KeyServiceDown || self.clusters.iter().any(|it| it.lacks_key_service());
        forbid(
            is_outage && action.faults.iter().any(Fault::seals),
            "nodes that can unseal",
        )?;
        // A node that starts with a wrong clock must believe it.
        let jumps = action
            .faults
            .iter()
            .any(|it| it.kind() == Some(Kind::JumpClock));
        let restarts = action.kills || action.faults.iter().any(Fault::seals);
        let is_calm = step.is_killable()
            || matches!(
                step,
                Step::Mount | Step::Purge | Step::Save | Step::Pass | Step::Schedule
            );
        forbid(
            (jumps || step == Step::JumpClock) && restarts || jumps && !is_calm,
            "nodes that keep running",
        )?;
        // The leaps would end the operator's wait for the seal before it has happened.
        let leaps = step == Step::Pass && action.words[0].ends_with('d');
        let is_sealed = |it: &Fault| it.kind() == Some(Kind::Seal);
        forbid(
            leaps && action.faults.iter().any(is_sealed),
            "time without leaps",
        )?;
        let mut companions = action.faults.iter().filter_map(Fault::companion);
        forbid(
            companions.any(|it| !self.allows_beside(&action.alone(), it)),
            "steps that commute",
        )?;
        let cluster = &self.clusters[at];
        let is_plain =
            cluster.member_count() == 3 && cluster.voters_up().count() == 3 && !cluster.is_mixed;
        forbid(
            step.is_scenario() && !(is_plain && action.faults.is_empty()),
            "three voters and no fault",
        )?;
        self.allows_node(action)?;
        self.allows_arguments(action)
    }

    /// Whether a second operator may take `companion` at any moment of `action`.
    pub fn allows_beside(&self, action: &Action, companion: &Action) -> bool {
        let allows_after = |first: &Action, second: &Action| {
            let mut model = self.clone();
            model.now += 1;
            self.allows(first).is_ok()
                && model.apply(first, &Response::default()).is_ok()
                && model.allows(second).is_ok()
        };
        // The model could not tell which state such a step has seen.
        let copies = action.step.saves()
            || matches!(
                action.step,
                Step::Schedule | Step::CopyVolumes | Step::Import
            );
        let is_invisible = matches!(companion.step, Step::RotateKey | Step::RotatePeerKey);
        // Procedures of several commands rely on the keys and members that they began with.
        let is_apart = ![action.cluster, action.other()].contains(&companion.cluster)
            && self.source(action.cluster).is_none();
        let commutes = is_invisible || !copies && (is_apart || action.step.is_one_command());
        // A dry run cannot name what a client receives after it.
        let has = |step| [action.step, companion.step].contains(&step);
        let is_unnamed = has(Step::UseKeys) && (has(Step::Restore) || has(Step::ForceRestore));
        companion.step.is_one_command()
            && !is_unnamed
            && !has(Step::FillDisk)
            // A recovery may lose what the second operator does.
            && !has(Step::Recover)
            && (companion.step, companion.cluster) != (action.step, action.cluster)
            && commutes
            && allows_after(action, companion)
            && allows_after(companion, action)
    }

    /// What this machine lacks for a step.
    pub fn lacks_for(&self, step: Step) -> Option<&'static str> {
        match step {
            Step::FillDisk | Step::FreeDisk if self.lacks_volumes => Some("root, to mount volumes"),
            Step::BackUpDatabase
            | Step::RestoreDatabase
            | Step::TakeOver
            | Step::MigrateStorage
            | Step::UseDatabase
                if self.lacks_postgresql =>
            {
                Some("PostgreSQL")
            }
            Step::Mount
            | Step::Purge
            | Step::Restart
            | Step::Pass
            | Step::Sicken
            | Step::Diverge
                if self.lacks_scheduler =>
            {
                Some("the scheduler")
            }
            Step::SwitchVersion if self.lacks_old_server => Some("release 0.3.0"),
            Step::JumpClock if self.lacks_clocks => Some("a C compiler"),
            Step::EndDrill | Step::Adopt if self.lacks_drills => Some("a server with drill mode"),
            _ => None,
        }
    }

    fn require(&self, at: usize, need: Need) -> Result<(), Unmet> {
        let it = &self.clusters[at];
        let (seal, role) = (it.stored.seal, it.stored.dr.role);
        let revival = match it.nodes(State::Stopped).next() {
            Some(_) => Step::Start,
            None => Step::KeyServiceUp,
        };

        let (has_backup, is_down) = (it.database_backup.is_some(), it.is_key_service_down);
        let (holds, need, setup) = match need {
            Need::Cluster => (it.exists(), "a cluster", Step::Init),
            Need::NoCluster => (!it.exists(), "empty nodes", Step::Lose),
            Need::Quorum => (it.has_quorum(), "a quorum", revival),

            Need::Peers => (1 < it.member_count(), "two members", Step::Join),
            Need::Raft => (it.table.is_none(), "Raft storage", Step::MigrateStorage),
            Need::HaOnly => (it.table.is_some(), "HA-only mode", Step::MigrateStorage),
            Need::DatabaseBackup => (has_backup, "a database backup", Step::BackUpDatabase),
            Need::Shares => (it.stored.data.has_shares(), "key shares", Step::Rekey),
            Need::AutoSeal => (seal.kind.is_some(), "an auto seal", Step::MigrateSeal),
            Need::EmergencyUnseal => (
                it.stored.data.has_emergency_unseal != Some(false),
                "emergency unseal",
                Step::ConfigureEmergency,
            ),
            Need::ServiceSeal => (seal.uses_service(), "a key service", Step::MigrateSeal),
            Need::KeyService => (!is_down, "the key service up", Step::KeyServiceUp),
            Need::Outage => (is_down, "the key service down", Step::KeyServiceDown),
            Need::Space => (!it.is_disk_full, "free space", Step::FreeDisk),
            Need::FullDisk => (it.is_disk_full, "a full disk", Step::FillDisk),
            Need::Clients => (!it.is_secondary(), "no DR secondary", Step::DrForcePromote),
            Need::NoRole => (role == Role::Disabled, "no DR role", Step::DrDisable),
            Need::Primary if it.is_secondary() => (false, "a DR primary", Step::DrForcePromote),
            Need::Primary => (role == Role::Primary, "a DR primary", Step::DrEnable),
            Need::Secondary if role == Role::Primary => (false, "a DR secondary", Step::DrDemote),
            Need::Secondary => (it.is_secondary(), "a DR secondary", Step::DrAdd),
            Need::AnyRole => (role != Role::Disabled, "a DR role", Step::DrEnable),
            Need::Drill => (it.is_drill(), "drill mode", Step::ForceRestore),
            Need::Acting if !it.is_drill() => (!it.is_passive(), "no successor", Step::DrDisable),
            Need::NoDrill | Need::Acting => (!it.is_drill(), "no drill mode", Step::EndDrill),
            Need::Archive => (self.points[at].is_some(), "an archive", Step::Schedule),
        };
        require(holds, need, setup, at)
    }

    /// Requires a cluster that meets `needs` and has a quorum.
    fn require_all(&self, at: usize, needs: &[Need]) -> Result<(), Unmet> {
        let mut needs = [Need::Cluster].iter().chain(needs).chain(&[Need::Quorum]);
        needs.try_for_each(|&need| self.require(at, need))
    }

    fn allows_node(&self, action: &Action) -> Result<(), Unmet> {
        let (at, node) = (action.cluster, action.node());
        let cluster = &self.clusters[at];
        let member = &cluster.members[node];
        let is = |state| member.state == state;
        let voters = cluster.voter_count();
        let others_up = cluster.voters_up().filter(|&it| it != node).count();
        // The members that are left must be able to elect a leader without this node.
        let leaves_quorum = |members: usize| {
            let need = "a quorum without that node";
            let setup = match cluster.nodes(State::Stopped).next() {
                Some(_) => Step::Start,
                None => Step::Join,
            };
            require(members < 2 * others_up, need, setup, at)
        };
        match action.step {
            Step::Kill if action.has("all") => {
                forbid(cluster.nodes(State::Up).next().is_none(), "a node")
            }
            Step::Prioritize if member.is_non_voter => forbid(true, "a voter"),
            Step::Kill | Step::Stop | Step::Prioritize | Step::SwitchVersion => {
                require(is(State::Up), "a running node", Step::Start, at)
            }
            Step::Start if is(State::Stopped) && cluster.must_wipe(node) => {
                self.require(at, Need::KeyService)?;
                self.require(at, Need::Space)?;
                leaves_quorum(voters)
            }
            Step::Start if is(State::Stopped) && cluster.has_old_seal(node) => {
                self.require(at, Need::KeyService)?;
                let has_peer = cluster
                    .nodes(State::Up)
                    .any(|it| cluster.members[it].past.is_none());
                require(has_peer, "a member with the current seal", Step::Start, at)
            }
            Step::Start => require(is(State::Stopped), "a stopped node", Step::Stop, at),
            Step::Join => require(is(State::Absent), "a spare node", Step::Recover, at),
            Step::Rejoin => require(is(State::Removed), "a removed node", Step::Remove, at),
            Step::Remove | Step::Replace | Step::Recover if !member.is_member() => {
                forbid(true, "a member")
            }
            Step::Replace if action.has("in-place") => leaves_quorum(voters),
            Step::Remove | Step::Replace => {
                leaves_quorum(voters - usize::from(!member.is_non_voter))
            }
            _ => Ok(()),
        }
    }

    fn allows_init(&self, action: &Action) -> Result<(), Unmet> {
        let is_shamir = action.has("shamir");
        forbid(is_shamir && action.has("no-shares"), "unseal keys")?;
        let is_ha_only = action.has("postgresql");
        forbid(
            action.has("self-init") && (is_shamir || is_ha_only),
            "an auto seal on Raft",
        )?;
        forbid(
            action.has("mixed") && self.lacks_old_server,
            "release 0.3.0",
        )?;
        forbid(is_ha_only && self.lacks_postgresql, "PostgreSQL")
    }

    fn allows_arguments(&self, action: &Action) -> Result<(), Unmet> {
        let (at, other) = (action.cluster, action.other());
        let stored = &self.clusters[at].stored;
        match action.step {
            Step::Init => self.allows_init(action),
            Step::Purge => {
                let cluster = &self.clusters[at];
                let is_whole = cluster.nodes(State::Up).count() == cluster.member_count();
                require(is_whole, "every member", Step::Start, at)
            }
            Step::Mount => {
                let fits = match stored.data.mount {
                    Some(Some(path)) => {
                        action.has("disable") || action.has("move") && path == super::MOUNTS[0]
                    }
                    known => known.is_some() && action.has("enable"),
                };
                forbid(!fits, "another state of the mount")
            }
            Step::MigrateSeal => {
                let kind = stored.seal.kind.unwrap_or("shamir");
                forbid(action.has(kind), "another seal type")
            }
            Step::SavePoint if action.has("server") => {
                let owns_point = self.clusters[at].owns_point;
                require(owns_point, "an archive of its own", Step::Schedule, at)?;
                self.require_all(at, &[Need::Raft, Need::Clients])
            }
            // Drill mode would cut the secondaries off.
            Step::Restore | Step::ForceRestore if action.has("drill") => {
                self.require(at, Need::NoRole)
            }
            Step::CopyVolumes => {
                forbid(other == at, "a second cluster")?;
                let mut links = self.clusters.iter().filter_map(|it| it.stored.dr.upstream);
                forbid(links.any(|it| it.primary == at), "unknown addresses")?;
                self.require_all(other, &[Need::Raft, Need::Clients, Need::Space])
            }
            Step::Import => {
                forbid(other == at, "a second cluster")?;
                self.require_all(other, &[Need::Raft, Need::Clients])?;
                // Only Shamir seals are alike without sharing a key.
                let has_keys = |at: usize| self.clusters[at].stored.seal.kind.is_none();
                require(has_keys(at), "a Shamir seal", Step::MigrateSeal, at)?;
                require(has_keys(other), "a Shamir seal", Step::MigrateSeal, other)
            }
            Step::DrAdd | Step::DrRepoint => {
                forbid(other == at, "a second cluster")?;
                self.require_all(other, &[Need::NoDrill, Need::Primary, Need::Raft])?;
                match stored.seal.kind {
                    None => self.require(other, Need::Shares),
                    Some(_) => Ok(()),
                }
            }
            Step::DrRevoke => {
                forbid(other == at, "a second cluster")?;
                let is_known = stored.dr.secondaries[other].is_some();
                require(is_known, "a registered secondary", Step::DrAdd, other)
            }
            _ => Ok(()),
        }
    }
}

fn require(holds: bool, need: &'static str, setup: Step, at: usize) -> Result<(), Unmet> {
    let setup = Some((setup, at));
    holds.then_some(()).ok_or(Unmet { need, setup })
}

fn forbid(is_wrong: bool, need: &'static str) -> Result<(), Unmet> {
    (!is_wrong).then_some(()).ok_or(Unmet { need, setup: None })
}
