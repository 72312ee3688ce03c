//! Lists folders whose stored names do not sort like the names that clients see.
//!
//! Any page of such a folder needs all of its names, so the node caches those of large ones.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};

use imbl::OrdSet;
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_128;

use super::list_page;
use crate::logical::{NameCodec, Page};
use crate::physical::{ChangeMark, Reader};
use crate::vault::storage::{Session, malformed};
use crate::vault::{Result, VaultError, lock};

/// A folder within both bounds is decoded for each request.
const SMALL_NAMES_MAX: usize = 128;
const SMALL_BYTES_MAX: usize = 16 << 10;
const FOLDERS_MAX: usize = 256;
/// After more changes than this, a folder is listed again.
const CHANGES_MAX: usize = 256;

/// Large folders take turns, so that decoding occupies one thread.
static DECODING: Semaphore = Semaphore::const_new(1);

/// The most recently decoded folders, newest first.
#[derive(Default)]
struct FolderCache(Mutex<VecDeque<Arc<Folder>>>);

struct Folder {
    prefix: String,
    /// The restore epoch and [`NameCodec::version`] of the view that was listed.
    version: (u64, Vec<u8>),
    mark: Option<ChangeMark>,
    names: Names,
}

/// Decoded names, each with the hash of its stored form.
type Names = OrdSet<(Arc<str>, u128)>;

pub(crate) async fn list_decoded(
    session: &Session,
    prefix: String,
    codec: NameCodec,
    page: &Page,
) -> Result<Vec<String>> {
    let (reader, cache) = (&*session.reader, session.cache::<FolderCache>());
    let version = (reader.restore_epoch(), codec.version.clone());
    let current = || cache.get(&prefix).filter(|known| known.version == version);
    if let Some(folder) = current() {
        return Ok(folder.page(page));
    }
    if let Some(known) = cache.get(&prefix)
        && let Some(names) = known.updated(reader, &codec).await?
    {
        let mark = reader.change_mark();
        let folder = Arc::new(Folder {
            prefix,
            version,
            mark,
            names,
        });
        cache.insert(Arc::clone(&folder));
        return Ok(folder.page(page));
    }
    let first = Page {
        limit: SMALL_NAMES_MAX + 1,
        ..Page::ALL
    };
    let first = list_page(reader, &prefix, &first).await?;
    let bytes: usize = first.iter().map(String::len).sum();
    if first.len() <= SMALL_NAMES_MAX && bytes <= SMALL_BYTES_MAX {
        cache.remove(&prefix);
        let names = codec.sorted(&first).ok_or_else(|| malformed(&prefix))?;
        return Ok(page.take(names));
    }
    let turn = DECODING.acquire().await;
    if let Some(folder) = current() {
        return Ok(folder.page(page));
    }
    let stored = list_page(reader, &prefix, &Page::ALL).await?;
    let (session, page) = (session.clone(), page.clone());
    // The task owns the turn and fills the cache, because it outlives a cancelled request.
    let decoding = tokio::task::spawn_blocking(move || {
        let (_turn, cache) = (turn, session.cache::<FolderCache>());
        let known = cache.get(&prefix).map(|known| known.names.clone());
        let known = &known.unwrap_or_default();
        let folder = Arc::new(Folder {
            names: decode(&stored, known, &codec).ok_or_else(|| malformed(&prefix))?,
            mark: session.reader.change_mark(),
            prefix,
            version,
        });
        cache.insert(Arc::clone(&folder));
        Ok(folder.page(&page))
    });
    decoding.await.map_err(|_| VaultError::Sealed)?
}

/// Decodes only the names that `known` lacks.
fn decode(stored: &[String], known: &Names, codec: &NameCodec) -> Option<Names> {
    let hashed = stored.iter().map(|name| (xxh3_128(name.as_bytes()), name));
    let (mut new, mut names): (HashMap<_, _>, _) = (hashed.collect(), known.clone());
    for gone in known.iter().filter(|(_, hash)| new.remove(hash).is_none()) {
        names.remove(gone);
    }
    for (hash, name) in new {
        names.insert(((codec.decode)(name)?.into(), hash));
    }
    Some(names)
}

impl Folder {
    fn page(&self, page: &Page) -> Vec<String> {
        let start = (Arc::from(page.from.as_str()), 0);
        let names = self.names.range(start..).take(page.limit);
        names.map(|(name, _)| (**name).to_owned()).collect()
    }

    /// The names in a later view, if storage can tell which of them may differ.
    async fn updated(&self, reader: &dyn Reader, codec: &NameCodec) -> Result<Option<Names>> {
        let since = |mark| reader.changed_since(mark, &self.prefix, CHANGES_MAX);
        let is_small =
            |names: &Vec<String>| names.iter().map(String::len).sum::<usize>() <= SMALL_BYTES_MAX;
        let Some(changed) = self.mark.as_ref().and_then(since).filter(is_small) else {
            return Ok(None);
        };
        let mut names = self.names.clone();
        for stored in changed {
            let path = format!("{}{stored}", self.prefix);
            let exists = match stored.ends_with('/') {
                true => !reader.list_from(&path, "", 1).await?.is_empty(),
                false => reader.value(&path).await?.is_some(),
            };
            let name = (codec.decode)(&stored).ok_or_else(|| malformed(&self.prefix))?;
            let name = (name.into(), xxh3_128(stored.as_bytes()));
            match exists {
                true => names.insert(name),
                false => names.remove(&name),
            };
            tokio::task::consume_budget().await;
        }
        Ok(Some(names))
    }
}

impl FolderCache {
    fn get(&self, prefix: &str) -> Option<Arc<Folder>> {
        let folders = lock(&self.0);
        let found = folders.iter().find(|folder| folder.prefix == prefix);
        found.cloned()
    }

    fn remove(&self, prefix: &str) {
        lock(&self.0).retain(|folder| folder.prefix != prefix);
    }

    fn insert(&self, folder: Arc<Folder>) {
        self.remove(&folder.prefix);
        let mut folders = lock(&self.0);
        folders.push_front(folder);
        folders.truncate(FOLDERS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_names_are_decoded() {
        let codec = |decodable: &'static str| NameCodec {
            version: Vec::new(),
            decode: Box::new(move |name| decodable.contains(name).then(|| name.to_uppercase())),
        };
        let known = decode(
            &["c", "a", "d"].map(String::from),
            &Names::new(),
            &codec("acd"),
        )
        .unwrap();
        let stored = ["d", "b", "a"].map(String::from);
        let names = decode(&stored, &known, &codec("b")).unwrap();
        let names: Vec<&str> = names.iter().map(|(name, _)| &**name).collect();
        assert_eq!(names, ["A", "B", "D"]);
        assert!(decode(&stored, &known, &codec("")).is_none());
    }
}
