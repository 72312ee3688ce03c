//! `storage "file"` and `storage "inmem"`, for development: all entries in
//! memory, and each step a line of one file.
//!
//! Several servers of one machine may share the directory. Each reads on from
//! where it was, under a lock that the writer holds alone:
//!
//! ```text
//! crc32 of the rest, 8 hex digits │ space │ {"put":{key: base64},"delete":[key]} │ newline
//! ```
//!
//! What a crash leaves behind the last newline was told to nobody; the next
//! writer cuts it.
//!
//! What it must never do: pretend to be made for production. The file only
//! grows, and is read whole at the start.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::fence::{FENCE_KEY, Fence};
use super::{Change, PAGE_BYTES, PAGE_ENTRIES_MAX, SharedStorage, StepError, Succession};
use crate::physical::{BoxFuture, PhysicalError, Reader};
use crate::types::{Pair, StoredValue};

/// Name of the file in the configured directory.
const FILE: &str = "holdfast.journal";

/// Entries in memory, and the file that makes them last.
pub struct Journal {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    entries: OrdMap<Arc<str>, StoredValue>,
    file: Option<Lines>,
}

struct Lines {
    file: File,
    path: PathBuf,
    /// Up to here the lines are in `entries`.
    read: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Line {
    put: BTreeMap<String, String>,
    delete: Vec<String>,
}

struct Picture {
    entries: OrdMap<Arc<str>, StoredValue>,
}

impl Journal {
    /// Without a file: gone with the process.
    #[must_use]
    pub fn in_memory() -> Arc<Self> {
        Arc::new(Self {
            state: Arc::default(),
        })
    }

    /// Whether there is one in `directory`.
    #[must_use]
    pub fn exists(directory: &Path) -> bool {
        directory.join(FILE).is_file()
    }

    /// Reads the journal in `directory`, or begins one. Blocks.
    ///
    /// # Errors
    /// A directory that cannot be used; a line that was changed.
    pub fn open(directory: &Path) -> io::Result<Arc<Self>> {
        std::fs::create_dir_all(directory)?;
        let path = directory.join(FILE);
        let file = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .open(&path)?;
        File::open(directory)?.sync_all()?;
        let mut state = State {
            entries: OrdMap::new(),
            file: Some(Lines {
                file,
                path,
                read: 0,
            }),
        };
        state.catch_up()?;
        Ok(Arc::new(Self {
            state: Arc::new(Mutex::new(state)),
        }))
    }

    /// Runs off the async threads: it reads, and may wait for a lock.
    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut State) -> T + Send + 'static,
    ) -> Result<T, PhysicalError> {
        let state = Arc::clone(&self.state);
        let done = tokio::task::spawn_blocking(move || {
            work(&mut state.lock().unwrap_or_else(PoisonError::into_inner))
        });
        done.await.map_err(|error| unavailable(&error))
    }
}

/// Whether anything was written to the journal in `directory`.
#[must_use]
pub fn has_entries(directory: &Path) -> bool {
    std::fs::metadata(directory.join(FILE)).is_ok_and(|file| 0 < file.len())
}

fn unavailable(error: &dyn std::error::Error) -> PhysicalError {
    PhysicalError::Unavailable {
        reason: format!("storage \"file\": {error}"),
    }
}

impl State {
    /// Takes in what other processes wrote.
    fn catch_up(&mut self) -> io::Result<()> {
        let Some(lines) = &self.file else {
            return Ok(());
        };
        within_patience(|| lines.file.try_lock_shared())?;
        let done = self.read_on();
        self.unlock()?;
        done
    }

    fn unlock(&self) -> io::Result<()> {
        self.file
            .as_ref()
            .map_or(Ok(()), |lines| lines.file.unlock())
    }

    fn read_on(&mut self) -> io::Result<()> {
        let Some(lines) = &mut self.file else {
            return Ok(());
        };
        let mut text = Vec::new();
        lines.file.seek(SeekFrom::Start(lines.read))?;
        lines.file.read_to_end(&mut text)?;
        let Some(end) = text.iter().rposition(|byte| *byte == b'\n') else {
            return Ok(());
        };
        for line in text[..end].split(|byte| *byte == b'\n') {
            let place = lines.read;
            let parsed = parse(line).ok_or_else(|| {
                let path = lines.path.display();
                let text = format!("{path}: the line at byte {place} is corrupt");
                io::Error::new(io::ErrorKind::InvalidData, text)
            })?;
            for (key, value) in parsed.0 {
                let value = Pair::new(&key, &value).stored();
                self.entries.insert(key.into(), value);
            }
            for key in parsed.1 {
                self.entries.remove(key.as_str());
            }
            lines.read += line.len() as u64 + 1;
        }
        Ok(())
    }

