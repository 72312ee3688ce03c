//! The node's handle. It outlives the incarnations of its data directory.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use holdfast_formats::error::chain;
use holdfast_node::Error;
use holdfast_node::directory::error::NodeError;
use holdfast_node::directory::identity::DirectoryIdentity;
use holdfast_node::lock::Lock;
use holdfast_node::monitor::corruption::{RepairProgress, ScrubStatus};
use holdfast_node::monitor::opening::OpeningBoard;
use holdfast_node::peers::network::{Advertised, Endpoint};
use holdfast_node::transport::Transport;

use super::instance::Instance;
use crate::disk::{Disk, MemoryDisk, RealDisk};
use crate::membership::PeerKeys;
use crate::membership::placement::{PRIORITY_DEFAULT, handshake_text};
use crate::node::data::anew::set_aside;
use crate::node::data::directory::finish_reseed;
use crate::node::data::fork::Fork;
use crate::node::data::founding::clear_unfinished;
use crate::node::options::NodeOptions;
use crate::node::writes::error::{physical, refused};
use crate::node::writes::restore::restore;
use crate::peer::{
    ForwardHandler, ForwardSlot, Hello, PeerState, PeerStream, PeerTls, PortServices,
    on_current_runtime, peer_state,
};
use crate::physical::{Leadership, PhysicalError, RestoreEntries};
use crate::types::{ClusterId, NodeId, Transaction};

/// Holdfast's Raft node. See `physical::Backend` for what it does.
pub struct RaftNode {
    options: NodeOptions,
    /// Replaced when a removed member joins again, and after a failed bootstrap from an archive.
    instance: ArcSwap<Instance>,
    /// What the layers above serve on the cluster port.
    pub(super) services: ForwardSlot,
    leader_priority: AtomicU32,
    pub(super) fork: Mutex<Fork>,
    /// Keeps the directory locked between two incarnations.
    _lock: holdfast_node::directory::DirectoryLock,
}

impl RaftNode {
    /// Opens a node on its data directory; it stays sealed. Blocks.
    ///
    /// # Errors
    /// See [`NodeError`]. The node truncates nothing in order to open. A log that peers can repair
    /// opens, and the node repairs it once it is started.
    pub fn open(options: NodeOptions) -> Result<Arc<Self>, NodeError> {
        Self::open_watched(options, &OpeningBoard::default())
    }

    /// As [`Self::open`], and reports its progress on `board`.
    pub fn open_watched(
        options: NodeOptions,
        board: &OpeningBoard,
    ) -> Result<Arc<Self>, NodeError> {
        Self::open_as(options, board, false)
    }

    fn open_as(
        options: NodeOptions,
        board: &OpeningBoard,
        is_drill: bool,
    ) -> Result<Arc<Self>, NodeError> {
        let disk: Arc<dyn Disk> = match (&options.disk, &options.path) {
            (Some(disk), _) => Arc::clone(disk),
            (None, Some(_)) => Arc::new(RealDisk::new()),
            (None, None) => Arc::new(MemoryDisk::new()),
        };
        let path = options.path.as_deref().unwrap_or(Path::new("/memory"));
        let lock = holdfast_node::directory::lock(&*disk, path)?;
        finish_reseed(&*disk, path).map_err(NodeError::Directory)?;
        let instance = Instance::open(&options, (&disk, path, lock.clone()), None, board)?;
        let has_cluster = instance.directory.contents().cluster.is_some();
        let fork = Fork::at_start((&*disk, path), has_cluster, is_drill);
        Ok(Arc::new(Self {
            fork: Mutex::new(fork.map_err(NodeError::Load)?),
            options,
            instance: ArcSwap::from_pointee(instance),
            services: ForwardSlot::default(),
            leader_priority: PRIORITY_DEFAULT.into(),
            _lock: lock,
        }))
    }

    /// Sets what serves the peers that forward requests to this node.
    pub fn set_forward_handler(&self, handler: ForwardHandler) {
        self.services.locked().forward = Some(on_current_runtime(handler));
    }

    /// Sets what serves DR secondaries on the cluster port.
    #[doc(hidden)]
    pub fn set_link_acceptor(&self, acceptor: Arc<dyn crate::peer::link::Acceptor>) {
        self.services.locked().link = Some(acceptor);
    }

