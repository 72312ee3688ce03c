//! Full disks and memory quotas: growth is refused by name, what makes room is
//! not, elections go on, and nothing has to be restarted when there is room.

use std::sync::Arc;
use std::time::Duration;

use holdfast::disk::{Disk, MemoryDisk};
use holdfast::node::{Finding, RaftNode, ScrubOptions};
use holdfast::physical::{Backend, Physical, PhysicalError};
use holdfast::types::{Operation, Outcome, Precondition, Transaction};

use crate::cluster::{Cluster, Home, Shape, confirmed, eventually, put};

fn in_memory() -> Shape {
    Shape {
        in_memory: true,
        ..Shape::default()
    }
}

async fn delete(node: &RaftNode, key: &str) -> Result<Outcome, PhysicalError> {
    node.commit(Transaction {
        preconditions: Vec::new(),
        operations: vec![Operation::Delete { key: key.into() }],
    })
    .await
}

fn disk_of(cluster: &Cluster, member: usize) -> &MemoryDisk {
    match &cluster.members[member].home {
        Home::Memory(disk) => disk,
        Home::Folder(_) => panic!("it is in memory"),
    }
}

fn fill(cluster: &Cluster, is_full: bool) {
    for member in &cluster.members {
        if let Home::Memory(disk) = &member.home {
            disk.set_full(is_full);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disk_refuses_growth_until_there_is_room() {
    let cluster = Cluster::of(3, in_memory()).await;
    for number in 0..20 {
        cluster.write(&format!("key-{number}"), "value").await;
    }
    fill(&cluster, true);
    let leader = cluster.leader().await;
    let node = Arc::clone(cluster.members[leader].node());
    eventually("growth is refused", async || {
        matches!(
            put(&node, "more", "x").await,
            Err(PhysicalError::DiskFull { free: 0, .. })
        )
    })
    .await;
    assert_eq!(
        delete(&node, "key-0").await.expect("deletes"),
        Outcome::Applied
    );
    assert_eq!(confirmed(&node, "key-0").await, None);
    assert!(node.problems()[0].text.contains("enlarge the disk"));

    // An election on full disks.
    let term = node.leadership().borrow().term;
    node.step_down().await.expect("hands over");
    eventually("another term", async || {
        let leader = cluster.leader().await;
        cluster.members[leader].node().leadership().borrow().term > term
    })
    .await;
    eventually("the new leader takes deletes only", async || {
        let node = cluster.members[cluster.leader().await].node();
        matches!(
            put(node, "more", "x").await,
            Err(PhysicalError::DiskFull { .. })
        ) && delete(node, "key-1").await.is_ok()
    })
    .await;

    fill(&cluster, false);
    eventually("there is room again", async || {
        let node = cluster.members[cluster.leader().await].node();
        put(node, "more", "x").await.is_ok()
    })
    .await;
}

/// A burst of writes before the first periodic measurement could use up the reserve.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_refuses_growth_from_its_first_write() {
    let mut cluster = Cluster::of(1, in_memory()).await;
    cluster.write("a", "1").await;
    cluster.down(0).await;
    leave_free(disk_of(&cluster, 0), 1 << 20);
    cluster.restart(0).await;
    let outcome = put(cluster.members[cluster.leader().await].node(), "b", "2").await;
    assert!(
        matches!(outcome, Err(PhysicalError::DiskFull { .. })),
        "{outcome:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_whose_disk_alone_is_full_makes_way_for_one_with_room() {
    let cluster = Cluster::of(3, in_memory()).await;
    cluster.write("a", "1").await;
    let first = cluster.leader().await;
    let disk = disk_of(&cluster, first);
    disk.set_full(true);
    eventually("another leads and takes writes", async || {
        let leader = cluster.leader().await;
        leader != first && put(cluster.members[leader].node(), "b", "2").await.is_ok()
    })
    .await;
}

/// A leader with room went on until both followers were full to the last block:
/// then not even a deletion could commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn growth_is_refused_when_no_majority_has_room() {
    let cluster = Cluster::of(3, in_memory()).await;
    cluster.write("a", "1").await;
    let roomy = cluster.leader().await;
    fill(&cluster, true);
    disk_of(&cluster, roomy).set_full(false);
    let node = cluster.members[roomy].node();
    eventually("growth is refused for the two", async || {
        let answer = put(node, "more", "x").await;
        matches!(answer, Err(PhysicalError::VotersFull { names }) if names.len() == 2)
    })
    .await;
    eventually("it deletes", async || delete(node, "a").await.is_ok()).await;
    disk_of(&cluster, (roomy + 1) % 3).set_full(false);
    cluster.write("more", "y").await;
}

/// Leaves two segments to some disks, once they have so many snapshots and the log's
/// reserve, and waits until growth is refused.
async fn crowd(cluster: &Cluster, members: &[usize], snapshots: usize) {
    for member in members {
        let disk = disk_of(cluster, *member);
        eventually("nothing is being written", async || {
            let names = disk.list("/memory/snapshots".as_ref()).expect("lists");
            let whole = names.iter().filter(|name| name.ends_with(".snap"));
            snapshots <= whole.count()
                && disk.exists("/memory/wal/reserve".as_ref()).expect("looks")
        })
        .await;
        leave_free(disk, 2 * SMALL_SEGMENT_BYTES);
    }
    // It deletes nothing, so it is refused as growth is.
    eventually("growth is refused", async || {
        let node = cluster.members[cluster.leader().await].node();
        delete(node, "none").await.is_err()
    })
    .await;
}

const SMALL_SEGMENT_BYTES: u64 = 256 << 10;

pub fn small_segments(snapshot_entries: u64) -> Shape {
    Shape {
        segment_bytes: SMALL_SEGMENT_BYTES,
        snapshot_entries,
        ..in_memory()
    }
}

/// Room came back only with a snapshot, a snapshot only with writes, and writes were
/// refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleting_gives_room_back_to_the_disk() {
    let cluster = Cluster::of(1, small_segments(50)).await;
    let keys = (0..100).map(|number| format!("key-{number}"));
    for key in keys.clone() {
        cluster.write(&key, &"x".repeat(50_000)).await;
    }
    crowd(&cluster, &[0], 2).await;
    let disk = disk_of(&cluster, 0);
    eventually("the trailing entries are gone", async || {
        1_500_000 < disk.free_bytes("/".as_ref()).expect("measures")
    })
    .await;
    crowd(&cluster, &[0], 2).await;
    // At once: no snapshot becomes due by that.
    let all = Transaction {
        operations: keys.map(|key| Operation::Delete { key }).collect(),
        ..Transaction::default()
    };
    cluster.members[0]
        .node()
        .commit(all)
        .await
        .expect("deletes");
    cluster.write("more", "y").await;
}

/// Overwrites got `DiskFull` although a merge was about to make room.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwrites_on_a_tight_disk_wait_for_merges() {
    let shape = Shape {
        has_tables: true,
        ..small_segments(10)
    };
    let (cluster, value) = (Cluster::of(1, shape).await, "x".repeat(50_000));
    for number in 0..100 {
        cluster.write(&format!("key-{number}"), &value).await;
    }
    leave_free(disk_of(&cluster, 0), 7_000_000);
    tokio::time::sleep(Duration::from_secs(1)).await;
    for number in 0..200 {
        let key = format!("key-{}", number % 100);
        let outcome = put(cluster.members[0].node(), &key, &value).await;
        assert!(outcome.is_ok(), "write {number}: {outcome:?}");
    }
}

