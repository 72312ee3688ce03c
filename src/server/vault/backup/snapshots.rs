//! Saves and restores archives of the whole state, with checks against restoring a wrong file.

use std::fs::File;
use std::io;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::json;

use super::archived::{Archived, PeerKeyringAfter};
use super::kept_keys::kept_keys;
use super::{Backups, unsupported};
use crate::logical::data;
use crate::physical::{ArchiveSource, Backend, EntryIterator, RestoreEntries};
use crate::snapshot::archive::try_measure;
use crate::snapshot::archive::{ArchiveMeta, ArchiveServer, ArchiveWriter};
use crate::types::Pair;
use crate::vault::auto_seal::{ArchiveSeal, Seals};
use crate::vault::members::{labels, lineage};
use crate::vault::replication::without_dr_state;
use crate::vault::seal::OpenError;
use crate::vault::storage::restore_status::{Progress, RestoreTurn, Restoring};
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{PEER_KEYRING, SUCCESSION, Session, Unsealed};
use crate::vault::{Response, Result, VaultError, blocking, object};
use std::sync::OnceLock;

/// An archive that is not written yet. It holds a read view, which is cheap.
pub struct SnapshotSource {
    source: ArchiveSource,
    seal: ArchiveSeal,
    /// Why a walk of the entries ended early.
    failure: Arc<OnceLock<String>>,
    time: Option<u64>,
}

/// The state for an archive. A walk of its entries ends early at a corrupt table, and says so.
pub(crate) struct Captured {
    pub(crate) source: ArchiveSource,
    pub(super) failure: Arc<OnceLock<String>>,
    /// For an earlier state, when the cluster had it, in microseconds since 1970.
    pub(super) time: Option<u64>,
}

/// Ends `entries` at the first error, and stores that in `failure`.
pub(super) fn until_failure<E: ToString>(
    entries: impl Iterator<Item = Result<Pair, E>> + Send + 'static,
    failure: &Arc<OnceLock<String>>,
) -> EntryIterator {
    let failure = Arc::clone(failure);
    Box::new(entries.map_while(move |it| it.map_err(|error| failure.set(error.to_string())).ok()))
}

impl Captured {
    pub(crate) async fn from(backend: &dyn Backend) -> Result<Self> {
        // The released `ArchiveSource` cannot report an error, so it supplies only the members.
        let (mut source, reader) = (backend.archive_source().await?, backend.confirmed().await?);
        let failure = Arc::<OnceLock<_>>::default();
        if let (Some(term), Some(_)) = (reader.applied_term(), reader.try_entries()) {
            (source.index, source.term) = (reader.applied_index(), term.0);
            let failure = Arc::clone(&failure);
            source.entries = Arc::new(move || {
                until_failure(reader.try_entries().into_iter().flatten(), &failure)
            });
        }
        Ok(Self {
            source,
            failure,
            time: None,
        })
    }
}

impl SnapshotSource {
    pub(crate) fn new(captured: Captured, seal: ArchiveSeal) -> Self {
        let Captured {
            source,
            failure,
            time,
        } = captured;
        Self {
            source,
            seal,
            failure,
            time,
        }
    }

    #[cfg(test)]
    pub(crate) fn of_nothing() -> Self {
        Self {
            source: ArchiveSource {
                index: 1,
                term: 1,
                servers: Vec::new(),
                membership_index: 1,
                entries: std::sync::Arc::new(|| Box::new(std::iter::empty())),
            },
            seal: ArchiveSeal::Shamir(crate::barrier::UnsealKey::generate()),
            failure: Arc::default(),
            time: None,
        }
    }

    /// Scans the state twice, so that the length and digest are known before sending. Blocks.
    ///
    /// # Errors
    /// Fails if the archive cannot be built.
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
        let time = self.time.map(Duration::from_micros).or(now.ok());
        let modified = time.unwrap_or_default().as_secs();
        let measured = try_measure(&archive, modified);
        if let Some(error) = self.failure.get() {
            return Err(io::Error::other(error.clone()));
        }
        let (bytes, sha256) = measured?;
        Ok(PreparedSnapshot {
            bytes,
            sha256,
            archive,
            modified,
        })
    }
}

type EntriesOf = Box<dyn Fn() -> EntryIterator + Send>;

/// An archive whose length and digest are known.
pub struct PreparedSnapshot {
    /// Length in bytes.
    pub bytes: u64,
    /// The digest of the whole archive.
    pub sha256: [u8; 32],
    archive: ArchiveWriter<EntriesOf>,
    modified: u64,
}

impl PreparedSnapshot {
    /// Writes the archive, blocking on `target`. After an error the output is not a valid archive.
    ///
    /// # Errors
    /// The errors of `target`.
    pub fn write_to(self, target: &mut dyn Write) -> io::Result<()> {
        let written = self.archive.write(target, self.modified);
        written.map(drop).map_err(io::Error::other)
    }
}

impl Backups {
    pub(crate) async fn save(&self, session: &Session) -> Result<SnapshotSource> {
        self.storage.needs_raft_storage()?;
        let source = Captured::from(&*self.backend).await?;
        Ok(SnapshotSource::new(
            source,
            self.seal.archive_seal(session).await?,
        ))
    }

    pub(crate) async fn accept(&self, spooled: File, force: bool) -> Result<AcceptedSnapshot> {
        let restoring = Restoring {
            force,
            founds: false,
        };
        let turn = self.storage.begin_restore(restoring)?;
        let entries = self.entries_to_restore(spooled, force, &turn.progress);
        accepted(entries.await, turn)
    }

