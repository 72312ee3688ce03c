//! Archives of the whole state: saving, and restoring with the checks that
//! keep a wrong file from costing the cluster its state.

use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::SystemTime;

use serde_json::{Map, Value, json};

use crate::logical::data;
use crate::physical::{ArchiveSource, EntryIterator, RestoreEntries};
use crate::snapshot::archive::{ArchiveMeta, ArchiveServer, ArchiveWriter};
use crate::vault::auto_seal::{ArchiveSeal, Seals};
use crate::vault::backup::archived::{Archived, PeerKeyringAfter};
use crate::vault::backup::kept_keys::kept_keys;
use crate::vault::backup::restore_status::{Progress, RestoreTurn, Restoring};
use crate::vault::backup::unsupported;
use crate::vault::cluster::lineage;
use crate::vault::lifecycle::seal_state::{OpenError, SealConfig, Unsealed};
use crate::vault::policies::Operation;
use crate::vault::replication::without_dr_state;
use crate::vault::storage::{PEER_KEYRING, SUCCESSION, Session};
use crate::vault::{Response, Vault, VaultError, lock, object};

const SNAPSHOT: &str = "sys/storage/raft/snapshot";
const SNAPSHOT_FORCE: &str = "sys/storage/raft/snapshot-force";
pub(in crate::vault) const SNAPSHOT_LOAD: &str = "sys/storage/raft/snapshot-load";

/// An archive waiting to be written. Holds a picture of the state, cheaply.
pub struct SnapshotSource {
    source: ArchiveSource,
    seal: ArchiveSeal,
}

impl SnapshotSource {
    /// Of this picture, sealed with this key.
    pub(in crate::vault) fn new(source: ArchiveSource, seal: ArchiveSeal) -> Self {
        Self { source, seal }
    }

    #[cfg(test)]
    pub(in crate::vault) fn of_nothing() -> Self {
        Self {
            source: ArchiveSource {
                index: 1,
                term: 1,
                servers: Vec::new(),
                membership_index: 1,
                entries: std::sync::Arc::new(|| Box::new(std::iter::empty())),
            },
            seal: ArchiveSeal::Shamir(crate::barrier::UnsealKey::generate()),
        }
    }

    /// Walks the state twice, so that length and digest are known before the
    /// first byte is sent. Blocks.
    ///
    /// # Errors
    /// The archive cannot be made.
    pub fn prepare(self) -> io::Result<PreparedSnapshot> {
        let server = |server: &crate::physical::ServerInfo| ArchiveServer {
            id: server.node_id.clone(),
            address: server.address.clone(),
            voter: server.voter,
        };
        let meta = ArchiveMeta {
            index: self.source.index,
            term: self.source.term,
            servers: self.source.servers.iter().map(server).collect(),
            configuration_index: self.source.membership_index,
        };
        let seal = |sums: &[u8]| self.seal.seal(sums);
        let source = Arc::clone(&self.source.entries);
        let entries: EntriesOf = Box::new(move || source());
        let archive = ArchiveWriter::prepare(&meta, entries, seal).map_err(io::Error::other)?;
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let modified = now.unwrap_or_default().as_secs();
        let (bytes, sha256) = archive.measure(modified);
        Ok(PreparedSnapshot {
            bytes,
            sha256,
            archive,
            modified,
        })
    }
}

type EntriesOf = Box<dyn Fn() -> EntryIterator + Send>;

/// An archive whose every byte is decided.
pub struct PreparedSnapshot {
    /// Length in bytes.
    pub bytes: u64,
    /// Of all of it.
    pub sha256: [u8; 32],
    archive: ArchiveWriter<EntriesOf>,
    modified: u64,
}

impl PreparedSnapshot {
    /// Writes the archive; blocks as `target` does. An error means that what
    /// was written is no archive.
    ///
    /// # Errors
    /// Of `target`.
    pub fn write_to(self, target: &mut dyn Write) -> io::Result<()> {
        let written = self.archive.write(target, self.modified);
        written.map(drop).map_err(io::Error::other)
    }
}

impl Vault {
    /// `GET sys/storage/raft/snapshot`, by any unsealed node.
    ///
    /// # Errors
    /// `Sealed`, `PermissionDenied`, `Unavailable` without a quorum.
    pub async fn snapshot_save(&self, token: Option<&str>) -> Result<SnapshotSource, VaultError> {
        let session = self.session().await?;
        self.authorize_endpoint(&session, token, Operation::Read, SNAPSHOT)
            .await?;
        self.needs_raft_storage()?;
        let source = self.backend.archive_source().await?;
        Ok(SnapshotSource {
            source,
            seal: self.archive_seal(&session).await?,
        })
    }

