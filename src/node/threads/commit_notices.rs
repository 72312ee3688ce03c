//! Delays heartbeats that only announce a new commit index. The next append carries that
//! index too, so a steady stream of writes needs half the messages. Raft tolerates any
//! delay or loss of a message; this changes only when a follower applies an entry.

use std::collections::BTreeMap;

use crate::raft::message::Message;
use crate::types::{LogIndex, Millis, NodeId, Term};

const DELAY: Millis = Millis(3);

#[derive(Default)]
pub struct CommitNotices {
    peers: BTreeMap<NodeId, Announced>,
    due: Option<Millis>,
}

/// The latest announcement to a peer, which may still be held back.
struct Announced {
    round: (Term, u64),
    commit_index: LogIndex,
    held: Option<Message>,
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
        let before = self.peers.remove(&to);
        // A periodic heartbeat repeats the commit index, and a read starts a new round.
        let is_notice = matches!(message, Message::Heartbeat { .. })
            && before.is_some_and(|last| last.round == round && last.commit_index < commit_index);
        let (held, sent) = match is_notice {
            true => (Some(message), None),
            false => (None, Some(message)),
        };
        let last = Announced {
            round,
            commit_index,
            held,
        };
        self.peers.insert(to, last);
        [None, sent]
    }

    /// When [`Self::take_due`] must be called next.
    pub fn deadline(&self) -> Millis {
        self.due.unwrap_or(Millis(u64::MAX))
    }

    /// The notices that no other message has replaced in time. Call it after every turn.
    pub fn take_due(&mut self, now: Millis) -> Vec<(NodeId, Message)> {
        if self.peers.values().all(|last| last.held.is_none()) {
            self.due = None;
        } else if *self.due.get_or_insert(Millis(now.0 + DELAY.0)) <= now {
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

    fn holding_a_notice() -> CommitNotices {
        let mut notices = CommitNotices::default();
        notices.filter(PEER, heartbeat(1, 0));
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
    fn append_periodic_heartbeat_and_read_round_replace_the_notice() {
        let append = Message::AppendEntries {
            term: Term(1),
            prev_index: LogIndex(2),
            prev_term: Term(1),
            entries: Vec::new(),
            commit_index: LogIndex(2),
            read_context: 0,
        };
        for message in [append, heartbeat(2, 0), heartbeat(3, 1)] {
            let mut notices = holding_a_notice();
            assert_eq!(notices.filter(PEER, message.clone()), [None, Some(message)]);
            assert_eq!(notices.take_due(Millis(99)), []);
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