    /// One act under the lock: judges the fence, writes, and is on disk when
    /// it returns.
    fn act(
        &mut self,
        decide: impl FnOnce(Option<&[u8]>) -> Option<Vec<u8>>,
        changes: Vec<(String, Option<Vec<u8>>)>,
    ) -> io::Result<Option<Vec<u8>>> {
        if let Some(lines) = &self.file {
            within_patience(|| lines.file.try_lock())?;
        }
        let acted = self.act_alone(decide, changes);
        self.unlock()?;
        acted
    }

    fn act_alone(
        &mut self,
        decide: impl FnOnce(Option<&[u8]>) -> Option<Vec<u8>>,
        mut changes: Vec<(String, Option<Vec<u8>>)>,
    ) -> io::Result<Option<Vec<u8>>> {
        self.read_on()?;
        let Some(next) = decide(self.entries.get(FENCE_KEY).map(|value| &value[..])) else {
            return Ok(None);
        };
        changes.push((FENCE_KEY.to_owned(), Some(next.clone())));
        if let Some(lines) = &mut self.file {
            lines.append(&changes)?;
        }
        for (key, value) in changes {
            match value {
                Some(value) => {
                    let value = Pair::new(&key, &value).stored();
                    self.entries.insert(key.into(), value);
                }
                None => drop(self.entries.remove(key.as_str())),
            }
        }
        Ok(Some(next))
    }
}

impl Lines {
    fn append(&mut self, changes: &[(String, Option<Vec<u8>>)]) -> io::Result<()> {
        let mut line = Line::default();
        for (key, value) in changes {
            match value {
                Some(value) => drop(line.put.insert(key.clone(), BASE64.encode(value))),
                None => line.delete.push(key.clone()),
            }
        }
        let json = serde_json::to_string(&line)?;
        let text = format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes()));
        if self.read < self.file.metadata()?.len() {
            // What lies behind the last line is of a writer that is gone.
            self.file.set_len(self.read)?;
        }
        self.file.write_all(text.as_bytes())?;
        self.file.sync_data()?;
        self.read += text.len() as u64;
        Ok(())
    }
}

/// Another process may hold the lock and sleep.
fn within_patience(lock: impl Fn() -> Result<(), TryLockError>) -> io::Result<()> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if deadline < Instant::now() => {
                let text = "another process holds the lock of the journal";
                return Err(io::Error::new(io::ErrorKind::TimedOut, text));
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(2)),
        }
    }
}

/// For a lock.
const PATIENCE: Duration = Duration::from_secs(5);

type Parsed = (Vec<(String, Vec<u8>)>, Vec<String>);

fn parse(line: &[u8]) -> Option<Parsed> {
    let (sum, json) = line.split_at_checked(9)?;
    let sum = u32::from_str_radix(std::str::from_utf8(&sum[..8]).ok()?, 16).ok()?;
    if sum != crc32fast::hash(json) {
        return None;
    }
    let line: Line = serde_json::from_slice(json).ok()?;
    let put = line.put.into_iter();
    let put = put.map(|(key, value)| Some((key, BASE64.decode(value).ok()?)));
    Some((put.collect::<Option<_>>()?, line.delete))
}

