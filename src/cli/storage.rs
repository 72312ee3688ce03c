//! Where a server's entries live: in its raft node, or outside of it, where
//! raft only elects who writes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use holdfast_cluster::shared::database::Database;
use holdfast_cluster::shared::{over_database, stop_on_rollback};

use super::{foreign, node_id};
use crate::config::{
    AutopilotInitial, Config, PostgresqlConfig, SharedStorageConfig, StorageConfig,
};
use crate::membership::GoDuration;
use crate::membership::autopilot::AutopilotConfig;
use crate::node::{NodeOptions, OpeningBoard, RaftNode, Timings};
use crate::physical::{Backend, PeerInfo};
use crate::shared::journal::Journal;
use crate::shared::{SharedBackend, SharedStorage};

/// Opened storage.
pub(super) struct Opened {
    /// What the vault works with.
    pub backend: Arc<dyn Backend>,
    /// The raft node, if there is one.
    pub node: Option<Arc<RaftNode>>,
    shared: Option<Arc<SharedBackend>>,
}

/// A shared storage, which may also be a database.
type Shared = (Arc<dyn SharedStorage>, Option<Arc<dyn Database>>);

impl Opened {
    pub fn configure(&self, leader_priority: Option<u32>, stops_on_rollback: Option<bool>) {
        if let Some((node, priority)) = self.node.as_ref().zip(leader_priority) {
            holdfast_cluster::node::set_leader_priority(node, priority);
        }
        if let (Some(shared), Some(true)) = (&self.shared, stops_on_rollback) {
            stop_on_rollback(shared);
        }
    }
}

/// What `sys/seal-status` calls it.
pub(super) fn name(config: &Config) -> &'static str {
    config
        .shared
        .as_ref()
        .map_or("raft", |shared| shared.name())
}

/// Whether there seems to be a cluster's storage, before it is opened. What lies
/// outside of the data directory is taken for one.
pub(super) fn seems_initialized(config: &Config) -> bool {
    if config.shared.is_some() {
        return !matches!(config.shared, Some(SharedStorageConfig::InMemory));
    }
    let path = config.storage.path.as_deref();
    path.is_some_and(|path| crate::node::holds_log(Path::new(path)))
}

/// Opens what the configuration names.
///
/// # Errors
/// A directory, file or database that cannot be used.
pub(super) async fn open(
    config: &Config,
    board: &Arc<OpeningBoard>,
    is_drill: bool,
) -> anyhow::Result<Opened> {
    let Some(shared) = &config.shared else {
        let node = open_node(config, board, is_drill).await?;
        return Ok(Opened {
            backend: Arc::clone(&node) as _,
            node: Some(node),
            shared: None,
        });
    };
    let (storage, database) = open_shared(shared).await?;
    let node = match config.has_raft {
        true => Some(open_node(config, board, is_drill).await?),
        false => None,
    };
    let own = PeerInfo {
        node_id: match &node {
            Some(node) => node.node_id(),
            None => config.api_addr.clone(),
        },
        cluster_address: config.cluster_addr.to_string(),
        api_address: config.api_addr.clone(),
    };
    let raft = node.clone().map(|node| node as Arc<dyn Backend>);
    let shared = over_database(storage, database, raft, own);
    Ok(Opened {
        backend: Arc::clone(&shared) as _,
        shared: Some(shared),
        node,
    })
}

pub(super) async fn open_shared(shared: &SharedStorageConfig) -> anyhow::Result<Shared> {
    match shared {
        SharedStorageConfig::Postgresql(config) => open_postgresql(config).await,
        SharedStorageConfig::File(path) => {
            let path = path.clone();
            let shown = path.display().to_string();
            let opened = tokio::task::spawn_blocking(move || Journal::open(&path)).await?;
            let context = || format!("failed to open storage \"file\" in {shown}");
            Ok((opened.with_context(context)?, None))
        }
        SharedStorageConfig::InMemory => Ok((Journal::in_memory(), None)),
    }
}

#[cfg(feature = "postgresql")]
async fn open_postgresql(config: &PostgresqlConfig) -> anyhow::Result<Shared> {
    use crate::shared::postgresql::{Address, Postgresql, PostgresqlOptions};
    let environment = |name: &str| std::env::var(name).ok();
    // The error names no part of it.
    let address = Address::parse(&config.connection_url, &environment)
        .map_err(|reason| anyhow::anyhow!("storage \"postgresql\": connection_url: {reason}"))?;
    let opened = Postgresql::open(PostgresqlOptions {
        address,
        table: config.table.clone(),
        ha_table: config.ha_table.clone(),
        max_parallel: config.max_parallel,
        connect_tries: config.connect_tries,
        skip_create_table: config.skip_create_table,
    });
    let opened = opened.await.context("failed to open storage")?;
    Ok((Arc::clone(&opened) as _, Some(opened)))
}

