//! What a node is told when it is opened.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_node::monitor::failure::FailureHook;
use holdfast_node::settings::{Advice, Settings, raft_config};

use crate::disk::Disk;
use crate::membership::Label;
use crate::membership::autopilot::AutopilotConfig;
use crate::raft::{Config, ReadMode};
use crate::types::Millis;
use crate::wal::WalOptions;

/// Everything a node needs to know from its configuration.
#[derive(Clone)]
pub struct NodeOptions {
    /// The data directory; `None` keeps everything in memory.
    pub path: Option<PathBuf>,
    /// The file system; `None`: the real one, or memory without a path.
    pub disk: Option<Arc<dyn Disk>>,
    /// The configured `node_id`.
    pub node_id: String,
    /// Where to accept peers.
    pub cluster_listen: SocketAddr,
    /// What peers are told to dial, `host:port`.
    pub cluster_address: String,
    /// What clients are told to dial (URL).
    pub api_address: String,
    /// Election and heartbeat times.
    pub timings: Timings,
    /// When to write a snapshot.
    pub snapshot: SnapshotThresholds,
    /// Entries kept in the log before the newest snapshot, for followers that
    /// were briefly away.
    pub trailing_entries: u64,
    /// But none outside of the newest segments that have so many bytes together.
    pub trailing_bytes: u64,
    /// How the leader confirms reads. Every member must have the same
    /// election times for a lease, which trusts clocks (see `raft::lease`).
    pub read_mode: ReadMode,
    /// Entries between two comparisons of this replica's state with the
    /// others'; must be the same on all of them to compare anything.
    pub checkpoint_interval: u64,
    /// Promotion policy until another is set.
    pub autopilot: AutopilotConfig,
    /// While this node leads, there is no policy: who joins votes as soon as it
    /// has caught up, and nothing else happens by itself.
    pub autopilot_is_off: bool,
    /// What the policy is to know of this node.
    pub label: Label,
    /// The log's own options.
    pub wal: WalOptions,
    /// Bytes of keys and values that the state may have, as far as this node
    /// proposes; `None`: no limit.
    pub memory_bytes_max: Option<u64>,
    /// How stored bytes are read again.
    pub scrub: ScrubOptions,
    /// Called once when the disk has failed. The default ends the process.
    pub on_failure: FailureHook,
    /// Called once when peers refuse this process its identity. The default
    /// ends the process.
    pub on_refusal: FailureHook,
    /// Limit of each snapshot stream to a peer; `None` for none.
    pub snapshot_bytes_per_second: Option<u64>,
}

impl NodeOptions {
    /// Defaults for a node of this name and these addresses, in memory.
    #[must_use]
    pub fn new(
        node_id: impl Into<String>,
        cluster_listen: SocketAddr,
        cluster_address: impl Into<String>,
        api_address: impl Into<String>,
    ) -> Self {
        let defaults = Settings::default();
        Self {
            path: None,
            disk: None,
            node_id: node_id.into(),
            cluster_listen,
            cluster_address: cluster_address.into(),
            api_address: api_address.into(),
            timings: Timings::default(),
            snapshot: SnapshotThresholds::default(),
            trailing_entries: defaults.raft.trailing_entries,
            trailing_bytes: defaults.trailing_bytes,
            read_mode: ReadMode::default(),
            checkpoint_interval: defaults.digest_interval,
            autopilot: AutopilotConfig::default(),
            autopilot_is_off: false,
            label: Label {
                // The feature level is semver build metadata, which autopilot ignores.
                program: concat!(env!("CARGO_PKG_VERSION"), "+level.7").to_owned(),
                ..Label::default()
            },
            wal: WalOptions::default(),
            memory_bytes_max: None,
            scrub: ScrubOptions::default(),
            on_failure: exit_on_failure(),
            on_refusal: exit_on_refusal(),
            snapshot_bytes_per_second: None,
        }
    }

    pub(super) fn settings(&self) -> Settings {
        let election_timeout = self.timings.election_min..self.timings.election_max;
        Settings {
            raft: Config {
                trailing_entries: self.trailing_entries,
                read_mode: self.read_mode,
                ..raft_config(self.timings.heartbeat, election_timeout)
            },
            snapshot_entries: self.snapshot.entries,
            snapshot_bytes: self.snapshot.bytes,
            digest_interval: self.checkpoint_interval.max(1),
            trailing_bytes: self.trailing_bytes,
            wal: self.wal,
            scrub_bytes_per_second: self.scrub.bytes_per_second,
            scrub_pause: self.scrub.pause,
            takes_forwarded: false,
            advice: &ADVICE,
        }
    }
}

