//! What the server needs from a storage besides views and commits.
//!
//! These traits have no default methods, so a wrapper cannot forget one. A storage returns `None`
//! for a part that it lacks. A method without a comment is documented in [`super::Backend`].
//!
//! | Storage | [`Membership`] | [`Log`] | [`History`] |
//! |---|---|---|---|
//! | `storage "raft"` | yes | yes | no |
//! | a database with `ha_storage "raft"` | yes | no | yes |
//! | a database alone | no | no | no |

use std::sync::Arc;
use std::time::SystemTime;

use tokio::sync::watch;

use super::feed::{Applied, AppliedCommand};
use super::gossip::Gossip;
use super::measure::Metric;
use super::notes::Noted;
use super::timeline::{Event, EventKind};
use super::verification::{Step, Verification};
use super::{
    ArchiveSource, BoxFuture, JoinGrant, JoinRequest, Leadership, MemberWish, NoticeSource,
    Physical, PhysicalError, Problem, RaftStatus, Reader, RestoreEntries, ServerInfo,
};
use crate::membership::{
    AutopilotConfig, ClusterHealth, Forecast, KeyringDigest, Labels, PeerKeys,
};
use crate::types::Transaction;

/// The result of an operation that may wait.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, PhysicalError>>;

/// Starts and stops this node, and reports its state. Every storage has it.
pub trait Lifecycle: Physical {
    /// `None` if one server has the storage for itself.
    fn membership(&self) -> Option<&dyn Membership>;
    /// `None` unless Raft holds the entries.
    fn log(&self) -> Option<&dyn Log>;
    /// `None` unless Raft elects the writer of a database.
    fn history(&self) -> Option<&dyn History>;
    /// As [`Physical::local`], but it has begun, and counts as a [first](Physical::first_view) view.
    fn local_view(&self) -> Pending<'_, Arc<dyn Reader>>;

    fn bootstrap(&self, cluster_id: [u8; 16]) -> Pending<'_, ()>;
    fn disown(&self) -> Pending<'_, ()>;
    fn start(&self, tls_keyring: PeerKeys) -> Pending<'_, ()>;
    fn start_joined(&self, grant: JoinGrant) -> Pending<'_, ()>;
    fn begin_anew(&self) -> Pending<'_, ()>;
    fn stop(&self) -> BoxFuture<'_, ()>;
    fn set_tls_keyring(&self, tls_keyring: PeerKeys) -> Result<(), PhysicalError>;
    fn serve_gossip(&self, gossip: Arc<dyn Gossip>);

    fn node_id(&self) -> String;
    fn cluster_id(&self) -> Option<[u8; 16]>;
    fn is_member(&self) -> bool;
    fn leadership(&self) -> watch::Receiver<Leadership>;
    fn servers(&self) -> (u64, Vec<ServerInfo>);
    fn status(&self) -> RaftStatus;
    fn metrics(&self) -> Vec<Metric>;
    fn problems(&self) -> Vec<Problem>;
}

/// Changes and describes the members of a Raft cluster.
pub trait Membership: Send + Sync {
    fn incarnation(&self) -> u64;
    /// How often this cluster's ancestors were copied for a drill. Only nodes of one fork connect.
    fn fork(&self) -> u32;
    /// Stores the fork, which applies from the next start of Raft on.
    fn keep_fork(&self, number: u32) -> Pending<'_, ()>;
    fn take_bootstrap_permit(&self) -> Pending<'_, bool>;
    fn note_storage_term(&self, term: u64);
    fn peers_file_error(&self) -> Option<String>;
    fn suggest_addresses(&self, addresses: Vec<String>);