    pub(crate) async fn apply(&self, accepted: AcceptedSnapshot) -> Result<()> {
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
        // Follow a changed keyring and cluster name now, rather than in the next request.
        match self.seal.follow_storage().await {
            Ok(_) | Err(VaultError::Sealed) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// A verified archive. No other is accepted until it is applied or dropped.
pub struct AcceptedSnapshot {
    entries: RestoreEntries,
    turn: RestoreTurn,
}

/// On an error, records it as the outcome of the restore.
pub(crate) fn accepted(
    entries: Result<RestoreEntries>,
    turn: RestoreTurn,
) -> Result<AcceptedSnapshot> {
    match entries {
        Ok(entries) => Ok(AcceptedSnapshot { entries, turn }),
        Err(error) => {
            turn.end(Some(&error));
            Err(error)
        }
    }
}

impl Backups {
    async fn entries_to_restore(
        &self,
        spooled: File,
        force: bool,
        progress: &Arc<Progress>,
    ) -> Result<RestoreEntries> {
        let held = self.storage.session().await?.unsealed;
        let (archived, mut opened) = self.verified(spooled, &held, force, progress).await?;
        let mut overrides = Vec::new();
        if let Some(opened) = &mut opened {
            overrides.extend(kept_keys(self, &archived.opening, opened, force).await?);
        }
        overrides.extend(
            self.replication
                .dr_state_after_restore(opened.as_ref(), false)
                .await?,
        );
        // Verification may have taken minutes, during which leadership may have changed.
        let session = self.storage.session().await?;
        if let Some(opened) = &opened {
            overrides.extend(self.kept_schedule(&session, &opened.barrier).await?);
            overrides.extend(labels::after_restore(&session, &opened.barrier).await);
        }
        let lineage =
            lineage::after_restore(&self.storage, &session, &archived.opening, opened.as_ref());
        overrides.extend(lineage.await?);
        let peer_keyring = session.value(PEER_KEYRING).await?.unwrap_or_default();
        let (peer_keyring, succession) = match opened {
            Some(opened) => {
                let peer_keyring = opened.barrier.encrypt(PEER_KEYRING, &peer_keyring);
                let succession = session.stored(SUCCESSION).await?;
                // The successor record describes the current shares, so keep it only with them.
                let root_key = archived.opening.sealed_root_key();
                let unseal_key = &session.unsealed.unseal_key;
                let has_same_shares = unseal_key.open_root_key(root_key).is_ok();
                let succession = succession.filter(|_| has_same_shares);
                let succession = succession.map(|word| word.to_vec());
                (PeerKeyringAfter::Present(peer_keyring), succession)
            }
            None => {
                let succession = self.seal.succession(
                    &session,
                    archived.opening.sealed_root_key(),
                    archived.opening.seal_config(),
                );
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
    ) -> Result<(Archived, Option<Unsealed>)> {
        let sealed_with = match force {
            true => None,
            false => Some(
                self.seal
                    .archive_seal(&self.storage.session().await?)
                    .await?,
            ),
        };
        let archived = verified_archive(spooled, sealed_with, &self.seal.seals(), progress).await?;
        if SealConfig::parse(archived.opening.seal_config()).is_some_and(|it| it.is_auto()) {
            self.storage.require_upgraded_cluster("auto-unseal")?;
        }
        self.backend.check_room_to_restore(archived.bytes)?;
        match self.seal.reopen_or_unwrap(held, &archived.opening).await {
            Ok(opened) => Ok((archived, Some(opened))),
            // The archive's entry for emergency unseal may be outdated, and nothing here can tell.
            Err(OpenError::WrongRootKey) => {
                check_seal(archived.opening.seal_config(), &self.seal.seals())?;
                Ok((archived, None))
            }
            // After such a restore the node could neither open storage nor seal.
            Err(OpenError::Other(error)) => Err(VaultError::BadRequest(format!(
                "refused to restore: the restored data could not be decrypted: {error}"
            ))),
        }
    }

    pub(crate) async fn examine(&self, spooled: File, force: bool) -> Result<Response> {
        let held = self.storage.session().await?.unsealed;
        let (mut archived, mut opened) = self
            .verified(spooled, &held, force, &Arc::default())
            .await?;
        if let Some(opened) = &mut opened {
            for (key, value) in kept_keys(self, &archived.opening, opened, force).await? {
                archived.opening.keep(key, &value);
            }
        }
        self.replication
            .dr_state_after_restore(opened.as_ref(), true)
            .await?;
        examined(archived, opened.map(Arc::new)).await
    }
}

/// The response of a dry run. `opened` has the keys that this node would hold afterwards.
pub(super) async fn examined(
    archived: Archived,
    opened: Option<Arc<Unsealed>>,
) -> Result<Response> {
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
        // Another cluster's name and id are readable only with its keys.
        "cluster_name": cluster.map(|cluster| &cluster.name),
        "cluster_id": cluster.map(|cluster| &cluster.id),
        "seals": opened.is_none(),
        "unsupported": unsupported,
    }))))
}

/// Runs the checks that need no barrier keys.
pub(crate) async fn verified_archive(
    spooled: File,
    sealed_with: Option<ArchiveSeal>,
    seals: &Seals,
    progress: &Arc<Progress>,
) -> Result<Archived> {
    let progress = Arc::clone(progress);
    let verify = move || Archived::verify(spooled, sealed_with.as_ref(), &progress);
    let archived = blocking(verify).await?;
    let config = archived.opening.seal_config();
    if !archived.opening.has_emergency_key() || SealConfig::parse(config).is_none() {
        check_seal(config, seals)?;
    }
    Ok(archived)
}

/// Refuses an archive whose type of seal this node is not configured with.
fn check_seal(config: &[u8], seals: &Seals) -> Result<()> {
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
