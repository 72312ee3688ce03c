//! Clusters that run on the released types alone, and the encodings of those types.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};

use bincode::{Decode, Encode};
use holdfast_consensus as internal;

use super::released_only;
use crate::codec::{decode, encode};
use crate::node::driver::*;
use crate::node::manual::*;
use crate::node::{SnapshotThresholds, node_number};
use crate::raft::message::{AppendResult, Message};
use crate::raft::*;
use crate::sim::history::{History, Life, Observer, Step};
use crate::sim::spec::Refinement;
use crate::types::*;

const NAMES: [&str; 3] = ["a", "b", "c"];
const INCARNATION: Incarnation = Incarnation(1);

fn position(id: NodeId) -> usize {
    NAMES.iter().position(|it| node_number(it) == id).unwrap()
}

fn membership() -> Membership {
    let member = |name: &str| Member {
        name: name.into(),
        address: format!("{name}:8201"),
        incarnation: INCARNATION,
        non_voter: false,
    };
    Membership {
        voters: NAMES.map(node_number).into(),
        members: NAMES.map(|it| (node_number(it), member(it))).into(),
        ..Membership::default()
    }
}

fn config(name: &str) -> Config {
    let id = node_number(name);
    Config {
        id,
        incarnation: INCARNATION,
        seed: id.0,
        ..internal::raft::Config::default().into()
    }
}

fn recovered() -> Recovered {
    let first = bootstrap(membership());
    Recovered {
        hard_state: first.hard_state.unwrap(),
        entries: first.entries,
        ..Recovered::default()
    }
}

/// A disk and a state machine that complete at once.
#[derive(Default)]
struct Host {
    completions: Vec<Input>,
    sent: Vec<(NodeId, Message)>,
    applied: Vec<Entry>,
    accepted: Vec<LogIndex>,
    voters: usize,
}

delegate! {
    impl Log for Host {
        fn submit(&mut self, mark: Mark, _: LogWrite) => self.completions.push(Input::Durable(mark));
        fn purge(&mut self, _: LogIndex) => unreachable!();
    }
    impl LogReader for Host {
        fn read(&mut self, _: LogIndex, _: LogIndex, _: usize) -> Result<Vec<Entry>, Unread> =>
            unreachable!();
    }
    impl Network for Host {
        fn send(&mut self, to: NodeId, message: Message) => self.sent.push((to, message));
        fn stream_snapshot(&mut self, _: NodeId, _: LogIndex) => unreachable!();
        fn set_members(&mut self, _: LogIndex, it: Arc<Membership>) => self.voters = it.voters.len();
    }
    impl Machine for Host {
        fn apply(&mut self, entries: Vec<Entry>) => {
            self.completions.push(Input::Applied(entries.last().unwrap().index));
            self.applied.extend(entries);
        };
        fn restore_snapshot(&mut self, _: SnapshotMeta) => unreachable!();
        fn mismatched(&mut self, _: Mismatch) => unreachable!();
        fn diverged(&mut self, _: Divergence) => unreachable!();
    }
    impl Requests for Host {
        fn accepted(&mut self, _: RequestId, index: LogIndex, _: Term) => self.accepted.push(index);
        fn already_done(&mut self, _: RequestId) => unreachable!();
        fn rejected(&mut self, _: RequestId, reason: Rejection) => panic!("{reason}");
        fn read_ready(&mut self, _: RequestId, _: LogIndex) => unreachable!();
        fn transfer_started(&mut self, _: RequestId, _: NodeId) => unreachable!();
    }
}

/// Repeats a driver's steps on a released and on an internal core, and reports its effects.
struct Twins(Raft, internal::raft::Raft, Sender<usize>);

impl Tap for Twins {
    fn stepped(&mut self, now: Millis, inputs: &[Input], effects: &[Effect], _: &Status) {
        let released = self.0.step_all(now, inputs.to_vec());
        let inner = self.1.step_all(now, inputs.iter().cloned().map(Into::into));
        assert_eq!(format!("{released:?}"), format!("{effects:?}"));
        assert_eq!(format!("{released:?}"), format!("{inner:?}"));
        assert_eq!(format!("{:?}", self.0), format!("{:?}", self.1));
        self.2.send(effects.len()).unwrap();
    }

    fn lives(&mut self) -> bool {
        true
    }
}

