//! `storage "postgresql"`, `storage "file"` and `storage "inmem"`: entries
//! outside of raft's log.

use std::fmt;
use std::path::PathBuf;

use zeroize::Zeroizing;

use super::ConfigError;
use super::section::{Block, Section};

/// Where entries live when raft does not hold them.
#[derive(Clone, Debug)]
pub enum SharedStorageConfig {
    /// A database.
    Postgresql(PostgresqlConfig),
    /// One file, for development.
    File(PathBuf),
    /// Gone with the process, for development.
    InMemory,
}

/// `storage "postgresql" { … }`.
#[derive(Clone)]
pub struct PostgresqlConfig {
    /// Where the database is; it may hold a password.
    pub connection_url: Zeroizing<String>,
    /// Table of the entries.
    pub table: String,
    /// Table of OpenBao's own lock, if it has one.
    pub ha_table: String,
    /// Requests that read at once, at most.
    pub max_parallel: usize,
    /// Tries to connect at the start.
    pub connect_tries: u64,
    /// Somebody else makes the table.
    pub skip_create_table: bool,
}

impl fmt::Debug for PostgresqlConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "postgresql table {}", self.table)
    }
}

impl SharedStorageConfig {
    /// As `storage "…"` names it, and `sys/seal-status` reports it.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Postgresql(_) => "postgresql",
            Self::File(_) => "file",
            Self::InMemory => "inmem",
        }
    }
}

/// What a file says, before the environment was asked.
pub(super) enum SharedDraft {
    Postgresql(PostgresqlDraft),
    File(PathBuf),
    InMemory,
}

#[derive(Default)]
pub(super) struct PostgresqlDraft {
    connection_url: Zeroizing<String>,
    table: Option<String>,
    ha_table: Option<String>,
    max_parallel: Option<u64>,
    connect_tries: Option<u64>,
    skip_create_table: bool,
    /// Asks for OpenBao's own election, which there is not.
    ha_enabled: bool,
}

/// Three nodes stay below the 100 connections that a database allows unless it
/// is told otherwise.
const MAX_PARALLEL: u64 = 24;
const MAX_PARALLEL_CEILING: u64 = 10_000;

