//! Each step as a table, then a random walk over what can come between.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::membership::decimal::Scalar;
use crate::membership::timestamp::Timestamp;

const HOUR: u64 = 3600 * 1000;
const DAILY: Rotation = Rotation {
    period: Rotation::DEFAULT_PERIOD,
};

fn key(number: usize) -> KeyringKey {
    let scalar = Scalar::from_be_bytes(&[1]).expect("short");
    KeyringKey {
        id: format!("raft-{number}"),
        applied_index: 0,
        certificate: vec![1],
        x: scalar.clone(),
        y: scalar.clone(),
        d: scalar,
        created: Timestamp::default(),
    }
}

fn settled() -> Keyring {
    Keyring {
        active_key_id: "raft-0".into(),
        keys: vec![key(0)],
        applied_index: 0,
        term: 0,
    }
}

fn ids(keyring: &Keyring) -> Vec<&str> {
    keyring.keys.iter().map(|key| key.id.as_str()).collect()
}

#[test]
fn rotation_goes_from_one_key_to_the_next_in_three_writes() {
    let offered = settled().offering(key(1), 40);
    assert_eq!(ids(&offered), ["raft-0", "raft-1"]);
    assert_eq!(offered.active_key_id, "raft-0");
    // An OpenBao that opens this goes on only when both say the same.
    assert_eq!(
        (offered.applied_index, offered.keys[1].applied_index),
        (40, 40)
    );
    let taken_over = offered.activated();
    assert_eq!(ids(&taken_over), ["raft-0", "raft-1"]);
    assert_eq!(taken_over.active_key_id, "raft-1");
    let retired = taken_over.retired();
    assert_eq!(ids(&retired), ["raft-1"]);
    assert_eq!(
        (retired.active_key_id.as_str(), retired.term),
        ("raft-1", 3)
    );
    let phases = [&offered, &taken_over, &retired].map(Keyring::phase);
    assert_eq!(phases, [Phase::Offered, Phase::TakenOver, Phase::Settled]);
}

#[test]
fn digest_tells_keyrings_apart_that_count_alike() {
    let mut other_cluster = settled();
    other_cluster.keys[0].id = "raft-x".into();
    other_cluster.active_key_id = "raft-x".into();
    let offered = settled().offering(key(1), 1);
    let mut all = BTreeSet::from([settled().digest(), other_cluster.digest()]);
    all.extend([offered.digest(), offered.activated().digest()]);
    assert_eq!(all.len(), 4);
    // What only counts differently does the same.
    let mut later = settled();
    (later.term, later.applied_index) = (9, 9);
    assert_eq!(later.digest(), settled().digest());
}

#[test]
fn step_is_due_by_what_was_seen_and_hardly_by_the_clock() {
    let offered = settled().offering(key(1), 1);
    let taken_over = offered.activated();
    let check = |keyring: &Keyring, hours: (u64, u64, u64), all_follow, expected| {
        let seen = Observation {
            unchanged_for: Millis(hours.0 * HOUR),
            newest_known_for: Millis(hours.1 * HOUR),
            newest_age: Millis(hours.2 * HOUR),
            all_follow,
        };
        let due = DAILY.due(keyring, &seen);
        assert_eq!(due, expected, "{:?} {seen:?}", keyring.phase());
    };
    const DECADES: u64 = 300_000;
    // Settled: a period as the node measures it, whatever its clock says.
    check(&settled(), (23, 23, 23), true, None);
    check(&settled(), (24, 24, 24), true, Some(Step::Offer));
    check(&settled(), (24, 24, 0), false, Some(Step::Offer));
    // A restarted node asks its clock, but not at once.
    check(&settled(), (0, 0, 25), true, None);
    check(&settled(), (1, 1, 25), true, Some(Step::Offer));
    check(&settled(), (0, 0, DECADES), true, None);
    check(&settled(), (1, 1, 23), true, None);
    // Offered and taken over: when all follow, or at last without them.
    check(&offered, (0, 0, 0), true, Some(Step::Activate));
    check(&offered, (11, 11, 0), false, None);
    check(&offered, (12, 12, 0), false, Some(Step::Activate));
    check(&offered, (0, 0, DECADES), false, None);
    check(&offered, (1, 1, 13), false, Some(Step::Activate));
    check(&taken_over, (0, 12, 12), true, Some(Step::Retire));
    check(&taken_over, (11, 23, 13), false, None);
    check(&taken_over, (12, 24, 0), false, Some(Step::Retire));
    check(&taken_over, (1, 1, 25), false, Some(Step::Retire));
}