/// A request keeps its view while it waits. The merge that it waited for needed the space of that
/// view's tables, so the request got `DiskFull`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_does_not_wait_for_the_space_of_its_own_view() {
    let shape = Shape {
        // As on a server, a segment is longer than the 1 MiB that a checkpoint must leave free.
        // Otherwise the log cannot be compacted once a new segment has taken half of the margin.
        segment_bytes: 2 << 20,
        ..small_segments(10)
    };
    let (cluster, value) = (Cluster::of(1, shape).await, "x".repeat(40_000));
    let node = cluster.members[0].node();
    for number in 0..300 {
        cluster.write(&format!("key-{number}"), &value).await;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    leave_free(disk_of(&cluster, 0), 22_000_000);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut view = Some(node.local());
    for number in 0..600 {
        let (key, begun) = (format!("key-{}", number % 300), std::time::Instant::now());
        let outcome = put(node, &key, &value).await;
        assert!(outcome.is_ok(), "write {number}: {outcome:?}");
        view.take_if(|_| Duration::from_secs(1) <= begun.elapsed());
    }
}

/// The log pads each write, so small ones took far more space than they were charged for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_small_writes_leaves_some_of_the_margin() {
    let cluster = Cluster::of(1, small_segments(50)).await;
    let (node, disk) = (cluster.members[0].node(), disk_of(&cluster, 0));
    await_reserves(disk).await;
    leave_free(disk, 3 * SMALL_SEGMENT_BYTES);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let mut written = 0;
    while written < 300 && put(node, "key", "x").await.is_ok() {
        written += 1;
        let free = disk.free_bytes("/".as_ref()).expect("measures");
        assert!(0 < free, "write {written} filled the disk");
    }
    assert!(0 < written, "the disk was short from the start");
}

