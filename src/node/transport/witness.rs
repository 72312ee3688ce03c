//! Records each peer's newest run and the highest end that it has acknowledged, to detect a copied
//! or rolled-back data directory.
//!
//! | the peer's run | the known run | verdict |
//! |---|---|---|
//! | is unknown, or of another incarnation | | accepted |
//! | is the known one | | accepted |
//! | has a lower number | | refused: a copy, or overtaken by one |
//! | has the same number and another id | | refused: two copies started |
//! | has a higher number | still responds | refused: a copy |
//! | has a higher number | does not respond | accepted: a restart |
//!
//! The peer's durable end must also cover what it acknowledged to this node. A node acknowledges
//! only durable state, so no crash makes an intact directory fail this check.
//!
//! Invariant: for one incarnation, the run number and the acknowledged end never decrease.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use super::hello::{DurableEnd, Goodbye, Hello, Printable, Run};
use crate::lock::Lock;
use crate::raft::message::{AppendResult, Message};
use crate::types::{Incarnation, LogIndex, NodeId, Term};

/// More peers than any membership has.
const SEEN_MAX: usize = 256;

/// What is known of one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// The newest run of that directory.
    pub run: Run,
    /// The highest end that it acknowledged to this node.
    pub acknowledged: DurableEnd,
}

/// Remembers peers. Shared by all connections, and outlives the transport.
#[derive(Debug, Default)]
pub struct Witness {
    seen: Mutex<BTreeMap<NodeId, Seen>>,
    runs_changed: AtomicU64,
    acknowledged_changed: AtomicU64,
}

/// The records from before a connection. The peer composes its `Hello` later, so its durable end
/// covers every acknowledgement in them.
pub(super) struct Baseline(BTreeMap<NodeId, Seen>);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Accepted,
    /// The peer claims to succeed the run `older`, which may still be alive.
    Contested {
        older: Run,
    },
}

impl Witness {
    /// Starts from persisted records.
    #[must_use]
    pub fn new(seen: BTreeMap<NodeId, Seen>) -> Self {
        Self {
            seen: Mutex::new(seen),
            ..Self::default()
        }
    }

    /// The records to persist.
    #[must_use]
    pub fn seen(&self) -> BTreeMap<NodeId, Seen> {
        self.seen.locked().clone()
    }

    /// Counts changes of runs and of acknowledged ends. While both are unchanged, the persisted
    /// records are current.
    #[must_use]
    pub fn changes(&self) -> (u64, u64) {
        let runs = self.runs_changed.load(Ordering::Acquire);
        (runs, self.acknowledged_changed.load(Ordering::Acquire))
    }

    /// Checks a handshake synchronously. `answers` returns whether an older run is alive.
    #[cfg(feature = "sim")]
    #[doc(hidden)]
    pub fn greet(&self, hello: &Hello, answers: impl FnOnce(Run) -> bool) -> Result<(), Goodbye> {
        match self.check(&self.baseline(), hello)? {
            Verdict::Accepted => Ok(()),
            Verdict::Contested { older } if answers(older) => Err(copied(hello, older, true)),
            Verdict::Contested { older } => self.replace_run(hello, older),
        }
    }

    /// Forgets the peers that `keep` rejects: former members without a connection.
    #[doc(hidden)]
    pub fn retain(&self, keep: impl Fn(NodeId) -> bool) {
        let mut seen = self.seen.locked();
        let before = seen.len();
        seen.retain(|id, _| keep(*id));
        if seen.len() != before {
            self.runs_changed.fetch_add(1, Ordering::Release);
        }
    }

    pub(super) fn baseline(&self) -> Baseline {
        Baseline(self.seen.locked().clone())
    }

    /// Checks a handshake against the records, and records an unknown peer.
    pub(super) fn check(&self, before: &Baseline, hello: &Hello) -> Result<Verdict, Goodbye> {
        before.check_durable(hello)?;
        let mut seen = self.seen.locked();
        let known = seen.get(&hello.node).copied();
        let known = known.filter(|known| known.incarnation == hello.incarnation);
        match known.map(|known| known.run) {
            Some(run) if run == hello.run => Ok(Verdict::Accepted),
            Some(run) if hello.run.number <= run.number => Err(copied(hello, run, false)),
            Some(older) => Ok(Verdict::Contested { older }),
            None => {
                self.remember(&mut seen, hello);
                Ok(Verdict::Accepted)
            }
        }
    }

