//! When a node that must seal may stop taking part in raft.
//!
//! The entry that made it seal must still reach the others, and so must the news
//! that it is committed. Who misses them waits for a quorum that never returns:
//! after the next unsealing all others speak with other keys. The leader knows who
//! lacks something, and needs a quorum to bring it: so the others stay with it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Seal;
use crate::physical::RaftStatus;

/// For how long everybody must have had all entries: the time in which they hear
/// that the last one is committed.
const KNOWN_AFTER: Duration = Duration::from_millis(1500);
/// Not even for a slow member is it put off any longer.
const PUT_OFF_MAX: Duration = Duration::from_secs(30);
/// A member that was silent for so long is gone; others may only be slow.
const SILENCE_MILLISECONDS_MAX: u64 = 10_000;
/// A leader that was heard of so shortly ago is still there: more than two of the
/// slowest heartbeats.
const LED_MILLISECONDS_MAX: u64 = 2500;

/// How often a node that must seal looks whether the others know why.
const FAREWELL_POLL: Duration = Duration::from_millis(100);

impl Seal {
    /// After storage was replaced: the log entry that did it must still reach
    /// the others, or they would wait for a quorum that never returns.
    pub(crate) fn stop_after_replacement(&self) {
        self.is_stop_due.store(true, Ordering::SeqCst);
        let this = self.this.clone();
        tokio::spawn(async move {
            let (begun, mut farewell) = (Instant::now(), Farewell::default());
            loop {
                tokio::time::sleep(FAREWELL_POLL).await;
                let Some(seal) = this.upgrade() else { return };
                if !seal.is_stop_due.load(Ordering::SeqCst) {
                    return;
                }
                if farewell.is_over(begun.elapsed(), &seal.backend.status()) {
                    let _guard = seal.transition.lock().await;
                    seal.stop_if_due().await;
                    return;
                }
            }
        });
    }

    /// Whoever unseals before the farewell is over ends it. The caller holds the
    /// transition lock.
    pub(crate) async fn stop_if_due(&self) {
        if self.is_stop_due.swap(false, Ordering::SeqCst) {
            self.backend.stop().await;
        }
    }
}

/// What is known of those who are left behind.
#[derive(Default)]
pub(crate) struct Farewell {
    somebody_lacks_entries: bool,
    last_need: Duration,
}

impl Farewell {
    /// Whether it is over, `passed` after it began; to be asked several times a
    /// second.
    pub(crate) fn is_over(&mut self, passed: Duration, status: &RaftStatus) -> bool {
        // Only a leader knows of the others. Who led and lost its quorum by this
        // very farewell may lead again, and must: it has the entry.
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
