//! Segments that a purge let go, kept to be written again: their blocks are on
//! the disk, so that a log in steady use needs no new ones, and no zeros.
//!
//! A file is kept only when nobody reads it any more, whether through a map or
//! a descriptor: whoever does holds its [`SegmentFile`]. What lies in it is of
//! no segment: every checksum of the next one begins with another salt.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{Disk, DiskResult};

use super::fronts::Fronts;
use super::segment::SegmentFile;

const PREFIX: &str = "used-";
/// As many as two snapshots let go, and one that was zeroed before there were
/// any: whenever one is needed, one is there.
const KEPT_MAX: usize = 3;
/// A file is kept only if so many more fit on the disk.
const ROOM: u64 = 4;

/// The size of the files in the log's folder `dir` that later segments will take over.
#[doc(hidden)]
pub fn reusable_bytes(disk: &dyn Disk, dir: &Path) -> u64 {
    let names = disk.list(dir).into_iter().flatten();
    let length = |name: String| disk.open(&dir.join(name)).ok()?.length().ok();
    let kept = names.filter(|name| name.starts_with(PREFIX));
    kept.filter_map(length).sum()
}

/// The files kept, all of one length.
pub(super) struct Reusable {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    bytes: u64,
    files: Vec<(PathBuf, Arc<Fronts>)>,
}

impl Reusable {
    /// None yet.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path, bytes: u64) -> Self {
        Self {
            disk,
            dir: dir.to_path_buf(),
            bytes,
            files: Vec::new(),
        }
    }

    /// Takes over what was kept before this start, and removes what is too much.
    pub fn find(&mut self) -> DiskResult<()> {
        for name in self.disk.list(&self.dir)? {
            if !name.starts_with(PREFIX) {
                continue;
            }
            let path = self.dir.join(name);
            let is_wanted = self.files.len() < KEPT_MAX
                && self.disk.open(&path)?.length()? == self.bytes
                && !self.files.iter().any(|(known, _)| *known == path);
            match is_wanted {
                true => self.files.push((path, Fronts::unknown(self.bytes))),
                false => self.disk.remove(&path)?,
            }
        }
        Ok(())
    }

    /// Whether there is one.
    pub fn is_some(&self) -> bool {
        !self.files.is_empty()
    }

    /// Keeps a segment under another name, if it is of use: whether it did.
    /// Before it is taken again the folder must be synced: until then a crash
    /// could give it back its old name.
    pub fn keep(&mut self, segment: Arc<SegmentFile>) -> DiskResult<bool> {
        let header = *segment.header();
        let is_wanted =
            self.files.len() < KEPT_MAX && u64::from(header.segment_bytes) == self.bytes;
        if !is_wanted || self.disk.free_bytes(&self.dir)? / ROOM < self.bytes {
            return Ok(false);
        }
        let Some((path, fronts)) = Arc::into_inner(segment).and_then(SegmentFile::into_unread)
        else {
            return Ok(false);
        };
        let kept = self.dir.join(format!("{PREFIX}{:016x}", header.sequence));
        self.disk.rename(&path, &kept)?;
        self.files.push((kept, fronts));
        Ok(true)
    }

    /// One of them, to be overwritten.
    pub fn take(&mut self) -> Option<(PathBuf, Arc<Fronts>)> {
        self.files.pop()
    }
}

#[cfg(test)]
mod tests {
    use crate::disk::RealDisk;
    use crate::types::{
        ClusterId, Entry, EntryPayload, Incarnation, LogIndex, LogWrite, NodeId, Term,
    };
    use crate::wal::format::{BLOCK, Rest};
    use crate::wal::segment::BatchBytes;
    use crate::wal::{Identity, Wal, WalOptions};

    use super::*;

    fn append(wal: &mut Wal) {
        let entries = vec![Entry {
            index: wal.last.0.next(),
            term: Term(1),
            payload: EntryPayload::Command(Arc::from([7; 5000])),
        }];
        let write = LogWrite {
            entries,
            ..LogWrite::default()
        };
        wal.append(&[write]).unwrap();
    }

    /// On real files: maps of the disk in memory are copies.
    #[test]
    fn bytes_of_a_map_stay_while_the_log_goes_round() {
        let folder = tempfile::tempdir().unwrap();
        let identity = Identity {
            cluster: ClusterId([1; 16]),
            node: NodeId(1),
            incarnation: Incarnation(1),
        };
        let options = WalOptions {
            segment_bytes: 8 * BLOCK,
            prepare_in_background: false,
            ..WalOptions::default()
        };
        let mut wal = Wal::create(Arc::new(RealDisk), folder.path(), identity, options).unwrap();
        while wal.closed.is_empty() {
            append(&mut wal);
        }
        let first = Arc::clone(&wal.shared.published().segments[&1]);
        let held = first.batch(BLOCK, 4096).unwrap();
        assert!(matches!(held, BatchBytes::Mapped(..)));
        drop(first);
        let written = held.to_vec();
        for _ in 0..20 {
            wal.purge(LogIndex(u64::MAX)).unwrap();
            append(&mut wal);
            assert!(*held == *written);
        }
        assert_eq!(
            wal.tail.header.rest,
            Rest::Named,
            "other files are used again"
        );
    }
}
