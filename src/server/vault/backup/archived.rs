//! An archive that was sent to be restored: verified, and looked into for what
//! opens its state.
//!
//! The entries that decide after a restore whether a node stays unsealed are
//! read here as storage is, so that the same code decides before it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::io::Seek;
use std::sync::Arc;

use crate::barrier::{
    KEYRING_PATH, ROOT_KEY_PATH, STORED_ROOT_KEY_PATH, UNSEAL_KEY_PATH, UPGRADES,
};
use crate::physical::{
    BoxFuture, EntryIterator, KEY_BYTES_MAX, PhysicalError, Reader, RestoreEntries,
};
use crate::snapshot::archive::{ArchiveError, ArchiveReader};
use crate::types::{Pair, StoredValue};
use crate::vault::auto_seal::emergency::EMERGENCY_KEY;
use crate::vault::auto_seal::{ArchiveSeal, RECOVERY_KEY, RECOVERY_KEY_COPY};
use crate::vault::members::lineage::LINEAGE;
use crate::vault::mounts::Table;
use crate::vault::storage::outside::{BRANCH, CLUSTER_ENTRIES};
use crate::vault::storage::restore_status::Progress;
use crate::vault::storage::restore_status::RestoreOptions;
use crate::vault::storage::seal_config::RECOVERY_CONFIG;
use crate::vault::storage::{CLUSTER_INFO, PEER_KEYRING, SEAL_CONFIG, SUCCESSION};
use crate::vault::system::unsupported::is_read_by_report;
use crate::vault::{Result, VaultError, blocking};

/// Without these nobody could ever unseal what was restored.
const REQUIRED: [&str; 4] = [
    KEYRING_PATH,
    STORED_ROOT_KEY_PATH,
    PEER_KEYRING,
    SEAL_CONFIG,
];

/// What a node reads to open a state and to tell whose it is, beside the keys after older ones.
const OPENING: [&str; 12] = [
    BRANCH,
    EMERGENCY_KEY,
    LINEAGE,
    RECOVERY_CONFIG,
    RECOVERY_KEY,
    RECOVERY_KEY_COPY,
    KEYRING_PATH,
    STORED_ROOT_KEY_PATH,
    ROOT_KEY_PATH,
    UNSEAL_KEY_PATH,
    CLUSTER_INFO,
    SEAL_CONFIG,
];

/// Of keys after older ones, each below 300 bytes: a forged archive may hold
/// any number of any size.
const UPGRADES_MAX: usize = 1000;
const UPGRADE_BYTES_MAX: usize = 1 << 10;

/// Bounds the memory for the tables, policies and identities of an archive.
const METADATA_BYTES_MAX: usize = 64 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// An archive that may be restored.
pub(crate) struct Archived {
    pub(crate) archive: ArchiveReader,
    pub(crate) opening: OpeningEntries,
    /// What a dry run needs to list unsupported features; `None` if it is too large.
    pub(crate) metadata: Option<Arc<OpeningEntries>>,
    /// Of all keys and values.
    pub(crate) bytes: u64,
    file: File,
}

impl Archived {
    /// Verifies everything before anything is changed. Blocks.
    ///
    /// # Errors
    /// `BadRequest` for an archive that nobody could unseal; `Internal` for a file that
    /// is no archive.
    pub(crate) fn verify(file: File, progress: &Arc<Progress>) -> Result<Self> {
        let mut input = &file;
        progress.expect(2 * file.metadata().map_err(unreadable)?.len());
        input.rewind().map_err(unreadable)?;
        let archive = ArchiveReader::verify_unsealed(progress.of(input)).map_err(refused)?;

        input.rewind().map_err(unreadable)?;
        let mut missing: BTreeSet<&str> = REQUIRED.into_iter().collect();
        let (mut opening, mut bytes) = (OpeningEntries::default(), 0);
        let (mut metadata, mut metadata_bytes) = (OpeningEntries::default(), 0);
        for entry in archive.entries(progress.of(input)).map_err(refused)? {
            let (key, value) = entry.map_err(refused)?;
            missing.remove(key.as_str());
            bytes += (key.len() + value.len()) as u64;
            if is_read_by_report(&key) && metadata_bytes <= METADATA_BYTES_MAX {
                metadata_bytes += 2 * key.len() + value.len() + ENTRY_OVERHEAD_BYTES;
                metadata
                    .0
                    .insert(key.clone(), Pair::new(&key, &value).stored());
            }
            opening.keep(key, &value);
        }
        if let Some(path) = missing.first() {
            return Err(VaultError::BadRequest(format!(
                "refused: the snapshot has no {path}, so it could not be unsealed"
            )));
        }
        Ok(Self {
            archive,
            opening,
            metadata: (metadata_bytes <= METADATA_BYTES_MAX).then(|| Arc::new(metadata)),
            bytes,
            file,
        })
    }

