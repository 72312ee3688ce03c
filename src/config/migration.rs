//! What `operator migrate` is told: `storage_source "…" {…}`,
//! `storage_destination "…" {…}` and, for raft, `cluster_addr`.

use std::path::{Path, PathBuf};

use super::draft::Environment;
use super::files::entries;
use super::section::{Block, Section};
use super::shared::SharedDraft;
use super::{ConfigError, HostPort, SharedStorageConfig, StorageConfig};
use crate::physical::bounds::{SizeLimits, VALUE_BYTES_CEILING};

/// From where to where.
#[derive(Clone, Debug)]
pub struct MigrationConfig {
    /// Where the entries are.
    pub source: MigrationStorage,
    /// Where they shall be.
    pub destination: MigrationStorage,
    /// Where the first member of the new cluster will be reached by others.
    /// `Some` if the destination is raft.
    pub cluster_addr: Option<HostPort>,
}

/// One end of a migration.
#[derive(Clone, Debug)]
pub enum MigrationStorage {
    /// A raft node's data directory. Invariant: it has a path.
    Raft(Box<StorageConfig>),
    /// A database or a file.
    Shared(SharedStorageConfig),
    /// A snapshot, as a source only.
    Snapshot(PathBuf),
}

const SOURCE: &str = "storage_source";
const DESTINATION: &str = "storage_destination";

/// Reads the file of a migration. The environment says where a database is if
/// the file does not: it cannot mean both ends.
///
/// # Errors
/// See [`ConfigError`].
pub fn load_migration(
    path: &Path,
    environment: &dyn Fn(&str) -> Option<String>,
) -> Result<MigrationConfig, ConfigError> {
    load_migration_with_limits(path, environment).map(|(config, _)| config)
}

/// As [`load_migration`], with the limits of the destination.
pub(crate) fn load_migration_with_limits(
    path: &Path,
    environment: &dyn Fn(&str) -> Option<String>,
) -> Result<(MigrationConfig, SizeLimits), ConfigError> {
    let entries = entries(path)?;
    let mut top = Section::new(path, "", &entries);
    let mut storage = |kind| {
        let mut blocks = top.labelled_blocks(kind)?;
        match (blocks.pop(), blocks.is_empty()) {
            (Some(block), true) => read(&top, (kind, &block), environment),
            _ => incomplete(format!(
                "exactly one {kind} \"…\" {{ … }} block is required"
            )),
        }
    };
    let (source, destination) = (storage(SOURCE)?, storage(DESTINATION)?);
    let address = |text: &str| {
        let address = HostPort::parse_url(text, 8201)?;
        (!address.is_unspecified()).then_some(address)
    };
    let expected = "a URL such as \"https://10.0.0.1:8201\"";
    let cluster_addr = top.parsed("cluster_addr", expected, address)?;
    // A migration sizes its own transactions, and only raft has max_entry_size.
    let mut limits = SizeLimits {
        entry_bytes: VALUE_BYTES_CEILING,
        transaction_bytes: usize::MAX,
    };
    if let [block] = top.labelled_blocks(DESTINATION)?.as_slice()
        && block.label == "raft"
    {
        limits.entry_bytes =
            super::storage::size_limits(&mut top.nested(DESTINATION, block))?.entry_bytes;
    }
    top.ignored(&["api_addr", "disable_mlock", "ui"]);
    top.finish()?;
    if matches!(destination, MigrationStorage::Raft(_)) && cluster_addr.is_none() {
        return incomplete(format!(
            "cluster_addr config not set: {DESTINATION} \"raft\" needs it, as the server's own \
             configuration does"
        ));
    }
    Ok((
        MigrationConfig {
            source,
            destination,
            cluster_addr,
        },
        limits,
    ))
}

