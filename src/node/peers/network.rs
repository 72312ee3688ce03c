//! Opens and closes the cluster port.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::AbortHandle;

use super::connected::Connected;
use super::contacts::Peers;
use super::handler::PeerHandler;
use crate::directory::Directory;
use crate::error::Error;
use crate::lock::Lock;
use crate::machine::StateMachine;
use crate::transport::{Credentials, Hello, Services, Transport, TransportSettings};
use crate::types::{ClusterId, LogIndex};

/// What a node tells its peers about itself.
#[derive(Clone)]
pub struct Advertised {
    pub cluster_address: String,
    pub api_address: String,
    /// The application defines this text.
    pub version: String,
    /// Copies of a cluster that differ in this number refuse each other as foreign.
    pub fork: u32,
}

impl Advertised {
    pub fn hello(&self, directory: &Directory) -> Hello {
        let cluster = directory.contents().cluster.expect("the node has a log");
        Hello {
            cluster: forked(cluster, self.fork),
            node: directory.identity.id,
            name: directory.identity.name.clone(),
            incarnation: directory.identity.incarnation,
            run: directory.identity.run,
            durable: directory.durable.now(),
            api_address: self.api_address.clone(),
            cluster_address: self.cluster_address.clone(),
            version: self.version.clone(),
            membership_index: LogIndex(0),
        }
    }
}

/// The id under which a fork of `cluster` talks to its peers. Fork 0 is the cluster itself.
#[must_use]
pub fn forked(cluster: ClusterId, fork: u32) -> ClusterId {
    ClusterId((u128::from_be_bytes(cluster.0) ^ u128::from(fork)).to_be_bytes())
}

/// What a node needs to open its cluster port. It drops this when it stops.
#[derive(Clone)]
pub struct Endpoint {
    pub listen: SocketAddr,
    pub advertised: Advertised,
    pub credentials: Arc<Credentials>,
    pub services: Arc<dyn Services>,
    /// Limits each outgoing snapshot stream.
    pub snapshot_bytes_per_second: Option<u64>,
}

/// An open cluster port.
pub struct Network {
    pub transport: Arc<Transport>,
    pub peers: Arc<dyn Peers>,
    pub endpoint: Endpoint,
    /// The task that writes the witness file.
    witness: AbortHandle,
}

impl Network {
    pub fn open<M: StateMachine>(
        runtime: &PeerRuntime,
        endpoint: Endpoint,
        handler: PeerHandler<M>,
    ) -> Result<Self, Error> {
        let (runtime, handler) = (runtime.handle()?, Arc::new(handler));
        let directory = &handler.context.directory;
        let own = endpoint.advertised.hello(directory);
        let member_since = directory.contents().member_since;
        handler.handshakes.note(&own);
        let settings = TransportSettings {
            snapshot_bytes_per_second: endpoint.snapshot_bytes_per_second,
            witness: Arc::clone(directory.witness_file.witness()),
            durable: Arc::clone(&directory.durable),
            is_full: directory.space.low_flag(),
            ..TransportSettings::new(endpoint.listen)
        };
        let (tls, services) = (endpoint.credentials.clone(), endpoint.services.clone());
        let (inbound, names) = (handler.clone(), handler.names.clone());
        let transport = Transport::start(&runtime, settings, own, tls, inbound, services, names);
        let transport = Arc::new(transport.map_err(Error::refused)?);
        Ok(Self {
            witness: tokio::spawn(Arc::clone(&directory.witness_file).keep()).abort_handle(),
            peers: Arc::new(Connected {
                transport: Arc::clone(&transport),
                handler,
                services: Arc::clone(&endpoint.services),
                runtime,
                roster: Arc::default(),
                member_since,
                streams: Arc::default(),
                withheld: Mutex::default(),
            }),
            transport,
            endpoint,
        })
    }

    pub async fn close(&self) {
        self.witness.abort();
        self.transport.shutdown().await;
    }
}

/// The tokio runtime for peer I/O, started on first use. On the runtime that serves clients, a
/// heartbeat would wait behind their requests, and a busy leader would lose its followers.
#[derive(Default)]
pub struct PeerRuntime(Mutex<Option<Runtime>>);

impl PeerRuntime {
    fn handle(&self) -> Result<Handle, Error> {
        let mut slot = self.0.locked();
        if let Some(runtime) = &*slot {
            return Ok(runtime.handle().clone());
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let runtime = Builder::new_multi_thread()
            .worker_threads((cores / 4).clamp(1, 4))
            .thread_name("peer")
            .enable_all()
            .build()
            .map_err(Error::refused)?;
        Ok(slot.insert(runtime).handle().clone())
    }
}

impl Drop for PeerRuntime {
    fn drop(&mut self) {
        // A plain drop blocks, and an asynchronous task may drop the node.
        if let Some(runtime) = self.0.locked().take() {
            runtime.shutdown_background();
        }
    }
}
