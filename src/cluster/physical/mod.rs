//! Where storage entries live, as the layers above see it: the raft node, or
//! storage that the nodes share. Also the raft lifecycle that `vault` steers: a
//! sealed node takes no part in consensus (D-010).
//!
//! What it must never do: look into a value. Above it is the barrier, below it
//! ciphertext.

pub mod bounds;
#[doc(hidden)]
pub mod feed;
pub mod gossip;
pub mod in_memory;
pub mod measure;
#[doc(hidden)]
pub mod notes;
pub mod parts;
mod problem;
mod reader;
mod released;
#[doc(hidden)]
pub mod verification;
pub use holdfast_node::monitor::timeline;

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use tokio::sync::watch;

use crate::membership::{
    AutopilotConfig, ClusterHealth, Forecast, KeyringDigest, Labels, PeerKeys,
};
use crate::types::{Outcome, Pair, Term, Transaction};
pub use holdfast_base::PhysicalError;
pub use holdfast_node::monitor::status::{Leadership, PeerInfo};
use measure::Metric;
#[doc(hidden)]
pub use problem::Problem;
pub use reader::Reader;
#[doc(hidden)]
pub use reader::Salvaged;
pub(crate) use released::NO_RAFT;
pub use released::parts_of;

/// A boxed future, so that the traits stay object safe.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Identifies a view to the storage that made it.
#[doc(hidden)]
pub type ChangeMark = Arc<dyn std::any::Any + Send + Sync>;

/// Signs a notice of the current seal, given a member's anchor and its connection's binding.
#[doc(hidden)]
pub type NoticeSource =
    Arc<dyn Fn([u8; 32], [u8; 32]) -> BoxFuture<'static, Option<Vec<u8>>> + Send + Sync>;

/// The only key in the Raft log of a cluster whose entries are in a database.
pub(crate) const DATABASE_RECORD: &str = "core/raft/database";

/// The longest key accepted, in bytes.
pub const KEY_BYTES_MAX: usize = 32 << 10;
/// The default `max_entry_size`: the largest value accepted, in bytes (ciphertext).
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Over this, in bytes, whoever writes a value is warned: 80 % of the limit.
pub const VALUE_BYTES_WARNED: usize = VALUE_BYTES_MAX / 5 * 4;
/// The largest transaction accepted, in bytes (encoded).
pub const TRANSACTION_BYTES_MAX: usize = 8 << 20;

/// What is to become of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberWish {
    /// It goes.
    Remove,
    /// It votes.
    Promote,
    /// It does not vote, and is not promoted by policy.
    Demote,
}

