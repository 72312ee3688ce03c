//! The node's handle: opening a data directory, and what callers share.
//!
//! Opening locks the directory, reads the newest snapshot and the log, and
//! applies what is known to be committed, so that a sealed node can read what
//! it needs for unsealing.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::{ArcSwap, ArcSwapOption};
use holdfast_formats::error::chain;
use tokio::sync::{Mutex as AsyncMutex, Semaphore, watch};
use tokio::task::AbortHandle;

use crate::disk::{Disk, MemoryDisk, RealDisk};
use crate::membership::Labels;
use crate::membership::autopilot::AutopilotConfig;
use crate::membership::label::{LEVEL_OF_TABLES, level_of};
use crate::membership::placement::{PRIORITY_DEFAULT, handshake_text};
use crate::membership::{KeyringDigest, PeerKeys};
use crate::node::data::sizing;
use crate::node::peering::runtime::PeerRuntime;
use crate::peer::{
    ForwardHandler, ForwardSlot, Hello, OwnDurableEnd, PeerState, PeerStream, PeerTls,
    PortServices, Transport, on_current_runtime, peer_state,
};
use crate::physical::{Leadership, PhysicalError};
use crate::snapshot::SnapshotDirectory;
use crate::store::Store;
use crate::types::{ClusterId, LogIndex, NodeId, Term};

use super::batching::Batcher;
use crate::node::data::directory::{LOCK_NAME, SNAPSHOT_FOLDER, WAL_FOLDER, finish_reseed};
use crate::node::data::identity::DirectoryIdentity;
use crate::node::data::purge::Purges;
use crate::node::data::space::Space;
use crate::node::data::upkeep::{ScrubBoard, ScrubStatus};
use crate::node::data::witness_file::WitnessFile;
use crate::node::error::NodeError;
use crate::node::options::NodeOptions;
use crate::node::repairs::repair::RepairProgress;
use crate::node::repairs::repair_thread::{RepairBoard, examine, is_damage};
use crate::node::runtime::board::Board;
use crate::node::runtime::clock::Clock;
use crate::node::runtime::event::EventSender;
use crate::node::runtime::failure::Failure;
use crate::node::snapshotting::snapshots::Snapshots;
use crate::node::startup::anew::finish_setting_aside;
use crate::node::startup::founding::clear_unfinished;
use crate::node::startup::lifecycle::{Lifecycle, refused};
use crate::node::startup::recovery::{Recovery, recover};
use crate::node::startup::{renaming, survivors};
use crate::node::status::opening::OpeningBoard;
use crate::node::status::standing::StatusBoard;
use crate::node::status::tally::Tally;
use crate::sync::queue::Sender;

/// The raft node. See the module, and `physical::Backend` for what it does.
pub struct RaftNode {
    /// Replaced when a removed member begins anew.
    inner: ArcSwap<Inner>,
}

/// What the node's tasks share.
pub(crate) struct Inner {
    pub(crate) options: NodeOptions,
    pub(crate) identity: DirectoryIdentity,
    pub(crate) board: Arc<Board>,
    pub(crate) failure: Arc<Failure>,
    pub(crate) status: Arc<StatusBoard>,
    pub(crate) leadership: Arc<watch::Sender<Leadership>>,
    pub(crate) readers: Semaphore,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) directory: PathBuf,
    pub(crate) wal_path: PathBuf,
    pub(crate) durable: Arc<OwnDurableEnd>,
    pub(crate) witness_file: Arc<WitnessFile>,
    pub(crate) snapshots: Arc<Snapshots>,
    pub(crate) clock: Clock,
    pub(crate) space: Arc<Space>,
    pub(crate) scrub: Arc<ScrubBoard>,
    /// Goes on in the next life.
    pub(crate) tally: Arc<Tally>,
    pub(crate) repair: Arc<RepairBoard>,
    /// As in [`OwnDirectory`](crate::node::peering::belonging::OwnDirectory).
    pub(crate) member_since: AtomicU64,
    /// What is here is no cluster yet.
    pub(crate) is_founding: AtomicBool,
    facts: Mutex<Facts>,
    pub(crate) running: ArcSwapOption<Running>,
    pub(crate) lifecycle: AsyncMutex<Lifecycle>,
    pub(crate) forward: ForwardSlot,
    pub(crate) autopilot: Mutex<AutopilotConfig>,
    /// Of the directory; its next life has it too.
    lock: Arc<dyn Send + Sync>,
    pub(crate) labels: Mutex<Labels>,
    leader_priority: AtomicU32,
    pub(crate) peer_runtime: PeerRuntime,
}

