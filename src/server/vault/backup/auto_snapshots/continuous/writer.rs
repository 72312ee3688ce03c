//! Detects a second cluster that writes to a stream, such as an exact copy of this one.
//!
//! Each leader commits a random mark, and then stores it in the stream's folder. A mark that the
//! log lacks is therefore another cluster's, unless a restore has taken the record back since.
//!
//! If the bucket refuses reads, the mark is also stored as a name, `writer-NUMBER-MARK`, and the last
//! such name counts.

use super::failed;
use super::stream::Stream;
use crate::barrier::random_bytes;
use crate::depot::{DepotError, Found, Objects};
use crate::vault::Result;
use crate::vault::backup::auto_snapshots::Schedules;
use crate::vault::backup::auto_snapshots::branch::Branch;

const WRITER: &str = "writer";
const MARK_BYTES_MAX: u64 = 64;
/// A deposed leader's mark can arrive after those of its successors.
const MARKS_MAX: usize = 16;
const NAMES_MAX: usize = 1 << 16;

pub(super) fn new_mark(branch: &Branch) -> String {
    format!("{}-{}", branch.restores, hex::encode(*random_bytes::<8>()))
}

/// Returns whether it is stored. Archiving goes on without it in a bucket that forbids overwriting.
pub(super) async fn put_mark(objects: &Objects, stream: &Stream, mark: &str) -> bool {
    let stored = objects.put((&stream.folder, WRITER), mark.into(), 0).await;
    if stored.is_err() || objects.unverified().await.is_none() {
        return stored.is_ok();
    }
    let Ok(earlier) = named_marks(objects, &stream.folder).await else {
        return false;
    };
    let name = format!("{WRITER}-{:08}-{mark}", earlier.len());
    (objects.put((&stream.folder, &name), mark.into(), 0).await).is_ok()
}

pub(super) async fn read_mark(objects: &Objects, stream: &Stream) -> Result<Option<String>> {
    let found = objects.find((&stream.folder, WRITER), MARK_BYTES_MAX).await;
    Ok(match found.map_err(failed)? {
        Found::Content(mark) => Some(String::from_utf8_lossy(&mark).into_owned()),
        Found::Missing => None,
        Found::Refused => {
            let names = named_marks(objects, &stream.folder).await.map_err(failed)?;
            let last = names.into_iter().max();
            last.and_then(|name| Some(name.splitn(3, '-').nth(2)?.to_owned()))
        }
    })
}

async fn named_marks(objects: &Objects, folder: &str) -> Result<Vec<String>, DepotError> {
    let add = |names: &mut Vec<String>, name: &str| {
        if name
            .strip_prefix(WRITER)
            .is_some_and(|it| it.starts_with('-'))
            && names.len() < NAMES_MAX
        {
            names.push(name.to_owned());
        }
    };
    objects.scan((folder, WRITER), Vec::new(), add).await
}

pub(super) async fn remove_marks(objects: &Objects, folder: &str) -> Result<(), DepotError> {
    for name in named_marks(objects, folder).await? {
        objects.remove((folder, &name)).await?;
    }
    objects.remove((folder, WRITER)).await
}

impl Schedules {
    /// Commits a new mark, and stores it in place of `found`. `None` if the destination did not take it.
    pub(super) async fn claim(
        &self,
        name: &str,
        (objects, stream): (&Objects, &Stream),
        found: Option<&String>,
    ) -> Result<Option<String>> {
        let mark = new_mark(&self.branch(&self.storage.session().await?).await?);
        let claiming = self.record(name, |record| {
            if let Some(Stream { writers, .. }) = record.stream_mut(&stream.folder) {
                // It stays there if the destination refuses the new one.
                writers.retain(|it| Some(it) != found);
                writers.extend(found.into_iter().chain([&mark]).cloned());
                writers.drain(..writers.len().saturating_sub(MARKS_MAX));
            }
        });
        claiming.await?;
        Ok(put_mark(objects, stream, &mark).await.then_some(mark))
    }

    /// Makes a cluster that still uses one of `streams` begin a branch, as far as that is possible.
    pub(in crate::vault::backup) async fn contest(&self, objects: &Objects, streams: &[Stream]) {
        let mark = new_mark(&Branch::default());
        for stream in streams {
            put_mark(objects, stream, &mark).await;
        }
    }

    /// Begins a branch if `found`, the stream's stored mark, is another cluster's.
    pub(super) async fn yields_to(
        &self,
        name: &str,
        (objects, stream): (&Objects, &Stream),
        found: Option<&String>,
    ) -> Result<bool> {
        // An older version keeps no marks, and drops them from the record.
        let is_foreign = |stream: &Stream| {
            !stream.writers.is_empty() && found.is_some_and(|it| !stream.writers.contains(it))
        };
        if !is_foreign(stream) {
            return Ok(false);
        }
        // A mark is committed before it is stored, so a later view has every one of this cluster's.
        let session = self.storage.session().await?;
        let (mut record, _) = self.read_record(&session, name).await?;
        let branch = self.branch(&session).await?;
        let is_current = |mark: &String| mark.starts_with(&format!("{}-", branch.restores));
        let recorded = record.stream_mut(&stream.folder);
        if !recorded.is_some_and(|it| is_foreign(it) && it.writers.last().is_some_and(is_current)) {
            return Ok(false);
        }
        self.branch_off("another cluster has written to its stream")
            .await?;
        // Neither can tell which is the original, so the other must give up the older files too.
        put_mark(objects, stream, &new_mark(&branch)).await;
        Ok(true)
    }

    /// Whether another cluster has claimed one of `streams`. This one has then begun a branch.
    pub(in crate::vault::backup) async fn is_contested(
        &self,
        name: &str,
        objects: &Objects,
        streams: &[Stream],
    ) -> Result<bool> {
        for stream in streams
            .iter()
            .filter(|it| !it.is_inherited && !it.writers.is_empty())
        {
            // A mark in cold storage is old, so no other cluster has written it lately.
            let found = read_mark(objects, stream).await?;
            if self
                .yields_to(name, (objects, stream), found.as_ref())
                .await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