/// Reads and writes.
pub trait Physical: Send + Sync + 'static {
    /// A picture that contains every write acknowledged before the call, on
    /// any node.
    ///
    /// # Errors
    /// `Unavailable` without a leader or quorum; `NotRunning` when sealed.
    fn confirmed(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>>;

    /// As [`Self::confirmed`], for the view that a request holds until it ends. Storage with a
    /// limited number of views must reserve some for `confirmed`, so that requests can finish.
    /// A request must drop any other view before it opens the next or waits for a task that does.
    /// A standby that is sick returns `NotLeader`, so that the request goes to the active node.
    fn first_view(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>> {
        self.confirmed()
    }

    /// What this node holds now, sealed or not; perhaps behind.
    fn local(&self) -> Arc<dyn Reader>;

    /// Applies a transaction, on the active node only. Keys and values are
    /// bounded by [`KEY_BYTES_MAX`] and `max_entry_size`.
    ///
    /// # Errors
    /// See [`PhysicalError`]; only `OutcomeUnknown` leaves doubt.
    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, PhysicalError>>;

    /// The same for one that marks what is deleted next, once: it is not refused
    /// for want of room, though the mark takes some.
    ///
    /// # Errors
    /// As [`Self::commit`].
    fn commit_removal(
        &self,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, PhysicalError>> {
        self.commit(transaction)
    }

    /// The leader's view at its commit index, without asking a quorum. It is as good as
    /// [`Self::confirmed`] once a later [`Self::commit_in`] its term is applied, or a later
    /// confirmed view has the same [`Reader::applied_term`]. Until then it may be stale.
    #[doc(hidden)]
    fn tentative(&self) -> BoxFuture<'_, Option<Arc<dyn Reader>>> {
        Box::pin(std::future::ready(None))
    }

    /// As [`Self::commit`], but fails with `NotLeader` unless this node leads in `term`.
    #[doc(hidden)]
    fn commit_in(
        &self,
        _term: Term,
        _transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, PhysicalError>> {
        Box::pin(std::future::ready(Err(PhysicalError::NotLeader)))
    }

    /// As [`Self::commit_removal`], with the condition of [`Self::commit_in`].
    #[doc(hidden)]
    fn commit_removal_in(
        &self,
        term: Term,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, PhysicalError>> {
        self.commit_in(term, transaction)
    }
}

/// A row of `sys/storage/raft/configuration`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerInfo {
    /// The configured `node_id`.
    pub node_id: String,
    /// Cluster address `host:port`.
    pub address: String,
    /// It leads.
    pub leader: bool,
    /// It votes.
    pub voter: bool,
    /// Permanent non-voter.
    pub non_voter: bool,
}

/// What a joiner is given by the active node.
#[derive(Clone, Debug)]
pub struct JoinGrant {
    /// The cluster.
    pub cluster_id: [u8; 16],
    /// Present members (names and cluster addresses).
    pub peers: Vec<PeerInfo>,
    /// The peer TLS keyring, and what it is renewed with.
    pub tls_keyring: PeerKeys,
    /// Log position of a committed membership that names this node: older ones
    /// that do not are no removal of it.
    pub member_since: u64,
}

/// A joiner, as the active node admits it.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    /// The configured `node_id`.
    pub node_id: String,
    /// Cluster address `host:port`.
    pub cluster_address: String,
    /// The life of its data directory.
    pub incarnation: u64,
    /// Wants to stay a non-voter.
    pub non_voter: bool,
}

/// Entries of an archive being restored, in key order; produced off the async
/// threads and bounded in memory.
pub type RestoreEntries =
    Box<dyn Iterator<Item = Result<(String, Vec<u8>), PhysicalError>> + Send + 'static>;

/// A picture for an archive: metadata and all entries in key order.
pub struct ArchiveSource {
    /// Last applied index and its term.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Servers for `meta.json`.
    pub servers: Vec<ServerInfo>,
    /// Position of that membership.
    pub membership_index: u64,
    /// Entries; cheap to clone and to walk more than once. A walk panics at a corrupt table.
    pub entries: Arc<dyn Fn() -> EntryIterator + Send + Sync>,
}

/// Keys and values in key order.
pub type EntryIterator = Box<dyn Iterator<Item = Pair> + Send>;

/// Items in key order. An error is the last one.
pub type Scanned<T> = Box<dyn Iterator<Item = Result<T, PhysicalError>> + Send>;

/// Statistics for status pages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// Committed.
    pub commit_index: u64,
    /// Applied here.
    pub applied_index: u64,
    /// The raft term.
    pub term: u64,
    /// Per-peer details by `node_id`: (match index, milliseconds since last
    /// contact); leader only.
    pub peers: BTreeMap<String, (u64, Option<u64>)>,
    /// Milliseconds since this node heard of the leader that it follows, if it
    /// follows one.
    pub leader_silence: Option<u64>,
    /// How far this node is behind the leader, as far as it has been told.
    pub lag: Option<Lag>,
    /// A damaged log is being repaired from peers.
    pub repair: Option<RepairStatus>,
    /// A snapshot that this node receives, or has received and not applied.
    pub arriving_snapshot: Option<ArrivingSnapshot>,
}

/// How far a follower is behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lag {
    /// Entries that the leader has committed and this node has not applied.
    pub entries: u64,
    /// Milliseconds since the state here was known to be the leader's; `None`:
    /// it never was since the node started.
    pub milliseconds: Option<u64>,
}