/// What is known of the directory.
#[derive(Default)]
pub(crate) struct Facts {
    pub(crate) cluster: Option<ClusterId>,
    /// Storage of a cluster is here, in the log or in a snapshot.
    pub(crate) has_storage: bool,
    /// When it was opened, the directory was one of `ha_storage`.
    pub(crate) holds_only_elections: bool,
    /// Why `raft/peers.json` was unusable when it was last read.
    pub(crate) peers_file_error: Option<String>,
    /// In HA-only mode, the term that last wrote to the database.
    pub(crate) storage_term: Term,
}

impl Facts {
    /// What is to be repaired belongs to a cluster and holds its storage.
    fn of_damaged(cluster: ClusterId) -> Self {
        Self {
            cluster: Some(cluster),
            has_storage: true,
            ..Self::default()
        }
    }

    fn of(recovery: &Recovery, identity: &DirectoryIdentity, store: &Store) -> Self {
        Self {
            cluster: Some(recovery.cluster),
            has_storage: recovery.has_storage(),
            holds_only_elections: recovery.holds_only_elections(identity, store),
            ..Self::default()
        }
    }
}

/// What callers need while consensus runs.
pub(crate) struct Running {
    pub(crate) events: EventSender,
    pub(crate) reads: Arc<Batcher>,
    pub(crate) writes: Arc<Batcher>,
    pub(crate) network: Option<Network>,
    pub(crate) purges: Arc<Purges>,
    /// Ends the upkeep when this goes.
    pub(crate) _upkeep: Sender<()>,
}

/// The way to the peers.
pub(crate) struct Network {
    pub(crate) transport: Arc<Transport>,
    pub(crate) tls: Arc<PeerTls>,
    pub(crate) services: Arc<PortServices>,
    /// Keeps what is seen of the peers on disk.
    pub(crate) keeper: AbortHandle,
}

/// The disk a node lives on, and its data directory there.
fn place(options: &NodeOptions) -> (Arc<dyn Disk>, PathBuf) {
    let disk: Arc<dyn Disk> = match (&options.disk, &options.path) {
        (Some(disk), _) => Arc::clone(disk),
        (None, Some(_)) => Arc::new(RealDisk::new()),
        (None, None) => Arc::new(MemoryDisk::new()),
    };
    let in_memory = || Path::new("/memory").to_owned();
    (disk, options.path.clone().unwrap_or_else(in_memory))
}

type Claimed = (Arc<dyn Disk>, PathBuf, Arc<dyn Send + Sync>);

/// The data directory, locked; `former` has done it for its successor.
fn claim(options: &NodeOptions, former: Option<&Inner>) -> Result<Claimed, NodeError> {
    if let Some(former) = former {
        let (disk, lock) = (Arc::clone(&former.disk), Arc::clone(&former.lock));
        return Ok((disk, former.directory.clone(), lock));
    }
    let (disk, directory) = place(options);
    disk.create_dir_all(&directory)
        .map_err(NodeError::Directory)?;
    let lock = disk
        .lock(&directory.join(LOCK_NAME))
        .map_err(NodeError::Locked)?;
    finish_reseed(&*disk, &directory).map_err(NodeError::Directory)?;
    // Recovery runbooks write `raft/peers.json` without creating the folder.
    disk.create_dir_all(&directory.join(survivors::FOLDER))
        .map_err(NodeError::Directory)?;
    Ok((disk, directory, lock.into()))
}

/// Who follows leadership, and who serves peers: they outlive a life.
fn followers(
    former: Option<&Inner>,
    identity: &DirectoryIdentity,
) -> (Arc<watch::Sender<Leadership>>, ForwardSlot) {
    if let Some(former) = former {
        return (Arc::clone(&former.leadership), Arc::clone(&former.forward));
    }
    let leadership = Leadership {
        removed: identity.removed_at.is_some(),
        ..Leadership::default()
    };
    let leadership = Arc::new(watch::Sender::new(leadership));
    (leadership, ForwardSlot::default())
}

