//! Decides when a node that a restore has sealed may stop Raft.
//!
//! The other members must first receive the restore's entry and learn that it is committed.
//! Otherwise they wait for a quorum forever, because the rest use new peer keys after the next
//! unseal. The leader knows which members lag and needs a quorum, so the followers stay with it.

use std::time::{Duration, Instant};

use super::Seal;
use super::phase::Input;
use crate::physical::RaftStatus;
use crate::vault::lock;

/// How long every member must have had all entries, so that it learns that the last is committed.
const KNOWN_AFTER: Duration = Duration::from_millis(1500);
/// The longest delay, even for a slow member.
const PUT_OFF_MAX: Duration = Duration::from_secs(30);
/// A member that is silent for longer counts as down rather than slow.
const SILENCE_MILLISECONDS_MAX: u64 = 10_000;
/// A leader counts as alive for this long after contact: more than two of the slowest heartbeats.
const LED_MILLISECONDS_MAX: u64 = 2500;

const FAREWELL_POLL: Duration = Duration::from_millis(100);

/// Stops Raft in the background, once the entry that replaced storage has reached the others.
pub(super) fn stop_after_replacement(owner: &Seal) {
    let this = owner.this.clone();
    tokio::spawn(async move {
        let (begun, mut farewell) = (Instant::now(), Farewell::default());
        loop {
            tokio::time::sleep(FAREWELL_POLL).await;
            let Some(seal) = this.upgrade() else { return };
            if !lock(&seal.state).phase.is_replicating() {
                return;
            }
            if farewell.is_over(begun.elapsed(), &seal.backend.status()) {
                let _guard = seal.transition.lock().await;
                stop_if_due(&seal).await;
                return;
            }
        }
    });
}

/// Performs a pending stop now, as an unseal must. The caller holds the transition lock.
pub(super) async fn stop_if_due(seal: &Seal) {
    if lock(&seal.state).phase.is_replicating() {
        seal.apply(Input::RaftStopped);
        seal.backend.stop().await;
    }
}

/// Tracks whether other members still need this node.
#[derive(Default)]
pub(crate) struct Farewell {
    somebody_lacks_entries: bool,
    last_need: Duration,
}

impl Farewell {
    /// Whether Raft may stop, `passed` after the seal. Call it several times a second.
    pub(crate) fn is_over(&mut self, passed: Duration, status: &RaftStatus) -> bool {
        // Only a leader knows the others' progress. One that lost its quorum because followers
        // stopped keeps its last result: it has the entry and must be able to lead again.
        if !status.peers.is_empty() {
            self.somebody_lacks_entries = status.peers.values().any(|&(match_index, silence)| {
                silence.is_some_and(|silence| silence <= SILENCE_MILLISECONDS_MAX)
                    && match_index < status.applied_index
            });
        }
        let silence = status.leader_silence;
        let is_led = silence.is_some_and(|silence| silence <= LED_MILLISECONDS_MAX);
        if is_led || self.somebody_lacks_entries {
            self.last_need = passed;
        }
        PUT_OFF_MAX <= passed || KNOWN_AFTER <= passed.saturating_sub(self.last_need)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Peers as (match index, milliseconds of silence) from a moment on.
    type Seen<'a> = (u64, &'a [(u64, Option<u64>)]);

    fn over_after(seen: &[Seen]) -> u64 {
        let mut farewell = Farewell::default();
        let steps = (0..).step_by(100);
        let mut times = steps.filter(|&passed| {
            let now = seen.iter().rev().find(|(from, _)| *from <= passed);
            let peers = now.map_or(&[][..], |(_, peers)| *peers);
            let named = peers.iter().enumerate();
            let status = RaftStatus {
                applied_index: 9,
                peers: named.map(|(n, peer)| (n.to_string(), *peer)).collect(),
                ..RaftStatus::default()
            };
            farewell.is_over(Duration::from_millis(passed), &status)
        });
        times.next().expect("it ends")
    }

    #[test]
    fn farewell_lasts_until_all_who_are_there_know_all() {
        let there = Some(100);
        assert_eq!(over_after(&[]), 1500, "alone");
        assert_eq!(over_after(&[(0, &[(9, there), (9, there)])]), 1500);
        assert_eq!(over_after(&[(0, &[(9, there), (3, None)])]), 1500);
        assert_eq!(over_after(&[(0, &[(9, there), (3, Some(60_000))])]), 1500);
        let slow: &[_] = &[(9, there), (8, Some(4000))];
        let caught_up: &[_] = &[(9, there), (9, there)];
        assert_eq!(over_after(&[(0, slow), (4000, caught_up)]), 5400);
        assert_eq!(over_after(&[(0, slow)]), 30_000);
        // It leads no more for a while, and then again.
        let regained: &[Seen] = &[(0, slow), (1000, &[]), (5000, caught_up)];
        assert_eq!(over_after(regained), 6400);
    }

    // Four voters, of which one is slow: without two others the leader could not
    // bring it anything.
    #[test]
    fn follower_stays_as_long_as_somebody_leads() {
        let over_after = |led_until: u64| {
            let mut farewell = Farewell::default();
            let mut times = (0..).step_by(100).filter(|&passed: &u64| {
                let status = RaftStatus {
                    leader_silence: Some(passed.saturating_sub(led_until)),
                    ..RaftStatus::default()
                };
                farewell.is_over(Duration::from_millis(passed), &status)
            });
            times.next().expect("it ends")
        };
        assert_eq!(over_after(0), 4000);
        assert_eq!(over_after(6000), 10_000);
        assert_eq!(over_after(60_000), 30_000);
    }
}
