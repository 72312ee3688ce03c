//! Delays heartbeats that a later message will probably replace. Raft tolerates any delay or loss
//! of a message.
//!
//! The next append replaces one that only announces a commit index. The next ReadIndex round
//! replaces one for a voter that the last round did not need. A stream of either kind of request
//! thus takes half the messages.

use std::collections::BTreeMap;

use crate::raft::message::Message;
use crate::types::{LogIndex, Millis, NodeId, Term};

const DELAY: Millis = Millis(3);
/// After a pause this long between read rounds, no other round is likely to follow.
const QUIET: Millis = Millis(12);
/// Writes are a stream if appends keep following commits this soon. Otherwise no append is likely
/// to replace the next notice, and a follower's event streams would wait for it in vain.
const STREAM_GAP_MAX: Millis = Millis(1);
/// A notice waits only above half of this, so a short burst of writes is no stream.
const STREAK_MAX: u8 = 8;

#[derive(Default)]
pub struct CommitNotices {
    peers: BTreeMap<NodeId, Announced>,
    due: Option<Millis>,
    /// The time of the current turn.
    pub now: Millis,
}

/// The latest announcement to a peer, which may still be held back.
#[derive(Default)]
struct Announced {
    round: (Term, u64),
    round_began: Millis,
    commit_index: LogIndex,
    held: Option<Message>,
    /// The time of the last notice, until an append follows it.
    noticed_at: Option<Millis>,
    /// Counts the notices that an append soon followed. Each other notice halves it.
    streak: u8,
    /// The round of its latest response.
    answered: (Term, u64),
    /// The last read was confirmed without it.
    is_spare: bool,
}

impl CommitNotices {
    /// Returns what to send to the peer now, in order.
    pub fn filter(&mut self, to: NodeId, message: Message) -> [Option<Message>; 2] {
        let (Message::Heartbeat {
            term,
            commit_index,
            read_context,
            ..
        }
        | Message::AppendEntries {
            term,
            commit_index,
            read_context,
            ..
        }) = message
        else {
            let held = self.peers.get_mut(&to).and_then(|last| last.held.take());
            return [held, Some(message)];
        };
        let round = (term, read_context);
        let last = self.peers.entry(to).or_default();
        let is_held = if matches!(message, Message::AppendEntries { .. }) {
            if let Some(noticed_at) = last.noticed_at.take() {
                last.streak = match self.now.0 <= noticed_at.0 + STREAM_GAP_MAX.0 {
                    true => STREAK_MAX.min(last.streak + 1),
                    false => last.streak / 2,
                };
            }
            false
        } else {
            // A periodic heartbeat is neither.
            let (is_round, is_notice) = (last.round != round, last.commit_index < commit_index);
            let mut may_wait = is_round || is_notice;
            if is_round {
                let previous = std::mem::replace(&mut last.round_began, self.now);
                may_wait &=
                    last.is_spare && last.round.0 == term && self.now.0 < previous.0 + QUIET.0;
            }
            if is_notice {
                last.noticed_at = Some(self.now);
                may_wait &= STREAK_MAX / 2 < last.streak;
            }
            may_wait
        };
        (last.round, last.commit_index, last.held) = (round, commit_index, Some(message));
        [None, last.held.take_if(|_| !is_held)]
    }

    pub fn observe(&mut self, from: NodeId, message: &Message) {
        if let Message::HeartbeatResponse { read_context, .. }
        | Message::AppendResponse { read_context, .. } = message
            && let Some(peer) = self.peers.get_mut(&from)
        {
            peer.answered = peer.answered.max((message.term(), *read_context));
        }
    }

    /// A quorum has confirmed a read, so the peers with the newest responses will do for the next.
    pub fn choose_quorum(&mut self) {
        let newest = self.peers.values().map(|it| it.answered).max();
        (self.peers.values_mut()).for_each(|it| it.is_spare = Some(it.answered) < newest);
    }

    /// Sends the next round to all voters, since a spare one may be faster by now.
    pub fn forget_quorum(&mut self) {
        self.peers.values_mut().for_each(|it| it.is_spare = false);
    }

    /// When [`Self::take_due`] must be called next.
    pub fn deadline(&self) -> Millis {
        self.due.unwrap_or(Millis(u64::MAX))
    }