fn expecting(key: &str, value: &str) -> Precondition {
    Precondition {
        key: key.into(),
        expected: Some(value.into()),
    }
}

/// Replaces `bytes` bytes under `key` with one byte less.
fn shortening(key: &str, bytes: usize) -> Transaction {
    Transaction {
        preconditions: vec![expecting(key, &"x".repeat(bytes))],
        operations: vec![Operation::Put {
            key: key.into(),
            value: vec![b'x'; bytes - 1],
        }],
    }
}

/// Each delete logged the value that it expected, so the log needed as much space again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditional_deletes_fit_the_reserve_of_a_full_disk() {
    let cluster = Cluster::of(1, small_segments(8192)).await;
    let (node, value) = (cluster.members[0].node(), "x".repeat(50_000));
    let keys: Vec<String> = (0..60).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        cluster.write(key, &value).await;
    }
    crowd(&cluster, &[0], 0).await;
    let deleting = |keys: &[String]| Transaction {
        preconditions: keys.iter().map(|key| expecting(key, &value)).collect(),
        operations: Vec::from_iter(
            keys.iter()
                .map(|key| Operation::Delete { key: key.clone() }),
        ),
    };
    let outcome = node.commit(deleting(&keys[..20])).await;
    assert_eq!(outcome.expect("deletes"), Outcome::Applied);
    let outcome = node.commit(deleting(&keys[19..40])).await;
    let key = keys[19].clone();
    assert_eq!(
        outcome.expect("conflicts"),
        Outcome::PreconditionFailed { key }
    );
    assert!(confirmed(node, &keys[20]).await.is_some());
    for keys in keys[20..].chunks(20) {
        let outcome = node.commit(deleting(keys)).await;
        assert_eq!(outcome.expect("deletes"), Outcome::Applied);
    }
    cluster.write("more", "y").await;
}

/// The log held only deleted data, but not even an empty snapshot fitted to replace it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_follows_clean_up_on_a_disk_without_a_free_byte() {
    let cluster = Cluster::of(1, small_segments(8192)).await;
    let (node, disk) = (cluster.members[0].node(), disk_of(&cluster, 0));
    let keys = (0..60).map(|number| format!("key-{number}"));
    for key in keys.clone() {
        cluster.write(&key, &"x".repeat(50_000)).await;
    }
    let reserve = "/memory/compaction.reserve".as_ref();
    eventually("it has a reserve", async || {
        disk.exists(reserve).expect("looks")
    })
    .await;
    crowd(&cluster, &[0], 0).await;
    leave_free(disk, 0);
    let all = Transaction {
        operations: keys.map(|key| Operation::Delete { key }).collect(),
        ..Transaction::default()
    };
    node.commit(all).await.expect("deletes");
    cluster.write("more", "y").await;
}

