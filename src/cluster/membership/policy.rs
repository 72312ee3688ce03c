//! Who is to vote, and the next step towards it.
//!
//! | the members | who votes |
//! |---|---|
//! | stand in redundancy zones | one of each zone, and others while those are fewer than three; the rest stands by |
//! | stand alone | all |
//! | are of several versions | the newest, once they are as many as all the others; until then whoever did |
//!
//! A voter that failed gives its vote to a server that earned one. Votes change
//! places in one step, so that the number of voters, and with it the number of
//! failures that the cluster survives, stays as it is on the way. No step is
//! taken that costs the quorum or one of these failures.
//!
//! What is decided depends on what the leader sees, and on no history: a new
//! leader goes on where the one before stopped.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use semver::Version;

use super::autopilot::{AutopilotConfig, Stability};
use super::forecast::{Forecast, Quorum, forecast};
use super::label::Label;
use crate::raft::{Role, Status};
use crate::types::{LogIndex, MembershipChange, Millis, NodeId};

/// What the leader does next about who votes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Made together.
    Change(Vec<MembershipChange>),
    /// Leadership goes to this voter, which is of a newer version.
    HandOver(NodeId),
}

/// How far the votes have gone over to the newest version, in the words of the
/// API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Migration {
    /// All members are of one version.
    #[default]
    Idle,
    /// They are not, and it is configured to make no difference.
    Disabled,
    /// Too few of the newest version could take over.
    AwaitNewVoters,
    /// They are given votes.
    Promoting,
    /// Votes are taken from the others.
    Demoting,
    /// One of them is to lead.
    LeaderTransfer,
    /// They alone vote, and are fewer than the others were.
    AwaitNewServers,
    /// They alone vote: the others may go.
    AwaitServerRemoval,
}

/// What a look at the members comes to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    /// `None`: all is as it should be, or as near as it can be.
    pub step: Option<Step>,
    /// Where an upgrade stands.
    pub migration: Migration,
    /// The newest version among the members.
    pub target: Option<Version>,
}

/// Judges who should vote, after [`Stability::observe`]. Nothing on any node but
/// a ready leader; no step while a membership change is half done.
#[must_use]
pub fn judge(
    now: Millis,
    config: &AutopilotConfig,
    status: &Status,
    memory: &Stability,
) -> Judgement {
    let leads = status.role == Role::Leader && status.ready;
    let Some(leader) = status.leader.filter(|_| leads) else {
        return Judgement::default();
    };
    let cluster = Cluster::seen(now, config, status, memory, leader);
    let step = cluster.step();
    Judgement {
        migration: match config.disable_upgrade_migration {
            true => Migration::Disabled,
            false => cluster.migration(step.as_ref()),
        },
        step: step.filter(|_| !status.membership.is_joint()),
        target: cluster.newest,
    }
}

/// A member that votes, or may.
struct Server<'a> {
    id: NodeId,
    votes: bool,
    /// It answers; a new leader believes so of everybody for a while.
    is_alive: bool,
    /// It may keep its vote, or has earned one.
    is_fit: bool,
    matched: LogIndex,
    zone: &'a str,
    version: Option<Version>,
}

/// Whether versions make a difference to who votes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Takeover {
    /// All are of one, or it is configured to make none.
    None,
    /// The newest are too few.
    Awaited,
    /// The newest are enough.
    Due,
}

struct Cluster<'a> {
    now: Millis,
    status: &'a Status,
    leader: NodeId,
    servers: Vec<Server<'a>>,
    newest: Option<Version>,
    takeover: Takeover,
}

impl<'a> Cluster<'a> {
    fn seen(
        now: Millis,
        config: &AutopilotConfig,
        status: &'a Status,
        memory: &'a Stability,
        leader: NodeId,
    ) -> Self {
        let label = |id: NodeId| memory.labels().get(&id);
        // Who has not said what it is of is taken for one like the leader.
        let usual = label(leader).and_then(Label::version);
        let members = status.membership.members.iter();
        let voters = &status.membership.voters;
        let may_vote = members.filter(|(id, member)| !member.non_voter || voters.contains(id));
        let servers = may_vote.map(|(id, _)| {
            let votes = voters.contains(id);
            let is_alive = !memory.has_failed(now, config, *id);
            let peer = status.peers.get(id);
            Server {
                id: *id,
                votes,
                is_alive,
                is_fit: match votes {
                    true => is_alive,
                    false => memory.has_earned_a_vote(now, config, status, *id),
                },
                matched: peer.map_or(LogIndex(0), |peer| peer.match_index),
                zone: label(*id).map_or("", |label| label.redundancy_zone.as_str()),
                version: label(*id).and_then(Label::version).or(usual.clone()),
            }
        });
        let servers: Vec<Server<'a>> = servers.collect();
        let versions = servers.iter().filter_map(|server| server.version.as_ref());
        let mut cluster = Self {
            now,
            status,
            leader,
            newest: versions.max_by(|a, b| a.cmp_precedence(b)).cloned(),
            servers,
            takeover: Takeover::None,
        };
        if !config.disable_upgrade_migration {
            cluster.takeover = cluster.takeover();
        }
        cluster
    }