    /// The notices that no other message has replaced in time. Call it after every turn.
    pub fn take_due(&mut self, now: Millis) -> Vec<(NodeId, Message)> {
        if self.peers.values().all(|last| last.held.is_none()) {
            self.due = None;
            return Vec::new();
        }
        if *self.due.get_or_insert(Millis(now.0 + DELAY.0)) <= now {
            self.due = None;
            let held = |(to, last): (&NodeId, &mut Announced)| Some((*to, last.held.take()?));
            return self.peers.iter_mut().filter_map(held).collect();
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn heartbeat(commit_index: u64, read_context: u64) -> Message {
        Message::Heartbeat {
            term: Term(1),
            commit_index: LogIndex(commit_index),
            read_context,
            agreed: None,
        }
    }

    fn append(commit_index: u64) -> Message {
        Message::AppendEntries {
            term: Term(1),
            prev_index: LogIndex(commit_index),
            prev_term: Term(1),
            entries: Vec::new(),
            commit_index: LogIndex(commit_index),
            read_context: 0,
        }
    }

    fn holding_a_notice() -> CommitNotices {
        let mut notices = CommitNotices::default();
        notices.filter(PEER, append(1));
        notices.peers.get_mut(&PEER).unwrap().streak = STREAK_MAX;
        assert_eq!(notices.filter(PEER, heartbeat(2, 0)), [None, None]);
        assert_eq!(notices.take_due(Millis(10)), []);
        notices
    }

    #[test]
    fn notice_is_sent_at_its_deadline() {
        let mut notices = holding_a_notice();
        let sent = notices.take_due(notices.deadline());
        assert_eq!(sent, [(PEER, heartbeat(2, 0))]);
        assert_eq!(notices.deadline(), Millis(u64::MAX));
    }

    #[test]
    fn only_a_long_burst_of_writes_holds_its_notices() {
        let mut notices = CommitNotices::default();
        for index in 1..20 {
            notices.filter(PEER, append(index - 1));
            let [_, sent] = notices.filter(PEER, heartbeat(index, 0));
            assert_eq!(sent.is_some(), index <= 5);
        }
    }

    #[test]
    fn notices_of_spaced_writes_are_sent_at_once_also_to_the_slower_follower() {
        let (mut notices, peers) = (holding_a_notice(), [PEER, NodeId(3)]);
        for index in 3..9 {
            notices.now = Millis(index * 5);
            for peer in peers {
                notices.filter(peer, append(index - 1));
            }
            for peer in peers {
                notices.now.0 += 1;
                let sent = notices.filter(peer, heartbeat(index, 0));
                assert_eq!(sent, [None, Some(heartbeat(index, 0))]);
            }
        }
    }

    #[test]
    fn append_periodic_heartbeat_and_read_round_replace_the_notice() {
        for message in [append(2), heartbeat(2, 0), heartbeat(3, 1)] {
            let mut notices = holding_a_notice();
            assert_eq!(notices.filter(PEER, message.clone()), [None, Some(message)]);
            assert_eq!(notices.take_due(Millis(99)), []);
        }
    }

    #[test]
    fn read_round_reaches_a_spare_voter_late_and_makes_it_the_choice_if_it_answers_first() {
        let (mut notices, peers) = (CommitNotices::default(), [PEER, NodeId(3)]);
        let round = |notices: &mut CommitNotices, read_context, first| {
            let sent = peers.map(|to| notices.filter(to, heartbeat(1, read_context))[1].is_some());
            notices.take_due(Millis(0));
            let late = notices.take_due(DELAY).len();
            let response = Message::HeartbeatResponse {
                term: Term(1),
                read_context,
                patience: Millis(0),
                checkpoints: Vec::new(),
            };
            notices.observe(first, &response);
            notices.choose_quorum();
            (sent, late)
        };
        assert_eq!(round(&mut notices, 1, peers[0]), ([true, true], 0));
        assert_eq!(round(&mut notices, 2, peers[1]), ([true, false], 1));
        assert_eq!(round(&mut notices, 3, peers[1]), ([false, true], 1));
        notices.forget_quorum();
        assert_eq!(round(&mut notices, 4, peers[0]), ([true, true], 0));
    }

    #[test]
    fn isolated_round_and_isolated_commit_reach_a_spare_peer_at_once() {
        for (now, message) in [(QUIET, heartbeat(1, 2)), (Millis(0), heartbeat(2, 2))] {
            let mut notices = CommitNotices::default();
            notices.filter(PEER, heartbeat(1, 1));
            notices.peers.get_mut(&PEER).unwrap().is_spare = true;
            notices.now = now;
            assert_eq!(notices.filter(PEER, message.clone()), [None, Some(message)]);
        }
    }

    #[test]
    fn follower_read_does_not_wait_for_the_notice() {
        let response = Message::ReadIndexResponse {
            term: Term(1),
            context: 7,
            index: Some(LogIndex(2)),
        };
        let sent = holding_a_notice().filter(PEER, response.clone());
        assert_eq!(sent, [Some(heartbeat(2, 0)), Some(response)]);
    }
}