#[test]
fn drivers_elect_a_leader_and_apply_a_write() {
    let (counts, counted) = channel();
    let mut nodes = NAMES.map(|name| {
        let raft = Raft::new(config(name), recovered(), Millis(0)).unwrap();
        let inner = internal::raft::Raft::new(config(name).into(), recovered(), Millis(0));
        let (mut driver, mut host) = (Driver::new(raft.clone()), Host::default());
        driver.watch(Box::new(Twins(raft, inner.unwrap(), counts.clone())));
        driver.begin(Millis(0), &mut host);
        (driver, host)
    });
    let payload = EntryPayload::Command(b"write"[..].into());
    let mut proposal = Some(Input::Propose {
        id: RequestId(1),
        payload: payload.clone(),
    });
    for turn in 0..600 {
        let (driver, host) = &mut nodes[turn % 3];
        let inputs = host.completions.drain(..).chain([Input::Tick]);
        for input in inputs.chain(proposal.take_if(|_| driver.status().ready)) {
            driver.push(input);
        }
        driver.step(Millis(5 * turn as u64), host);
        let from = driver.raft().id();
        for (to, message) in std::mem::take(&mut host.sent) {
            nodes[position(to)].0.push(Input::Message {
                from,
                incarnation: INCARNATION,
                message,
            });
        }
    }
    let leader = nodes.iter().find(|it| it.0.raft().role() == Role::Leader);
    for (_, host) in &nodes {
        let last = host.applied.last().unwrap();
        assert_eq!((&last.payload, host.voters), (&payload, 3));
        assert_eq!(leader.unwrap().1.accepted, [last.index]);
    }
    assert!(20 < counted.try_iter().sum::<usize>());
}

fn life(name: &str) -> Life {
    Life {
        node: node_number(name),
        incarnation: INCARNATION,
    }
}

fn open(name: &str, observer: &mut dyn Observer) -> ManualNode {
    let options = ManualOptions {
        disk: Arc::new(crate::disk::MemoryDisk::new()),
        directory: "/data".into(),
        name: name.into(),
        config: config(name),
        thresholds: SnapshotThresholds {
            entries: 100,
            bytes: 1 << 20,
        },
        checkpoint_interval: 1,
        autopilot: Default::default(),
        wal: crate::wal::WalOptions {
            segment_bytes: 128 << 10,
            batch_bytes_max: 4096,
            prepare_in_background: false,
            ..Default::default()
        },
        run_id: 7,
    };
    create_directory(
        &options,
        ClusterId([1; 16]),
        INCARNATION,
        Some(membership()),
    )
    .unwrap();
    let (mut node, recovered) = ManualNode::open(&options, Millis(0)).unwrap();
    (observer.started(life(name), &recovered, &node.status())).unwrap();
    node.begin(Millis(0));
    node
}

fn run(nodes: &mut [ManualNode; 3], turns: std::ops::Range<usize>, observer: &mut dyn Observer) {
    for turn in turns {
        let (own, life) = (turn % 3, life(NAMES[turn % 3]));
        nodes[own].raft_turn(Millis(5 * turn as u64));
        for happening in nodes[own].take_happenings() {
            match &happening {
                Happening::Stepped {
                    now,
                    inputs,
                    effects,
                    status,
                } => {
                    let step = Step {
                        life,
                        now: *now,
                        inputs,
                        effects,
                        status,
                    };
                    observer.stepped(&step).unwrap();
                }
                Happening::Sent { to, message } => {
                    observer.sent(life, *to, message).unwrap();
                    nodes[position(*to)].deliver(life.node, INCARNATION, message.clone());
                }
                _ => {}
            }
        }
        nodes[own].begin_write();
        if let Some(mark) = nodes[own].finish_write().unwrap() {
            observer.durable(life, mark).unwrap();
        }
        while nodes[own].apply_turn().unwrap().is_some() {}
    }
}

