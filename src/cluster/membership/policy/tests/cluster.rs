//! A cluster as its leader sees it, second by second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::membership::autopilot::HERE_WITHIN;
use crate::membership::policy::{Judgement, Migration, Step, judge};
use crate::membership::{AutopilotConfig, Label, Stability};
use crate::raft::{PeerStatus, Role, Status};
use crate::types::{LogIndex, Member, Membership, MembershipChange, Millis, NodeId};

/// One server, named `zone` and a number where it stands in one.
#[derive(Clone, Debug, Default)]
pub struct Server {
    pub name: String,
    pub label: Label,
    pub is_up: bool,
    /// When it answered last.
    pub heard: Millis,
}

/// What a look came to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing is to be done.
    Settled,
    /// A step was taken.
    Stepped(String),
    /// Too few voters are left to do anything.
    NoQuorum,
}

pub struct Cluster {
    pub now: Millis,
    pub config: AutopilotConfig,
    pub servers: BTreeMap<NodeId, Server>,
    pub membership: Membership,
    pub leader: NodeId,
    pub memory: Stability,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            now: Millis(1_000_000),
            config: AutopilotConfig::default(),
            servers: BTreeMap::new(),
            membership: Membership::default(),
            leader: NodeId(0),
            memory: Stability::default(),
        }
    }
}

impl Cluster {
    /// `name[:zone][@version][!]`; `!` never votes. The first one leads.
    pub fn join(&mut self, word: &str) {
        let (word, non_voter) = match word.strip_suffix('!') {
            Some(word) => (word, true),
            None => (word, false),
        };
        let (word, version) = word.split_once('@').unwrap_or((word, "1.0.0"));
        let (name, zone) = word.split_once(':').unwrap_or((word, ""));
        let id = NodeId(self.servers.keys().last().map_or(1, |last| last.0 + 1));
        let label = Label {
            program: "0.1.0".to_owned(),
            upgrade_version: version.to_owned(),
            redundancy_zone: zone.to_owned(),
        };
        let server = Server {
            name: name.to_owned(),
            label,
            is_up: true,
            heard: self.now,
        };
        self.servers.insert(id, server);
        let member = Member {
            name: name.to_owned(),
            non_voter,
            ..Member::default()
        };
        self.membership.members.insert(id, member);
        if self.membership.voters.is_empty() {
            self.membership.voters.insert(id);
            self.leader = id;
        } else {
            self.membership.learners.insert(id);
        }
    }

    pub fn id(&self, name: &str) -> NodeId {
        let named = self.servers.iter().find(|(_, server)| server.name == name);
        *named.unwrap_or_else(|| panic!("no server {name}")).0
    }

    pub fn set_up(&mut self, name: &str, is_up: bool) {
        let id = self.id(name);
        self.servers.get_mut(&id).expect("named").is_up = is_up;
    }

    pub fn remove(&mut self, name: &str) {
        let id = self.id(name);
        self.apply(&MembershipChange::Remove(id));
        self.servers.remove(&id);
    }

    pub fn demote(&mut self, name: &str) {
        self.apply(&MembershipChange::Demote(self.id(name)));
    }

    /// `name@version`: the same server with another program.
    pub fn restart_as(&mut self, word: &str) {
        let (name, version) = word.split_once('@').expect("name@version");
        let id = self.id(name);
        let server = self.servers.get_mut(&id).expect("named");
        version.clone_into(&mut server.label.upgrade_version);
        if id == self.leader {
            self.elect(|other| other != id);
        }
    }

    /// `name:zone`: the same server, which says now where it stands.
    pub fn place(&mut self, word: &str) {
        let (name, zone) = word.split_once(':').expect("name:zone");
        let id = self.id(name);
        let server = self.servers.get_mut(&id).expect("named");
        zone.clone_into(&mut server.label.redundancy_zone);
    }

    /// Steps until there are none for a minute, each with its second.
    pub fn settle(&mut self) -> Vec<(u64, String)> {
        let begun = self.now.0;
        let (mut told, mut quiet) = (Vec::new(), 0);
        while quiet < 60 {
            assert!(told.len() < 100, "it never settles: {told:?}");
            quiet += 1;
            if let Outcome::Stepped(step) = self.look() {
                told.push(((self.now.0 - begun) / 1000, step));
                quiet = 0;
            }
            self.now.0 += 1000;
        }
        told
    }

    /// Lets the leader look, and does what it decides.
    pub fn look(&mut self) -> Outcome {
        if !self
            .servers
            .get(&self.leader)
            .is_some_and(|leader| leader.is_up)
            && !self.elect(|_| true)
        {
            return Outcome::NoQuorum;
        }
        let step = self.judge().step;
        if !self.has_quorum(&self.membership.voters) {
            return Outcome::NoQuorum;
        }
        match step {
            None => Outcome::Settled,
            // Gone since it answered last: it does not take over.
            Some(Step::HandOver(heir)) if !self.servers[&heir].is_up => Outcome::Settled,
            Some(Step::HandOver(heir)) => {
                assert!(self.elect(|id| id == heir), "{heir} is no voter");
                Outcome::Stepped(format!("{} leads", self.servers[&heir].name))
            }
            Some(Step::Change(changes)) => {
                let told: Vec<String> = changes.iter().map(|change| self.tell(change)).collect();
                for change in &changes {
                    self.apply(change);
                }
                Outcome::Stepped(told.join(", "))
            }
        }
    }