/// A node without snapshots, whose log holds 1.2 MB under six keys of 100 KB, and which has
/// both reserves. Also returns the transaction that deletes the keys.
async fn node_with_reserves() -> (Cluster, Transaction) {
    let cluster = Cluster::of(1, small_segments(8192)).await;
    let keys = (0..6).map(|number| format!("key-{number}"));
    for key in keys.clone().chain(keys.clone()) {
        cluster.write(&key, &"x".repeat(100_000)).await;
    }
    await_reserves(disk_of(&cluster, 0)).await;
    let all = Transaction {
        operations: keys.map(|key| Operation::Delete { key }).collect(),
        ..Transaction::default()
    };
    (cluster, all)
}

async fn await_reserves(disk: &MemoryDisk) {
    eventually("it has both reserves", async || {
        let exists = |path: &str| disk.exists(path.as_ref()).expect("looks");
        exists("/memory/compaction.reserve") && exists("/memory/wal/reserve")
    })
    .await;
}

pub fn leave_free(disk: &MemoryDisk, bytes: u64) {
    disk.set_capacity(u64::MAX);
    disk.set_capacity(u64::MAX - disk.free_bytes("/".as_ref()).expect("measures") + bytes);
}

/// A large snapshot that barely fitted released the reserve. Once the disk had filled up, no
/// space was left for a snapshot of the emptied state, and the node refused writes for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_snapshot_leaves_the_reserve_for_an_emptied_state() {
    let (cluster, all) = node_with_reserves().await;
    let (node, disk) = (cluster.members[0].node(), disk_of(&cluster, 0));
    // Two snapshots and half a segment.
    leave_free(disk, 1_460_000);
    eventually("it has a snapshot", async || {
        let names = disk.list("/memory/snapshots".as_ref()).expect("lists");
        names.iter().any(|name| name.ends_with(".snap"))
    })
    .await;
    leave_free(disk, 0);
    eventually("growth is refused", async || {
        delete(node, "none").await.is_err()
    })
    .await;
    node.commit(all).await.expect("deletes");
    cluster.write("more", "y").await;
}

/// Purging needs two snapshots and an entry between them. The reserve had space for either
/// the snapshots or the entry's segment, so a log that held only deleted data stayed full.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_log_of_an_emptied_state_is_compacted() {
    let (mut cluster, all) = node_with_reserves().await;
    cluster.down(0).await;
    // `MemoryDisk` only reports its capacity, and the background thread does not ask for it.
    cluster.members[0].options.wal.prepare_in_background = false;
    cluster.restart(0).await;
    cluster.leader().await;
    let (node, disk) = (cluster.members[0].node(), disk_of(&cluster, 0));
    let reserve_bytes = || {
        let file = disk.open("/memory/compaction.reserve".as_ref());
        file.and_then(|file| file.length()).ok()
    };
    node.commit(all).await.expect("deletes");
    let whole = reserve_bytes();
    leave_free(disk, 0);
    // Conflicts are logged without waiting for compaction. These outlast the log's own reserve.
    for _ in 0..4 {
        let conflict = Transaction {
            preconditions: vec![expecting("key-0", &"x".repeat(100_000))],
            operations: Vec::new(),
        };
        node.commit(conflict).await.expect("is logged");
    }
    cluster.write("more", "y").await;
    eventually("the reserve is refilled", async || whole <= reserve_bytes()).await;
}