/// Brings `store` as far as the directory tells, damaged or not.
fn read_directory(
    disk: &Arc<dyn Disk>,
    wal_path: &Path,
    identity: &DirectoryIdentity,
    options: &NodeOptions,
    snapshots: &Snapshots,
    store: &mut Store,
    board: &OpeningBoard,
) -> Result<(Option<Recovery>, Facts), NodeError> {
    let wal = &sizing::initial(options.wal);
    let error = match recover(disk, wal_path, identity, wal, snapshots, store, board) {
        Ok(recovery) => {
            let of = |recovery| Facts::of(recovery, identity, store);
            let facts = recovery.as_ref().map_or_else(Facts::default, of);
            return Ok((recovery, facts));
        }
        Err(error) => error,
    };
    if !is_damage(&error) {
        return Err(error);
    }
    tracing::error!(
        error = chain(&error),
        "the data directory is corrupt; it will be repaired from peers after unsealing"
    );
    let mut patient = examine(disk, wal_path, identity, wal, snapshots, store)?;
    if let Some(remnant) = patient.remnant.take() {
        *store = remnant;
    }
    if store.applied_index() == LogIndex(0) {
        let reason = "no readable state is left to unseal this node with".into();
        return Err(NodeError::Unrepairable(reason));
    }
    Ok((None, Facts::of_damaged(patient.cluster)))
}

/// The folder of snapshots; they are written at a pace that leaves the disk to the
/// log, as long as `tally` tells of writes there.
fn open_snapshots(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    tally: &Arc<Tally>,
    options: &NodeOptions,
) -> Result<Arc<Snapshots>, NodeError> {
    let folder = SnapshotDirectory::open(Arc::clone(disk), &directory.join(SNAPSHOT_FOLDER));
    let folder = folder.map_err(NodeError::Snapshots)?;
    let tally = Arc::clone(tally);
    let log_writes = Arc::new(move || tally.log_writes.count());
    let snapshots = Snapshots::overlapped(folder, log_writes);
    Ok(Arc::new(match level_of(&options.label) {
        LEVEL_OF_TABLES.. => snapshots.with_tables_above(options.snapshot.full_bytes_max()),
        _ => snapshots,
    }))
}

impl RaftNode {
    /// Opens a node on its data directory; it stays sealed. Blocks.
    ///
    /// # Errors
    /// See [`NodeError`]; nothing is cut to make it open. A log that can be
    /// repaired from peers opens, and is repaired once the node is started.
    pub fn open(options: NodeOptions) -> Result<Arc<Self>, NodeError> {
        Self::open_watched(options, &OpeningBoard::default())
    }