    /// Checks that `seal` has sealed the checksums.
    pub(super) async fn check_seal(&self, seal: ArchiveSeal) -> Result<()> {
        let archive = self.archive.clone();
        let open = move |sealed: &[u8]| seal.open(sealed).map(|sums| sums.to_vec());
        blocking(move || archive.check_seal(open).map_err(refused)).await
    }

    /// Refuses a partial snapshot, unless `options` accept one.
    pub(super) fn check_whole(&self, options: RestoreOptions) -> Result<()> {
        let accepted = options.partial && options.force;
        let Some(ranges) = self.archive.lost_ranges().filter(|_| !accepted) else {
            return Ok(());
        };
        let absent = match ranges.is_empty() {
            true => String::new(),
            false => format!(
                ". The keys in these ranges are absent, even if they held a revocation or a \
                 denial: {ranges:?}"
            ),
        };
        Err(VaultError::BadRequest(format!(
            "the snapshot is partial, and has placeholders for lost entries. If no complete one \
             will do, restore it with both force and partial{absent}"
        )))
    }

    /// The entries as they are stored. Iterating blocks, and only one iterator may be in use.
    pub(super) fn entries(
        &self,
    ) -> Result<impl Iterator<Item = io::Result<(String, Vec<u8>)>> + Send + use<>> {
        let mut input = self.file.try_clone().map_err(unreadable)?;
        input.rewind().map_err(unreadable)?;
        let entries = self.archive.entries(input).map_err(refused)?;
        Ok(entries.map(|entry| entry.map_err(io::Error::other)))
    }

    /// What is restored, with `succession` for the members that miss it. Reads the
    /// file once more while it is iterated over, which blocks.
    ///
    /// # Errors
    /// The file cannot be read again.
    pub(crate) fn into_entries(
        self,
        peer_keyring: PeerKeyringAfter,
        mut succession: Option<Vec<u8>>,
        progress: &Arc<Progress>,
    ) -> Result<RestoreEntries> {
        let mut input = self.file;
        progress.expect(input.metadata().map_err(unreadable)?.len());
        input.rewind().map_err(unreadable)?;
        let entries = self.archive.entries(progress.of(input)).map_err(refused)?;
        let is_opened = matches!(peer_keyring, PeerKeyringAfter::Present(_));
        Ok(Box::new(entries.flat_map(move |entry| {
            let mut next = None;
            let entry = match entry {
                Ok((key, value)) if key == PEER_KEYRING => {
                    // In the order of keys.
                    let succession = succession.take();
                    next = succession.map(|word| Ok((SUCCESSION.to_owned(), word)));
                    match &peer_keyring {
                        PeerKeyringAfter::OfArchive => Some(Ok((key, value))),
                        PeerKeyringAfter::Present(present) => Some(Ok((key, present.clone()))),
                        PeerKeyringAfter::None => None,
                    }
                }
                // A node that has opened the archive writes that entry anew, if it is to stay.
                Ok((key, _)) if key == EMERGENCY_KEY && is_opened => None,
                // For members of the archive's cluster.
                Ok((key, _)) if key == SUCCESSION || key.starts_with(CLUSTER_ENTRIES) => None,
                Ok(entry) => Some(Ok(entry)),
                Err(error) => Some(Err(PhysicalError::Refused {
                    reason: error.to_string(),
                })),
            };
            entry.into_iter().chain(next)
        })))
    }
}