/// The leader checks large preconditions itself, and must count writes that are in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_several_racing_clean_ups_wins() {
    let cluster = Cluster::of(3, in_memory()).await;
    cluster.write("a", &"x".repeat(10_000)).await;
    for bytes in (9_970..=10_000).rev() {
        let node = cluster.members[cluster.leader().await].node();
        let racing = (0..4).map(|_| node.commit(shortening("a", bytes)));
        let outcomes = futures_util::future::join_all(racing).await;
        let won = outcomes
            .iter()
            .filter(|it| matches!(it, Ok(Outcome::Applied)));
        let has_failed = outcomes.iter().any(Result::is_err);
        assert!(
            matches!((won.count(), has_failed), (1, _) | (0, true)),
            "{outcomes:?}"
        );
    }
}

/// The disk held two large snapshots, and had no space for a third, smaller one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_snapshot_makes_way_for_the_next() {
    let shape = Shape {
        has_tables: false,
        ..small_segments(8192)
    };
    let mut cluster = Cluster::of(1, shape).await;
    let keys = (0..100).map(|number| format!("key-{number}"));
    for key in keys.clone() {
        cluster.write(&key, &"x".repeat(50_000)).await;
    }
    cluster.down(0).await;
    cluster.members[0].options.snapshot.entries = 2;
    cluster.members[0].options.trailing_entries = 0;
    cluster.restart(0).await;
    eventually("two snapshots have replaced the log", async || {
        cluster.write("a", "1").await;
        let names = disk_of(&cluster, 0).list("/memory/wal".as_ref());
        let names = names.expect("lists");
        names.iter().filter(|name| name.ends_with(".wal")).count() == 1
    })
    .await;
    cluster.down(0).await;
    // A pruned file that was kept for reuse would provide the space.
    let _ = disk_of(&cluster, 0).remove("/memory/snapshots/used.tmp".as_ref());
    cluster.members[0].options.snapshot.entries = 8192;
    cluster.restart(0).await;
    crowd(&cluster, &[0], 2).await;
    let some = Transaction {
        operations: keys.take(50).map(|key| Operation::Delete { key }).collect(),
        ..Transaction::default()
    };
    let node = cluster.members[0].node();
    node.commit(some).await.expect("deletes");
    cluster.write("more", "y").await;
    cluster.down(0).await;
    cluster.restart(0).await;
    cluster.leader().await;
    let node = cluster.members[0].node();
    assert_eq!(confirmed(node, "key-49").await, None);
    assert!(confirmed(node, "key-50").await.is_some());
}

/// Deleting an entity rewrites its whole bucket. Such writes outran compaction and took the
/// space that the next snapshot needed, after which nothing could be written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_up_that_logs_more_than_the_free_space_waits_for_compaction() {
    let cluster = Cluster::of(1, small_segments(8192)).await;
    let (node, disk) = (cluster.members[0].node(), disk_of(&cluster, 0));
    let count = 20;
    for number in 0..count {
        let key = format!("key-{number}");
        cluster.write(&key, &"x".repeat(100_000)).await;
    }
    await_reserves(disk).await;
    // Space for two snapshots and a few segments, as on a disk that writes have filled.
    leave_free(disk, 4_500_000);
    eventually("growth is refused", async || {
        delete(node, "none").await.is_err()
    })
    .await;
    for step in 0..70 {
        let outcome = node.commit(shortening("key-0", 100_000 - step)).await;
        assert_eq!(outcome.expect("shrinks"), Outcome::Applied);
    }
    for number in 0..count {
        let key = format!("key-{number}");
        delete(node, &key).await.expect("deletes");
    }
    cluster.write("more", "y").await;
}

/// Nothing can be deleted here, and the second snapshot needs a new position, which
/// only the leader can give.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_that_filled_the_disk_goes_by_itself() {
    for count in [1, 3] {
        let cluster = Cluster::of(count, small_segments(8192)).await;
        for _ in 0..40 {
            cluster.write("a", &"x".repeat(50_000)).await;
        }
        let leader = cluster.leader().await;
        let crowded: Vec<usize> = (0..count)
            .filter(|it| count == 1 || *it != leader)
            .collect();
        crowd(&cluster, &crowded, 0).await;
        cluster.write("more", "y").await;
    }
}

