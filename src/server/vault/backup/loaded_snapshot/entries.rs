//! The entries of a loaded snapshot: one file, read where an index in memory
//! says. The file is this process's own; still nothing in it is trusted.
//!
//! ```text
//! record  | key length 4 | value length 4 | key | value |     little-endian, in key order
//! block   | record ...                                        whole records, found by their first key
//! ```

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use crate::physical::{BoxFuture, PhysicalError, Reader};
use crate::types::{Pair, StoredValue};
use crate::vault::{Scratch, VaultError};

/// Sorted entries on disk.
pub(super) struct Entries {
    file: File,
    /// Never empty, unless there are no entries.
    blocks: Vec<Block>,
    bytes: u64,
}

/// It ends where the next one begins.
struct Block {
    first_key: String,
    offset: u64,
}

/// Of a short index; a longer one has larger blocks.
const BLOCK_BYTES_MIN: u64 = 64 << 10;
/// Memory for the index, however many entries there are.
const INDEX_BYTES_MAX: usize = 8 << 20;

impl Entries {
    /// Writes them; blocks.
    ///
    /// # Errors
    /// The file's, or why there is no next entry; `InvalidData` if they are not
    /// in the order of their keys.
    pub(super) fn write(
        file: File,
        entries: impl Iterator<Item = io::Result<(String, Vec<u8>)>>,
    ) -> io::Result<Self> {
        Self::write_with(file, entries, INDEX_BYTES_MAX)
    }

    fn write_with(
        file: File,
        entries: impl Iterator<Item = io::Result<(String, Vec<u8>)>>,
        index_bytes_max: usize,
    ) -> io::Result<Self> {
        let mut output = BufWriter::new(file);
        let (mut blocks, mut index_bytes) = (Vec::new(), 0);
        let (mut block_bytes, mut block_ends, mut bytes) = (BLOCK_BYTES_MIN, 0, 0);
        let mut last_key: Option<String> = None;
        for entry in entries {
            let (key, value) = entry?;
            if last_key.is_some_and(|last| key <= last) {
                return Err(invalid("the entries are not sorted by key"));
            }
            if block_ends <= bytes {
                blocks.push(Block {
                    first_key: key.clone(),
                    offset: bytes,
                });
                index_bytes += size_of::<Block>() + key.len();
                if index_bytes_max < index_bytes {
                    // Every other block becomes part of the one before it.
                    let mut is_kept = false;
                    blocks.retain(|_| {
                        is_kept = !is_kept;
                        is_kept
                    });
                    index_bytes = bytes_of(&blocks);
                    block_bytes *= 2;
                }
                block_ends = bytes + block_bytes;
            }
            for length in [key.len(), value.len()] {
                let length = u32::try_from(length).map_err(|_| invalid("an entry is too long"))?;
                output.write_all(&length.to_le_bytes())?;
            }
            output.write_all(key.as_bytes())?;
            output.write_all(&value)?;
            bytes += (HEAD_BYTES + key.len() + value.len()) as u64;
            last_key = Some(key);
        }
        Ok(Self {
            file: output
                .into_inner()
                .map_err(io::IntoInnerError::into_error)?,
            blocks,
            bytes,
        })
    }

    fn value(&self, key: &str) -> io::Result<Option<StoredValue>> {
        let Some(block) = self.block_of(key) else {
            return Ok(None);
        };
        let bytes = self.read(block)?;
        for record in Records(&bytes) {
            let (found, value) = record?;
            if found == key {
                return Ok(Some(Pair::new(key, value).stored()));
            }
        }
        Ok(None)
    }