fn read(
    top: &Section<'_>,
    (kind, block): (&'static str, &Block<'_>),
    environment: &dyn Fn(&str) -> Option<String>,
) -> Result<MigrationStorage, ConfigError> {
    if kind == SOURCE && block.label == "snapshot" {
        let mut section = top.nested(format!("{kind} \"snapshot\""), block);
        let path = section.text("path")?;
        section.finish()?;
        let missing = || section.error(block.line, "path", "a snapshot file");
        return Ok(MigrationStorage::Snapshot(path.ok_or_else(missing)?.into()));
    }
    // What has no effect on a server has none here either.
    let mut ignored = Vec::new();
    let shared = match block.label.as_str() {
        // It would be gone when the migration ends.
        "inmem" => None,
        _ => SharedDraft::read(top, block, &mut ignored)?,
    };
    let Some(draft) = shared else {
        let raft = StorageConfig::read(top, (kind, block), &mut ignored)?;
        if raft.path.is_none() {
            return incomplete(format!("{kind} \"raft\": path is missing"));
        }
        return Ok(MigrationStorage::Raft(Box::new(raft)));
    };
    let connection = match draft.names_place() {
        true => None,
        false => Environment(environment).find("PG_CONNECTION_URL"),
    };
    // Who is elected over it is no matter here.
    let shared = draft.resolve(connection.map(|(_, url)| url), true)?;
    Ok(MigrationStorage::Shared(shared))
}

fn incomplete<T>(text: String) -> Result<T, ConfigError> {
    Err(ConfigError::Incomplete(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<MigrationConfig, String> {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("migrate.hcl");
        std::fs::write(&path, text).expect("written");
        let environment = |name: &str| {
            (name == "BAO_PG_CONNECTION_URL").then(|| "postgres://from-environment/".to_owned())
        };
        load_migration(&path, &environment).map_err(|error| error.to_string())
    }

    const FILE: &str = "storage_source \"file\" { path = \"/f\" }\n";
    const RAFT: &str = "storage_destination \"raft\" { path = \"/r\"\n node_id = \"n1\" }\n";

    #[test]
    fn two_storages_and_an_address_are_read() {
        let address = "cluster_addr = \"https://10.0.0.1\"";
        let config = load(&format!("{FILE}{RAFT}{address}")).expect("enough");
        let MigrationStorage::Raft(raft) = config.destination else {
            panic!("another destination");
        };
        assert_eq!(raft.node_id.as_deref(), Some("n1"));
        let address = config.cluster_addr.map(|address| address.to_string());
        assert_eq!(address.as_deref(), Some("10.0.0.1:8201"));
    }

    #[test]
    fn environment_fills_in_for_the_end_that_names_no_database() {
        let text = "storage_source \"postgresql\" { connection_url = \"postgres://from-file/\" }\n\
                    storage_destination \"postgresql\" {}";
        let config = load(text).expect("enough");
        let url = |storage| match storage {
            MigrationStorage::Shared(SharedStorageConfig::Postgresql(config)) => {
                config.connection_url.to_string()
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(url(config.source), "postgres://from-file/");
        assert_eq!(url(config.destination), "postgres://from-environment/");
    }

    #[test]
    fn what_cannot_be_is_refused() {
        let snapshot = "storage_destination \"snapshot\" { path = \"/s\" }";
        for (text, says) in [
            (FILE.to_owned(), "exactly one storage_destination"),
            (format!("{FILE}{RAFT}"), "cluster_addr config not set"),
            (
                format!("{FILE}{snapshot}"),
                "expected \"raft\", \"postgresql\" or \"file\"",
            ),
            (
                format!("{FILE}storage_destination \"inmem\" {{}}"),
                "expected \"raft\"",
            ),
            (
                format!("{FILE}storage_destination \"raft\" {{}}"),
                "path is missing",
            ),
            (format!("{FILE}{RAFT}max_parallel = 3"), "a known key"),
        ] {
            let error = load(&text).expect_err(&text);
            assert!(error.contains(says), "{text}: {error}");
        }
    }
}