    /// As [`Self::open`]; says on `board` how far it is.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_watched(
        options: NodeOptions,
        board: &OpeningBoard,
    ) -> Result<Arc<Self>, NodeError> {
        Ok(Arc::new(Self {
            inner: ArcSwap::from_pointee(Inner::open(options, None, board)?),
        }))
    }

    /// The present life.
    pub(crate) fn inner(&self) -> Arc<Inner> {
        self.inner.load_full()
    }

    pub(crate) fn replace(&self, successor: Inner) {
        self.inner.store(Arc::new(successor));
    }

    /// Who serves peers that forward requests to this node.
    pub fn set_forward_handler(&self, handler: ForwardHandler) {
        let inner = self.inner();
        let mut slot = inner.forward.lock().unwrap_or_else(PoisonError::into_inner);
        slot.forward = Some(on_current_runtime(handler));
    }

    /// Sets what serves DR secondaries on the cluster port.
    #[doc(hidden)]
    pub fn set_link_acceptor(&self, acceptor: Arc<dyn crate::peer::link::Acceptor>) {
        let inner = self.inner();
        let mut slot = inner.forward.lock().unwrap_or_else(PoisonError::into_inner);
        slot.link = Some(acceptor);
    }

    /// A new connection to the leader, for forwarding requests.
    ///
    /// # Errors
    /// `NotRunning`; `Unavailable` when no other node leads or it cannot be
    /// reached.
    pub async fn dial_forward(&self) -> Result<(PeerStream, Hello), PhysicalError> {
        let running = self.inner().running()?;
        let unavailable = |reason: String| PhysicalError::Unavailable { reason };
        let (status, _) = self.inner().status.newest();
        let leader = status
            .leader
            .filter(|leader| *leader != self.inner().identity.id)
            .ok_or_else(|| unavailable("no other node is the leader".into()))?;
        let network = running
            .network
            .as_ref()
            .ok_or_else(|| unavailable("this node has no cluster transport".into()))?;
        let transport = &network.transport;
        let dialled = transport.dial_forward(leader).await;
        dialled.map_err(|error| unavailable(transport.names().applied_to(&chain(&error))))
    }

    /// Names the key that peers are called with, while running with a network.
    #[must_use]
    pub fn active_tls_key(&self) -> Option<String> {
        let running = self.inner().running.load_full()?;
        running.network.as_ref()?.tls.active_key()
    }

    /// Where peers are accepted, while running with a network.
    #[must_use]
    pub fn cluster_listener(&self) -> Option<SocketAddr> {
        let running = self.inner().running.load_full()?;
        Some(running.network.as_ref()?.transport.local_address())
    }

    /// Sets cluster addresses (`host:port`) to probe for members that are not at
    /// their recorded address. Has no effect while the node is sealed.
    pub fn probe_addresses(&self, addresses: Vec<String>) {
        let running = self.inner().running.load_full();
        if let Some(network) = running.as_ref().and_then(|it| it.network.as_ref()) {
            network.transport.set_hints(addresses);
        }
    }

    /// How it goes with the connections to peers.
    #[must_use]
    pub fn peer_states(&self) -> std::collections::BTreeMap<NodeId, PeerState> {
        let running = self.inner().running.load_full();
        let network = running.as_ref().and_then(|r| r.network.as_ref());
        let states = network.iter().flat_map(|it| it.transport.peer_states());
        states.map(|(id, state)| (id, peer_state(state))).collect()
    }

    /// What reading stored bytes again has come to.
    #[must_use]
    pub fn scrub_status(&self) -> ScrubStatus {
        self.inner().scrub.newest()
    }

    /// How far the repair of a damaged log has come; `None`: none is under
    /// way.
    #[must_use]
    pub fn repair_progress(&self) -> Option<RepairProgress> {
        self.inner().repair.newest()
    }

    /// Bytes that must stay free on the disk for this node to accept every write.
    #[must_use]
    pub fn room_needed(&self) -> u64 {
        let inner = self.inner();
        inner.space.needed(inner.board.newest().bytes(), true)
    }

    /// The core's status as last published.
    #[must_use]
    pub fn raft_status(&self) -> Arc<crate::raft::Status> {
        self.inner().status.newest().0
    }
}

/// Whether the node's directory was that of an `ha_storage` member when it was opened.
#[must_use]
pub fn holds_only_elections(node: &RaftNode) -> bool {
    node.inner().facts_mut().holds_only_elections
}

impl Inner {
    /// Opens a data directory. `former`: the life that ended in it, whose lock
    /// and followers are taken over. Blocks.
    pub(crate) fn open(
        options: NodeOptions,
        former: Option<&Self>,
        board: &OpeningBoard,
    ) -> Result<Self, NodeError> {
        let (disk, directory, lock) = claim(&options, former)?;
        finish_setting_aside(disk.as_ref(), &directory)?;
        clear_unfinished(disk.as_ref(), &directory)?;
        let identity = renaming::open_identity(&*disk, &directory, &options.node_id)?;
        let tally = former.map_or_else(Arc::default, |former| Arc::clone(&former.tally));
        let snapshots = open_snapshots(&disk, &directory, &tally, &options)?;
        let wal_path = directory.join(WAL_FOLDER);
        let mut store = Store::new();
        let read = read_directory(
            &disk, &wal_path, &identity, &options, &snapshots, &mut store, board,
        );
        let (recovery, mut facts) = read?;
        let log = recovery.as_ref().map(|it| &it.recovered);
        let identity = renaming::resolve(&*disk, &directory, identity, &options.node_id, log)?;
        facts.peers_file_error = survivors::check(&*disk, &directory, &identity, recovery.as_ref());
        if let Some(cluster) = facts.cluster {
            snapshots.set_cluster(cluster);
        }
        let longest = sizing::for_volume(options.wal.segment_bytes, disk.volume_bytes(&directory));
        let witness_file = WitnessFile::open(Arc::clone(&disk), &directory);
        let (leadership, forward) = followers(former, &identity);
        // Told once: whoever tells them does not know of the new life.
        let (autopilot, labels) = match former {
            Some(former) => (former.autopilot(), former.recorded_labels()),
            None => (options.autopilot.clone(), Labels::default()),
        };
        Ok(Self {
            leader_priority: former.map_or(PRIORITY_DEFAULT, Self::priority).into(),
            member_since: AtomicU64::new(identity.member_since.0),
            is_founding: AtomicBool::new(false),
            identity,
            board: Arc::new(Board::with_feed(store.view(), Arc::clone(&board.feed))),
            failure: Arc::new(Failure::new(
                Arc::clone(&options.on_failure),
                Arc::clone(&options.on_refusal),
            )),
            status: Arc::new(StatusBoard::new()),
            leadership,
            readers: Semaphore::new(READERS_MAX),
            disk,
            directory,
            wal_path,
            durable: Arc::default(),
            witness_file: Arc::new(witness_file),
            snapshots,
            clock: Clock::start(),
            space: Arc::new(Space::new(longest, options.memory_bytes_max)),
            scrub: Arc::new(ScrubBoard::new(Arc::clone(&tally.timeline))),
            peer_runtime: PeerRuntime::default(),
            repair: Arc::new(RepairBoard::new(Arc::clone(&tally.timeline))),
            tally,
            facts: Mutex::new(facts),
            running: ArcSwapOption::empty(),
            lifecycle: AsyncMutex::new(Lifecycle::Stopped {
                // A damaged directory is read again at the start; its state served only to unseal.
                store: Box::new(recovery.as_ref().map_or_else(Store::new, |_| store)),
                recovery: recovery.map(Box::new),
            }),
            forward,
            autopilot: Mutex::new(autopilot),
            labels: Mutex::new(labels),
            options,
            lock,
        })
    }

