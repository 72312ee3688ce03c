//! Where entries come from: read as they are, and locked where a server could
//! start meanwhile.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use holdfast_storage::store::Sum;

use super::mark::{MARK_KEY, Mark};
use super::vault_files;
use crate::cli::{foreign, snapshot, storage};
use crate::config::{MigrationStorage, SharedStorageConfig};
use crate::node::DataDirectory;
use crate::physical::{EntryIterator, PhysicalError};
use crate::shared::fence::{FENCE_KEY, Fence};
use crate::shared::journal::Journal;
use crate::shared::{Change, PAGE_BYTES, PAGE_ENTRIES_MAX, SharedStorage, StepError, stamp};
use crate::store::Entries;
use crate::types::Pair;

/// Entries that can be walked through again and again, in the same order.
#[derive(Clone)]
pub(super) enum Content {
    /// A picture in memory.
    Picture(Arc<dyn Fn() -> EntryIterator + Send + Sync>),
    /// Storage that nobody writes to.
    Shared(Arc<dyn SharedStorage>),
}

/// A walk through all entries.
pub(super) enum Walk {
    Picture(EntryIterator),
    Shared {
        storage: Arc<dyn SharedStorage>,
        after: Option<String>,
    },
}

impl Content {
    /// Begins behind the entry at `after`.
    pub fn walk(&self, after: Option<&str>) -> Walk {
        let after = after.map(str::to_owned);
        match self {
            Self::Picture(entries) => Walk::Picture(match after {
                None => entries(),
                Some(after) => Box::new(entries().skip_while(move |pair| pair.key() <= &*after)),
            }),
            Self::Shared(storage) => Walk::Shared {
                storage: Arc::clone(storage),
                after,
            },
        }
    }
}

impl Walk {
    /// The next entries; none at the end.
    ///
    /// # Errors
    /// Of the storage.
    pub async fn page(&mut self) -> anyhow::Result<Vec<Pair>> {
        match self {
            Self::Picture(entries) => {
                let (mut page, mut bytes) = (Vec::new(), 0);
                while page.len() < PAGE_ENTRIES_MAX && bytes < PAGE_BYTES {
                    let Some(pair) = entries.next() else { break };
                    bytes += pair.value().len();
                    page.push(pair);
                }
                Ok(page)
            }
            Self::Shared { storage, after } => {
                let page = storage.page(after.as_deref()).await?;
                if let Some(last) = page.last() {
                    *after = Some(last.key().to_owned());
                }
                Ok(page)
            }
        }
    }
}

/// Why a copy is worth nothing.
pub(super) const WRITTEN_TO: &str = "a server wrote to storage_source during the migration: stop the server and run the command \
     again";

/// See the module.
pub(super) struct Source {
    /// What it is, for people and to know it again.
    pub place: String,
    pub content: Content,
    /// How long a server that leads has to say so.
    pub answer_wait: Duration,
    /// As locking left it: whoever writes changes it.
    fence: Option<Vec<u8>>,
    /// Vault takes no lock on its directory, so only a second reading shows that it is running.
    vault_files: Option<(PathBuf, Sum)>,
    _directory: Option<DataDirectory>,
}

impl Source {
    /// Opens what the configuration names.
    ///
    /// # Errors
    /// It cannot be read, or a server runs on it.
    pub async fn open(config: &MigrationStorage) -> anyhow::Result<Self> {
        match config {
            MigrationStorage::Raft(raft) => {
                let path = raft.path.clone().context("path is missing")?;
                tokio::task::spawn_blocking(move || Self::of_directory(&path)).await?
            }
            MigrationStorage::Snapshot(path) => {
                let place = format!("snapshot {}", path.display());
                let path = path.clone();
                let loaded = tokio::task::spawn_blocking(move || snapshot::load(&path));
                let entries = loaded.await??;
                let scan = move || -> EntryIterator { Box::new(entries.scan()) };
                Ok(Self::new(place, Content::Picture(Arc::new(scan))))
            }
            MigrationStorage::Shared(SharedStorageConfig::File(path))
                if foreign::holds_vault_files(path) =>
            {
                let entries = load_vault_files(path).await?;
                let (place, digest) = (format!("Vault file {}", path.display()), entries.sum());
                let scan = move || -> EntryIterator { Box::new(entries.scan()) };
                Ok(Self {
                    vault_files: Some((path.clone(), digest)),
                    ..Self::new(place, Content::Picture(Arc::new(scan)))
                })
            }
            MigrationStorage::Shared(shared) => {
                // A name written wrong must not make an empty storage.
                let mut shared = shared.clone();
                let place = match &mut shared {
                    SharedStorageConfig::File(path) => {
                        let shown = path.display();
                        ensure!(
                            Journal::exists(path),
                            "there is no storage \"file\" in {shown}"
                        );
                        format!("file {shown}")
                    }
                    SharedStorageConfig::Postgresql(config) => {
                        config.skip_create_table = true;
                        format!("table {}", config.table)
                    }
                    SharedStorageConfig::InMemory => shared.name().to_owned(),
                };
                let storage = storage::open_shared(&shared).await?.0;
                Ok(Self::new(place, Content::Shared(storage)))
            }
        }
    }

    pub fn new(place: String, content: Content) -> Self {
        Self {
            place,
            content,
            answer_wait: ANSWER_WAIT,
            fence: None,
            vault_files: None,
            _directory: None,
        }
    }