/// How much of a snapshot is here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArrivingSnapshot {
    /// Bytes received.
    pub received_bytes: u64,
    /// Bytes that the leader offered: its whole length.
    pub offered_bytes: u64,
}

/// How far the repair of a damaged log is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairStatus {
    /// Entries that were lost.
    pub lost: u64,
    /// Entries that are still missing.
    pub missing: u64,
    /// Entries taken from peers.
    pub fetched: u64,
}

/// What raft is there for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRole {
    /// It holds the entries.
    Storage,
    /// It elects who writes to storage that all nodes reach.
    Election,
    /// Nothing: one server has the storage for itself.
    None,
}

/// The raft node that `vault` steers. It gains no further methods.
pub trait Backend: Physical {
    /// The `Arc<dyn parts::Lifecycle>` behind one of Holdfast's own storages.
    #[doc(hidden)]
    fn parts(self: Arc<Self>) -> Option<Box<dyn std::any::Any>> {
        None
    }

    /// What raft is there for, on this node.
    fn raft_role(&self) -> RaftRole {
        RaftRole::Storage
    }

    /// Where raft elects only: takes the storage from the cluster it belongs
    /// to, so that another can be bootstrapped. What is left of the old one can
    /// write no more.
    ///
    /// # Errors
    /// `Refused` where raft holds the entries, and on a node that is in a
    /// cluster.
    fn disown(&self) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(async {
            Err(PhysicalError::Refused {
                reason: "cluster already has state".to_owned(),
            })
        })
    }

    /// Deletes `raft/force-bootstrap` from the data directory and returns whether it was there.
    /// The file authorizes one forced bootstrap.
    #[doc(hidden)]
    fn take_bootstrap_permit(&self) -> BoxFuture<'_, Result<bool, PhysicalError>> {
        Box::pin(async { Ok(false) })
    }

    /// Whether this node has switched to tables, for which every member had the feature level.
    #[doc(hidden)]
    fn has_enabled_tables(&self) -> bool {
        false
    }

    /// Durably switches a joiner to tables, because its cluster has switched.
    #[doc(hidden)]
    fn enable_tables(&self) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(async { Ok(()) })
    }

    /// Has every member remove the values that were dead at `index` from its files. Returns the
    /// members that have not finished. The leader calls it until none is left.
    #[doc(hidden)]
    fn purge(&self, _index: u64) -> Result<Vec<String>, PhysicalError> {
        let reason = "this storage has no raft files to purge".to_owned();
        Err(PhysicalError::Refused { reason })
    }

    /// Reports the term that last wrote to shared storage. Called before `start`: a recovery
    /// from `peers.json` continues above it, because only a later term can write there.
    #[doc(hidden)]
    fn note_storage_term(&self, _term: u64) {}

    /// Whether the data directory belongs to a cluster (bootstrapped, or
    /// joined with storage received).
    fn is_member(&self) -> bool;

    /// This node's `node_id`.
    fn node_id(&self) -> String;

    /// The life of this data directory (created on first use).
    fn incarnation(&self) -> u64;

    /// `sys/init`: creates the cluster with this node as its only voter and
    /// runs it without a network until `stop`; leads when it returns.
    ///
    /// # Errors
    /// `Refused` when already a member; `Failed` of the disk.
    fn bootstrap(&self, cluster_id: [u8; 16]) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// Creates a cluster of this node alone whose state is `entries`; stopped
    /// when it returns. An error or a crash leaves a node without a cluster, as
    /// it was before.
    ///
    /// # Errors
    /// As `bootstrap` and `restore`; where raft holds no entries, `Refused`.
    fn found(
        &self,
        cluster_id: [u8; 16],
        entries: RestoreEntries,
    ) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// Whether this node can found a cluster with so many bytes of keys and values,
    /// and go on writing.
    ///
    /// # Errors
    /// `DiskFull`, `MemoryFull`.
    fn check_room_to_found(&self, _state_bytes: u64) -> Result<(), PhysicalError> {
        Ok(())
    }

    /// Whether so many bytes of keys and values may take the place of the state.
    ///
    /// # Errors
    /// `DiskFull`, `MemoryFull`.
    fn check_room_to_restore(&self, _state_bytes: u64) -> Result<(), PhysicalError> {
        Ok(())
    }

    /// Unseal: takes part, with these peer keys.
    ///
    /// # Errors
    /// A keyring that does not parse, an address that cannot be bound, disk.
    fn start(&self, tls_keyring: PeerKeys) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// First start of a joiner: an empty log in the granted cluster.
    ///
    /// # Errors
    /// As `start`; `Refused` when the directory belongs to a cluster already.
    fn start_joined(&self, grant: JoinGrant) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// A member that was removed sets its data aside and becomes a node
    /// without a cluster, in a new life: it can join again.
    ///
    /// # Errors
    /// `Refused` unless a committed membership excluded it; disk.
    fn begin_anew(&self) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// Uses a new peer keyring from now on, unless one read later is in use.
    ///
    /// # Errors
    /// A keyring that does not parse.
    fn set_tls_keyring(&self, tls_keyring: PeerKeys) -> Result<(), PhysicalError>;

    /// Active node: the other members that do not say that they use this
    /// peer keyring, by `node_id`.
    fn members_without(&self, keyring: KeyringDigest) -> Vec<String>;

    /// What other members have for one whose unseal key is a former one: whatever
    /// answered at their addresses, sealed. Nothing of it is proven.
    fn successions(&self) -> Vec<Vec<u8>> {
        Vec::new()
    }

    /// Sets what responds to [`Self::request_notice`] on this node's cluster port.
    #[doc(hidden)]
    fn serve_notices(&self, _source: NoticeSource) {}
    /// Sets what this node exchanges with the other members.
    #[doc(hidden)]
    fn serve_gossip(&self, _gossip: Arc<dyn gossip::Gossip>) {}

    /// Requests a notice from the cluster port at `address`, even while Raft is stopped. Returns
    /// the connection's binding and the unverified response. The caller sets a timeout.
    #[doc(hidden)]
    fn request_notice(
        &self,
        _address: String,
        _anchor: [u8; 32],
    ) -> BoxFuture<'_, Option<([u8; 32], Vec<u8>)>> {
        Box::pin(std::future::ready(None))
    }

    /// Suggests cluster addresses (`host:port`) for members that are unreachable
    /// at their recorded address. The backend authenticates what it finds there.
    fn suggest_addresses(&self, _addresses: Vec<String>) {}

    /// Seal: takes no part any longer. What it holds stays readable by `local`.
    fn stop(&self) -> BoxFuture<'_, ()>;

    /// Who leads; changes are published.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// The active membership as this node knows it, and its log index.
    fn servers(&self) -> (u64, Vec<ServerInfo>);

    /// The API address of a member that has connected to this node.
    #[doc(hidden)]
    fn api_address_of(&self, _node_id: &str) -> Option<String> {
        None
    }

    /// Positions and peers.
    fn status(&self) -> RaftStatus;

    /// What this node has counted and timed, running or not.
    fn metrics(&self) -> Vec<Metric> {
        Vec::new()
    }

    /// The elections, membership changes, restores and repairs that this node has seen.
    #[doc(hidden)]
    fn timeline(&self) -> Vec<timeline::Event> {
        Vec::new()
    }

    /// Why this node's storage cannot serve some or all requests. Does no I/O.
    #[doc(hidden)]
    fn problems(&self) -> Vec<Problem> {
        Vec::new()
    }

    /// Why `raft/peers.json` was unusable when it was last read, with the remedy.
    #[doc(hidden)]
    fn peers_file_error(&self) -> Option<String> {
        None
    }

    /// The cluster's identity, when it has one.
    fn cluster_id(&self) -> Option<[u8; 16]>;

    /// Active node: admits a joiner as a learner; returns when committed.
    ///
    /// # Errors
    /// `Refused` naming the clash; `NotLeader`; `Unavailable`.
    fn admit(&self, joiner: JoinRequest) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// Active node: removes a member by `node_id`; unknown is fine. Removing
    /// the leader hands leadership over first. Only with `force` at the cost of
    /// the quorum, as of the moment of the change.
    ///
    /// # Errors
    /// `NotLeader`, `Unavailable`, `Refused`, `CostsQuorum`.
    fn remove(&self, node_id: String, force: bool) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// Active node: gives a member a vote, or takes it; returns when committed.
    /// What is so already is fine. Demoting the leader hands leadership over
    /// first; whoever leads then is to be asked again. `force` as in `remove`.
    ///
    /// # Errors
    /// `NotLeader`, `Unavailable`, `Refused`, `CostsQuorum`, `UnknownServer`.
    fn change_vote(
        &self,
        node_id: String,
        votes: bool,
        force: bool,
    ) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// Active node: what fulfilling `wish` would do to the quorum.
    ///
    /// # Errors
    /// `NotLeader`, `UnknownServer`.
    fn forecast(&self, node_id: &str, wish: MemberWish) -> Result<Forecast, PhysicalError>;

    /// Active node: hands leadership to another voter; returns when done or
    /// when none can take it.
    ///
    /// # Errors
    /// `NotLeader`, `Refused`.
    fn step_down(&self) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// Active node: hands leadership to this voter; the leader itself has it.
    ///
    /// # Errors
    /// As [`Self::step_down`]; `UnknownServer`; `Unavailable` when it did not
    /// take over in time.
    fn hand_over(&self, node_id: String) -> BoxFuture<'_, Result<(), PhysicalError>>;

    /// The committed membership and its log index, confirmed as a read is.
    ///
    /// # Errors
    /// As [`Physical::confirmed`].
    fn committed_servers(&self) -> BoxFuture<'_, Result<(u64, Vec<ServerInfo>), PhysicalError>>;

    /// The membership policy in force here.
    fn autopilot(&self) -> AutopilotConfig;

    /// Uses another membership policy from now on.
    fn set_autopilot(&self, config: AutopilotConfig);

    /// Active node: what the members say of themselves, to be kept for the
    /// leaders to come.
    fn labels(&self) -> Labels;

    /// What was kept: it counts for members that have said nothing yet.
    fn set_labels(&self, labels: Labels);

    /// Active node: how the members are doing.
    ///
    /// # Errors
    /// `NotLeader`, `NotRunning`.
    fn cluster_health(&self) -> Result<ClusterHealth, PhysicalError>;

    /// The commands that took effect after index `base`, up to and including `last`;
    /// `None` if this node no longer has them all, or a restore lies in between.
    #[doc(hidden)]
    fn applied_between(&self, _base: u64, _last: u64) -> Option<Vec<feed::AppliedCommand>> {
        None
    }

    /// As [`Self::applied_between`], with each entry's term and digest, and with restores.
    #[doc(hidden)]
    fn applied_after(&self, _base: u64, _last: u64) -> Option<Vec<feed::Applied>> {
        None
    }

    /// At most `limit` consecutive entries of the history that ends in `view`, from the one that is
    /// nearest to the index `first`. Empty if this storage keeps no notes.
    #[doc(hidden)]
    fn notes_from(&self, _first: u64, _view: &dyn Reader, _limit: usize) -> Vec<notes::Noted> {
        Vec::new()
    }

    /// Waits until [`Physical::local`] includes `index`. Meanwhile a follower applies without delay.
    #[doc(hidden)]
    fn await_applied(&self, _index: u64) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(async { Err(PhysicalError::NotRunning) })
    }

    /// A picture for an archive, confirmed as a read is.
    ///
    /// # Errors
    /// As [`Physical::confirmed`].
    fn archive_source(&self) -> BoxFuture<'_, Result<ArchiveSource, PhysicalError>>;

    /// Active node: replaces the whole state through the log; returns when
    /// applied here. Values may have up to 7 MiB, whatever `max_entry_size` is.
    ///
    /// # Errors
    /// `OutcomeUnknown` or `Refused`; the old state stays when refused.
    fn restore(&self, entries: RestoreEntries) -> BoxFuture<'_, Result<(), PhysicalError>>;
}
