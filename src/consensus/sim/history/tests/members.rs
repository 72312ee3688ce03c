//! Violations of what is promised to members, to those who join, and to those
//! who only read.

use super::*;
use crate::raft::message::AppendResult;
use crate::types::{ClusterId, Member, Membership, Millis};

/// Three voters, and node 4 in this life as a learner.
fn with_learner(life_of_four: u64) -> Membership {
    let mut membership = voters(1..=3);
    membership.learners.insert(NodeId(4));
    membership.members.insert(NodeId(4), learner(life_of_four));
    membership
}

fn learner(incarnation: u64) -> Member {
    Member {
        name: "n4".into(),
        address: "n4:1".into(),
        incarnation: Incarnation(incarnation),
        non_voter: true,
    }
}

fn change(index: u64, membership: Membership) -> crate::types::Entry {
    entry(index, 2, EntryPayload::Membership(Arc::new(membership)))
}

/// Leader 1 has made node 4 a learner, and committed that.
fn with_member() -> Teller {
    let mut teller = with_leader();
    let tell = |teller: &mut Teller| -> Verdict {
        teller.replicate(&[1, 2], &change(2, with_learner(4)))?;
        teller.step(life(1), &[], &[], |status| {
            status.commit_index = LogIndex(2);
            status.membership = Arc::new(with_learner(4));
            status.membership_index = LogIndex(2);
        })?;
        teller.history.joined(life(4), &learner(4))
    };
    tell(&mut teller).expect("an honest join");
    teller
}

pub(super) fn joined_too_early() -> Verdict {
    let mut teller = with_leader();
    teller.replicate(&[1, 2], &change(2, with_learner(4)))?;
    teller.history.joined(life(4), &learner(4))
}

pub(super) fn joined_in_another_life() -> Verdict {
    let mut teller = with_member();
    let other = Life {
        incarnation: Incarnation(5),
        ..life(4)
    };
    teller.history.joined(other, &learner(5))
}

pub(super) fn joined_twice() -> Verdict {
    let mut teller = with_member();
    teller.replicate(&[1], &change(3, with_learner(4)))
}

pub(super) fn two_of_one_address() -> Verdict {
    let mut teller = with_live_member();
    let mut crowded = with_learner(4);
    crowded.learners.insert(NodeId(5));
    crowded.members.insert(NodeId(5), learner(5));
    teller.replicate(&[1], &change(3, crowded))
}

/// Node 4 answers at 9 s.
fn with_live_member() -> Teller {
    let mut teller = with_member();
    teller.now = Millis(9000);
    let answer = Input::Message {
        from: NodeId(4),
        incarnation: Incarnation(4),
        message: Message::AppendResponse {
            term: Term(2),
            result: AppendResult::Matched {
                match_index: LogIndex(1),
            },
            read_context: 0,
        },
    };
    let told = teller.step(life(1), &[answer], &[], |_| ());
    told.expect("an honest answer");
    teller
}

pub(super) fn live_member_replaced() -> Verdict {
    let mut teller = with_live_member();
    teller.now = Millis(13_999);
    teller.replicate(&[1], &change(3, with_learner(5)))
}

pub(super) fn live_member_removed() -> Verdict {
    let mut teller = with_live_member();
    let leader = (life(1), Millis(16_999));
    teller.history.put_out(leader, NodeId(4), Millis(8000))
}

#[test]
fn silent_member_may_be_put_out() {
    let mut teller = with_live_member();
    teller.now = Millis(17_000);
    let leader = (life(1), teller.now);
    let removed = teller.history.put_out(leader, NodeId(4), Millis(8000));
    assert_eq!(removed, Ok(()));
    let replaced = teller.replicate(&[1], &change(3, with_learner(5)));
    assert_eq!(replaced, Ok(()));
}

pub(super) fn member_gives_itself_up() -> Verdict {
    with_member().history.removed(life(4))
}

/// Node 4 holds the log and campaigns all the same.
pub(super) fn learner_campaigns() -> Verdict {
    let mut teller = with_member();
    let mut found = Teller::first_entry();
    found.hard_state.term = Term(2);
    found.entries.push(change(2, with_learner(4)));
    teller.start(life(4), &found)?;
    teller.step(life(4), &[], &[], |status| status.role = Role::PreCandidate)
}

pub(super) fn leader_of_a_minority() -> Verdict {
    let mut teller = with_leader();
    teller.store(life(3), &choice(3, Some(3)))?;
    teller.lead(3)
}

pub(super) fn read_that_goes_back() -> Verdict {
    let mut history = with_member().history;
    history.shows(life(2), LogIndex(0), LogIndex(2))?;
    let before = history.shown();
    history.shows(life(4), before, LogIndex(1))
}

pub(super) fn word_of_another_cluster() -> Verdict {
    let clusters = [ClusterId([1; 16]), ClusterId([2; 16])];
    with_member().history.hears(life(1), clusters)
}