    /// `POST sys/storage/raft/snapshot` and `…-force` with the archive spooled
    /// to a file. Returns when the state is replaced on this node; an archive
    /// of another cluster leaves it sealed, waiting for that cluster's shares.
    ///
    /// # Errors
    /// As its two steps.
    pub async fn snapshot_restore(
        &self,
        token: Option<&str>,
        spooled: File,
        force: bool,
    ) -> Result<(), VaultError> {
        let accepted = self.snapshot_accept(token, spooled, force).await?;
        self.snapshot_apply(accepted).await
    }

    /// The first step: verifies the archive and changes nothing.
    ///
    /// # Errors
    /// `Standby` on a node that is not active; `BadRequest` for an archive
    /// sealed with other keys (unless `force`) or one nobody could unseal, and
    /// while another restore is under way; `Internal` for a file that is no
    /// archive. On a node without a cluster as [`Self::may_found`].
    pub async fn snapshot_accept(
        &self,
        token: Option<&str>,
        spooled: File,
        force: bool,
    ) -> Result<AcceptedSnapshot, VaultError> {
        if self.unsealed.load().is_none() {
            return self.accept_to_found(spooled, force).await;
        }
        self.may_restore(token, restore_path(force)).await?;
        let restoring = Restoring {
            force,
            founds: false,
        };
        let turn = RestoreTurn::take(&self.restore_trace, restoring)?;
        let entries = self.entries_to_restore(spooled, force, &turn.progress);
        accepted(entries.await, turn)
    }