    /// Accepts a contested run after `older` has stopped responding, unless a third run came first.
    pub(super) fn replace_run(&self, hello: &Hello, older: Run) -> Result<(), Goodbye> {
        assert!(older.number < hello.run.number, "run was not contested");
        let mut seen = self.seen.locked();
        match seen.get(&hello.node).map(|known| known.run) {
            Some(run) if run != older && run != hello.run => Err(copied(hello, run, false)),
            _ => {
                self.remember(&mut seen, hello);
                Ok(())
            }
        }
    }

    /// Whether another run has replaced the one in `hello` since its check.
    pub(super) fn is_replaced(&self, hello: &Hello) -> bool {
        let known = self.seen.locked().get(&hello.node).copied();
        known.is_some_and(|it| it.incarnation == hello.incarnation && it.run != hello.run)
    }

    /// Records what a message proves durable at its sender.
    #[doc(hidden)]
    pub fn note(&self, hello: &Hello, message: &Message) {
        let Some(end) = proved_durable(message) else {
            return;
        };
        if let Some(known) = self.seen.locked().get_mut(&hello.node)
            && known.incarnation == hello.incarnation
            && known.acknowledged < end
        {
            known.acknowledged = end;
            self.acknowledged_changed.fetch_add(1, Ordering::Release);
        }
    }

    /// Keeps the acknowledged end when only the run changes.
    fn remember(&self, seen: &mut BTreeMap<NodeId, Seen>, hello: &Hello) {
        if SEEN_MAX <= seen.len() && !seen.contains_key(&hello.node) {
            return;
        }
        let known = seen.get(&hello.node);
        let known = known.filter(|known| known.incarnation == hello.incarnation);
        let acknowledged = known.map_or_else(DurableEnd::default, |known| known.acknowledged);
        let now = Seen {
            incarnation: hello.incarnation,
            run: hello.run,
            acknowledged,
        };
        if seen.insert(hello.node, now) != Some(now) {
            self.runs_changed.fetch_add(1, Ordering::Release);
        }
    }
}

impl Baseline {
    fn check_durable(&self, hello: &Hello) -> Result<(), Goodbye> {
        if let Some(known) = self.0.get(&hello.node)
            && known.incarnation == hello.incarnation
            && hello.durable < known.acknowledged
        {
            return Err(Goodbye::RolledBack {
                name: Printable::new(&hello.name).to_string(),
                acknowledged: known.acknowledged,
                found: hello.durable,
            });
        }
        Ok(())
    }
}

/// Refuses a run because `other` uses the same directory.
pub(super) fn copied(hello: &Hello, other: Run, answers: bool) -> Goodbye {
    Goodbye::Copied {
        name: Printable::new(&hello.name).to_string(),
        incarnation: hello.incarnation,
        refused: hello.run,
        other,
        answers,
    }
}

