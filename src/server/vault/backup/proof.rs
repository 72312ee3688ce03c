//! Proves that a snapshot is usable, by decrypting every entry: `operator raft snapshot drill`.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use serde_json::Value;

use super::Backups;
use super::external::Items;
use super::restore::verified_archive;
use crate::barrier::{KEYRING_PATH, UPGRADES};
use crate::vault::auto_seal::RECOVERY_KEY;
use crate::vault::members::lineage::LINEAGE;
use crate::vault::mounts::MountTable;
use crate::vault::storage::outside::CLUSTER_ENTRIES;
use crate::vault::storage::seal_config::RECOVERY_CONFIG;
use crate::vault::storage::{SEAL_CONFIG, SUCCESSION, Session};
use crate::vault::system::unsupported;
use crate::vault::{Result, VaultError, blocking};

/// Prefixes of the entries that Holdfast, OpenBao or Vault do not encrypt with the keyring.
const OUTSIDE_BARRIER: [&str; 18] = [
    CLUSTER_ENTRIES,
    KEYRING_PATH,
    LINEAGE,
    RECOVERY_CONFIG,
    RECOVERY_KEY,
    SEAL_CONFIG,
    SUCCESSION,
    UPGRADES,
    "core/cluster/local/name",
    "core/hsm/",
    "core/initialize-lock",
    "core/lock",
    "core/migration",
    "core/raft/fence",
    "core/recovery-keys-backup",
    "core/seal-gen-info",
    "core/seal-initialization-flag",
    "core/unseal-keys-backup",
];
const FAILURES_MAX: usize = 20;

/// What decrypting a snapshot has shown.
#[derive(Default)]
pub struct Proof {
    /// By the mount's path and type: its entries, their bytes, and the entries that failed.
    pub mounts: BTreeMap<(String, String), [u64; 3]>,
    /// The storage keys of the first entries that failed.
    pub failures: Vec<String>,
    /// The snapshot's checksums are sealed with its own keys.
    pub is_sealed: bool,
    /// As in a dry run.
    pub unsupported: Value,
    /// The audit devices that would accept no record on this host, as a dry run lists them.
    pub audit_devices: Value,
}

impl Backups {
    /// For a node that has restored `file`, and is unsealed. It reads the file rather than the
    /// state, from which expired entries are gone by now.
    pub(crate) async fn prove(&self, file: File) -> Result<Proof> {
        let archived = verified_archive(file, &Arc::default()).await?;
        let session = self.storage.session().await?;
        let then = Session::detached(
            Arc::new(archived.opening.clone()),
            Arc::clone(&session.unsealed),
        );
        let sealed = async {
            archived
                .check_seal(self.seal.archive_seal(&then).await?)
                .await
        };
        let mut devices = Items::default();
        (devices.check_audit_devices(&session, &self.storage.settings().audit)).await;
        let mut proof = Proof {
            audit_devices: devices.shown().into(),
            is_sealed: sealed.await.is_ok(),
            unsupported: serde_json::json!(unsupported::report(&session).await?),
            ..Proof::default()
        };
        let mut owners = BTreeMap::new();
        for mount in MountTable::read(&session).await?.all().map(|it| &it.entry) {
            let owner = (mount.api_path(), mount.kind().to_owned());
            let prefix = match mount.kind() {
                "system" => "sys/".to_owned(),
                "token" => "sys/token/".to_owned(),
                _ => mount.data_prefix(),
            };
            proof.mounts.insert(owner.clone(), [0; 3]);
            owners.insert(prefix, owner);
        }
        let entries = archived.entries()?;
        blocking(move || {
            let other = ("(server)".to_owned(), String::new());
            for entry in entries {
                let (key, stored) =
                    entry.map_err(|error| VaultError::Internal(error.to_string()))?;
                let is_plain = || OUTSIDE_BARRIER.iter().any(|it| key.starts_with(it));
                let has_failed = session.decrypt(&key, &stored).is_err() && !is_plain();
                let mut folders = key.rmatch_indices('/').map(|(slash, _)| &key[..=slash]);
                let owner = folders
                    .find_map(|folder| owners.get(folder))
                    .unwrap_or(&other);
                let [count, bytes, failed] = proof.mounts.entry(owner.clone()).or_default();
                *count += 1;
                *bytes += stored.len() as u64;
                *failed += u64::from(has_failed);
                if has_failed && proof.failures.len() < FAILURES_MAX {
                    proof.failures.push(key);
                }
            }
            Ok(proof)
        })
        .await
    }
}
