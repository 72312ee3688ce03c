//! Describes this host to the vault.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::SystemTime;

use holdfast_server::vault::{Host, Vault, host};

use crate::config::Config;

pub(super) fn describe(vault: &Vault, config: &Config, is_drill: bool) {
    let identity = config.storage.path.as_deref().and_then(directory_identity);
    let volume = identity.map(|identity| {
        let place = format!("{identity} {}", config.cluster_addr);
        format!("{:016x}", xxhash_rust::xxh3::xxh3_64(place.as_bytes()))
    });
    let volume = volume.unwrap_or_default();
    host::set_host(vault, Host { is_drill, volume });
}

/// Survives a restart and a rename, but not a copy of the files. Some file systems keep no time of
/// creation, and others no stable inode numbers.
fn directory_identity(path: &Path) -> Option<u128> {
    let metadata = path.metadata().ok()?;
    let created = metadata.created().ok();
    let created = created.and_then(|it| it.duration_since(SystemTime::UNIX_EPOCH).ok());
    let created = created.filter(|it| !it.is_zero());
    Some(created.map_or(metadata.ino().into(), |it| it.as_nanos()))
}