    /// A new connection to the leader, for forwarding requests.
    ///
    /// # Errors
    /// `NotRunning`; `Unavailable` when no other node leads or it cannot be reached.
    pub async fn dial_forward(&self) -> Result<(PeerStream, Hello), PhysicalError> {
        let own = (self
            .instance()
            .node
            .client
            .running()
            .map_err(physical)?
            .session)
            .id();
        let unavailable = |reason: &str| physical(Error::Unavailable(reason.into()));
        let leader = self.raft_status().leader.filter(|leader| *leader != own);
        let leader = leader.ok_or_else(|| unavailable("no other node is the leader"))?;
        let transport = self.transport();
        let transport =
            transport.ok_or_else(|| unavailable("this node has no cluster transport"))?;
        let dialled = transport.dial_forward(leader).await;
        dialled.map_err(|error| unavailable(&transport.names().applied_to(&chain(&error))))
    }

    /// The name of the key for outgoing connections, while the cluster port is open.
    #[must_use]
    pub fn active_tls_key(&self) -> Option<String> {
        self.instance().port()?.tls.active_key()
    }

    /// The address of the cluster port, while it is open.
    #[must_use]
    pub fn cluster_listener(&self) -> Option<SocketAddr> {
        Some(self.transport()?.local_address())
    }

    /// Sets cluster addresses (`host:port`) to probe for members that are not at
    /// their recorded address. Has no effect while the node is sealed.
    pub fn probe_addresses(&self, addresses: Vec<String>) {
        self.transport().inspect(|it| it.set_hints(addresses));
    }

    /// The state of the connection to each peer.
    #[must_use]
    pub fn peer_states(&self) -> BTreeMap<NodeId, PeerState> {
        let states = self.transport().into_iter().flat_map(|it| it.peer_states());
        states.map(|(id, state)| (id, peer_state(state))).collect()
    }

    /// The results of the scrub.
    #[must_use]
    pub fn scrub_status(&self) -> ScrubStatus {
        self.instance().monitor.corruption.scrub()
    }

    /// `None` unless the node is repairing its log.
    #[must_use]
    pub fn repair_progress(&self) -> Option<RepairProgress> {
        self.instance().monitor.corruption.repair()
    }

    /// Bytes that must stay free on the disk for this node to accept every write.
    #[must_use]
    pub fn room_needed(&self) -> u64 {
        let it = self.instance();
        it.directory.space.needed(it.board.view().bytes(), true)
    }

    /// The core's status as last published.
    #[must_use]
    pub fn raft_status(&self) -> Arc<crate::raft::Status> {
        self.instance().monitor.status.newest().0
    }

    pub(super) fn instance(&self) -> Arc<Instance> {
        self.instance.load_full()
    }

    fn transport(&self) -> Option<Arc<Transport>> {
        self.instance().node.client.transport()
    }

    pub(super) fn advertised(&self) -> Advertised {
        let priority = self.leader_priority.load(Ordering::Relaxed);
        Advertised {
            cluster_address: self.options.cluster_address.clone(),
            api_address: self.options.api_address.clone(),
            version: handshake_text(&self.options.label, priority),
            fork: self.fork.locked().number,
        }
    }

    pub(super) async fn keep_fork(&self, number: u32) -> Result<(), PhysicalError> {
        let fork = Fork {
            number,
            ..*self.fork.locked()
        };
        let instance = self.instance();
        let stored =
            (instance.node).blocking(move |it| fork.store(&*it.directory.disk, &it.directory.path));
        stored
            .await
            .map_err(physical)?
            .map_err(|reason| PhysicalError::Refused { reason })?;
        *self.fork.locked() = fork;
        Ok(())
    }

    pub(super) fn endpoint(&self, keys: PeerKeys) -> Result<Endpoint, PhysicalError> {
        let tls = Arc::new(PeerTls::new(keys).map_err(refused)?);
        Ok(Endpoint {
            listen: self.options.cluster_listen,
            advertised: self.advertised(),
            credentials: tls.credentials(),
            services: Arc::new(PortServices::new(tls, Arc::clone(&self.services))),
            snapshot_bytes_per_second: self.options.snapshot_bytes_per_second,
        })
    }