/// How closed log segments and snapshots are read again in the background.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubOptions {
    /// Bytes read in a second; 0: none.
    pub bytes_per_second: u64,
    /// Time before the first round, and between two.
    pub pause: Duration,
}

impl Default for ScrubOptions {
    /// A gigabyte in four minutes, every hour.
    fn default() -> Self {
        Self {
            bytes_per_second: 4 << 20,
            pause: Duration::from_secs(3600),
        }
    }
}

/// Election and heartbeat times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timings {
    /// How often a leader speaks to an idle peer.
    pub heartbeat: Millis,
    /// Shortest election timeout.
    pub election_min: Millis,
    /// Longest election timeout (exclusive).
    pub election_max: Millis,
}

impl Default for Timings {
    /// A killed leader is replaced in about a second: heartbeats every 100 ms,
    /// elections after 500 to 1000 ms of silence. Heartbeats wait for no disk,
    /// so a slow sync does not look like a death.
    fn default() -> Self {
        Self {
            heartbeat: Millis(100),
            election_min: Millis(500),
            election_max: Millis(1000),
        }
    }
}

impl Timings {
    /// The default times stretched by a configured `performance_multiplier`;
    /// 0 means unset, as OpenBao has it.
    #[must_use]
    pub fn stretched(performance_multiplier: u32) -> Self {
        let factor = u64::from(performance_multiplier.max(1));
        let base = Self::default();
        Self {
            heartbeat: Millis(base.heartbeat.0 * factor),
            election_min: Millis(base.election_min.0 * factor),
            election_max: Millis(base.election_max.0 * factor),
        }
    }
}

/// When a snapshot is written: with the same on all nodes they write equal ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotThresholds {
    /// At the log positions that are a multiple of it.
    pub entries: u64,
    /// And after so many bytes of entries since the last position of either kind.
    pub bytes: u64,
}

impl SnapshotThresholds {
    /// The largest state that is still written whole. That costs up to 1 KiB for each log entry,
    /// and keeps two independent copies.
    pub(crate) fn full_bytes_max(self) -> u64 {
        self.entries
            .saturating_mul(1 << 10)
            .min(Self::default().bytes)
    }
}

impl Default for SnapshotThresholds {
    fn default() -> Self {
        Self {
            entries: 8192,
            bytes: 64 << 20,
        }
    }
}

/// Exit code of a process whose disk failed.
pub const EXIT_STORAGE_FAILED: i32 = 3;

/// Exit code of a process that peers refuse: it runs on a copy of another's data
/// directory, or on an older state of its own. Starting it again does not help.
pub const EXIT_IDENTITY_REFUSED: i32 = 4;

/// The default hook: says so and ends the process. A node whose disk failed
/// must not go on as if it had written.
#[must_use]
pub fn exit_on_failure() -> FailureHook {
    Arc::new(|reason| {
        eprintln!("storage failed, stopping: {reason}");
        std::process::exit(EXIT_STORAGE_FAILED);
    })
}

/// The default hook for a refused identity: says so and ends the process.
#[must_use]
pub fn exit_on_refusal() -> FailureHook {
    Arc::new(|reason| {
        eprintln!("identity refused, stopping: {reason}");
        std::process::exit(EXIT_IDENTITY_REFUSED);
    })
}

const ADVICE: Advice = Advice {
    unrepairable: "If other members are running: remove this node from the cluster (`operator raft \
        remove-peer`), empty its data directory, and let it join again. If there are none, keep the \
        directory, because it may be the only copy of what is left, and restore a backup (`operator \
        raft snapshot restore`) into a new cluster",
    repair_stalled: "start the other members. If all other copies are permanently lost and the other \
        members have a leader, remove this node from the cluster (`operator raft remove-peer`), \
        empty its data directory, and let it join again. If they cannot elect a leader without this \
        node (they are lost, or lost the same entries), stop it and recover the cluster from the \
        members with valid logs: `holdfast operator recover`. If no log is valid, or this node has \
        entries that the others lack, list it in their raft/peers.json too: it then asks only the \
        listed servers and discards entries that none of them has",
    no_survivor: "Stop them, recover the cluster from the others (`holdfast operator recover -apply` \
        with their data directories), then empty this node's data directory and let it join again. \
        If there are no others, restore a backup (`operator raft snapshot restore`) into a new cluster",
    conflict: "stop all nodes and run `holdfast operator recover -apply` on their data directories",
    restored: "If all nodes were restored from images, stop them all and run `holdfast operator \
        recover -apply` on their data directories instead",
    removed: "let it join again (`operator raft join`), or shut it down permanently",
    peers_file: "unseal again. `holdfast operator recover` prints a valid file",
    stopped: "sealed or stopping",
};
