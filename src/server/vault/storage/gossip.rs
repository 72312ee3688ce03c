//! What the members tell each other about their hosts: their clocks, drill mode and volumes.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use super::Storage;
use crate::clock;
use crate::physical::Problem;
use crate::physical::gossip::Gossip;
use crate::vault::lock;

/// A peer responds to a ping every second.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// A smaller difference between clocks can be a delayed response.
const SKEW_MS_MAX: u64 = 30_000;
const SKEWED: &str = "this node's system clock differs from the other members' by over 30 seconds: \
     correct it. The node ignores a step for one minute, and then expires tokens, leases and \
     backups by the new time";

/// What the configuration and the data directory say about a node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    /// The storage stanza has `drill = true`.
    pub is_drill: bool,
    /// Identifies the data directory at its address, so a copy has another. Empty if unknown.
    pub volume: String,
}

/// Times are in milliseconds since 1970.
#[derive(Serialize, Deserialize)]
struct Message {
    system_time: i64,
    guarded_time: i64,
    host: Host,
}

#[derive(Clone)]
struct Heard {
    at: Instant,
    /// How far this node's system clock was ahead of the peer's, in milliseconds.
    skew: i64,
    guarded_time: i64,
    host: Host,
}

#[derive(Default)]
pub(super) struct Hosts {
    own: OnceLock<Host>,
    peers: Mutex<BTreeMap<String, Heard>>,
    /// A copy, because the peer runtime must not hold the node that owns it.
    voters: Mutex<Vec<String>>,
}

impl Gossip for Hosts {
    fn own(&self) -> Vec<u8> {
        let message = Message {
            system_time: milliseconds(SystemTime::now()),
            guarded_time: milliseconds(clock::now()),
            host: self.own.get().cloned().unwrap_or_default(),
        };
        serde_json::to_vec(&message).expect("plain fields always encode")
    }

    fn hear(&self, node_id: &str, gossip: &[u8], round_trip: Duration) {
        let Ok(message) = serde_json::from_slice::<Message>(gossip) else {
            lock(&self.peers).remove(node_id);
            return;
        };
        let sent = milliseconds(SystemTime::now()) - round_trip.as_millis() as i64 / 2;
        let heard = Heard {
            at: Instant::now(),
            skew: sent.saturating_sub(message.system_time),
            guarded_time: message.guarded_time,
            host: message.host,
        };
        lock(&self.peers).insert(node_id.to_owned(), heard);
        self.correct_clock();
    }
}

impl Hosts {
    pub(super) fn is_own_drill(&self) -> bool {
        self.own.get().is_some_and(|it| it.is_drill)
    }

    fn recent(&self) -> BTreeMap<String, Heard> {
        let mut heard = lock(&self.peers).clone();
        heard.retain(|_, it| it.at.elapsed() < FRESH_FOR);
        heard
    }

    /// A process that starts during a jump of its clock takes the time of a majority of the voters.
    fn correct_clock(&self) {
        let (heard, voters) = (self.recent(), lock(&self.voters).clone());
        let now_at =
            |it: &Heard| (it.guarded_time).saturating_add(it.at.elapsed().as_millis() as i64);
        let times = Vec::from_iter(voters.iter().filter_map(|id| heard.get(id)).map(now_at));
        if let Some(time) = agreed(&times, voters.len())
            && let Ok(time) = u64::try_from(time).map(Duration::from_millis)
            && let Some(time) = SystemTime::UNIX_EPOCH.checked_add(time)
        {
            clock::confirm_start(time, Duration::from_millis(SKEW_MS_MAX));
        }
    }
}

impl Storage {
    /// Called at most once, before the node is unsealed.
    pub(crate) fn set_host(&self, host: Host) {
        assert!(self.hosts.own.set(host).is_ok());
    }

    /// Follows the membership.
    pub(crate) fn follow_hosts(&self) {
        let (_, servers) = self.backend.servers();
        let is_member = |id: &String| servers.iter().any(|it| it.node_id == *id);
        lock(&self.hosts.peers).retain(|id, it| is_member(id) || it.at.elapsed() < FRESH_FOR);
        let voters = servers.into_iter().filter(|it| it.voter);
        *lock(&self.hosts.voters) = voters.map(|it| it.node_id).collect();
        self.hosts.correct_clock();
    }

    /// What each member last said, by `node_id`. This node is among them.
    pub(crate) fn hosts(&self) -> BTreeMap<String, Host> {
        let own = self.hosts.own.get().cloned().unwrap_or_default();
        let (own, peers) = ((self.backend.node_id(), own), lock(&self.hosts.peers));
        let peers = peers.iter().map(|(id, it)| (id.clone(), it.host.clone()));
        peers.chain([own]).collect()
    }

    /// How far the system clock is ahead of the active node's, in milliseconds. The active node
    /// compares it with its peers', or without those with its guarded clock.
    pub(crate) fn clock_skew_ms(&self) -> i64 {
        let leader = self.backend.leadership().borrow().leader.clone();
        let to_leader = leader.and_then(|it| Some(self.hosts.recent().get(&it.node_id)?.skew));
        to_leader
            .or_else(|| self.skew_to_peers())
            .unwrap_or_else(|| {
                let guarded = clock::now();
                match SystemTime::now().duration_since(guarded) {
                    Ok(ahead) => ahead.as_millis() as i64,
                    Err(behind) => -(behind.duration().as_millis() as i64),
                }
            })
    }

    /// The lower median by size, so that one wrong peer of two does not count.
    fn skew_to_peers(&self) -> Option<i64> {
        let mut skews = Vec::from_iter(self.hosts.recent().values().map(|it| it.skew));
        skews.sort_by_key(|skew| skew.unsigned_abs());
        skews.get(skews.len().saturating_sub(1) / 2).copied()
    }

    pub(crate) fn clock_problem(&self) -> Option<Problem> {
        (SKEW_MS_MAX < self.skew_to_peers()?.unsigned_abs()).then(|| Problem::warning(SKEWED))
    }
}

/// One of `times` that more than half of `voters` are close to.
fn agreed(times: &[i64], voters: usize) -> Option<i64> {
    let support = |time: i64| times.iter().filter(move |it| it.abs_diff(time) < 5_000);
    times
        .iter()
        .copied()
        .find(|time| voters < 2 * support(*time).count())
}

fn milliseconds(time: SystemTime) -> i64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    i64::try_from(since.unwrap_or_default().as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_the_voters_sets_the_time() {
        assert_eq!(agreed(&[100_000, 101_000], 3), Some(100_000));
        assert_eq!(agreed(&[100_000], 2), None);
        assert_eq!(agreed(&[100_000, 900_000], 3), None);
        assert_eq!(agreed(&[100_000, 101_000], 5), None);
        assert_eq!(agreed(&[i64::MIN, 7, 8, 9], 5), Some(7));
    }
}