/// The durable end that a message proves; `None` for messages that leave
/// before anything is durable. Within a term no acknowledged entry is ever
/// truncated, so the order by term, then index, is the order of time.
fn proved_durable(message: &Message) -> Option<DurableEnd> {
    let (term, index) = match message {
        Message::AppendResponse {
            term,
            result: AppendResult::Matched { match_index },
            ..
        }
        | Message::InstallSnapshotResponse {
            term, match_index, ..
        } => (*term, *match_index),
        Message::AppendResponse { term, .. }
        | Message::HeartbeatResponse { term, .. }
        | Message::VoteResponse {
            term, pre: false, ..
        }
        | Message::VoteRequest {
            term, pre: false, ..
        } => (*term, LogIndex(0)),
        _ => return None,
    };
    (Term(0) < term).then_some(DurableEnd { term, index })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ClusterId;

    fn run(number: u64, id: u64) -> Run {
        Run { number, id }
    }

    fn end(term: u64, index: u64) -> DurableEnd {
        DurableEnd {
            term: Term(term),
            index: LogIndex(index),
        }
    }

    fn hello(run: Run, durable: DurableEnd) -> Hello {
        Hello {
            cluster: ClusterId([1; 16]),
            node: NodeId(2),
            name: "n2".to_owned(),
            incarnation: Incarnation(20),
            run,
            durable,
            api_address: String::new(),
            cluster_address: "127.0.0.1:1".to_owned(),
            version: String::new(),
            membership_index: LogIndex(0),
        }
    }

    fn matched(term: u64, index: u64) -> Message {
        Message::AppendResponse {
            term: Term(term),
            result: AppendResult::Matched {
                match_index: LogIndex(index),
            },
            read_context: 0,
        }
    }

    fn check(witness: &Witness, hello: &Hello) -> Result<Verdict, Goodbye> {
        witness.check(&witness.baseline(), hello)
    }

    #[test]
    fn verdicts_match_the_table() {
        let witness = Witness::default();
        let known = hello(run(5, 50), end(3, 9));
        assert_eq!(check(&witness, &known), Ok(Verdict::Accepted));
        assert_eq!(check(&witness, &known), Ok(Verdict::Accepted));

        let with_run = |run| hello(run, end(3, 9));
        for other in [run(4, 50), run(4, 40), run(5, 51)] {
            let refused = check(&witness, &with_run(other));
            let expected = copied(&with_run(other), run(5, 50), false);
            assert_eq!(refused, Err(expected), "{other:?}");
        }
        let newer = with_run(run(6, 60));
        let older = run(5, 50);
        assert_eq!(check(&witness, &newer), Ok(Verdict::Contested { older }));
        assert_eq!(
            check(&witness, &known),
            Ok(Verdict::Accepted),
            "not settled yet"
        );
        witness.replace_run(&newer, older).expect("settled");
        assert!(check(&witness, &known).is_err());
        assert_eq!(check(&witness, &newer), Ok(Verdict::Accepted));

        let mut rejoined = with_run(run(1, 70));
        rejoined.incarnation = Incarnation(21);
        assert_eq!(check(&witness, &rejoined), Ok(Verdict::Accepted));
    }

    #[test]
    fn only_one_successor_of_a_run_is_accepted() {
        let witness = Witness::default();
        let older = run(5, 50);
        check(&witness, &hello(older, end(1, 1))).expect("accepted");
        let (one, two) = (hello(run(6, 60), end(1, 1)), hello(run(6, 61), end(1, 1)));
        assert_eq!(check(&witness, &one), Ok(Verdict::Contested { older }));
        assert_eq!(check(&witness, &two), Ok(Verdict::Contested { older }));
        witness.replace_run(&one, older).expect("first");
        witness
            .replace_run(&one, older)
            .expect("again, by its other connection");
        assert!(witness.replace_run(&two, older).is_err());
    }

    #[test]
    fn directory_that_lost_what_it_acknowledged_is_refused() {
        let witness = Witness::default();
        let before = witness.baseline();
        let now = hello(run(5, 50), end(3, 90));
        check(&witness, &now).expect("accepted");
        witness.note(&now, &matched(3, 90));
        for (term, index, ok) in [(3, 90, true), (4, 0, true), (3, 89, false), (2, 99, false)] {
            let returned = hello(run(6, 60), end(term, index));
            let verdict = check(&witness, &returned);
            assert_eq!(verdict.is_ok(), ok, "{term} {index}: {verdict:?}");
        }
        // Acknowledgements that arrive while it composes its `Hello` prove nothing.
        let early = hello(run(5, 50), end(3, 10));
        assert_eq!(witness.check(&before, &early), Ok(Verdict::Accepted));
        let text = check(&witness, &early).expect_err("refused").to_string();
        assert!(
            text.contains("term 3, entry 90") && text.contains("term 3, entry 10"),
            "{text}"
        );
    }

    #[test]
    fn votes_count_and_pre_votes_do_not() {
        let witness = Witness::default();
        let peer = hello(run(1, 1), end(2, 5));
        check(&witness, &peer).expect("accepted");
        let acknowledged = || witness.seen()[&NodeId(2)].acknowledged;
        let vote = |pre| Message::VoteResponse {
            term: Term(9),
            pre,
            granted: true,
        };
        witness.note(&peer, &vote(true));
        assert_eq!(acknowledged(), DurableEnd::default());
        witness.note(&peer, &vote(false));
        assert_eq!(acknowledged(), end(9, 0));
        witness.note(&peer, &matched(8, 70));
        assert_eq!(acknowledged(), end(9, 0), "never goes back");
        let mut former = peer.clone();
        former.incarnation = Incarnation(19);
        witness.note(&former, &matched(9, 70));
        assert_eq!(acknowledged(), end(9, 0), "another incarnation");
    }

    #[test]
    fn records_are_bounded() {
        let witness = Witness::default();
        for node in 0..2 * SEEN_MAX as u64 {
            let mut unknown = hello(run(1, 1), end(1, 1));
            unknown.node = NodeId(node);
            check(&witness, &unknown).expect("accepted");
        }
        assert_eq!(witness.seen().len(), SEEN_MAX);
    }
}
