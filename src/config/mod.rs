//! HCL or JSON files and the environment to one checked [`Config`].
//!
//! Keys are Vault's and OpenBao's. A key that protects something is enforced or
//! stops the server from starting. Other unused keys produce a warning, and so do
//! unknown ones, with file, line and the nearest known key.

mod address;
mod draft;
mod duration;
mod extras;
mod files;
pub(crate) mod initialize;
mod listener;
mod listener_options;
mod migration;
mod seal;
mod section;
mod shared;
mod sockaddr;
mod storage;

use std::path::PathBuf;

pub use address::HostPort;
pub(crate) use extras::{Extras, FullListener, LogFileConfig, Pod};
pub use files::load;
pub(crate) use files::{load_for_dev, load_with_extras};
pub use listener::ListenerConfig;
pub(crate) use listener::{REQUEST_BYTES_CEILING, cluster_listen};
pub(crate) use migration::load_migration_with_limits;
pub use migration::{MigrationConfig, MigrationStorage, load_migration};
pub use shared::{PostgresqlConfig, SharedStorageConfig};
#[cfg(feature = "sim")]
#[doc(hidden)]
pub use sockaddr::expand_on_example_host;
pub use storage::{AutopilotInitial, RetryJoin, StorageConfig};

use crate::http::tls::TlsVersion;

/// A setting that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file or folder that cannot be read.
    #[error("failed to read configuration {}: {reason}", path.display())]
    Unreadable {
        /// Which.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// Neither HCL nor JSON.
    #[error("{}:{line}: {reason}", file.display())]
    Syntax {
        /// Which file.
        file: PathBuf,
        /// From 1.
        line: usize,
        /// What was expected.
        reason: String,
    },
    /// One key.
    #[error("{}:{line}: {key:?}{place}: expected {expected}", file.display())]
    Key {
        /// Which file.
        file: PathBuf,
        /// From 1.
        line: usize,
        /// As written.
        key: String,
        /// ` in listener "tcp"`, or empty.
        place: String,
        /// What would be right.
        expected: String,
    },
    /// An environment variable.
    #[error("environment variable {name}: expected {expected}")]
    Variable {
        /// Its name.
        name: String,
        /// What would be right.
        expected: String,
    },
    /// Something is missing, or two settings contradict each other.
    #[error("configuration: {0}")]
    Incomplete(String),
}

/// Levels of `log_level`, by their `tracing` names.
pub const LOG_LEVELS: [&str; 5] = ["trace", "debug", "info", "warn", "error"];

/// How log lines look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Text.
    #[default]
    Standard,
    /// One JSON object a line.
    Json,
}

/// A checked configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The raft node, from `storage "raft"` or `ha_storage "raft"`.
    pub storage: StorageConfig,
    /// Where entries live when not in raft's log.
    pub shared: Option<SharedStorageConfig>,
    /// Whether there is a raft node. Without one, this server has the shared
    /// storage for itself.
    pub has_raft: bool,
    /// At least one.
    pub listeners: Vec<ListenerConfig>,
    /// URL that clients and other nodes are told to use.
    pub api_addr: String,
    /// `host:port` that other nodes are told to dial.
    pub cluster_addr: HostPort,
    /// Where other nodes are accepted.
    pub cluster_listen: HostPort,
    /// A new cluster's name; generated if not given.
    pub cluster_name: Option<String>,
    /// Memory may be swapped out.
    pub disable_mlock: bool,
    /// One of [`LOG_LEVELS`].
    pub log_level: &'static str,
    /// How log lines look.
    pub log_format: LogFormat,
    /// Every answer says which node gave it, by its `node_id`.
    pub response_header_node_id: bool,
    /// Every answer says which machine gave it.
    pub response_header_hostname: bool,
    /// Written at start, removed at the end.
    pub pid_file: Option<PathBuf>,
    /// What was accepted and does nothing, for the log.
    pub warnings: Vec<String>,
}

/// A level by any of the names in use.
#[must_use]
pub fn log_level(name: &str) -> Option<&'static str> {
    let name = name.trim().to_ascii_lowercase();
    let name = match name.as_str() {
        "notice" => "info",
        "warning" => "warn",
        "err" => "error",
        other => other,
    };
    LOG_LEVELS.into_iter().find(|level| *level == name)
}

/// `tls_min_version`'s names.
fn tls_version(name: &str) -> Option<TlsVersion> {
    match name.to_ascii_lowercase().as_str() {
        "tls12" => Some(TlsVersion::Tls12),
        "tls13" => Some(TlsVersion::Tls13),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