impl SharedStorage for Journal {
    fn picture(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>> {
        Box::pin(async {
            let read = self.with(|state| state.catch_up().map(|()| state.entries.clone()));
            let entries = read.await?.map_err(|error| unavailable(&error))?;
            Ok(Arc::new(Picture { entries }) as Arc<dyn Reader>)
        })
    }

    fn values<'a>(
        &'a self,
        keys: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<StoredValue>>, PhysicalError>> {
        Box::pin(async move {
            let read = self.with(|state| state.catch_up().map(|()| state.entries.clone()));
            let entries = read.await?.map_err(|error| unavailable(&error))?;
            Ok(keys.iter().map(|key| entries.get(*key).cloned()).collect())
        })
    }

    fn page<'a>(
        &'a self,
        after: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<Pair>, PhysicalError>> {
        let first = after.map_or(Bound::Unbounded, |key| Bound::Excluded(Arc::from(key)));
        Box::pin(async move {
            let read = self.with(move |state| -> io::Result<Vec<Pair>> {
                state.catch_up()?;
                let mut bytes = 0;
                let behind = state.entries.range((first, Bound::<Arc<str>>::Unbounded));
                let fitting = behind.take(PAGE_ENTRIES_MAX).take_while(|(_, value)| {
                    let fits = bytes < PAGE_BYTES;
                    bytes += value.len();
                    fits
                });
                Ok(fitting.map(|(key, value)| Pair::new(key, value)).collect())
            });
            read.await?.map_err(|error| unavailable(&error))
        })
    }

    fn step<'a>(
        &'a self,
        expected: &'a [u8],
        next: &'a [u8],
        changes: &'a [Change<'a>],
    ) -> BoxFuture<'a, Result<bool, StepError>> {
        Box::pin(async move {
            let owned = |change: &Change<'_>| {
                let value = change.value.map(<[u8]>::to_vec);
                (change.key.to_owned(), value)
            };
            let changes = changes.iter().map(owned).collect();
            let (expected, next) = (expected.to_vec(), next.to_vec());
            let decide = move |present: Option<&[u8]>| {
                (present == Some(expected.as_slice())).then_some(next)
            };
            let acted = self.with(move |state| state.act(decide, changes)).await;
            let unknown = |reason: String| StepError::Unknown { reason };
            match acted {
                Ok(Ok(done)) => Ok(done.is_some()),
                // The lock was not had.
                Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut => {
                    Err(StepError::NotTaken(unavailable(&error)))
                }
                Ok(Err(error)) => Err(unknown(unavailable(&error).to_string())),
                Err(error) => Err(unknown(error.to_string())),
            }
        })
    }

    fn seize<'a>(
        &'a self,
        succession: &'a Succession<'a>,
    ) -> BoxFuture<'a, Result<Vec<u8>, PhysicalError>> {
        Box::pin(async move {
            loop {
                let present = self.values(&[FENCE_KEY]).await?.pop().flatten();
                let next = succession(present.as_deref())?;
                let seen = present.clone();
                let decide =
                    move |present: Option<&[u8]>| (present == seen.as_deref()).then_some(next);
                let acted = self
                    .with(move |state| state.act(decide, Vec::new()))
                    .await?;
                // Another writer was faster: again, from what it left.
                if let Some(fence) = acted.map_err(|error| unavailable(&error))? {
                    return Ok(fence);
                }
            }
        })
    }
}

impl Reader for Picture {
    fn value<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>> {
        Box::pin(async move { Ok(self.entries.get(key).cloned()) })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        self.list_from(prefix, "", usize::MAX)
    }

    fn list_from<'a>(
        &'a self,
        prefix: &'a str,
        from: &'a str,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        Box::pin(async move {
            let (mut names, mut next) = (Vec::new(), format!("{prefix}{from}"));
            while names.len() < limit
                && let Some((key, _)) = self.entries.range(Arc::<str>::from(next)..).next()
                && let Some(rest) = key.strip_prefix(prefix)
            {
                let name = rest.split_inclusive('/').next().unwrap_or_default();
                next = match name.strip_suffix('/') {
                    // `0` follows `/`, so this skips everything in the folder.
                    Some(folder) => format!("{prefix}{folder}0"),
                    None => format!("{key}\0"),
                };
                names.extend((from <= name).then(|| name.to_owned()));
            }
            Ok(names)
        })
    }

    fn folder_digest(&self, prefix: &str) -> Option<u128> {
        Fence::folder_digest(self.entries.get(FENCE_KEY)?, prefix)
    }

    fn restore_epoch(&self) -> u64 {
        let fence = self.entries.get(FENCE_KEY);
        fence.map_or(0, |stored| Fence::epoch(stored))
    }

    fn applied_index(&self) -> u64 {
        0
    }
}

#[cfg(test)]
mod tests;
