//! Leader placement: which voter should lead, by the members' `leader_priority`.
//!
//! It only asks for an ordinary leadership transfer. Elections ignore priorities, so any voter
//! with a complete log can still lead when no other does.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Deserialize;

use super::autopilot::{AutopilotConfig, Stability};
use super::label::Label;
use crate::raft::Status;
use crate::types::{Millis, NodeId};

/// The priority of a member that has none configured.
pub const PRIORITY_DEFAULT: u32 = 1;

/// The wait before a second transfer to the same voter. Each further one doubles it.
const BACKOFF_MIN: u64 = 20_000;
const BACKOFF_MAX: u64 = 1_800_000;

/// The text for a handshake: that of `label`, with a field that older versions ignore.
#[must_use]
pub fn handshake_text(label: &Label, priority: u32) -> String {
    let text = label.greeting();
    match text.strip_suffix('}') {
        _ if priority == PRIORITY_DEFAULT => text,
        Some(open) => format!("{open},\"leader_priority\":{priority}}}"),
        None => format!("{text} {{\"leader_priority\":{priority}}}"),
    }
}

/// The priority in a peer's [`handshake_text`].
#[must_use]
pub fn priority_in(text: &str) -> u32 {
    #[derive(Deserialize)]
    struct Fields {
        leader_priority: u32,
    }
    let fields = text.split_once(' ').map_or("", |(_, json)| json);
    serde_json::from_str(fields).map_or(PRIORITY_DEFAULT, |it: Fields| it.leader_priority)
}

/// The transfers that this node has attempted, in any term. A voter that does not take over, or
/// soon loses leadership again, is tried less and less often.
#[derive(Debug, Default)]
pub struct Placement(BTreeMap<NodeId, Attempt>);

#[derive(Debug)]
struct Attempt {
    not_before: u64,
    backoff: u64,
}

impl Placement {
    /// The voter that should lead instead of this leader, after [`Stability::observe`].
    /// `priority` is `None` for a member that must not take over.
    #[must_use]
    pub fn successor(
        &self,
        now: Millis,
        (config, status, memory): (&AutopilotConfig, &Status, &Stability),
        own: u32,
        priority: impl Fn(NodeId) -> Option<u32>,
    ) -> Option<NodeId> {
        if status.membership.is_joint() {
            return None;
        }
        let is_ready = |id: NodeId| match own {
            0 => memory.has_caught_up(now, status, id),
            _ => memory.has_earned_a_vote(now, config, status, id),
        };
        let is_due = |id: NodeId| self.0.get(&id).is_none_or(|it| it.not_before <= now.0);
        let candidates = status.peers.iter().filter_map(|(&id, peer)| {
            let priority = priority(id).filter(|priority| own < *priority)?;
            let is_fit = status.membership.voters.contains(&id) && is_ready(id) && is_due(id);
            is_fit.then_some((priority, peer.match_index, Reverse(id)))
        });
        candidates.max().map(|(_, _, Reverse(id))| id)
    }

    /// Records an attempt to transfer leadership to `id`.
    pub fn note_transfer(&mut self, now: Millis, id: NodeId) {
        // A voter that has led for a while starts afresh.
        self.0
            .retain(|_, it| now.0 < it.not_before + 2 * it.backoff);
        let backoff = self.0.get(&id).map_or(BACKOFF_MIN, |it| 2 * it.backoff);
        let backoff = backoff.min(BACKOFF_MAX);
        let not_before = now.0 + backoff;
        self.0.insert(
            id,
            Attempt {
                not_before,
                backoff,
            },
        );
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::{PeerStatus, Role};
    use crate::types::{LogIndex, Member, Membership};

    /// Node 1 leads voters 2 and 3 and learner 4. Returns the seconds at which it attempts a
    /// transfer, none of which succeeds.
    fn transfers(
        priorities: [u32; 4],
        seconds: u64,
        is_up: impl Fn(u64, u64) -> bool,
    ) -> Vec<(u64, u64)> {
        let ids = || (1..=4).map(NodeId);
        let mut status = Status {
            role: Role::Leader,
            ready: true,
            leader: Some(NodeId(1)),
            last_index: LogIndex(9),
            membership: Arc::new(Membership {
                voters: ids().take(3).collect(),
                learners: [NodeId(4)].into(),
                members: ids().map(|id| (id, Member::default())).collect(),
                ..Membership::default()
            }),
            ..Status::default()
        };
        let (config, mut memory) = (AutopilotConfig::default(), Stability::default());
        let (mut placement, mut attempts) = (Placement::default(), Vec::new());
        for second in 0..seconds {
            let now = Millis(1000 * second);
            for id in ids().skip(1).filter(|id| is_up(id.0, second)) {
                let peer = PeerStatus {
                    match_index: LogIndex(9),
                    last_contact: Some(now),
                    ..PeerStatus::default()
                };
                status.peers.insert(id, peer);
            }
            memory.observe(now, &config, &status, status.leader);
            let of = |id: NodeId| Some(priorities[id.0 as usize - 1]);
            let seen = (&config, &status, &memory);
            if let Some(id) = placement.successor(now, seen, priorities[0], of) {
                placement.note_transfer(now, id);
                attempts.push((second, id.0));
            }
        }
        attempts
    }

    #[test]
    fn highest_voter_takes_over_once_it_is_stable() {
        assert_eq!(transfers([1, 2, 3, 9], 11, |_, _| true), [(10, 3)]);
        assert_eq!(transfers([1, 2, 3, 9], 11, |id, _| id != 3), [(10, 2)]);
    }

    #[test]
    fn leader_stays_unless_a_voter_ranks_higher() {
        for priorities in [[1, 1, 1, 9], [5, 2, 5, 1], [0, 0, 0, 1]] {
            assert_eq!(transfers(priorities, 60, |_, _| true), []);
        }
    }

    #[test]
    fn leader_with_priority_zero_does_not_wait() {
        assert_eq!(transfers([0, 0, 1, 1], 5, |_, _| true), [(0, 3)]);
        assert_eq!(transfers([0, 0, 1, 1], 60, |id, _| id != 3), []);
    }

    #[test]
    fn voter_that_does_not_take_over_is_tried_ever_more_rarely() {
        let attempts = transfers([1, 2, 1, 1], 400, |_, _| true);
        assert_eq!(attempts, [10, 30, 70, 150, 310].map(|second| (second, 2)));
    }

    #[test]
    fn handshake_keeps_the_label_for_older_versions() {
        for zone in ["", "a}"] {
            let label = Label {
                program: "0.2.0+level.4".to_owned(),
                redundancy_zone: zone.to_owned(),
                ..Label::default()
            };
            for priority in [0, 1, u32::MAX] {
                let text = handshake_text(&label, priority);
                assert_eq!(Label::of_greeting(&text), label);
                assert_eq!(priority_in(&text), priority);
            }
        }
        assert_eq!(priority_in("0.1.0 {\"leader_priority\":-1}"), 1);
    }
}