    fn is_newest(&self, server: &Server<'_>) -> bool {
        is_same(server.version.as_ref(), self.newest.as_ref())
    }

    /// It begins when the newest are as many, in as many zones, as all the
    /// others. What a leader of theirs has not heard of yet does not stop it.
    fn takeover(&self) -> Takeover {
        let is_newest = |server: &&Server<'_>| self.is_newest(server);
        let (newest, others): (Vec<_>, Vec<_>) = self.servers.iter().partition(is_newest);
        if others.is_empty() {
            return Takeover::None;
        }
        let is_begun = newest.iter().any(|server| server.id == self.leader);
        let ready = newest.into_iter().filter(|server| match is_begun {
            true => server.is_alive,
            false => server.is_fit,
        });
        let ready: Vec<_> = ready.collect();
        if others.len() <= ready.len() && places(&others) <= places(&ready) {
            Takeover::Due
        } else {
            Takeover::Awaited
        }
    }

    /// Who should vote, of those that can.
    fn desired(&self) -> BTreeSet<NodeId> {
        let leader = self.servers.iter().find(|server| server.id == self.leader);
        let usual = leader.and_then(|leader| leader.version.as_ref());
        let belongs = |server: &&Server<'_>| match self.takeover {
            Takeover::None => true,
            Takeover::Due => self.is_newest(server),
            Takeover::Awaited => server.votes || is_same(server.version.as_ref(), usual),
        };
        let (group, rest): (Vec<_>, Vec<_>) = self.servers.iter().partition(belongs);
        // Whoever is gone has a place that another may take; a newcomer has none.
        let settled = group
            .iter()
            .filter(|server| server.is_fit || !server.is_alive);
        let settled: Vec<_> = settled.copied().collect();
        let seats = places(&settled).max(SEATS_MIN);
        let mut chosen = Vec::new();
        while let Some(best) = self.best(&group, &chosen)
            && (chosen.len() < seats || held(best, &chosen) == 0)
        {
            chosen.push(best);
        }
        // One of another version is better than one that is gone, or than none;
        // a newcomer that never voted leaves nothing to fill.
        let missed = settled
            .iter()
            .filter(|server| server.is_fit || server.votes);
        let missed = places(&missed.copied().collect::<Vec<_>>()).max(SEATS_MIN);
        let voters = self.status.membership.voters.len();
        while chosen.len() < missed.min(voters)
            && let Some(best) = self.best(&rest, &chosen)
        {
            chosen.push(best);
        }
        // One voter more than an even number survives another failure, which outranks the order of
        // an upgrade. Once the newest take over, that counts only if they would survive none.
        let is_exposed = match self.takeover {
            Takeover::Awaited => chosen.len().is_multiple_of(2),
            _ => chosen.len() == SEATS_MIN - 1,
        };
        if let Some(best) = self.best(&rest, &chosen).filter(|_| is_exposed)
            && (chosen.len() < SEATS_MIN || held(best, &chosen) == 0)
        {
            chosen.push(best);
        }
        chosen.iter().map(|server| server.id).collect()
    }

    /// Who should vote next beside those chosen: one from where there are
    /// fewest, rather one that does already.
    fn best<'b>(&self, from: &[&'b Server<'a>], chosen: &[&Server<'_>]) -> Option<&'b Server<'a>> {
        let is_left = |server: &&&Server<'_>| {
            server.is_fit && chosen.iter().all(|chosen| chosen.id != server.id)
        };
        let left = from.iter().filter(is_left).copied();
        left.min_by_key(|server| {
            let is_leader = server.id == self.leader;
            let keeps = Reverse((is_leader, server.votes, server.matched));
            (held(server, chosen), keeps, server.id)
        })
    }

    fn step(&self) -> Option<Step> {
        let desired = self.desired();
        let voters = self.servers.iter().filter(|server| server.votes);
        let (stay, go): (Vec<_>, Vec<_>) = voters.partition(|voter| desired.contains(&voter.id));
        let comes = self.servers.iter().filter(|server| !server.votes);
        let comes = comes.filter(|server| desired.contains(&server.id));
        let comes = comes.max_by_key(|server| (server.matched, Reverse(server.id)));
        let others = go.iter().filter(|server| server.id != self.leader);
        let goes = others.min_by_key(|server| (server.is_alive, server.matched, server.id));
        let heir = stay
            .iter()
            .max_by_key(|server| (server.matched, Reverse(server.id)));
        let heir = heir.filter(|_| go.iter().any(|server| server.id == self.leader));
        let promote = comes.map(|server| MembershipChange::Promote(server.id));
        let stand_by = goes.map(|server| MembershipChange::StandBy(server.id));
        let leave = [MembershipChange::StandBy(self.leader)];
        match (promote, stand_by) {
            (Some(promote), Some(stand_by)) => self.change(vec![promote, stand_by]),
            (Some(promote), None) => {
                let changes = vec![promote];
                match heir {
                    // What is gained would be lost with the leader's vote.
                    Some(heir) if self.forecast(&changes).gains() => Some(Step::HandOver(heir.id)),
                    _ => self.change(changes),
                }
            }
            (None, Some(stand_by)) => {
                let changes = vec![stand_by];
                // One that is gone may come back, and keeps its vote unless
                // that is in the way of the others.
                let is_alive = goes.is_some_and(|server| server.is_alive);
                let may_go = is_alive || self.forecast(&changes).gains();
                self.change(changes).filter(|_| may_go)
            }
            (None, None) => heir
                .filter(|_| self.is_free(&leave))
                .map(|heir| Step::HandOver(heir.id)),
        }
    }

    fn change(&self, changes: Vec<MembershipChange>) -> Option<Step> {
        self.is_free(&changes).then_some(Step::Change(changes))
    }

    /// Whether these changes cost neither the quorum nor a failure that the
    /// cluster survives. What several voters of one zone give beyond one of each
    /// does not count, nor do older servers that are being replaced.
    fn is_free(&self, changes: &[MembershipChange]) -> bool {
        let Forecast { before, after } = self.forecast(changes);
        let servers: Vec<&Server<'_>> = self.servers.iter().collect();
        // In an upgrade in place, all older servers vote.
        let is_replaced = |it: &Server<'_>| !it.votes && !self.is_newest(it);
        let replaces = self.takeover == Takeover::Due && self.servers.iter().any(is_replaced);
        let stays = |it: &&Server<'_>| !replaces || self.is_newest(it);
        let staying = Vec::from_iter(self.servers.iter().filter(stays));
        let aim = (places(&staying).max(SEATS_MIN) - 1) / 2;
        // Who is silent for a moment will be back.
        let alive = servers
            .iter()
            .filter(|server| server.votes && server.is_alive);
        let usual = Quorum {
            voters_in_contact: alive.count().max(before.voters_in_contact),
            ..before
        };
        before.holds()
            && after.holds()
            && usual.failure_tolerance().min(aim) <= after.failure_tolerance()
    }

    fn forecast(&self, changes: &[MembershipChange]) -> Forecast {
        forecast(self.now, self.leader, self.status, changes)
    }

    fn migration(&self, step: Option<&Step>) -> Migration {
        let of_others = self.servers.iter().filter(|server| !self.is_newest(server));
        let others: Vec<_> = of_others.collect();
        if others.is_empty() {
            return Migration::Idle;
        }
        if others.iter().all(|server| !server.votes) {
            let is_replaced = others.len() <= self.servers.len() - others.len();
            return match is_replaced {
                true => Migration::AwaitServerRemoval,
                false => Migration::AwaitNewServers,
            };
        }
        match step {
            Some(Step::HandOver(_)) => Migration::LeaderTransfer,
            Some(Step::Change(changes)) if self.takeover == Takeover::Due => match changes[..] {
                [MembershipChange::StandBy(_)] => Migration::Demoting,
                _ => Migration::Promoting,
            },
            _ => Migration::AwaitNewVoters,
        }
    }
}

/// How many of those chosen may fail of the same cause as this one.
fn held(server: &Server<'_>, chosen: &[&Server<'_>]) -> usize {
    let same = chosen.iter().filter(|other| other.zone == server.zone);
    if server.zone.is_empty() {
        0
    } else {
        same.count()
    }
}

fn is_same(one: Option<&Version>, other: Option<&Version>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.cmp_precedence(other).is_eq(),
        _ => true,
    }
}

/// Zones, and servers that stand alone.
fn places(servers: &[&Server<'_>]) -> usize {
    let zones: BTreeSet<&str> = servers.iter().map(|server| server.zone).collect();
    let alone = servers.iter().filter(|server| server.zone.is_empty());
    alone.count() + zones.iter().filter(|zone| !zone.is_empty()).count()
}

/// Fewer voters survive no failure.
const SEATS_MIN: usize = 3;

#[cfg(test)]
mod tests;
