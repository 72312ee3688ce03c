//! Saves archives of the whole state.

use std::io;
use std::io::Write;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use super::Backups;
use crate::physical::{ArchiveSource, Backend, EntryIterator};
use crate::snapshot::archive::try_measure;
use crate::snapshot::archive::{ArchiveMeta, ArchiveServer, ArchiveWriter};
use crate::types::Pair;
use crate::vault::Result;
use crate::vault::auto_seal::ArchiveSeal;
use crate::vault::storage::Session;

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
        self.note_save();
        Ok(SnapshotSource::new(
            source,
            self.seal.archive_seal(session).await?,
        ))
    }
}
