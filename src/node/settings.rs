//! A node's settings. No release exposes them: each public options type converts to these.

use std::time::Duration;

use crate::raft::{Config, ReadMode};
use crate::types::{Incarnation, Millis, NodeId};
use crate::wal::WalOptions;

#[derive(Clone)]
pub struct Settings {
    /// The node fills in the id, the incarnation and the seed.
    pub raft: Config,
    /// Every replica takes a snapshot at the multiples of this index.
    pub snapshot_entries: u64,
    /// It also takes one after this many bytes of entries.
    pub snapshot_bytes: u64,
    /// Replicas compare their digests at the multiples of this index.
    pub digest_interval: u64,
    /// Limits the trailing entries, because recovery reads the whole log into memory.
    pub trailing_bytes: u64,
    /// `segment_bytes` is the length up to which segments grow.
    pub wal: WalOptions,
    /// 0 disables the scrub.
    pub scrub_bytes_per_second: u64,
    /// The time before the first scrub, and between two.
    pub scrub_pause: Duration,
    /// Off for an application that admits each command on the leader itself.
    pub takes_forwarded: bool,
    pub advice: &'static Advice,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            raft: raft_config(Millis(100), Millis(500)..Millis(1000)),
            snapshot_entries: 8192,
            snapshot_bytes: 64 << 20,
            digest_interval: 256,
            trailing_bytes: 256 << 20,
            wal: WalOptions::default(),
            scrub_bytes_per_second: 4 << 20,
            scrub_pause: Duration::from_secs(3600),
            takes_forwarded: false,
            advice: &ADVICE,
        }
    }
}

pub fn raft_config(heartbeat: Millis, election_timeout: std::ops::Range<Millis>) -> Config {
    Config {
        id: NodeId(0),
        incarnation: Incarnation(0),
        election_timeout_min: election_timeout.start,
        election_timeout_max: election_timeout.end,
        heartbeat_interval: heartbeat,
        inflight_messages_max: 64,
        inflight_bytes_max: 16 << 20,
        message_bytes_max: 1 << 20,
        uncommitted_bytes_max: 64 << 20,
        // A follower that lags by more than the send window is served from the WAL.
        cache_bytes_max: 16 << 20,
        trailing_entries: 8192,
        read_mode: ReadMode::default(),
        disk_stall_timeout: Millis(2 * election_timeout.end.0),
        seed: 0,
    }
}

/// What messages tell the operator to do. An application names its own commands here.
pub struct Advice {
    /// Peers cannot repair the data directory.
    pub unrepairable: &'static str,
    /// No peer has supplied the lost entries so far.
    pub repair_stalled: &'static str,
    /// No server in `raft/peers.json` has a committed entry that this node lost.
    pub no_survivor: &'static str,
    /// The leader's log contradicts entries that this node has committed.
    pub conflict: &'static str,
    /// Peers refuse this node's directory as a copy, or as rolled back.
    pub restored: &'static str,
    pub removed: &'static str,
    /// What follows the correction of an invalid `raft/peers.json`.
    pub peers_file: &'static str,
    /// Why the application stops Raft.
    pub stopped: &'static str,
}

const ADVICE: Advice = Advice {
    unrepairable: "Keep the directory, because it may be the only copy of what is left. If other \
                   members are running, remove this node and let it join with an empty directory",
    repair_stalled: "start the other members. If they have a leader, you can also remove this \
                     node and let it join with an empty directory",
    no_survivor: "Leave it out of the file, then let it join with an empty directory",
    conflict: "keep this node's directory, and let the node join with an empty one",
    restored: "Never start a member from a copy of its directory",
    removed: "let it join with an empty directory, or shut it down permanently",
    peers_file: "start the node again",
    stopped: "the node is stopping",
};
