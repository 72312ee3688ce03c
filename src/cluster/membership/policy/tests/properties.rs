//! Random clusters and random luck.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::cluster::{Cluster, Outcome};
use crate::membership::policy::{Migration, Step};
use crate::types::{MembershipChange, NodeId};

/// What happens to a cluster; numbers choose among its servers.
#[derive(Clone, Debug)]
enum Event {
    Join { zone: u8, version: u8, votes: bool },
    Down(usize),
    Up(usize),
    Remove(usize),
    Demote(usize),
    Restart(usize, u8),
    Versions(bool),
    Wait(u8),
}

fn event() -> impl Strategy<Value = Event> {
    let join = (0..5_u8, 0..3_u8, prop::bool::weighted(0.9));
    prop_oneof![
        5 => join.prop_map(|(zone, version, votes)| Event::Join { zone, version, votes }),
        3 => any::<usize>().prop_map(Event::Down),
        3 => any::<usize>().prop_map(Event::Up),
        1 => any::<usize>().prop_map(Event::Remove),
        1 => any::<usize>().prop_map(Event::Demote),
        2 => (any::<usize>(), 0..3_u8).prop_map(|(server, version)| Event::Restart(server, version)),
        1 => any::<bool>().prop_map(Event::Versions),
        6 => (0..40_u8).prop_map(Event::Wait),
    ]
}

fn happen(cluster: &mut Cluster, event: &Event) {
    let name = |cluster: &Cluster, choice: usize| {
        let names: Vec<_> = cluster.servers.values().map(|s| s.name.clone()).collect();
        names[choice % names.len()].clone()
    };
    match event {
        Event::Join {
            zone,
            version,
            votes,
        } => {
            let zone = ["", ":a", ":b", ":c", ":d"][usize::from(*zone)];
            let never = if *votes { "" } else { "!" };
            let number = cluster.servers.keys().last().map_or(1, |last| last.0 + 1);
            if cluster.servers.len() < 9 {
                cluster.join(&format!("n{number}{zone}@{version}.0.0{never}"));
            }
        }
        Event::Down(choice) => cluster.set_up(&name(cluster, *choice), false),
        Event::Up(choice) => cluster.set_up(&name(cluster, *choice), true),
        // What an operator would be refused is not done here either.
        Event::Remove(choice) | Event::Demote(choice) => {
            let name = name(cluster, *choice);
            let id = cluster.id(&name);
            let mut left = cluster.membership.voters.clone();
            let votes = left.remove(&id);
            let is_demotion = matches!(event, Event::Demote(_));
            if id != cluster.leader && cluster.has_quorum(&left) && (votes || !is_demotion) {
                match is_demotion {
                    true => cluster.demote(&name),
                    false => cluster.remove(&name),
                }
            }
        }
        Event::Restart(choice, version) => {
            cluster.restart_as(&format!("{}@{version}.0.0", name(cluster, *choice)));
        }
        Event::Versions(matter) => cluster.config.disable_upgrade_migration = !matter,
        Event::Wait(seconds) => {
            for _ in 0..*seconds {
                look(cluster);
            }
        }
    }
}

/// Voters that may fail; `None`: there is no quorum.
fn tolerance(cluster: &Cluster, voters: &BTreeSet<NodeId>) -> Option<usize> {
    cluster.in_contact(voters).checked_sub(voters.len() / 2 + 1)
}

/// How many voters there would be if each zone had one, three at least.
fn seats(cluster: &Cluster, servers: &[NodeId]) -> usize {
    let (mut zones, mut alone) = (BTreeSet::new(), 0);
    for id in servers {
        match cluster.servers[id].label.redundancy_zone.as_str() {
            "" => alone += 1,
            zone => drop(zones.insert(zone.to_owned())),
        }
    }
    (alone + zones.len()).max(3)
}

fn eligible(cluster: &Cluster) -> Vec<NodeId> {
    let members = cluster.membership.members.iter();
    let able =
        members.filter(|(id, member)| !member.non_voter || cluster.membership.voters.contains(id));
    able.map(|(id, _)| *id).collect()
}