/// Thousands of trailing entries of half a megabyte were gigabytes, on the disk and in
/// memory at each start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trailing_entries_are_bounded_in_bytes() {
    let mut cluster = Cluster::of(1, small_segments(4)).await;
    cluster.down(0).await;
    cluster.members[0].options.trailing_bytes = 1 << 20;
    cluster.restart(0).await;
    for _ in 0..60 {
        cluster.write("a", &"x".repeat(50_000)).await;
    }
    eventually("four segments are left", async || {
        // Snapshots may have lagged behind.
        cluster.write("b", "1").await;
        let names = disk_of(&cluster, 0)
            .list("/memory/wal".as_ref())
            .expect("lists");
        names.iter().filter(|name| name.ends_with(".wal")).count() == 4
    })
    .await;
    cluster.down(0).await;
    cluster.restart(0).await;
    cluster.leader().await;
    assert!(confirmed(cluster.members[0].node(), "a").await.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_quota_refuses_growth_by_name() {
    let mut cluster = Cluster::of(1, in_memory()).await;
    cluster.write("a", &"x".repeat(1000)).await;
    cluster.down(0).await;
    cluster.members[0].options.memory_bytes_max = Some(1500);
    cluster.restart(0).await;
    cluster.leader().await;
    let node = Arc::clone(cluster.members[0].node());
    cluster.write("b", &"x".repeat(400)).await;
    let refused = put(&node, "c", &"x".repeat(200)).await;
    assert!(
        matches!(
            refused,
            Err(PhysicalError::MemoryFull {
                bytes: 1603,
                max: 1500
            })
        ),
        "{refused:?}"
    );
    delete(&node, "a").await.expect("deletes");
    cluster.write("c", &"x".repeat(200)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_larger_than_the_memory_quota_changes_nothing() {
    let mut cluster = Cluster::of(1, in_memory()).await;
    cluster.write("old", "1").await;
    cluster.down(0).await;
    cluster.members[0].options.memory_bytes_max = Some(1 << 20);
    cluster.restart(0).await;
    cluster.leader().await;
    let node = Arc::clone(cluster.members[0].node());
    let entries = |count| (0..count).map(|number| Ok((format!("new/{number}"), vec![7; 10_000])));
    let refused = node.restore(Box::new(entries(300))).await;
    let max = 1 << 20;
    assert!(
        matches!(refused, Err(PhysicalError::MemoryFull { max: found, .. }) if found == max),
        "{refused:?}"
    );
    cluster.write("after", "1").await;
    assert_eq!(confirmed(&node, "old").await.as_deref(), Some("1"));
    node.restore(Box::new(entries(100))).await.expect("fits");
    assert_eq!(confirmed(&node, "old").await, None);
}

/// Half a restore counts against the quota until its leader is lost or somebody
/// begins another one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn half_a_restore_takes_no_room_once_its_leader_is_lost() {
    let mut cluster = Cluster::of(3, in_memory()).await;
    for index in 0..3 {
        cluster.down(index).await;
        cluster.members[index].options.memory_bytes_max = Some(600_000);
    }
    for index in 0..3 {
        cluster.restart(index).await;
    }
    cluster.write("old", "1").await;
    let lost = cluster.leader().await;
    let node = Arc::clone(cluster.members[lost].node());
    // A chunk of half a megabyte, and the next entry when the leader is gone.
    let (gone, until_gone) = std::sync::mpsc::channel::<()>();
    let entries = (0..60).map(|number| Ok((format!("new/{number}"), vec![7; 10_000])));
    let rest = std::iter::from_fn(move || until_gone.recv().err().and(None));
    let restored = tokio::spawn({
        let node = Arc::clone(&node);
        async move { node.restore(Box::new(entries.chain(rest))).await }
    });
    let large = "x".repeat(100_000);
    eventually("what is gathered leaves too little room", async || {
        let answer = put(&node, "more", &large).await;
        if answer.is_ok() {
            delete(&node, "more").await.expect("deletes");
        }
        matches!(answer, Err(PhysicalError::MemoryFull { .. }))
    })
    .await;
    cluster.down(lost).await;
    drop(gone);
    restored.await.unwrap().unwrap_err();

    cluster.write("after", "1").await;
    let leader = cluster.members[cluster.leader().await].node();
    assert_eq!(confirmed(leader, "old").await.as_deref(), Some("1"));
    let small = [Ok(("new".to_owned(), vec![7]))];
    leader.restore(Box::new(small.into_iter())).await.unwrap();
    assert_eq!(confirmed(leader, "old").await, None);
}

/// A node alone, whose log is read again all the time, after a round without a
/// finding.
async fn scrubbed_alone() -> (Cluster, Arc<RaftNode>) {
    let shape = Shape {
        segment_bytes: 64 << 10,
        snapshot_entries: 30,
        ..in_memory()
    };
    let mut cluster = Cluster::of(1, shape).await;
    for number in 0..40 {
        cluster
            .write(&format!("key-{number}"), &"x".repeat(4000))
            .await;
    }
    cluster.down(0).await;
    cluster.members[0].options.scrub = ScrubOptions {
        bytes_per_second: 64 << 20,
        pause: Duration::ZERO,
    };
    cluster.restart(0).await;
    let node = Arc::clone(cluster.members[0].node());
    eventually("a round without a finding", async || {
        let status = node.scrub_status();
        assert!(status.findings.is_empty(), "{status:?}");
        status.rounds > 1 && status.bytes > 64 << 10
    })
    .await;
    (cluster, node)
}

/// Nothing would tell where this log ends: a node that stopped now would refuse
/// to start.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decay_of_a_log_that_would_be_refused_stops_no_node() {
    let (cluster, node) = scrubbed_alone().await;
    let disk = disk_of(&cluster, 0);
    let folder = std::path::Path::new("/memory/wal");
    let names = disk.list(folder).expect("lists");
    let tail = names.iter().rfind(|name| name.ends_with(".wal"));
    let tail = folder.join(tail.expect("there is a log"));
    disk.overwrite(&tail, (64 << 10) - 2 * 4096, &[0xee; 8])
        .expect("there is such a file");
    let segment = folder.join("0000000000000001.wal");
    disk.overwrite(&segment, 2 * 4096 + 300, &[0xee; 8])
        .expect("there is such a file");
    eventually("it is found", async || {
        !node.scrub_status().findings.is_empty()
    })
    .await;
    let rounds = node.scrub_status().rounds;
    eventually("it is met again and again", async || {
        node.scrub_status().rounds > rounds + 5
    })
    .await;
    assert!(node.confirmed().await.is_ok());
    assert_eq!(node.scrub_status().repaired, 0);
    cluster.write("after", "1").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decay_of_a_closed_segment_is_repaired_while_running() {
    let (cluster, node) = scrubbed_alone().await;
    let disk = disk_of(&cluster, 0);
    let segment = std::path::Path::new("/memory/wal/0000000000000001.wal");
    disk.overwrite(segment, 2 * 4096 + 300, &[0xee; 8])
        .expect("there is such a file");
    eventually("it is found", async || {
        let findings = node.scrub_status().findings;
        matches!(&findings[..], [Finding::Log(damage)] if damage.segment == 1)
    })
    .await;
    // Nobody else is there: its own state is enough.
    eventually("it is repaired", async || {
        node.scrub_status().repaired == 1 && node.confirmed().await.is_ok()
    })
    .await;
    assert!(!disk.exists(segment).expect("looks"));
    cluster.write("after", "1").await;
    for number in 0..40 {
        let found = confirmed(&node, &format!("key-{number}")).await;
        assert_eq!(found, Some("x".repeat(4000)));
    }
    let rounds = node.scrub_status().rounds;
    eventually("nothing more is found", async || {
        let status = node.scrub_status();
        assert_eq!(status.findings.len(), 1, "{status:?}");
        status.rounds > rounds + 1
    })
    .await;
}
