//! Refuses a storage path that holds the data of Vault, OpenBao or another Holdfast storage
//! type. Such a path would otherwise look uninitialized, and `init` would succeed.
//!
//! A path that already holds data of the configured type is always accepted.

use std::path::{Path, PathBuf};

use anyhow::Context;
use holdfast_cluster::node::{RaftNode, holds_log, holds_only_elections};
use holdfast_cluster::shared::journal;

use crate::config::{Config, MigrationConfig, MigrationStorage, SharedStorageConfig};
use crate::physical::Physical;

/// What a path holds instead of the configured storage.
#[derive(Debug, thiserror::Error)]
#[error("{}: {}", self.finding(), self.remedy())]
pub(super) struct Foreign {
    path: PathBuf,
    content: Content,
    /// The path was named by `ha_storage`.
    is_for_elections: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    VaultRaft,
    VaultFile,
    OpenBaoPebble,
    Raft,
    Elections,
    File,
}

impl Content {
    /// The files of `storage "raft"` and `ha_storage "raft"` look alike; see [`check_node`].
    const RECOGNIZED: [Self; 5] = [
        Self::Raft,
        Self::File,
        Self::VaultRaft,
        Self::VaultFile,
        Self::OpenBaoPebble,
    ];

    fn is_in(self, path: &Path) -> bool {
        let any = |names: &[&str]| names.iter().any(|name| path.join(name).is_file());
        match self {
            Self::VaultRaft => any(&["vault.db", "raft/raft.db", "raft.db"]),
            Self::VaultFile => any(&["core/_keyring", "core/_seal-config", "core/_master"]),
            Self::OpenBaoPebble => path.read_dir().is_ok_and(|entries| {
                let mut names = entries.flatten().map(|entry| entry.file_name());
                any(&["LOCK"]) && names.any(|name| name.to_string_lossy().starts_with("MANIFEST-"))
            }),
            Self::Raft | Self::Elections => holds_log(path) && any(&["node.json"]),
            Self::File => journal::has_entries(path),
        }
    }
}

impl Foreign {
    pub fn finding(&self) -> String {
        let content = match self.content {
            Content::VaultRaft => "the Raft data of Vault or OpenBao, which Holdfast cannot open",
            Content::VaultFile => {
                "the \"file\" storage of Vault or OpenBao, which Holdfast cannot open"
            }
            Content::OpenBaoPebble => {
                "the \"pebbledb\" storage of OpenBao, which Holdfast cannot open"
            }
            Content::Raft => "the data of Holdfast's storage \"raft\"",
            Content::Elections => "the election state of Holdfast's ha_storage \"raft\"",
            Content::File => "the data of Holdfast's storage \"file\"",
        };
        format!("{} holds {content}", self.path.display())
    }

    pub fn remedy(&self) -> String {
        let restore = "save a snapshot with its `operator raft snapshot save FILE`, start \
                       Holdfast with storage \"raft\" on an empty path, run `holdfast operator \
                       raft snapshot restore FILE` and unseal with the old keys \
                       (docs/operating/from-vault.md)";
        match self.content {
            _ if self.is_for_elections => "give ha_storage an empty path. If the storage is \
                already initialized, unseal and write to sys/storage/raft/bootstrap, or join \
                (docs/operating/ha-only.md)"
                .to_owned(),
            Content::VaultRaft => format!("to move the data, start the old server, {restore}"),
            Content::VaultFile => "to move the data, stop Vault and copy it to an empty path \
                with `holdfast operator migrate` and storage_source \"file\" \
                (docs/operating/from-vault.md)"
                .to_owned(),
            Content::OpenBaoPebble => format!(
                "to move the data, copy it to storage \"raft\" with `bao operator migrate`, \
                 start the old server on the copy, {restore}"
            ),
            Content::Raft | Content::File => "configure that storage type, or copy the data to \
                an empty path with `holdfast operator migrate` (docs/operating/migration.md)"
                .to_owned(),
            Content::Elections => "the secrets are in the storage that was configured beside it. \
                Configure both again, or copy that storage to an empty path with `holdfast \
                operator migrate` (docs/operating/migration.md)"
                .to_owned(),
        }
    }
}

/// Checks the paths of a server. Changes nothing.
pub(super) fn check_server(config: &Config) -> Result<(), Foreign> {
    let raft = config.storage.path.as_deref().filter(|_| config.has_raft);
    let file = config.shared.as_ref().and_then(file_path);
    // Both stanzas may name one directory.
    let is_shared = matches!((raft, file), (Some(raft), Some(file)) if is_same(raft, file));
    if let Some(path) = file {
        check(path, Content::File, false)?;
    }
    match raft.filter(|_| !is_shared) {
        Some(path) => check(path, Content::Raft, config.shared.is_some()),
        None => Ok(()),
    }
}

/// Checks both ends of a migration. Changes nothing.
pub(super) fn check_migration(config: &MigrationConfig) -> anyhow::Result<()> {
    let (source, destination) = (directory(&config.source), directory(&config.destination));
    let is_vault_files =
        |&(path, own): &(&Path, _)| own == Content::File && holds_vault_files(path);
    let source = source.filter(|source| !is_vault_files(source));
    if let Some((path, own)) = source {
        check(path, own, false).context("storage_source")?;
    }
    // A migration may change the storage type within one directory.
    if let Some((path, own)) = destination
        && !source.is_some_and(|(source, _)| is_same(source, path))
    {
        check(path, own, false).context("storage_destination")?;
    }
    Ok(())
}

/// Whether `path` holds Vault's file storage and not Holdfast's.
pub(super) fn holds_vault_files(path: &Path) -> bool {
    Content::VaultFile.is_in(path) && !Content::File.is_in(path)
}

/// Checks the directory that an offline tool is given. Changes nothing.
pub(super) fn check_data_directory(path: &Path) -> Result<(), Foreign> {
    check(path, Content::Raft, false)
}

/// Tells the two uses of a Raft directory apart by the state that `node` has loaded from it.
pub(super) async fn check_node(
    node: &RaftNode,
    path: Option<&Path>,
    is_for_elections: bool,
) -> anyhow::Result<()> {
    let content = match is_for_elections {
        true if !node.local().list("sys/").await?.is_empty() => Content::Raft,
        false if holds_only_elections(node) => Content::Elections,
        _ => return Ok(()),
    };
    Err(anyhow::Error::new(Foreign {
        path: path.map(Path::to_owned).unwrap_or_default(),
        content,
        is_for_elections,
    }))
}

fn check(path: &Path, own: Content, is_for_elections: bool) -> Result<(), Foreign> {
    let mut found = Content::RECOGNIZED.into_iter();
    match found.find(|content| content.is_in(path)) {
        Some(content) if !own.is_in(path) => Err(Foreign {
            path: path.to_owned(),
            content,
            is_for_elections,
        }),
        _ => Ok(()),
    }
}

fn directory(storage: &MigrationStorage) -> Option<(&Path, Content)> {
    match storage {
        MigrationStorage::Raft(raft) => Some((raft.path.as_deref()?, Content::Raft)),
        MigrationStorage::Shared(shared) => Some((file_path(shared)?, Content::File)),
        MigrationStorage::Snapshot(_) => None,
    }
}

fn file_path(shared: &SharedStorageConfig) -> Option<&Path> {
    match shared {
        SharedStorageConfig::File(path) => Some(path),
        _ => None,
    }
}

fn is_same(one: &Path, other: &Path) -> bool {
    matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}