/// Which peer keyring there is after a restore.
pub(crate) enum PeerKeyringAfter {
    /// Nobody here could read another.
    OfArchive,
    /// As stored, encrypted for the restored state. Like the membership that is
    /// the cluster's and not its data's: members could not call each other while
    /// some have restored and others have not, and a key that was given up long
    /// ago would be good again.
    Present(Vec<u8>),
    /// Of a new cluster: who unseals it first makes one. The archive's cluster
    /// may live on, and members of the two must not know each other's keys.
    None,
}

/// The few entries of an archive that open the others.
#[derive(Clone, Default)]
pub(crate) struct OpeningEntries(pub(super) BTreeMap<String, StoredValue>);

impl OpeningEntries {
    /// These entries and the mount tables, from a state in key order. Blocks.
    pub(super) fn with_mounts(entries: EntryIterator) -> Self {
        let is_mount = |key: &str| {
            Table::ALL
                .iter()
                .any(|it| key.starts_with(it.legacy_path()))
        };
        let mut kept = Self::default();
        // "0" follows "/".
        for pair in entries.take_while(|pair| pair.key() < "core0") {
            match is_mount(pair.key()) {
                true => drop(kept.0.insert(pair.key().to_owned(), pair.stored())),
                false => kept.keep(pair.key().to_owned(), pair.value()),
            }
        }
        kept
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(super) fn keep(&mut self, key: String, value: &[u8]) {
        let is_upgrade = key.starts_with(UPGRADES)
            && key.len() <= KEY_BYTES_MAX
            && value.len() <= UPGRADE_BYTES_MAX
            && self.0.len() < UPGRADES_MAX;
        if is_upgrade || OPENING.contains(&key.as_str()) {
            let stored = Pair::new(&key, value).stored();
            self.0.insert(key, stored);
        }
    }

    /// As it is stored.
    pub(crate) fn seal_config(&self) -> &[u8] {
        self.stored(SEAL_CONFIG)
    }

    /// The root key as it is stored: encrypted under the unseal key.
    pub(crate) fn sealed_root_key(&self) -> &[u8] {
        self.stored(STORED_ROOT_KEY_PATH)
    }

    /// Whether recovery keys may open the archive without its seal.
    pub(crate) fn has_emergency_key(&self) -> bool {
        self.0.contains_key(EMERGENCY_KEY)
    }

    /// The record of its cluster's branch of backups; empty if it has none.
    pub(super) fn branch(&self) -> &[u8] {
        self.stored(BRANCH)
    }

    fn stored(&self, path: &str) -> &[u8] {
        let stored = self.0.get(path);
        stored.map(|stored| &stored[..]).unwrap_or_default()
    }
}

impl Reader for OpeningEntries {
    fn value<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>> {
        Box::pin(async move { Ok(self.0.get(key).cloned()) })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        let below = self
            .0
            .range(prefix.to_owned()..)
            .map_while(|(key, _)| key.strip_prefix(prefix));
        let names = below.filter_map(|rest| rest.split_inclusive('/').next());
        let mut names: Vec<String> = names.map(str::to_owned).collect();
        names.dedup();
        Box::pin(async { Ok(names) })
    }

    fn restore_epoch(&self) -> u64 {
        0
    }

    fn applied_index(&self) -> u64 {
        0
    }
}

fn refused(error: ArchiveError) -> VaultError {
    match error {
        ArchiveError::SealedSums { ref reason } => {
            tracing::warn!(%reason, "failed to verify the snapshot's sealed checksums");
            VaultError::BadRequest(error.to_string())
        }
        error => VaultError::Internal(error.to_string()),
    }
}

fn unreadable(error: io::Error) -> VaultError {
    VaultError::Internal(format!("failed to read spooled snapshot: {error}"))
}