    /// The second step: replaces the state.
    ///
    /// # Errors
    /// Of storage.
    pub async fn snapshot_apply(&self, accepted: AcceptedSnapshot) -> Result<(), VaultError> {
        let AcceptedSnapshot { entries, turn } = accepted;
        tracing::info!("restoring a snapshot");
        turn.replace();
        let restored = match turn.founds {
            true => self.found(without_dr_state(entries)).await,
            false => self
                .backend
                .restore(entries)
                .await
                .map_err(VaultError::from),
        };
        turn.end(restored.as_ref().err());
        restored?;
        tracing::info!("snapshot restored");
        // Another keyring is noticed now rather than by the next request, and so is
        // what the cluster is called.
        if let Some(held) = self.unsealed.load_full() {
            let reader = self.backend.local();
            match self.fresh(held, reader.as_ref()).await {
                Ok(unsealed) => {
                    self.follow_cluster_info(&Session::new(reader, unsealed))
                        .await
                }
                Err(VaultError::Sealed) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// An archive that was verified and may take the place of the state. Until it
/// does, or is dropped, no other is accepted.
pub struct AcceptedSnapshot {
    entries: RestoreEntries,
    turn: RestoreTurn,
}

/// Unless there is a reason against it, which ends the turn.
pub(in crate::vault) fn accepted(
    entries: Result<RestoreEntries, VaultError>,
    turn: RestoreTurn,
) -> Result<AcceptedSnapshot, VaultError> {
    match entries {
        Ok(entries) => Ok(AcceptedSnapshot { entries, turn }),
        Err(error) => {
            turn.end(Some(&error));
            Err(error)
        }
    }
}

impl Vault {
    /// Whether an archive may be sent, asked before it takes room: by whoever may
    /// restore it, or (`loads`) load it. A node without a cluster takes one from
    /// anybody: it founds one.
    ///
    /// # Errors
    /// As of the restore, and as [`Self::may_load_snapshot`].
    pub async fn may_send_archive(
        &self,
        token: Option<&str>,
        loads: bool,
    ) -> Result<(), VaultError> {
        let session = match self.session().await {
            Err(VaultError::Sealed) if !loads => return self.may_found().await,
            session => session?,
        };
        let ways: &[&str] = match loads {
            true => &[SNAPSHOT_LOAD],
            false => &[SNAPSHOT, SNAPSHOT_FORCE],
        };
        self.authorize_any_endpoint(&session, token, Operation::Update, ways)
            .await?;
        match loads {
            // Not after gigabytes were sent.
            false => self.needs_raft_storage(),
            true => self.may_load_snapshot(),
        }
    }

    /// Whether the holder of a token may do with an archive what `path` stands for.
    pub(in crate::vault) async fn may_restore(
        &self,
        token: Option<&str>,
        path: &str,
    ) -> Result<(), VaultError> {
        if self.unsealed.load().is_none() {
            return Err(VaultError::Sealed);
        }
        if !self.is_active() {
            return Err(VaultError::Standby);
        }
        let session = self.session().await?;
        self.authorize_endpoint(&session, token, Operation::Update, path)
            .await?;
        self.needs_raft_storage()
    }

    async fn entries_to_restore(
        &self,
        spooled: File,
        force: bool,
        progress: &Arc<Progress>,
    ) -> Result<RestoreEntries, VaultError> {
        let held = self.session().await?.unsealed;
        let (archived, mut opened) = self.verified(spooled, &held, force, progress).await?;
        let mut overrides = Vec::new();
        if let Some(opened) = &mut opened {
            overrides.extend(kept_keys(self, &archived.opening, opened, force).await?);
        }
        overrides.extend(self.dr_state_after_restore(opened.as_ref(), false).await?);
        // Verifying may have taken minutes, and others may have led meanwhile.
        let session = self.session().await?;
        let lineage = lineage::after_restore(self, &session, &archived.opening, opened.as_ref());
        overrides.extend(lineage.await?);
        let peer_keyring = session.value(PEER_KEYRING).await?.unwrap_or_default();
        let (peer_keyring, succession) = match opened {
            Some(opened) => {
                let peer_keyring = opened.barrier.encrypt(PEER_KEYRING, &peer_keyring);
                let succession = session.stored(SUCCESSION).await?;
                // It tells of the shares that are in force now.
                let root_key = archived.opening.sealed_root_key();
                let unseal_key = &session.unsealed.unseal_key;
                let has_same_shares = unseal_key.open_root_key(root_key).is_ok();
                let succession = succession.filter(|_| has_same_shares);
                let succession = succession.map(|word| word.to_vec());
                (PeerKeyringAfter::Present(peer_keyring), succession)
            }
            None => {
                let succession = self.succession(&session, &archived.opening);
                (PeerKeyringAfter::OfArchive, succession)
            }
        };
        let progress = Arc::clone(progress);
        let entries =
            blocking(move || archived.into_entries(peer_keyring, succession, &progress)).await?;
        Ok(Box::new(
            without_dr_state(entries).chain(overrides.into_iter().map(Ok)),
        ))
    }

    /// The archive, and the keys that this node will hold after restoring it.
    /// `None`: it is another cluster's, and the node will seal itself.
    async fn verified(
        &self,
        spooled: File,
        held: &Arc<Unsealed>,
        force: bool,
        progress: &Arc<Progress>,
    ) -> Result<(Archived, Option<Unsealed>), VaultError> {
        let sealed_with = match force {
            true => None,
            false => Some(self.archive_seal(&self.session().await?).await?),
        };
        let archived = verified_archive(spooled, sealed_with, &self.seals(), progress).await?;
        if SealConfig::parse(archived.opening.seal_config()).is_some_and(|it| it.is_auto()) {
            self.require_upgraded_cluster("auto-unseal")?;
        }
        self.backend.check_room_to_restore(archived.bytes)?;
        match self.reopen_or_unwrap(held, &archived.opening).await {
            Ok(opened) => Ok((archived, Some(opened))),
            Err(OpenError::WrongRootKey) => Ok((archived, None)),
            // It would neither open nor seal the node.
            Err(OpenError::Other(error)) => Err(VaultError::BadRequest(format!(
                "refused to restore: the restored data could not be decrypted: {error}"
            ))),
        }
    }

    /// The same with `dry_run`: what is in the archive and what restoring it
    /// would do. Nothing is changed.
    ///
    /// # Errors
    /// As [`Self::snapshot_restore`]; the answer of the restore would be the
    /// same.
    pub async fn snapshot_examine(
        &self,
        token: Option<&str>,
        spooled: File,
        force: bool,
    ) -> Result<Response, VaultError> {
        if self.unsealed.load().is_none() {
            self.needs_no_cluster().await?;
            let archived = self.archive_to_found(spooled, &Arc::default()).await?;
            return examined(archived, None).await;
        }
        self.may_restore(token, restore_path(force)).await?;
        let held = self.session().await?.unsealed;
        let (mut archived, mut opened) = self
            .verified(spooled, &held, force, &Arc::default())
            .await?;
        if let Some(opened) = &mut opened {
            for (key, value) in kept_keys(self, &archived.opening, opened, force).await? {
                archived.opening.keep(key, &value);
            }
        }
        self.dr_state_after_restore(opened.as_ref(), true).await?;
        examined(archived, opened.map(Arc::new)).await
    }

    /// `GET sys/storage/raft/restore/status`: the last restore on this node.
    pub(in crate::vault) fn restore_status(&self) -> Map<String, Value> {
        let mut told = lock(&self.restore_trace).json();
        told.insert("node_id".to_owned(), self.backend.node_id().into());
        told
    }
}

fn restore_path(force: bool) -> &'static str {
    match force {
        true => SNAPSHOT_FORCE,
        false => SNAPSHOT,
    }
}

/// What a dry run tells. `opened`: the keys that this node would hold.
async fn examined(
    archived: Archived,
    opened: Option<Arc<Unsealed>>,
) -> Result<Response, VaultError> {
    let unsupported = match archived.metadata.zip(opened.clone()) {
        Some((entries, unsealed)) => {
            let reader = Arc::new(entries);
            Some(unsupported::report(&Session::new(reader, unsealed)).await?)
        }
        None => None,
    };
    let config = SealConfig::read(&archived.opening).await?;
    let config = config.as_ref();
    let cluster = opened.as_ref().map(|opened| &opened.cluster);
    let meta = archived.archive.meta();
    let servers: Vec<&str> = meta.servers.iter().map(|server| &*server.id).collect();
    Ok(data(object(json!({
        "dry_run": true,
        "index": meta.index,
        "term": meta.term,
        "servers": servers,
        "entries": archived.archive.entry_count(),
        "bytes": archived.bytes,
        "seal_type": config.map(|config| &config.kind),
        "secret_shares": config.map(|config| config.secret_shares),
        "secret_threshold": config.map(|config| config.secret_threshold),
        // What another cluster is called, only its own keys tell.
        "cluster_name": cluster.map(|cluster| &cluster.name),
        "cluster_id": cluster.map(|cluster| &cluster.id),
        "seals": opened.is_none(),
        "unsupported": unsupported,
    }))))
}

/// Everything that can be told before the state is opened.
pub(in crate::vault) async fn verified_archive(
    spooled: File,
    sealed_with: Option<ArchiveSeal>,
    seals: &Seals,
    progress: &Arc<Progress>,
) -> Result<Archived, VaultError> {
    let progress = Arc::clone(progress);
    let verify = move || Archived::verify(spooled, sealed_with.as_ref(), &progress);
    let archived = blocking(verify).await?;
    check_seal(archived.opening.seal_config(), seals)?;
    Ok(archived)
}

/// Refuses an archive whose type of seal this node is not configured with.
fn check_seal(config: &[u8], seals: &Seals) -> Result<(), VaultError> {
    let refuse = |why: &str| {
        let text = format!("refused to restore: Holdfast could not unseal the snapshot: {why}");
        Err(VaultError::BadRequest(text))
    };
    match SealConfig::parse(config) {
        Some(config) if !config.is_auto() || seals.has(&config.kind) => Ok(()),
        Some(config) => refuse(&format!(
            "its seal type is {:?}, and this node has no such seal stanza",
            config.kind
        )),
        None => refuse("its seal configuration is invalid"),
    }
}

pub(in crate::vault) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, VaultError> + Send + 'static,
) -> Result<T, VaultError> {
    let outcome = tokio::task::spawn_blocking(work).await;
    outcome.map_err(|error| VaultError::Internal(error.to_string()))?
}

#[cfg(test)]
mod seal_tests {
    use super::*;

    #[test]
    fn archive_is_taken_only_if_shares_can_unseal_it() {
        let config = |kind: &str, threshold: u8| {
            let config = json!({"type": kind, "secret_shares": 3, "secret_threshold": threshold});
            config.to_string()
        };
        for sound in [config("shamir", 2), config("", 3)] {
            assert!(
                check_seal(sound.as_bytes(), &Seals::default()).is_ok(),
                "{sound}"
            );
        }
        for (unsound, says) in [
            (config("awskms", 1), "its seal type is \"awskms\""),
            (config("shamir", 4), "configuration is invalid"),
            ("{}".to_owned(), "configuration is invalid"),
        ] {
            let refused = check_seal(unsound.as_bytes(), &Seals::default())
                .unwrap_err()
                .to_string();
            assert!(refused.contains(says), "{refused}");
        }
    }
}