    pub fn judge(&mut self) -> Judgement {
        let status = self.status();
        let labels = self.servers.iter();
        let labels = labels.map(|(id, server)| (*id, server.label.clone()));
        self.memory.set_labels(labels.collect());
        self.memory
            .observe(self.now, &self.config, &status, status.leader);
        judge(self.now, &self.config, &status, &self.memory)
    }

    pub fn status(&mut self) -> Status {
        let mut peers = BTreeMap::new();
        for (id, server) in &mut self.servers {
            if server.is_up {
                server.heard = self.now;
            }
            if *id != self.leader {
                let peer = PeerStatus {
                    match_index: LogIndex(4000),
                    last_contact: Some(server.heard),
                    ..PeerStatus::default()
                };
                peers.insert(*id, peer);
            }
        }
        Status {
            role: Role::Leader,
            ready: true,
            leader: Some(self.leader),
            last_index: LogIndex(4000),
            membership: Arc::new(self.membership.clone()),
            peers,
            ..Status::default()
        }
    }

    pub fn has_quorum(&self, voters: &BTreeSet<NodeId>) -> bool {
        let up = voters.iter().filter(|id| self.servers[id].is_up).count();
        voters.len() < 2 * up
    }

    /// As the leader sees it: whoever is gone answered a moment ago.
    pub fn in_contact(&self, voters: &BTreeSet<NodeId>) -> usize {
        self.heard_within(HERE_WITHIN.0, voters)
    }

    /// Those that answered within so many milliseconds.
    pub fn heard_within(&self, milliseconds: u64, voters: &BTreeSet<NodeId>) -> usize {
        let answers = |id: &&NodeId| {
            let server = &self.servers[id];
            server.is_up || self.now.0 - server.heard.0 < milliseconds
        };
        voters.iter().filter(answers).count()
    }

    /// Another leader begins with what it sees.
    fn elect(&mut self, may: impl Fn(NodeId) -> bool) -> bool {
        let mut voters = self.membership.voters.iter();
        let next = voters
            .find(|id| self.servers[id].is_up && may(**id))
            .copied();
        match next {
            Some(next) if self.has_quorum(&self.membership.voters) => {
                self.leader = next;
                self.memory = Stability::default();
                true
            }
            _ => false,
        }
    }

    pub fn apply(&mut self, change: &MembershipChange) {
        let Membership {
            voters,
            learners,
            members,
            ..
        } = &mut self.membership;
        match change {
            MembershipChange::Promote(id) => {
                assert!(
                    learners.remove(id) && voters.insert(*id),
                    "it votes already"
                );
            }
            MembershipChange::StandBy(id) | MembershipChange::Demote(id) => {
                assert!(voters.remove(id) && learners.insert(*id), "it votes not");
                let is_for_good = matches!(change, MembershipChange::Demote(_));
                members.get_mut(id).expect("a member").non_voter = is_for_good;
            }
            MembershipChange::Remove(id) => {
                voters.remove(id);
                learners.remove(id);
                members.remove(id);
            }
            other => panic!("{other:?}"),
        }
    }

    fn tell(&self, change: &MembershipChange) -> String {
        let name = |id: &NodeId| &self.servers[id].name;
        match change {
            MembershipChange::Promote(id) => format!("promote {}", name(id)),
            MembershipChange::StandBy(id) => format!("{} stands by", name(id)),
            other => panic!("{other:?}"),
        }
    }

    /// Voters, the leader with a star; the others; what may fail; the upgrade.
    pub fn describe(&mut self) -> String {
        let judgement = self.judge();
        let names = |ids: &BTreeSet<NodeId>| -> String {
            let name = |id: &NodeId| {
                let server = &self.servers[id];
                let star = if *id == self.leader { "*" } else { "" };
                let gone = if server.is_up { "" } else { "?" };
                format!(" {}{star}{gone}", server.name)
            };
            ids.iter().map(name).collect()
        };
        let mut told = format!("votes:{}", names(&self.membership.voters));
        if !self.membership.learners.is_empty() {
            told += &format!("; others:{}", names(&self.membership.learners));
        }
        if !self.has_quorum(&self.membership.voters) {
            return told + "; no quorum";
        }
        let status = self.status();
        let tolerance = self.memory.failure_tolerance(&status);
        told += &format!("; {tolerance} may fail");
        if judgement.migration != Migration::Idle {
            told += &format!("; {:?}", judgement.migration);
        }
        told
    }
}
