//! Saves archives of the whole state.

use std::io;
use std::io::Write;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use super::Backups;
use crate::physical::{ArchiveSource, EntryIterator, Reader};
use crate::snapshot::archive::{ArchiveMeta, ArchiveServer, ArchiveWriter};
use crate::snapshot::archive::{entry_bytes, prepare_measured};
use crate::types::Pair;
use crate::vault::Result;
use crate::vault::auto_seal::ArchiveSeal;
use crate::vault::storage::{LOST_VALUE, Session, Storage};

/// An archive that is not written yet. It holds a read view, which is cheap.
pub struct SnapshotSource {
    captured: Captured,
    seal: ArchiveSeal,
}

/// The state for an archive. A walk of its entries ends early at a corrupt table, and says so.
pub(crate) struct Captured {
    pub(crate) source: ArchiveSource,
    pub(super) failure: Arc<OnceLock<String>>,
    /// For an earlier state, when the cluster had it, in microseconds since 1970.
    pub(super) time: Option<u64>,
    /// A view of the same entries, which has their sizes without reading them.
    pub(super) sizes: Option<Arc<dyn Reader>>,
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
    pub(crate) async fn from(storage: &Storage) -> Result<Self> {
        // The released `ArchiveSource` cannot report an error, so it supplies only the members.
        let mut source = storage.log()?.archive_source().await?;
        let reader = storage.backend().confirmed().await?;
        let (failure, mut sizes) = (Arc::<OnceLock<_>>::default(), None);
        if let (Some(term), Some(_)) = (reader.applied_term(), reader.try_entries()) {
            (source.index, source.term) = (reader.applied_index(), term.0);
            sizes = Some(Arc::clone(&reader));
            let failure = Arc::clone(&failure);
            source.entries = Arc::new(move || {
                until_failure(reader.try_entries().into_iter().flatten(), &failure)
            });
        }
        Ok(Self {
            source,
            failure,
            time: None,
            sizes,
        })
    }

    /// The same with a placeholder for each lost value.
    pub(crate) async fn partial(storage: &Storage) -> Result<Self> {
        let mut captured = Self::from(storage).await?;
        if let Some(reader) = captured.sizes.take() {
            let filled =
                |it: Result<Pair, String>| it.unwrap_or_else(|key| Pair::new(&key, LOST_VALUE));
            captured.source.entries =
                Arc::new(move || Box::new(reader.salvage().into_iter().flatten().map(filled)));
        }
        Ok(captured)
    }

    /// The length of `state.bin`.
    fn state_bytes(&self) -> io::Result<u64> {
        let Some(sizes) = self.sizes.as_ref().and_then(|it| it.sizes()) else {
            let entries = (self.source.entries)();
            return Ok(entries
                .map(|it| entry_bytes(it.key().len(), it.value().len()))
                .sum());
        };
        let lengths = sizes.map(|it| it.map(|(key, bytes)| entry_bytes(key.len(), bytes)));
        lengths.sum::<Result<u64, _>>().map_err(incomplete)
    }
}

fn incomplete(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!(
        "{error}. If entries are lost, `operator raft lost-keys` lists them, and \
         `snapshot save -partial` saves the rest"
    ))
}

impl SnapshotSource {
    pub(crate) fn new(captured: Captured, seal: ArchiveSeal) -> Self {
        Self { captured, seal }
    }

    #[cfg(test)]
    pub(crate) fn of_nothing() -> Self {
        let captured = Captured {
            source: ArchiveSource {
                index: 1,
                term: 1,
                servers: Vec::new(),
                membership_index: 1,
                entries: std::sync::Arc::new(|| Box::new(std::iter::empty())),
            },
            failure: Arc::default(),
            time: None,
            sizes: None,
        };
        let key = crate::barrier::UnsealKey::generate();
        Self::new(captured, ArchiveSeal::Shamir(key))
    }

    /// Scans the state, so that the length and digest are known before sending. Blocks.
    ///
    /// # Errors
    /// Fails if the archive cannot be built.
    pub fn prepare(self) -> io::Result<PreparedSnapshot> {
        let server = |server: &crate::physical::ServerInfo| ArchiveServer {
            id: server.node_id.clone(),
            address: server.address.clone(),
            voter: server.voter,
        };
        let (source, time) = (&self.captured.source, self.captured.time);
        let meta = ArchiveMeta {
            index: source.index,
            term: source.term,
            servers: source.servers.iter().map(server).collect(),
            configuration_index: source.membership_index,
        };
        let seal = |sums: &[u8]| self.seal.seal(sums);
        let (entries, failure) = (
            Arc::clone(&source.entries),
            Arc::clone(&self.captured.failure),
        );
        // The placeholders of a restored partial snapshot must not pass for a complete backup.
        let is_partial = matches!(self.seal, ArchiveSeal::Partial(_));
        let check = move |pair: Pair| match is_partial || pair.value() != LOST_VALUE {
            true => Ok(pair),
            false => Err("an entry was lost before a partial snapshot was restored"),
        };
        let entries: EntriesOf = Box::new(move || until_failure(entries().map(check), &failure));
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        let time = time.map(Duration::from_micros).or(now.ok());
        let modified = time.unwrap_or_default().as_secs();
        let measured =
            prepare_measured(&meta, entries, self.captured.state_bytes()?, seal, modified);
        if let Some(error) = self.captured.failure.get() {
            return Err(incomplete(error));
        }
        let (archive, bytes, sha256) = measured.map_err(io::Error::other)?;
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
        self.storage.log()?;
        let source = Captured::from(&self.storage).await?;
        self.note_save();
        Ok(SnapshotSource::new(
            source,
            self.seal.archive_seal(session).await?,
        ))
    }
}