    fn admit(&self, joiner: JoinRequest) -> Pending<'_, ()>;
    fn remove(&self, node_id: String, force: bool) -> Pending<'_, ()>;
    fn change_vote(&self, node_id: String, votes: bool, force: bool) -> Pending<'_, ()>;
    fn forecast(&self, node_id: &str, wish: MemberWish) -> Result<Forecast, PhysicalError>;
    fn step_down(&self) -> Pending<'_, ()>;
    fn hand_over(&self, node_id: String) -> Pending<'_, ()>;

    fn committed_servers(&self) -> Pending<'_, (u64, Vec<ServerInfo>)>;
    /// The peer keyring in use, which the node may have got from a peer.
    fn peer_keys(&self) -> Option<PeerKeys>;
    fn members_without(&self, keyring: KeyringDigest) -> Vec<String>;
    fn api_address_of(&self, node_id: &str) -> Option<String>;
    fn cluster_health(&self) -> Result<ClusterHealth, PhysicalError>;
    fn autopilot(&self) -> AutopilotConfig;
    fn set_autopilot(&self, config: AutopilotConfig);
    fn labels(&self) -> Labels;
    fn set_labels(&self, labels: Labels);
    fn timeline(&self) -> Vec<Event>;
    /// Records an event whose cause only the caller knows.
    fn add_to_timeline(&self, kind: EventKind, message: &str);
}

/// The Raft log that holds the entries: its feed, its snapshots and its files.
pub trait Log: Send + Sync {
    fn applied_between(&self, base: u64, last: u64) -> Option<Vec<AppliedCommand>>;
    fn applied_after(&self, base: u64, last: u64) -> Option<Vec<Applied>>;
    fn notes_from(&self, first: u64, view: &dyn Reader, limit: usize) -> Vec<Noted>;
    fn await_applied(&self, index: u64) -> Pending<'_, ()>;
    /// The transactions that put `key`, among the entries that a stopped node has in its log but
    /// has not applied. Each may or may not be committed.
    fn unapplied_writes<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Vec<Transaction>>;

    fn archive_source(&self) -> Pending<'_, ArchiveSource>;
    fn check_room_to_found(&self, state_bytes: u64) -> Result<(), PhysicalError>;
    fn found(&self, cluster_id: [u8; 16], entries: RestoreEntries) -> Pending<'_, ()>;
    fn check_room_to_restore(&self, state_bytes: u64) -> Result<(), PhysicalError>;
    fn restore(&self, entries: RestoreEntries) -> Pending<'_, ()>;

    fn has_enabled_tables(&self) -> bool;
    fn enable_tables(&self) -> Pending<'_, ()>;
    fn purge(&self, index: u64) -> Result<Vec<String>, PhysicalError>;
    /// On the active node, takes a step of a verification of all members' states.
    fn verify(&self, step: Step) -> Pending<'_, Verification>;

    fn successions(&self) -> Vec<Vec<u8>>;
    fn serve_notices(&self, source: NoticeSource);
    fn request_notice(&self, address: String, anchor: [u8; 32]) -> BoxFuture<'_, Option<Notice>>;
}

/// A connection's binding, and the unverified notice that arrived on it.
pub type Notice = ([u8; 32], Vec<u8>);

/// Tells the cluster's database from its copies and from its earlier states.
pub trait History: Send + Sync {
    /// On the active node, writes to the database, and returns a stamp that no older copy has.
    fn write_stamp(&self) -> Pending<'_, String>;
    /// Whether the database that this node reaches has the write behind `stamp`.
    fn has_stamp<'a>(&'a self, stamp: &'a str) -> Pending<'a, bool>;
    /// The losses that no operator has acknowledged.
    fn rollback(&self) -> Pending<'_, Rollback>;
    /// On the active node, accepts them. A cluster that has stopped goes on.
    fn acknowledge_rollback(&self) -> Pending<'_, ()>;
}

/// A database has lost acknowledged writes.
pub struct Rollback {
    /// When the cluster went on without them.
    pub lost_at: Option<SystemTime>,
    /// Since when it waits for an operator instead.
    pub stopped_at: Option<SystemTime>,
}