    /// Names directly below `prefix`, as [`Reader::list`] gives them.
    fn list(&self, prefix: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        // The least key that can give another name.
        let mut next_key = prefix.to_owned();
        let mut block = self.block_of(prefix).unwrap_or(0);
        while block < self.blocks.len() {
            let bytes = self.read(block)?;
            for record in Records(&bytes) {
                let (key, _) = record?;
                if key < next_key.as_str() {
                    continue;
                }
                let Some(rest) = key.strip_prefix(prefix) else {
                    return Ok(names);
                };
                match rest.split_once('/') {
                    None => names.push(rest.to_owned()),
                    Some((folder, _)) => {
                        names.push(format!("{folder}/"));
                        // Behind all that is in it: '0' follows '/'.
                        next_key = format!("{prefix}{folder}0");
                    }
                }
            }
            block = self.block_of(&next_key).unwrap_or(0).max(block + 1);
        }
        Ok(names)
    }

    /// The only block that can hold `key`; `None` if it is before all others.
    fn block_of(&self, key: &str) -> Option<usize> {
        let later = |block: &Block| block.first_key.as_str() <= key;
        self.blocks.partition_point(later).checked_sub(1)
    }

    fn read(&self, block: usize) -> io::Result<Vec<u8>> {
        let begin = self.blocks[block].offset;
        let end = self
            .blocks
            .get(block + 1)
            .map_or(self.bytes, |next| next.offset);
        let length = usize::try_from(end - begin).map_err(|_| invalid("a block is too long"))?;
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, begin)?;
        Ok(bytes)
    }
}

fn bytes_of(blocks: &[Block]) -> usize {
    let keys = blocks.iter().map(|block| block.first_key.len());
    size_of_val(blocks) + keys.sum::<usize>()
}

/// Of a record, before its key.
const HEAD_BYTES: usize = 8;

/// Key and value.
type Record<'a> = (&'a str, &'a [u8]);

/// The records of a block. After an error it ends.
struct Records<'a>(&'a [u8]);

impl<'a> Records<'a> {
    fn first(bytes: &'a [u8]) -> Option<(Record<'a>, &'a [u8])> {
        let (head, rest) = bytes.split_at_checked(HEAD_BYTES)?;
        let length = |bytes: &[u8]| {
            let bytes = bytes.try_into().expect("four bytes");
            usize::try_from(u32::from_le_bytes(bytes)).ok()
        };
        let (key, rest) = rest.split_at_checked(length(&head[..4])?)?;
        let (value, rest) = rest.split_at_checked(length(&head[4..])?)?;
        Some(((str::from_utf8(key).ok()?, value), rest))
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = io::Result<Record<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        let bytes = std::mem::take(&mut self.0);
        if bytes.is_empty() {
            return None;
        }
        Some(match Self::first(bytes) {
            Some((record, rest)) => {
                self.0 = rest;
                Ok(record)
            }
            None => Err(invalid("the loaded snapshot's file is corrupt")),
        })
    }
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// The entries as storage, read off the async threads.
pub(crate) struct LoadedReader(Arc<Entries>);

impl LoadedReader {
    pub(super) fn new(entries: Entries) -> Self {
        Self(Arc::new(entries))
    }

    /// Writes `entries` to a scratch file, if that has room for `bytes`. Blocks.
    pub(crate) fn extract(
        scratch: &Scratch,
        bytes: u64,
        entries: impl Iterator<Item = io::Result<(String, Vec<u8>)>>,
    ) -> Result<Self, VaultError> {
        let mut unmeasured = 0;
        let entries = entries.map(|entry| {
            let (key, value) = entry?;
            unmeasured += (key.len() + value.len()) as u64;
            if Scratch::UNMEASURED_BYTES_MAX < unmeasured {
                scratch.check_room(0).map_err(io::Error::other)?;
                unmeasured = 0;
            }
            Ok((key, value))
        });
        let file = scratch.file(bytes).map_err(io::Error::other);
        let written = file.and_then(|file| Entries::write(file, entries));
        written
            .map(Self::new)
            .map_err(|error| VaultError::Internal(error.to_string()))
    }

    fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Entries) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, PhysicalError>> {
        let entries = Arc::clone(&self.0);
        Box::pin(async move {
            let refused = |reason: String| PhysicalError::Refused {
                reason: format!("failed to read the loaded snapshot: {reason}"),
            };
            let read = tokio::task::spawn_blocking(move || read(&entries)).await;
            let read = read.map_err(|error| refused(error.to_string()))?;
            read.map_err(|error| refused(error.to_string()))
        })
    }
}

impl Reader for LoadedReader {
    fn value<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>> {
        let key = key.to_owned();
        self.read(move |entries| entries.value(&key))
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        let prefix = prefix.to_owned();
        self.read(move |entries| entries.list(&prefix))
    }

    fn restore_epoch(&self) -> u64 {
        0
    }

    fn applied_index(&self) -> u64 {
        0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn written(entries: &BTreeMap<String, Vec<u8>>, index_bytes_max: usize) -> Entries {
        let entries = entries.clone().into_iter().map(Ok);
        Entries::write_with(tempfile::tempfile().unwrap(), entries, index_bytes_max).unwrap()
    }

    /// What `list` must give, the slow way.
    fn names_below(entries: &BTreeMap<String, Vec<u8>>, prefix: &str) -> Vec<String> {
        let rests = entries.keys().filter_map(|key| key.strip_prefix(prefix));
        let names = rests.map(|rest| match rest.split_once('/') {
            None => rest.to_owned(),
            Some((folder, _)) => format!("{folder}/"),
        });
        let mut names: Vec<String> = names.collect();
        names.dedup();
        names
    }

    #[test]
    fn every_entry_is_found_whatever_the_size_of_the_index() {
        let mut entries = BTreeMap::new();
        for folder in ["a", "a/b", "a-", "a0", "logical/é", "z/z/z"] {
            for number in 0..200 {
                let value = vec![u8::try_from(number).unwrap(); number * 20];
                entries.insert(format!("{folder}/{number}"), value);
            }
            entries.insert(folder.to_owned(), Vec::new());
        }
        let sizes = [INDEX_BYTES_MAX, 200, 1].map(|index_bytes_max| {
            let written = written(&entries, index_bytes_max);
            for (key, value) in &entries {
                assert_eq!(&*written.value(key).unwrap().unwrap(), value.as_slice());
                assert!(written.value(&format!("{key}!")).unwrap().is_none());
            }
            for prefix in [
                "",
                "a/",
                "a/b/",
                "a-/",
                "logical/",
                "logical/é/",
                "z/",
                "y/",
                "zz/",
            ] {
                let listed = written.list(prefix).unwrap();
                assert_eq!(listed, names_below(&entries, prefix), "{prefix}");
            }
            written.blocks.len()
        });
        assert!(sizes[0] > sizes[1] && sizes[1] > sizes[2], "{sizes:?}");
    }

    #[test]
    fn snapshot_without_entries_holds_nothing() {
        let written = written(&BTreeMap::new(), INDEX_BYTES_MAX);
        assert!(written.value("a").unwrap().is_none());
        assert!(written.list("").unwrap().is_empty());
    }

    #[test]
    fn entries_out_of_order_are_refused() {
        for keys in [["b", "a"], ["a", "a"]] {
            let entries = keys.map(|key| Ok((key.to_owned(), Vec::new())));
            let refused = Entries::write(tempfile::tempfile().unwrap(), entries.into_iter());
            let refused = refused.err().unwrap().to_string();
            assert_eq!(refused, "the entries are not sorted by key");
        }
    }

    #[test]
    fn damaged_file_is_told_and_not_followed() {
        let written = written(&BTreeMap::from([("key".to_owned(), vec![1; 9])]), 1 << 20);
        written.file.write_all_at(&[0xff; 4], 0).unwrap();
        for read in [written.value("key").map(drop), written.list("").map(drop)] {
            let text = read.unwrap_err().to_string();
            assert_eq!(text, "the loaded snapshot's file is corrupt");
        }
    }
}