impl SharedDraft {
    /// `None` for a label that names no such storage.
    pub(super) fn read(
        top: &Section<'_>,
        block: &Block<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Option<Self>, ConfigError> {
        let mut section = top.nested(format!("storage {:?}", block.label), block);
        let draft = match block.label.as_str() {
            "postgresql" => Self::Postgresql(PostgresqlDraft::read(&mut section, warnings)?),
            "file" => match section.text("path")? {
                Some(path) => Self::File(path.into()),
                None => return Err(section.error(block.line, "path", "a directory")),
            },
            "inmem" => Self::InMemory,
            _ => return Ok(None),
        };
        section.finish()?;
        Ok(Some(draft))
    }

    /// Whether the file itself says where the storage is.
    pub(super) fn names_place(&self) -> bool {
        match self {
            Self::Postgresql(draft) => !draft.connection_url.is_empty(),
            Self::File(_) | Self::InMemory => true,
        }
    }

    /// `connection` is what the environment says of the database.
    pub(super) fn resolve(
        self,
        connection: Option<String>,
        has_raft: bool,
    ) -> Result<SharedStorageConfig, ConfigError> {
        let draft = match self {
            Self::Postgresql(draft) => draft,
            Self::File(path) => return Ok(SharedStorageConfig::File(path)),
            Self::InMemory => return Ok(SharedStorageConfig::InMemory),
        };
        if draft.ha_enabled && !has_raft {
            let text = "storage \"postgresql\": ha_enabled needs ha_storage \"raft\" { path = … } \
                 too: raft elects the active node";
            return Err(ConfigError::Incomplete(text.to_owned()));
        }
        let count = draft.max_parallel.unwrap_or(MAX_PARALLEL);
        let name =
            |given: Option<String>, default: &str| given.unwrap_or_else(|| default.to_owned());
        Ok(SharedStorageConfig::Postgresql(PostgresqlConfig {
            connection_url: connection.map_or(draft.connection_url, Zeroizing::new),
            table: name(draft.table, "openbao_kv_store"),
            ha_table: name(draft.ha_table, "openbao_ha_locks"),
            max_parallel: usize::try_from(count).unwrap_or(usize::MAX),
            connect_tries: draft.connect_tries.unwrap_or(1),
            skip_create_table: draft.skip_create_table,
        }))
    }
}

impl PostgresqlDraft {
    fn read(section: &mut Section<'_>, warnings: &mut Vec<String>) -> Result<Self, ConfigError> {
        let name = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let draft = Self {
            connection_url: section.text("connection_url")?.unwrap_or_default().into(),
            table: section.parsed("table", "a table name", name)?,
            ha_table: match section.parsed("ha_table", "a table name", name)? {
                Some(table) => Some(table),
                None => section.parsed("haTable", "a table name", name)?,
            },
            max_parallel: section
                .limit("max_parallel")?
                .filter(|count| *count != u64::MAX)
                .map(|count| count.min(MAX_PARALLEL_CEILING)),
            connect_tries: section.limit("max_connect_retries")?,
            skip_create_table: section.boolean("skip_create_table")?.unwrap_or(false),
            ha_enabled: section.boolean("ha_enabled")?.unwrap_or(false),
        };
        for key in section.ignored(&["max_idle_connections", "transaction_max_parallel"]) {
            warnings.push(format!("storage \"postgresql\": {key} has no effect"));
        }
        Ok(draft)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::load_text;

    const REST: &str = "listener \"tcp\" { tls_disable = true }\n";

    fn load(storage: &str) -> Result<crate::config::Config, String> {
        let loaded = load_text("a.hcl", &format!("{storage}\n{REST}"));
        loaded.map_err(|error| error.to_string())
    }

    #[test]
    fn raft_elects_where_a_database_keeps() {
        let database = "storage \"postgresql\" {\n connection_url = \"postgres://v:hunter2@db/b\"\n \
                        table = \"t\"\n max_parallel = \"7\"\n ha_enabled = \"true\"\n}\n";
        let raft = "ha_storage \"raft\" { path = \"/d\"\n retry_join {} }\n\
                    cluster_addr = \"https://10.0.0.1:8201\"\n";
        let config = load(&format!("{database}{raft}")).unwrap();
        assert!(config.has_raft);
        assert_eq!(config.storage.path, Some("/d".into()));
        assert_eq!(config.storage.retry_join.len(), 1);
        assert!(!format!("{config:?}").contains("hunter2"));
        let Some(SharedStorageConfig::Postgresql(options)) = config.shared else {
            panic!("another storage");
        };
        assert_eq!((options.table.as_str(), options.max_parallel), ("t", 7));
        assert_eq!(options.ha_table, "openbao_ha_locks");

        let alone = load(database).unwrap_err();
        assert!(alone.contains("ha_enabled needs ha_storage"), "{alone}");
    }

    #[test]
    fn negative_counts_mean_the_same_as_zero() {
        for count in ["0", "-1", "\"-1\""] {
            let keys = format!("max_parallel = {count}\nmax_connect_retries = {count}");
            let config = load(&format!("storage \"postgresql\" {{ {keys} }}")).unwrap();
            let Some(SharedStorageConfig::Postgresql(options)) = config.shared else {
                panic!("another storage");
            };
            assert_eq!(
                (options.max_parallel, options.connect_tries),
                (24, u64::MAX)
            );
        }
    }

    #[test]
    fn storage_for_development_needs_no_cluster() {
        let config = load("storage \"inmem\" {}").unwrap();
        assert!(!config.has_raft && config.shared.is_some_and(|shared| shared.name() == "inmem"));
        let config = load("storage \"file\" { path = \"/e\" }").unwrap();
        let Some(SharedStorageConfig::File(path)) = config.shared else {
            panic!("another storage");
        };
        assert_eq!(path, PathBuf::from("/e"));
    }

    #[test]
    fn what_cannot_be_is_refused() {
        for (text, says) in [
            (
                "storage \"file\" {}",
                "\"path\" in storage \"file\": expected a directory",
            ),
            (
                "storage \"raft\" { path = \"/d\" }\nha_storage \"raft\" { path = \"/e\" }",
                "already provides high availability",
            ),
            (
                "storage \"inmem\" {}\nha_storage \"raft\" {}",
                "ha_storage \"raft\": path is missing",
            ),
            (
                "storage \"inmem\" {}\nha_storage \"consul\" {}",
                "\"ha_storage consul\": expected \"raft\"",
            ),
        ] {
            let error = load(text).expect_err(text);
            assert!(error.contains(says), "{text}: {error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