#[cfg(not(feature = "postgresql"))]
async fn open_postgresql(_: &PostgresqlConfig) -> anyhow::Result<Shared> {
    anyhow::bail!("storage \"postgresql\": not in this build: rebuild with --features postgresql")
}

async fn open_node(
    config: &Config,
    board: &Arc<OpeningBoard>,
    is_drill: bool,
) -> anyhow::Result<Arc<RaftNode>> {
    let (options, board) = (node_options(config)?, Arc::clone(board));
    let node = tokio::task::spawn_blocking(move || {
        holdfast_cluster::node::open_configured(options, &board, is_drill)
    })
    .await
    .context("failed to open storage")?
    .context("failed to open storage")?;
    let path = config.storage.path.as_deref();
    foreign::check_node(&node, path, config.shared.is_some()).await?;
    Ok(node)
}

fn node_options(config: &Config) -> anyhow::Result<NodeOptions> {
    let storage = &config.storage;
    let cluster_listen = config
        .cluster_listen
        .resolve()
        .with_context(|| format!("failed to look up {}", config.cluster_listen))?;
    let defaults = NodeOptions::new(
        node_name(storage)?,
        cluster_listen,
        config.cluster_addr.to_string(),
        config.api_addr.clone(),
    );
    let mut options = NodeOptions {
        path: storage.path.clone(),
        timings: Timings::stretched(storage.performance_multiplier),
        autopilot: autopilot(&storage.autopilot)?,
        autopilot_is_off: storage.autopilot_is_off,
        read_mode: storage.read_mode,
        ..defaults
    };
    options
        .label
        .redundancy_zone
        .clone_from(&storage.autopilot_redundancy_zone);
    options
        .label
        .upgrade_version
        .clone_from(&storage.autopilot_upgrade_version);
    options.wal.append = storage.wal_io;
    options.memory_bytes_max = storage.memory_quota_bytes;
    if let Some(bytes) = storage.scrub_bytes_per_second {
        options.scrub.bytes_per_second = bytes;
    }
    options.snapshot_bytes_per_second = storage.snapshot_bytes_per_second;
    if let Some(entries) = storage.snapshot_threshold {
        options.snapshot.entries = entries;
    }
    if let Some(entries) = storage.trailing_logs {
        options.trailing_entries = entries;
        // Whoever names a number gets it.
        options.trailing_bytes = u64::MAX;
    }
    Ok(options)
}

pub(super) fn node_name(storage: &StorageConfig) -> anyhow::Result<String> {
    match (&storage.node_id, &storage.path) {
        (Some(name), _) => Ok(name.clone()),
        (None, Some(path)) => node_id::load_or_draw(Path::new(path)),
        (None, None) => Ok(uuid::Uuid::new_v4().to_string()),
    }
}

fn autopilot(initial: &AutopilotInitial) -> anyhow::Result<AutopilotConfig> {
    let duration = |setting: Option<Duration>, default: GoDuration| match setting {
        Some(value) => GoDuration::from_milliseconds(i64::try_from(value.as_millis()).unwrap_or(0)),
        None => default,
    };
    let default = AutopilotConfig::default();
    let autopilot = AutopilotConfig {
        cleanup_dead_servers: initial
            .cleanup_dead_servers
            .unwrap_or(default.cleanup_dead_servers),
        dead_server_last_contact_threshold: duration(
            initial.dead_server_last_contact_threshold,
            default.dead_server_last_contact_threshold,
        ),
        last_contact_threshold: duration(
            initial.last_contact_threshold,
            default.last_contact_threshold,
        ),
        max_trailing_logs: initial
            .max_trailing_logs
            .unwrap_or(default.max_trailing_logs),
        min_quorum: initial.min_quorum.unwrap_or(default.min_quorum),
        server_stabilization_time: duration(
            initial.server_stabilization_time,
            default.server_stabilization_time,
        ),
        disable_upgrade_migration: initial
            .disable_upgrade_migration
            .unwrap_or(default.disable_upgrade_migration),
    };
    autopilot
        .validate()
        .context("storage \"raft\": autopilot")?;
    Ok(autopilot)
}