    /// What callers need, while consensus runs.
    pub(crate) fn running(&self) -> Result<Arc<Running>, PhysicalError> {
        if let Some(error) = self.failure.error() {
            return Err(error);
        }
        self.running.load_full().ok_or(PhysicalError::NotRunning)
    }

    /// The queue of a node that leads.
    pub(crate) fn leading(&self) -> Result<EventSender, PhysicalError> {
        let running = self.running()?;
        if self.leadership.borrow().is_leader {
            Ok(running.events.clone())
        } else {
            Err(PhysicalError::NotLeader)
        }
    }

    /// Why an answer never came.
    pub(crate) fn stopped(&self) -> PhysicalError {
        self.failure.error().unwrap_or(PhysicalError::NotRunning)
    }

    pub(crate) fn is_member(&self) -> bool {
        let has_storage = self.facts_mut().has_storage || self.board.applied().0 > 0;
        has_storage && !self.is_founding.load(Ordering::Relaxed)
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.facts_mut().cluster
    }

    pub(crate) fn set_tls_keyring(&self, keys: PeerKeys) -> Result<(), PhysicalError> {
        let running = self.running()?;
        let Some(network) = &running.network else {
            // A node alone has no peers; `start` brings the keyring anew.
            return Ok(());
        };
        let installed = network.tls.install(keys);
        installed.map(drop).map_err(|error| refused(&error))
    }

    /// Members, except this one, that do not say that they use this keyring.
    pub(crate) fn members_without(&self, keyring: KeyringDigest) -> Vec<String> {
        let running = self.running.load_full();
        let network = running
            .as_ref()
            .and_then(|running| running.network.as_ref());
        let peers = network.map_or_else(Default::default, |n| n.transport.peer_states());
        let follows = |id: &NodeId| {
            peers
                .get(id)
                .is_some_and(|peer| peer.fingerprint == Some(keyring.0))
        };
        let (status, _) = self.status.newest();
        let members = status.membership.members.iter();
        let without = members.filter(|(id, _)| **id != self.identity.id && !follows(id));
        without.map(|(_, member)| member.name.clone()).collect()
    }

    pub(crate) fn successions(&self) -> Vec<Vec<u8>> {
        let running = self.running.load_full();
        let network = running
            .as_ref()
            .and_then(|running| running.network.as_ref());
        network.map_or_else(Vec::new, |network| network.services.successions())
    }

    pub(crate) fn facts_mut(&self) -> std::sync::MutexGuard<'_, Facts> {
        self.facts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Confirmed reads waiting at once, at most.
const READERS_MAX: usize = 16_384;

impl Inner {
    fn priority(&self) -> u32 {
        self.leader_priority.load(Ordering::Relaxed)
    }

    pub(crate) fn handshake_text(&self) -> String {
        handshake_text(&self.options.label, self.priority())
    }
}

/// Sets the priority that `node` announces from its next unseal on.
pub fn set_leader_priority(node: &RaftNode, priority: u32) {
    let inner = node.inner();
    inner.leader_priority.store(priority, Ordering::Relaxed);
}
