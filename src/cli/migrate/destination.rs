//! Where entries go: through the same writer that a server would have.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::time::Instant;

use super::mark::{MARK_KEY, Mark};
use super::source::Content;
use crate::cli::{foreign, storage};
use crate::config::{HostPort, MigrationConfig, MigrationStorage, StorageConfig};
use crate::node::{NodeOptions, RaftNode};
use crate::peer::tls::generate_keyring;
use crate::physical::{Backend, PeerInfo, PhysicalError};
use crate::shared::{SharedBackend, SharedStorage};
use crate::types::{Operation, Outcome, Transaction};

/// For one write, tried again and again: a database may come back.
const WRITE_WAIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(200);
/// For a cluster of one to elect itself.
const ELECTION_WAIT: Duration = Duration::from_secs(10);

/// See the module.
pub(super) struct Destination {
    backend: Arc<dyn Backend>,
    shared: Option<Arc<dyn SharedStorage>>,
}

impl Destination {
    /// Opens what the configuration names. Of a raft directory it makes a
    /// cluster of one, if it is none.
    ///
    /// # Errors
    /// It cannot be used.
    pub async fn open(config: &MigrationConfig) -> anyhow::Result<Self> {
        match (&config.destination, &config.cluster_addr) {
            (MigrationStorage::Raft(raft), Some(address)) => Ok(Self {
                backend: open_raft(raft, address).await?,
                shared: None,
            }),
            (MigrationStorage::Shared(shared), _) => {
                Ok(Self::over(storage::open_shared(shared).await?.0))
            }
            _ => bail!("this storage type can only be a source"),
        }
    }

    /// Into storage outside of raft. Nothing is written before [`Self::claim`].
    pub fn over(storage: Arc<dyn SharedStorage>) -> Self {
        let own = PeerInfo {
            node_id: "migration".to_owned(),
            ..PeerInfo::default()
        };
        Self {
            backend: SharedBackend::new(Arc::clone(&storage), None, own),
            shared: Some(storage),
        }
    }

    /// What it holds now.
    ///
    /// # Errors
    /// Of the storage.
    pub async fn content(&self) -> anyhow::Result<Content> {
        Ok(match &self.shared {
            Some(storage) => Content::Shared(Arc::clone(storage)),
            None => Content::Picture(self.backend.archive_source().await?.entries),
        })
    }

    /// The migration that it says is under way.
    ///
    /// # Errors
    /// Of the storage.
    pub async fn mark(&self) -> anyhow::Result<Option<Mark>> {
        let stored = self.backend.confirmed().await?.value(MARK_KEY).await?;
        stored.map(|stored| Mark::parse(&stored)).transpose()
    }

    /// Becomes its only writer.
    ///
    /// # Errors
    /// Of the storage.
    pub async fn claim(&self) -> anyhow::Result<()> {
        if self.shared.is_some() {
            self.backend.bootstrap([0; 16]).await?;
        }
        Ok(())
    }

    /// Writes, and tries again what can be tried again: the same entries twice
    /// are the same entries.
    ///
    /// # Errors
    /// Another writer, a full disk, storage that stays out of reach.
    pub async fn write(&self, operations: Vec<Operation>) -> anyhow::Result<()> {
        let transaction = Transaction {
            preconditions: Vec::new(),
            operations,
        };
        let deadline = Instant::now() + WRITE_WAIT;
        loop {
            let error = match self.backend.commit(transaction.clone()).await {
                Ok(Outcome::Applied) => return Ok(()),
                Ok(_) => bail!("storage_destination rejected a write"),
                Err(error) => error,
            };
            let may_pass = matches!(
                error,
                PhysicalError::Busy
                    | PhysicalError::Unavailable { .. }
                    | PhysicalError::OutcomeUnknown { .. }
            );
            if !may_pass || deadline < Instant::now() {
                return Err(error).context("write to storage_destination");
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Writes the mark.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn set_mark(&self, mark: &Mark) -> anyhow::Result<()> {
        self.write(vec![put_mark(mark)]).await
    }

    /// It is whole: servers may start on it.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn finish(&self) -> anyhow::Result<()> {
        let key = MARK_KEY.to_owned();
        self.write(vec![Operation::Delete { key }]).await?;
        self.settle().await
    }

    /// What a log says to be committed is what came before its last write: a
    /// sealed server sees no more.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn settle(&self) -> anyhow::Result<()> {
        match self.shared {
            Some(_) => Ok(()),
            None => self.write(Vec::new()).await,
        }
    }

    /// Ends the writer.
    pub async fn close(&self) {
        self.backend.stop().await;
    }
}

/// To be written with the entries that it speaks of, or later.
pub(super) fn put_mark(mark: &Mark) -> Operation {
    Operation::Put {
        key: MARK_KEY.to_owned(),
        value: mark.to_bytes(),
    }
}

async fn open_raft(raft: &StorageConfig, address: &HostPort) -> anyhow::Result<Arc<RaftNode>> {
    // Nobody is to call.
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let name = storage::node_name(raft)?;
    let mut options = NodeOptions::new(name, listen, address.to_string(), String::new());
    options.path.clone_from(&raft.path);
    options.wal.append = raft.wal_io;
    let node = tokio::task::spawn_blocking(move || RaftNode::open(options)).await??;
    foreign::check_node(&node, raft.path.as_deref(), false).await?;
    if node.cluster_id().is_none() {
        node.bootstrap(uuid::Uuid::new_v4().into_bytes()).await?;
        return Ok(node);
    }
    let members = node.servers().1.len();
    ensure!(members <= 1, "it belongs to a cluster of {members} servers");
    // For this process alone: the cluster gets its keyring when it is unsealed.
    node.start(generate_keyring()?.to_vec().into()).await?;
    let mut leadership = node.leadership();
    let leads = leadership.wait_for(|leadership| leadership.is_leader);
    let leads = tokio::time::timeout(ELECTION_WAIT, leads).await;
    ensure!(
        leads.is_ok_and(|leads| leads.is_ok()),
        "the destination node failed to elect itself leader"
    );
    Ok(node)
}