    /// Bootstraps a cluster from an archive. If this is cancelled, the process must restart.
    pub(super) async fn found(
        &self,
        cluster: ClusterId,
        entries: RestoreEntries,
    ) -> Result<(), PhysicalError> {
        let (it, own) = (self.instance(), self.advertised());
        // A failure clears the directory, which must not hit what a join has prepared.
        if it.directory.contents().cluster.is_some() {
            let reason = "this node already belongs to a cluster".into();
            return Err(PhysicalError::Refused { reason });
        }
        it.mark_founding(true).await?;
        let founded = async {
            it.node.bootstrap(cluster, &own).await.map_err(physical)?;
            restore(&it.writer, entries).await?;
            // Only a later entry records the commit, and a sealed node applies no more than that.
            it.writer.commit(None, Transaction::default()).await
        };
        let founded = founded.await;
        it.node.stop().await;
        match (it.monitor.failure.error(), founded) {
            // It is unknown what is durable, so the next start clears the directory.
            (Some(error), _) => Err(physical(error)),
            (None, Ok(_)) => it.mark_founding(false).await,
            (None, Err(error)) => self.reopen(&it, clear_unfinished).await.and(Err(error)),
        }
    }

    /// Gives a removed member a new incarnation. If this is cancelled, the process must restart.
    pub(super) async fn begin_anew(&self) -> Result<(), PhysicalError> {
        let former = self.instance();
        let stored = DirectoryIdentity::read(&*former.directory.disk, &former.directory.path);
        if stored.ok().flatten().and_then(|it| it.removed_at).is_none() {
            let reason = "this node was not removed from its cluster".into();
            return Err(PhysicalError::Refused { reason });
        }
        let aside = self.reopen(&former, set_aside).await?;
        tracing::warn!(
            quarantine = %aside.unwrap_or_default().display(),
            "this removed node is rejoining; its old data is quarantined and can be deleted when \
             no longer needed"
        );
        Ok(())
    }

    /// Closes an incarnation, clears its files away, and opens what is left in its place.
    async fn reopen<T: Send + 'static>(
        &self,
        former: &Instance,
        clear: fn(&dyn Disk, &Path) -> Result<T, NodeError>,
    ) -> Result<T, PhysicalError> {
        let lock = former.node.close().await.ok_or(PhysicalError::Busy)?;
        let (options, store) = (self.options.clone(), Arc::clone(&former.store));
        let opened = former.node.blocking(move |context| {
            let (disk, path) = (&context.directory.disk, &context.directory.path);
            let (cleared, progress) = (clear(&**disk, path)?, OpeningBoard::default());
            let next = Instance::open(&options, (disk, path, lock), Some(&store), &progress);
            next.map(|next| (cleared, next))
        });
        let opened = (opened.await).unwrap_or_else(|it| Err(NodeError::Load(it.to_string())));
        let monitor = &former.monitor;
        let (cleared, next) = opened.map_err(|it| physical(monitor.failure.report(&chain(&it))))?;
        self.instance.store(Arc::new(next));
        monitor.leadership.send_replace(Leadership::default());
        Ok(cleared)
    }
}

/// Stops `node` for good, and waits until none of its threads writes to its directory.
pub async fn close(node: &RaftNode) {
    node.instance().node.close().await;
}

/// Whether the node's directory was that of an `ha_storage` member when it was opened.
#[must_use]
pub fn holds_only_elections(node: &RaftNode) -> bool {
    node.instance().holds_only_elections
}

/// As [`RaftNode::open_watched`], for a storage stanza with or without `drill = true`.
///
/// # Errors
/// As [`RaftNode::open`].
pub fn open_configured(
    options: NodeOptions,
    board: &OpeningBoard,
    is_drill: bool,
) -> Result<Arc<RaftNode>, NodeError> {
    RaftNode::open_as(options, board, is_drill)
}

/// Sets the priority that `node` announces from its next unseal on.
pub fn set_leader_priority(node: &RaftNode, priority: u32) {
    node.leader_priority.store(priority, Ordering::Relaxed);
}
