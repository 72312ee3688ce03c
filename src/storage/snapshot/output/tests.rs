//! What the disk gives back is compared with what was written.

use std::path::Path;

use super::super::pace::PIECE_BYTES;
use super::*;
use crate::disk::MemoryDisk;

/// The medium changes a block after the sync said that it is durable.
#[test]
fn block_that_rots_before_it_is_read_back_is_found() {
    let memory = MemoryDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(memory.clone());
    disk.create_dir_all(Path::new("/snapshots")).unwrap();
    let path = Path::new("/snapshots/write-0.tmp");
    let file = TemporaryFile::create(Arc::clone(&disk), path.to_owned()).unwrap();
    let mut checking =
        Checking::of(&disk, &file, BlockBuffer::default(), Pace::unhindered()).unwrap();
    let mut writing = Writing::to(file, Pace::unhindered());
    let mut windows = Vec::new();
    for _ in 0..2 {
        windows.extend(writing.write(&vec![7; WINDOW_BYTES]).unwrap());
    }
    let rotten = 3 * PIECE_BYTES as u64 + 100;
    memory.overwrite(path, rotten, b"rot").unwrap();
    checking.check(&windows[0]).unwrap();
    let found = checking.check(&windows[1]);
    let at = 3 * PIECE_BYTES as u64;
    assert!(
        matches!(found, Err(SnapshotError::Damaged { offset, .. }) if offset == at),
        "{found:?}"
    );
}
