//! Three nodes in one thread replicate a command, lose their leader and replicate
//! another. A queue stands in for the network and a counter for the clock.

use std::collections::{BTreeMap, VecDeque};

use holdfast_consensus::raft::{
    Config, Effect, Input, Raft, Recovered, RequestId, Role, bootstrap,
};
use holdfast_consensus::types::{EntryPayload, Incarnation, Member, Membership, Millis, NodeId};

const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// A real node draws this at random when it creates its storage.
const INCARNATION: Incarnation = Incarnation(1);

fn main() {
    let mut cluster = Cluster {
        nodes: IDS.map(|id| (id, Node::new(id))).into(),
        inputs: VecDeque::new(),
        now: Millis(0),
    };
    let leader = cluster.replicate(RequestId(1), "first");
    println!("stopping the leader, {leader:?}");
    cluster.nodes.remove(&leader);
    cluster.replicate(RequestId(2), "second");
    for node in cluster.nodes.values() {
        assert_eq!(node.applied, ["first", "second"]);
    }
}

struct Cluster {
    nodes: BTreeMap<NodeId, Node>,
    inputs: VecDeque<(NodeId, Input)>,
    now: Millis,
}

impl Cluster {
    /// Waits for an election, proposes the command and returns the leader.
    fn replicate(&mut self, id: RequestId, command: &str) -> NodeId {
        self.run_for(Millis(2000));
        let mut cores = self.nodes.values().map(|node| &node.raft);
        let leader = cores.find(|raft| raft.role() == Role::Leader);
        let leader = leader.expect("a majority elects a leader").id();
        let payload = EntryPayload::Command(command.as_bytes().into());
        self.inputs
            .push_back((leader, Input::Propose { id, payload }));
        self.run_for(Millis(100));
        leader
    }

    fn run_for(&mut self, duration: Millis) {
        for _ in 0..duration.0 {
            self.now.0 += 1;
            for (id, node) in &self.nodes {
                if node.raft.next_deadline() <= self.now {
                    self.inputs.push_back((*id, Input::Tick));
                }
            }
            while let Some((to, input)) = self.inputs.pop_front() {
                if let Some(node) = self.nodes.get_mut(&to) {
                    for effect in node.raft.step(self.now, input) {
                        self.inputs.extend(node.execute(effect));
                    }
                }
            }
        }
    }
}

struct Node {
    raft: Raft,
    /// The state machine.
    applied: Vec<String>,
}

impl Node {
    fn new(id: NodeId) -> Self {
        let member = |id: NodeId| Member {
            name: format!("node{}", id.0),
            address: format!("node{}:8201", id.0),
            incarnation: INCARNATION,
            non_voter: false,
        };
        let first = bootstrap(Membership {
            voters: IDS.into(),
            members: IDS.map(|id| (id, member(id))).into(),
            ..Membership::default()
        });
        let recovered = Recovered {
            hard_state: first.hard_state.unwrap_or_default(),
            entries: first.entries,
            ..Recovered::default()
        };
        let config = Config {
            id,
            incarnation: INCARNATION,
            election_timeout_min: Millis(150),
            election_timeout_max: Millis(300),
            heartbeat_interval: Millis(30),
            inflight_messages_max: 16,
            trailing_entries: 100,
            disk_stall_timeout: Millis(1000),
            seed: 7,
            ..Config::default()
        };
        Self {
            raft: Raft::new(config, recovered, Millis(0)).expect("a consistent state"),
            applied: Vec::new(),
        }
    }

    /// Executes an effect and returns the input that it causes, with its receiver.
    fn execute(&mut self, effect: Effect) -> Option<(NodeId, Input)> {
        let id = self.raft.id();
        match effect {
            // A real node writes to its log and calls fsync here.
            Effect::Persist { mark, .. } => Some((id, Input::Durable(mark))),
            // Writes are synchronous here, so the mark in `after` is already durable.
            Effect::Send { to, message, .. } => {
                let input = Input::Message {
                    from: id,
                    incarnation: INCARNATION,
                    message,
                };
                Some((to, input))
            }
            Effect::Apply { entries } => {
                for entry in &entries {
                    if let EntryPayload::Command(bytes) = &entry.payload {
                        let command = String::from_utf8_lossy(bytes).into_owned();
                        println!("{id:?} applied {command:?} at index {}", entry.index.0);
                        self.applied.push(command);
                    }
                }
                Some((id, Input::Applied(entries.last()?.index)))
            }
            Effect::ProposalAccepted { .. } | Effect::MembershipActive { .. } => None,
            other => panic!("this example does not handle {other:?}"),
        }
    }
}

#[test]
fn survivors_apply_both_commands() {
    main();
}