#[test]
fn manual_nodes_elect_a_leader_and_serve_a_write_under_each_checker() {
    let mut history = History::of_servers();
    for observer in [
        &mut history as &mut dyn Observer,
        &mut Refinement::default(),
    ] {
        let mut nodes = NAMES.map(|name| open(name, observer));
        run(&mut nodes, 0..600, observer);
        let leader = nodes.iter().position(|it| it.status().ready).unwrap();
        let (follower, key, value) = ((leader + 1) % 3, "key".into(), b"value".into());
        let command = Command::Transaction(Transaction {
            preconditions: Vec::new(),
            operations: vec![Operation::Put { key, value }],
        });
        let [mut done, mut refused] = [leader, follower].map(|it| nodes[it].propose(&command));
        run(&mut nodes, 600..700, observer);
        assert!(matches!(done.poll(), Some(Answer::Done(Outcome::Applied))));
        assert!(matches!(refused.poll(), Some(Answer::Refused)));
        let mut read = nodes[follower].read();
        run(&mut nodes, 700..800, observer);
        let Some(Answer::Done(view)) = read.poll() else {
            panic!("the follower served no read")
        };
        assert_eq!(view.value("key").unwrap()[..], *b"value");
    }
    assert_eq!(history.highest_commit(), LogIndex(3));
    // The node has never campaigned in this term.
    let vote = Message::VoteResponse {
        term: Term(99),
        pre: false,
        granted: true,
    };
    assert!(history.sent(life("a"), node_number("b"), &vote).is_err());
}

fn assert_mirrored<I, R>(released: R)
where
    I: Encode + std::fmt::Debug + From<R>,
    R: Encode + Decode<()> + std::fmt::Debug + Clone + PartialEq + TryFrom<I>,
{
    let inner = I::from(released.clone());
    assert_eq!(encode(&released), encode(&inner), "{released:?}");
    assert_eq!(decode::<R>("message", &encode(&inner)).unwrap(), released);
    assert_eq!(format!("{released:?}"), format!("{inner:?}"));
    assert_eq!(R::try_from(inner).ok(), Some(released));
}

/// The fields of a message all differ, so that swapping two changes the bytes.
#[test]
#[rustfmt::skip]
fn every_message_encodes_as_its_internal_form() {
    let (term, older, index, later) = (Term(9), Term(8), LogIndex(20), LogIndex(21));
    let (entries, state) = (recovered().entries, Checkpoint { index, digest: 5 });
    let matched = AppendResult::Matched { match_index: index };
    let hint = AppendResult::Rejected { prev_index: later, hint_index: index, hint_term: older };
    for message in [
        Message::VoteRequest {
            term, pre: true, last_index: index, last_term: older, transfer: false },
        Message::VoteResponse { term, pre: false, granted: true },
        Message::AppendEntries { term, prev_index: index, prev_term: older,
            entries: entries.clone(), commit_index: later, read_context: 3 },
        Message::AppendResponse { term, result: matched, read_context: 3 },
        Message::AppendResponse { term, result: hint, read_context: 3 },
        Message::Heartbeat { term, commit_index: later, read_context: 3, agreed: Some(state) },
        Message::HeartbeatResponse {
            term, read_context: 3, patience: Millis(4), checkpoints: vec![state] },
        Message::InstallSnapshot { term, meta: SnapshotMeta::default() },
        Message::InstallSnapshotResponse { term, match_index: index },
        Message::TimeoutNow { term },
        Message::ReadIndexRequest { term, context: 3 },
        Message::ReadIndexResponse { term, context: 3, index: Some(index) },
    ] {
        let inner = internal::raft::message::Message::from(message.clone());
        assert_eq!(serde_json::json!(message), serde_json::json!(inner));
        assert_eq!(message.term(), term);
        assert_mirrored::<internal::raft::message::Message, _>(message);
    }
    let ask = RepairAsk { first: index, last: later, anchor: (later, term), first_term: None };
    let answer = RepairAnswer { ask, is_anchored: true, entries, commit_index: index,
        committed: None, log_first: index, snapshot_index: index, lacks_first: false };
    for it in [RepairMessage::Ask(ask), RepairMessage::Answer(answer), RepairMessage::AskSnapshot] {
        assert_mirrored::<internal::types::RepairMessage, _>(it);
    }
}

#[test]
fn later_variants_are_dropped_and_later_fields_get_their_default() {
    #[derive(Debug, PartialEq)]
    enum Grown {
        Old { kept: u8, added: u8 },
        New,
    }
    frozen! { Grown; #[derive(Debug, PartialEq)] pub enum Pinned { Old { kept: u8; added = 7 }, } }
    let old = Grown::from(Pinned::Old { kept: 1 });
    assert_eq!(old, Grown::Old { kept: 1, added: 7 });
    let released: Vec<Pinned> = released_only(vec![Grown::New, old]);
    assert_eq!(released, [Pinned::Old { kept: 1 }]);
}
