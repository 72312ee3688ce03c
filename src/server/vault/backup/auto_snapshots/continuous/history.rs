//! Sorts the streams at a destination by the cluster that wrote them, without that cluster's keys.

use std::collections::BTreeMap;

use super::failed;
use super::format::{base_name, fetch, last_batch};
use super::listing::Listing;
use super::stream::{Base, End, Stream};
use crate::depot::Objects;
use crate::vault::Result;

/// The folders of one cluster, and those that it has adopted, oldest first. Never empty.
pub(super) type History = Vec<String>;

/// A stream's folder, for a reader without its key.
pub(super) struct Folder {
    pub(super) stream: Stream,
    pub(super) listing: Listing,
}

impl Folder {
    pub(super) async fn open(objects: &Objects, folder: &str) -> Result<Self> {
        Ok(Self {
            listing: Listing::read(objects, folder, 0).await.map_err(failed)?,
            stream: Stream {
                folder: folder.to_owned(),
                ..Stream::default()
            },
        })
    }

    /// The error names the file, and says why it cannot be used.
    pub(super) async fn base(&self, objects: &Objects, index: u64) -> Result<Base, String> {
        let (name, stream) = (base_name(index), &self.stream);
        let found = fetch::<Base>(objects, stream, name.clone()).await;
        match found.map_err(|error| error.to_string())?? {
            base if base.name.contains('/') => {
                Err(format!("{name} names a snapshot outside the destination"))
            }
            base => Ok(base),
        }
    }

    /// The time of the last batch. One that cannot be read, as in cold storage, counts as old.
    pub(super) async fn end_time(&mut self, objects: &Objects) -> u64 {
        let _ = self.read_end(objects).await;
        self.stream.end.as_ref().map_or(0, |end| end.position.time)
    }

    /// Finds the stream's end, and returns the flaw of a later batch.
    pub(super) async fn read_end(&mut self, objects: &Objects) -> Result<Option<String>> {
        let (batch, flaw) = last_batch(objects, &self.stream, &self.listing).await?;
        self.stream.end = Some(End {
            position: batch.map(|batch| batch.end()).unwrap_or_default(),
            reason: String::new(),
        });
        Ok(flaw)
    }
}

/// The stream in `folder` as a record lists it, and the time of its last batch. Without its key the
/// server can only delete it, so it has no window.
pub(crate) async fn foreign_stream(objects: &Objects, folder: &str) -> Result<(Stream, u64)> {
    let mut folder = Folder::open(objects, folder).await?;
    for index in folder.listing.bases.clone() {
        let base = folder.base(objects, index).await;
        (folder.stream.bases).extend(base.map(|base| Base {
            earlier: Vec::new(),
            ..base
        }));
    }
    let time = folder.end_time(objects).await;
    folder.stream.end = Some(End::default());
    Ok((folder.stream, time))
}

/// `folders` are the sorted streams of `prefix`. If they are all of one branch, it reads nothing.
pub(super) async fn histories(
    objects: &Objects,
    prefix: &str,
    folders: Vec<String>,
) -> Result<Vec<History>> {
    let mut branches = BTreeMap::<String, Vec<(u64, String)>>::new();
    for folder in folders {
        let branch = Stream::origin(&folder, prefix).and_then(|it| it.branch);
        let (id, index) = branch.unwrap_or((&folder, 0));
        branches
            .entry(id.to_owned())
            .or_default()
            .push((index, folder.clone()));
    }
    // Unlike the times, the indexes of a branch only grow.
    let sorted = |mut folders: Vec<(u64, String)>| {
        folders.sort();
        History::from_iter(folders.into_iter().map(|(_, folder)| folder))
    };
    let mut unsorted = Vec::from_iter(branches.into_values().map(sorted));
    unsorted.sort_by(|a, b| a.last().cmp(&b.last()));
    let mut found = Vec::new();
    let mut history = History::new();
    while let Some(own) = unsorted.pop() {
        let mut earlier = Vec::new();
        if !(unsorted.is_empty() && found.is_empty()) {
            earlier = adopted(objects, &own).await?;
        }
        let mut taken = History::new();
        for other in unsorted.iter_mut().chain(&mut found) {
            taken.extend(other.extract_if(.., |folder| earlier.contains(folder)));
        }
        taken.sort();
        history.splice(..0, taken.into_iter().chain(own));
        unsorted.retain(|it| !it.is_empty());
        found.retain(|it: &History| !it.is_empty());
        match unsorted.last() {
            Some(before) if continues(objects, prefix, before, &history).await? => {}
            _ => found.push(std::mem::take(&mut history)),
        }
    }
    Ok(found)
}

/// The folders that the newest readable base of `own` lists.
async fn adopted(objects: &Objects, own: &History) -> Result<Vec<String>> {
    for name in own.iter().rev() {
        let folder = Folder::open(objects, name).await?;
        if let Some(&index) = folder.listing.bases.last() {
            return Ok(folder
                .base(objects, index)
                .await
                .map(|it| it.earlier)
                .unwrap_or_default());
        }
    }
    Ok(Vec::new())
}

/// Version 0.2.0 recorded no branch. Its stream is taken for the same cluster's if it began after the
/// end of the one before, and the log index went on growing, which it does not in a cluster that was
/// bootstrapped from a snapshot.
async fn continues(
    objects: &Objects,
    prefix: &str,
    before: &History,
    after: &History,
) -> Result<bool> {
    let origin = after
        .first()
        .and_then(|it| Some((it, Stream::origin(it, prefix)?)));
    let origin = origin.filter(|(_, origin)| origin.branch.is_none());
    let Some((before, (after, origin))) = before.last().zip(origin) else {
        return Ok(false);
    };
    let (mut before, after) = (
        Folder::open(objects, before).await?,
        Folder::open(objects, after).await?.listing,
    );
    let first = after.bases.first().copied().or(after.last_index());
    Ok(before.listing.last_index() <= first && before.end_time(objects).await <= origin.opened)
}
