//! A write that compaction can make room for is not refused, even if it meets the moment at which
//! the disk becomes short or recovers.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast::disk::{AppendMode, Disk, DiskResult, File, Mapped, MemoryDisk, SegmentIo};
use holdfast::node::RaftNode;
use holdfast::physical::Backend;

use crate::cluster::{Cluster, Home, PATIENCE, put};
use crate::room::{leave_free, small_segments};

/// A segment holds one such value.
const VALUE_BYTES: usize = 135_000;

thread_local! {
    /// Runs before this thread's next read of a table.
    static BEFORE_READ: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
}

/// A disk that takes a while to tell its free space, and whose tables obey `BEFORE_READ`.
struct SlowDisk(MemoryDisk);

struct Table(Box<dyn File>);

macro_rules! delegate {
    ($($name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {
        $(fn $name(&self, $($argument: $type),*) -> DiskResult<$output> {
            self.0.$name($($argument),*)
        })*
    };
}

impl Disk for SlowDisk {
    delegate! {
        create_dir_all(path: &Path) -> ();
        list(path: &Path) -> Vec<String>;
        exists(path: &Path) -> bool;
        create(path: &Path) -> Box<dyn File>;
        open(path: &Path) -> Box<dyn File>;
        rename(from: &Path, to: &Path) -> ();
        remove(path: &Path) -> ();
        sync_dir(path: &Path) -> ();
        segment_io(path: &Path, mode: AppendMode) -> Box<dyn SegmentIo>;
        map(path: &Path) -> Arc<dyn Mapped>;
        lock(path: &Path) -> Box<dyn Send + Sync>;
    }

    fn free_bytes(&self, path: &Path) -> DiskResult<u64> {
        std::thread::sleep(Duration::from_millis(50));
        self.0.free_bytes(path)
    }

    fn open_mapped(&self, path: &Path) -> DiskResult<Box<dyn File>> {
        Ok(Box::new(Table(self.0.open_mapped(path)?)))
    }
}

impl File for Table {
    delegate! {
        length() -> u64;
        drop_cache() -> ();
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> DiskResult<()> {
        if let Some(hook) = BEFORE_READ.take() {
            hook();
        }
        self.0.read_at(offset, buffer)
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> DiskResult<()> {
        self.0.write_at(offset, bytes)
    }

    fn sync(&mut self) -> DiskResult<()> {
        self.0.sync()
    }

    fn set_length(&mut self, length: u64) -> DiskResult<()> {
        self.0.set_length(length)
    }
}

/// A node with 3 MB in tables, and the same again in log segments that compaction can remove.
async fn node_with_a_long_log() -> (Arc<RaftNode>, MemoryDisk) {
    let mut cluster = Cluster::of(1, small_segments(5)).await;
    cluster.down(0).await;
    let member = &mut cluster.members[0];
    let Home::Memory(disk) = member.home.clone() else {
        panic!("it is in memory");
    };
    let mut options = member.options.clone();
    options.disk = Some(Arc::new(SlowDisk(disk.clone())));
    let node = RaftNode::open(options).expect("opens");
    member.node = Some(Arc::clone(&node));
    node.start(cluster.keyring.clone()).await.expect("starts");
    for number in 0..21 {
        let key = format!("key-{number}");
        cluster.write(&key, &"x".repeat(VALUE_BYTES)).await;
    }
    // Two more snapshots follow, so that both cover every full segment.
    for number in 0..11 {
        cluster.write(&format!("small-{number}"), "x").await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    (node, disk)
}

/// Leaves room for a merge but not for the margin, and blocks until the node has noticed.
fn make_short(node: &RaftNode, disk: &MemoryDisk) {
    leave_free(disk, 3_000_000);
    let begun = Instant::now();
    let warns = || (node.problems().iter()).any(|it| it.text.contains("disk is nearly full"));
    // A stalled thread may miss the warning, which ends with the compaction.
    let has_compacted = || 4_500_000 < disk.free_bytes("/".as_ref()).expect("measures");
    while !warns() && !has_compacted() {
        assert!(begun.elapsed() < PATIENCE, "the disk never became short");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_succeeds_if_the_disk_becomes_short_while_it_reads_its_keys() {
    let (node, disk) = node_with_a_long_log().await;
    let observed = Arc::clone(&node);
    BEFORE_READ.set(Some(Box::new(move || make_short(&observed, &disk))));
    let outcome = put(&node, "key-0", &"y".repeat(VALUE_BYTES)).await;
    assert!(BEFORE_READ.take().is_none(), "the write read no table");
    assert!(outcome.is_ok(), "{outcome:?}");
    node.stop().await;
}

/// One measurement finds both that nothing is left to reclaim and that the disk has recovered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_write_succeeds_while_the_recovered_disk_is_measured() {
    let (node, disk) = node_with_a_long_log().await;
    make_short(&node, &disk);
    let outcome = put(&node, "more", "y").await;
    assert!(outcome.is_ok(), "{outcome:?}");
    node.stop().await;
}