/// The failure tolerance that no step may give up. While new servers replace old ones, that is
/// what either group has alone.
fn aim(cluster: &Cluster) -> usize {
    let (all, version) = (eligible(cluster), |id: &NodeId| {
        cluster.servers[id].label.version()
    });
    let latest = all.iter().map(version).max();
    let (new, old): (Vec<_>, Vec<_>) = all.iter().partition(|id| Some(version(id)) == latest);
    let replaces = !cluster.config.disable_upgrade_migration
        && old.len() <= new.len()
        && old.iter().any(|id| !cluster.membership.voters.contains(id));
    let seats = match replaces {
        true => seats(cluster, &new).max(seats(cluster, &old)),
        false => seats(cluster, &all),
    };
    (seats - 1) / 2
}

/// One second.
fn look(cluster: &mut Cluster) -> Outcome {
    let outcome = judged_look(cluster);
    cluster.now.0 += 1000;
    outcome
}

/// Lets the leader look; what must be true of its step.
fn judged_look(cluster: &mut Cluster) -> Outcome {
    let before = cluster.membership.clone();
    let planned = match cluster.judge().step {
        Some(Step::Change(changes)) => changes,
        _ => Vec::new(),
    };
    let aim = aim(cluster);
    let outcome = cluster.look();
    let after = &cluster.membership.voters;
    let silent_for = cluster.config.last_contact_threshold.as_milliseconds();
    let usual = cluster.heard_within(silent_for, &before.voters);
    let usual = usual.checked_sub(before.voters.len() / 2 + 1);
    let spared = tolerance(cluster, &before.voters).and(usual);
    let spared = spared.map(|spared| spared.min(aim));
    let left = tolerance(cluster, after);
    if before.voters == *after {
        return outcome;
    }
    assert!(
        spared.is_some() && left.is_some(),
        "{planned:?} costs the quorum"
    );
    assert!(
        spared <= left,
        "{planned:?} costs a failure that would be survived"
    );
    assert!(
        after.contains(&cluster.leader),
        "{planned:?} unseats the leader"
    );
    for change in planned {
        if let MembershipChange::Promote(id) = change {
            assert!(!before.members[&id].non_voter, "{id} is not to vote");
            assert_eq!(cluster.in_contact(&[id].into()), 1, "{id} is gone");
        }
    }
    outcome
}

/// Lets everything come to rest; `None` without a quorum.
fn rest(cluster: &mut Cluster) -> Option<()> {
    let mut quiet = 0;
    for _ in 0..5000 {
        match look(cluster) {
            Outcome::Stepped(_) => quiet = 0,
            Outcome::NoQuorum => return None,
            Outcome::Settled => quiet += 1,
        }
        if quiet == 60 {
            return Some(());
        }
    }
    panic!("it never settles: {}", cluster.describe());
}

fn check(cluster: &mut Cluster) {
    let story = cluster.describe();
    let seats = seats(cluster, &eligible(cluster));
    let migration = cluster.judge().migration;
    let able = |id: &&NodeId| {
        let member = &cluster.membership.members[id];
        cluster.servers[id].is_up && !member.non_voter
    };
    let voters = cluster.membership.voters.iter().filter(able).count();
    let able = cluster.servers.keys().filter(able).count();
    if matches!(migration, Migration::Idle | Migration::Disabled) {
        assert!(able.min(seats) <= voters, "{seats} could vote: {story}");
        let is_whole = cluster.servers.values().all(|server| server.is_up);
        assert!(!is_whole || voters <= seats, "{seats} would do: {story}");
    }
}

proptest! {
    // No step costs the quorum or a failure that the cluster survives, whoever
    // fails meanwhile; and when nothing happens any more, all is as it should be.
    #[test]
    fn votes_come_to_rest_where_they_should_be(events in prop::collection::vec(event(), 1..25)) {
        let mut cluster = Cluster::default();
        cluster.join("n1@1.0.0");
        for event in &events {
            happen(&mut cluster, event);
        }
        if rest(&mut cluster).is_some() {
            check(&mut cluster);
        }
        for server in cluster.servers.values_mut() {
            server.is_up = true;
        }
        prop_assert!(rest(&mut cluster).is_some(), "everybody is up");
        check(&mut cluster);
    }
}