#[test]
fn watch_counts_from_when_it_saw_something_new() {
    let mut watch = KeyringWatch::default();
    let offered = settled().offering(key(1), 1);
    assert_eq!(
        watch.observe(Millis(5), Millis(0), true).unchanged_for,
        Millis(0)
    );
    assert!(watch.note(&offered, Millis(10)));
    assert!(!watch.note(&offered, Millis(20)));
    assert!(watch.note(&offered.activated(), Millis(30)));
    let seen = watch.observe(Millis(50), Millis(7), false);
    let expected = (Millis(20), Millis(40), Millis(7));
    assert_eq!(
        (seen.unchanged_for, seen.newest_known_for, seen.newest_age),
        expected
    );
}

// ---- The walk: a cluster whose members follow late, crash, forget, leave.

/// A member, as far as its keyring goes.
struct Node {
    runs: bool,
    /// Position in the history of what its TLS uses.
    version: usize,
    /// What it would begin with after a crash.
    stored: usize,
    watch: KeyringWatch,
    /// What its clock is wrong by.
    clock_error: i64,
    /// It was left behind, or forgot what it acknowledged.
    is_astray: bool,
}

struct World {
    now: i64,
    /// Everything that storage ever held.
    history: Vec<Keyring>,
    /// When the newest key was made, truly.
    offered_at: Option<i64>,
    /// The same by the clock of who made it.
    created: i64,
    nodes: BTreeMap<usize, Node>,
    leader: usize,
    /// What the leader heard of the others' keyrings; perhaps long ago.
    heard: BTreeMap<usize, KeyringDigest>,
    next_name: usize,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            now: 1_800_000_000_000,
            history: vec![settled()],
            offered_at: None,
            created: 0,
            nodes: BTreeMap::new(),
            leader: 0,
            heard: BTreeMap::new(),
            next_name: 0,
        };
        (0..3).for_each(|_| world.join());
        world
    }

    fn newest(&self) -> usize {
        self.history.len() - 1
    }

    fn keyring(&self, node: usize) -> &Keyring {
        &self.history[self.nodes[&node].version]
    }

    /// Whether `from` can call `to`: TLS accepts every key in the keyring.
    fn reaches(&self, from: usize, to: usize) -> bool {
        let dials_with = &self.keyring(from).active_key_id;
        self.keyring(to)
            .keys
            .iter()
            .any(|key| key.id == *dials_with)
    }

    fn speak(&self, one: usize, other: usize) -> bool {
        let run = self.nodes[&one].runs && self.nodes[&other].runs;
        run && self.reaches(one, other) && self.reaches(other, one)
    }

    fn running(&self) -> Vec<usize> {
        let running = self.nodes.iter().filter(|(_, node)| node.runs);
        running.map(|(name, _)| *name).collect()
    }

    /// The answer to a joiner is read when its membership is committed.
    fn join(&mut self) {
        let node = Node {
            runs: true,
            version: self.newest(),
            stored: self.newest(),
            watch: KeyringWatch::default(),
            clock_error: 0,
            is_astray: false,
        };
        self.nodes.insert(self.next_name, node);
        self.next_name += 1;
    }

    fn set_version(&mut self, node: usize, version: usize) {
        let newest = self.newest();
        let node = self.nodes.get_mut(&node).expect("a member");
        node.version = version;
        node.is_astray &= version != newest;
    }

    fn lead(&mut self, node: usize) {
        // It has applied everything before it decides anything.
        self.leader = node;
        self.heard.clear();
        self.set_version(node, self.newest());
    }

    fn pass(&mut self, time: u64) {
        self.now += time as i64;
        let now = Millis(self.now as u64);
        for node in self.nodes.values_mut().filter(|node| node.runs) {
            node.watch.note(&self.history[node.version], now);
        }
    }

    fn decide(&mut self) {
        if !self.nodes[&self.leader].runs {
            return;
        }
        self.pass(0);
        let keyring = self.history[self.newest()].clone();
        let follows = |name: &usize| self.heard.get(name) == Some(&keyring.digest());
        let others = self.nodes.keys().filter(|name| **name != self.leader);
        let absent: Vec<usize> = others.filter(|name| !follows(name)).copied().collect();
        let leader = &self.nodes[&self.leader];
        let by_clock = self.now + leader.clock_error;
        let age = (by_clock - self.created).max(0) as u64;
        let now = Millis(self.now as u64);
        let seen = leader.watch.observe(now, Millis(age), absent.is_empty());
        let next = match DAILY.due(&keyring, &seen) {
            None => return,
            Some(Step::Offer) => {
                self.created = by_clock;
                if let Some(before) = self.offered_at.replace(self.now) {
                    let between = self.now - before;
                    assert!(HOUR as i64 <= between, "a storm: again after {between} ms");
                }
                keyring.offering(key(self.history.len()), 1)
            }
            Some(Step::Activate) => keyring.activated(),
            Some(Step::Retire) => keyring.retired(),
        };
        // Whoever had not followed is left behind. Nobody is for the first step:
        // it takes nothing away.
        if keyring.phase() != Phase::Settled {
            for name in absent {
                self.nodes.get_mut(&name).expect("a member").is_astray = true;
            }
        }
        self.history.push(next);
        self.set_version(self.leader, self.newest());
    }

    fn act(&mut self, (kind, choice, amount): (u8, usize, u64)) {
        let names: Vec<usize> = self.nodes.keys().copied().collect();
        let node = names[choice % names.len()];
        let running = self.running();
        match kind {
            0..=3 => self.decide(),
            // Storage arrives, as far as the leader is spoken with.
            4..=8 if self.speak(node, self.leader) => {
                let next = self.newest().min(self.nodes[&node].version + 1);
                self.set_version(node, next);
            }
            9..=12 if self.speak(node, self.leader) => {
                let digest = self.keyring(node).digest();
                self.heard.insert(node, digest);
            }
            // Who cannot speak asks.
            4..=12 if self.nodes[&node].runs && self.nodes[&self.leader].runs => {
                let ahead = self.nodes[&self.leader].version;
                self.set_version(node, ahead.max(self.nodes[&node].version));
            }
            13 => self.pass(amount % (3 * HOUR)),
            14 => self.pass(amount % (40 * HOUR)),
            15 => {
                let node = self.nodes.get_mut(&node).expect("a member");
                node.stored = node
                    .stored
                    .max(node.version - (amount as usize % 3).min(node.version));
            }
            16 => {
                self.heard.remove(&node);
                let node = self.nodes.get_mut(&node).expect("a member");
                node.runs = false;
            }
            17 | 18 if !self.nodes[&node].runs => {
                let node = self.nodes.get_mut(&node).expect("a member");
                node.is_astray |=
                    node.stored < node.version || node.version + 1 < self.history.len();
                (node.runs, node.version) = (true, node.stored);
                node.watch = KeyringWatch::default();
            }
            19 if !running.is_empty() => self.lead(running[choice % running.len()]),
            20 if self.nodes.len() < 6 => self.join(),
            21 if 1 < names.len() && node != self.leader => {
                self.nodes.remove(&node);
                self.heard.remove(&node);
            }
            // Decades, either way.
            22 => {
                let node = self.nodes.get_mut(&node).expect("a member");
                node.clock_error = (amount as i64 - 500_000_000) * 2_000;
            }
            _ => {}
        }
    }

    fn check(&self) {
        let running = self.running();
        for one in &running {
            for other in running.iter().filter(|other| *other != one) {
                let (a, b) = (&self.nodes[one], &self.nodes[other]);
                if !a.is_astray && !b.is_astray {
                    let versions = (a.version, b.version, self.newest());
                    assert!(
                        self.speak(*one, *other),
                        "{one} and {other} at {versions:?}"
                    );
                }
            }
        }
        // What was taken out never comes back.
        let mut gone = BTreeSet::new();
        for pair in self.history.windows(2) {
            let after: BTreeSet<&str> = ids(&pair[1]).into_iter().collect();
            gone.extend(ids(&pair[0]).into_iter().filter(|id| !after.contains(id)));
            assert!(gone.is_disjoint(&after), "{gone:?} came back");
            assert!(after.contains(pair[1].active_key_id.as_str()));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn members_that_follow_can_always_speak(
        steps in prop::collection::vec((0u8..23, 0usize..60, 0u64..1_000_000_000), 1..400)
    ) {
        let mut world = World::new();
        for step in steps {
            world.act(step);
            world.check();
        }
        // Whoever asks a member that is ahead has its keyring, and speaks.
        let running = world.running();
        let ahead = running.iter().map(|name| world.nodes[name].version).max();
        for name in &running {
            world.set_version(*name, ahead.expect("one runs"));
        }
        prop_assert!(running.iter().all(|one| running.iter().all(|two| world.speak(*one, *two))));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10))]

    #[test]
    fn key_is_gone_after_two_periods_whoever_is_missing(
        hours in prop::collection::vec(1u64..10, 60..80)
    ) {
        let mut world = World::new();
        world.nodes.get_mut(&2).expect("a member").runs = false;
        let mut first_seen = BTreeMap::new();
        for (turn, hours) in hours.into_iter().enumerate() {
            // The others take turns and never crash.
            world.lead(turn % 2);
            for turn in 0..hours * 6 {
                world.pass(10 * 60_000);
                let follower = usize::from(turn % 2 == 0);
                world.set_version(follower, world.newest());
                world.act((9, follower, 0));
                world.decide();
                let keyring = world.history[world.newest()].clone();
                for id in ids(&keyring) {
                    let since = *first_seen.entry(id.to_owned()).or_insert(world.now);
                    let age = (world.now - since) as u64;
                    // A little more: every step is seen some time later.
                    prop_assert!(age <= 51 * HOUR, "{id}: {age} at {turn}");
                }
            }
        }
    }
}