    fn of_directory(path: &Path) -> anyhow::Result<Self> {
        let directory = DataDirectory::lock(path)?;
        ensure!(
            directory.removed_at().is_none(),
            "this node was removed from its cluster: use another node's data directory"
        );
        let state = directory.state()?;
        let (cluster, view) =
            state.context("the data directory was never initialized: it has no log")?;
        let scan = move || -> EntryIterator { Box::new(view.scan()) };
        Ok(Self {
            _directory: Some(directory),
            // Any member has it.
            ..Self::new(
                format!("raft cluster {}", hex::encode(cluster.0)),
                Content::Picture(Arc::new(scan)),
            )
        })
    }

    /// The migration that it says is under way.
    ///
    /// # Errors
    /// Of the storage.
    pub async fn mark(&self) -> anyhow::Result<Option<Mark>> {
        let stored = match &self.content {
            Content::Shared(storage) => storage.values(&[MARK_KEY]).await?.pop().flatten(),
            Content::Picture(entries) => {
                let mut marks = entries().skip_while(|pair| pair.key() < MARK_KEY);
                let found = marks.next().filter(|pair| pair.key() == MARK_KEY);
                found.map(|pair| pair.stored())
            }
        };
        stored.map(|stored| Mark::parse(&stored)).transpose()
    }

    /// Keeps servers from starting on it. A directory is locked as it is.
    ///
    /// # Errors
    /// A server is active on it; those of the storage.
    pub async fn lock(&mut self, mark: &Mark) -> anyhow::Result<()> {
        if let Content::Shared(storage) = &self.content {
            let fence = undisputed(storage, self.answer_wait).await?;
            self.fence = Some(set_mark(storage, &fence, Some(&mark.to_bytes())).await?);
        }
        Ok(())
    }

    /// Whether nobody wrote since [`Self::lock`].
    ///
    /// # Errors
    /// Somebody did; or the storage cannot be read.
    pub async fn check_untouched(&self) -> anyhow::Result<()> {
        if let (Content::Shared(storage), Some(left)) = (&self.content, &self.fence) {
            ensure!(
                present_fence(storage).await?.as_ref() == Some(left),
                WRITTEN_TO
            );
        }
        if let Some((path, before)) = &self.vault_files {
            ensure!(load_vault_files(path).await?.sum() == *before, WRITTEN_TO);
        }
        Ok(())
    }

    /// Takes away the lock if this process set it.
    ///
    /// # Errors
    /// Of the storage.
    pub async fn release(&mut self) -> anyhow::Result<()> {
        match self.fence {
            Some(_) => self.unlock().await,
            None => Ok(()),
        }
    }

    /// Takes away any lock of a source; half a copy stays one.
    ///
    /// # Errors
    /// Of the storage.
    pub async fn unlock(&mut self) -> anyhow::Result<()> {
        if let Content::Shared(storage) = &self.content
            && self.mark().await?.is_some_and(|mark| mark.copy.is_none())
        {
            let fence = storage.seize(&|present| followed(present, false)).await?;
            set_mark(storage, &fence, None).await?;
        }
        self.fence = None;
        Ok(())
    }
}

async fn load_vault_files(path: &Path) -> anyhow::Result<Entries> {
    let path = path.to_owned();
    tokio::task::spawn_blocking(move || vault_files::load(&path)).await?
}

/// More than the time in which a leader looks after its storage.
const ANSWER_WAIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(250);

async fn present_fence(storage: &Arc<dyn SharedStorage>) -> anyhow::Result<Option<Vec<u8>>> {
    let fence = storage.values(&[FENCE_KEY]).await?.pop().flatten();
    Ok(fence.map(|fence| fence.to_vec()))
}

/// The next fence beside the storage's own order of leaders: whom it names keeps
/// the right to write, but has to look first.
fn followed(present: Option<&[u8]>, asks: bool) -> Result<Vec<u8>, PhysicalError> {
    let present = present.map(Fence::parse).transpose()?.unwrap_or_default();
    let next = match asks {
        true => present.questioned(&stamp()),
        false => present.following(stamp()),
    };
    Ok(next.to_bytes())
}

/// The fence of a storage to which nobody writes. Where somebody did, asks and
/// waits for an answer.
async fn undisputed(storage: &Arc<dyn SharedStorage>, wait: Duration) -> anyhow::Result<Vec<u8>> {
    let was_led = present_fence(storage).await?.is_some();
    let asked = storage.seize(&|present| followed(present, was_led)).await?;
    let deadline = Instant::now() + wait;
    while was_led && Instant::now() < deadline {
        tokio::time::sleep(PAUSE).await;
        ensure!(
            present_fence(storage).await?.as_ref() == Some(&asked),
            "a server is active on this storage: stop it"
        );
    }
    Ok(asked)
}

/// Returns the fence that it left.
async fn set_mark(
    storage: &Arc<dyn SharedStorage>,
    present: &[u8],
    mark: Option<&[u8]>,
) -> anyhow::Result<Vec<u8>> {
    let next = followed(Some(present), false)?;
    let change = Change {
        key: MARK_KEY,
        value: mark,
    };
    let taken = storage.step(present, &next, &[change]).await;
    let taken = taken.map_err(|error| {
        let reason = match error {
            StepError::NotTaken(error) => error.to_string(),
            StepError::Refused { reason } => reason,
            StepError::Unknown { reason } => format!("outcome unknown: {reason}"),
        };
        anyhow::anyhow!("failed to write {MARK_KEY}: {reason}")
    })?;
    ensure!(taken, "a server is writing to this storage: stop it");
    Ok(next)
}
