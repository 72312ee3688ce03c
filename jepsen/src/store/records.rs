//! The records of a run. Checkers and the report read nothing else.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Microseconds since the run began, on the harness's monotonic clock.
pub type Micros = u64;

/// Everything that a run recorded.
#[derive(Clone, Debug, Default)]
pub struct Recording {
    /// How the run was started.
    pub manifest: Manifest,
    /// Client operations, ordered by start.
    pub history: Vec<Op>,
    /// Injected faults, ordered by start. They overlap.
    pub faults: Vec<Fault>,
    /// What each node reported about the cluster, ordered by time.
    pub samples: Vec<Sample>,
    /// What happened to nodes without the harness asking for it.
    pub incidents: Vec<Incident>,
}

/// The parameters of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    /// The command line that repeats the run.
    pub arguments: Vec<String>,
    /// Seed of every random choice in the harness.
    pub seed: u64,
    /// The server's version line.
    pub server: String,
    /// Names of the workloads.
    pub workloads: Vec<String>,
    /// Names of the nemeses.
    pub nemeses: Vec<String>,
    /// Names of all nodes.
    pub nodes: Vec<String>,
    /// The nodes that began as non-voters.
    pub non_voters: Vec<String>,
    /// When the last fault was healed and the final reads began, if the run got there.
    pub healed: Option<Micros>,
}

/// One request, sent at most once.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Op {
    /// The client. It has one request open at a time.
    pub process: u64,
    /// The node that received the request.
    pub node: String,
    /// The workload that issued it.
    pub workload: String,
    /// The function, such as `read`, `write` or `cas`.
    pub f: String,
    /// The object that it addressed.
    pub key: String,
    /// The argument of a write, or the result of a read.
    pub value: Value,
    /// Taken before the first byte was sent.
    pub start: Micros,
    /// Taken after the response was read, or the client gave up.
    pub end: Micros,
    /// Whether it took effect.
    pub outcome: Outcome,
    /// Why the outcome is not `ok`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Jepsen's three completion types.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It took effect between `start` and `end`.
    #[default]
    Ok,
    /// It did not take effect and never will.
    Fail,
    /// It may take effect at any time after `start`, or never.
    Info,
}

/// An interval during which a fault was fully in effect.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Fault {
    /// The nemesis, such as `partition`.
    pub nemesis: String,
    /// Its variant, such as `bridge`.
    pub mode: String,
    /// The nodes that it was aimed at.
    pub nodes: Vec<String>,
    /// When injection finished.
    pub start: Micros,
    /// When healing began.
    pub end: Micros,
}

/// One node's view. It holds until that node's next sample.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// When the node responded.
    pub time: Micros,
    /// The node.
    pub node: String,
    /// Its role.
    pub role: Role,
    /// The node that it considers the leader.
    pub leader: Option<String>,
    /// Its Raft term.
    pub term: Option<u64>,
    /// Its applied index.
    pub applied: Option<u64>,
    /// The configuration that it reports.
    pub membership: Option<Membership>,
}

/// A node's role as seen from outside.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// It does not respond.
    #[default]
    Down,
    /// It is sealed, uninitialized or removed.
    Sealed,
    /// It is unsealed and not the leader.
    Standby,
    /// It claims to be the leader.
    Leader,
}

/// A Raft configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// Log index of the configuration; 0 if the server does not report one.
    pub index: u64,
    /// Members with a vote, sorted.
    pub voters: Vec<String>,
    /// Members without a vote, sorted.
    pub non_voters: Vec<String>,
}

/// A panic, an unplanned exit, or a failure to recover after healing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Incident {
    /// When the harness noticed it.
    pub time: Micros,
    /// The node.
    pub node: String,
    /// What happened.
    pub message: String,
}

/// A verdict. The greatest one of all checkers is the run's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// No violation.
    #[default]
    Valid,
    /// A checker ran out of time or memory.
    Unknown,
    /// A fault never fired, or too few operations succeeded.
    Insufficient,
    /// The server broke a guarantee.
    Invalid,
}

/// The analysis of a recording.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Results {
    /// The run's verdict.
    pub verdict: Verdict,
    /// Each checker's finding, by the checker's name.
    pub checkers: BTreeMap<String, Finding>,
}

/// What one checker found.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Finding {
    /// Its verdict.
    pub verdict: Verdict,
    /// What it checked, or what is wrong.
    pub summary: String,
    /// The smallest failing sub-history, ordered by start. Empty if no operation is involved.
    pub witness: Vec<Op>,
}
