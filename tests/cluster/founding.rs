use std::sync::Arc;
use std::time::Duration;

use holdfast::disk::{Fate, MemoryDisk};
use holdfast::node::RaftNode;
use holdfast::physical::{Backend, Physical, PhysicalError, RestoreEntries};
use tokio::time::{sleep, timeout};

use crate::cluster::{CLUSTER, Cluster, Home, Shape, confirmed, put, value};

const SHAPE: Shape = Shape {
    snapshot_entries: 8192,
    trailing_entries: 8192,
    segment_bytes: 64 << 10,
    in_memory: true,
    has_tables: true,
};

fn entries() -> RestoreEntries {
    let filler = "x".repeat(4000);
    Box::new((0..20).map(move |number| Ok((format!("k/{number:02}"), filler.clone().into()))))
}

fn node_on(home: Home) -> (Cluster, Arc<RaftNode>) {
    let mut cluster = Cluster {
        members: Vec::new(),
        keyring: holdfast::peer::generate_keyring().unwrap().to_vec().into(),
    };
    let index = cluster.add_sealed("n1", SHAPE, home);
    let options = &mut cluster.members[index].options;
    // The power fails on purpose.
    options.on_failure = Arc::new(|_| {});
    // Every call of the disk is in its place.
    options.wal.prepare_in_background = false;
    cluster.open(index);
    let node = Arc::clone(cluster.members[index].node());
    (cluster, node)
}

async fn assert_founded(cluster: &Cluster, node: &RaftNode) {
    node.start(cluster.keyring.clone()).await.unwrap();
    cluster.leader().await;
    assert_eq!(
        confirmed(node, "k/19").await.map(|value| value.len()),
        Some(4000)
    );
    put(node, "after", "1").await.unwrap();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn founder_holds_the_state_and_runs_only_when_it_is_started() {
    let disk = MemoryDisk::new();
    let (cluster, node) = node_on(Home::Memory(disk.clone()));
    node.found(CLUSTER, entries()).await.unwrap();
    assert!(node.is_member() && !node.leadership().borrow().is_leader);
    assert_eq!(node.cluster_id(), Some(CLUSTER));
    assert!(node.found(*b"another-cluster!", entries()).await.is_err());
    assert_founded(&cluster, &node).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_that_end_in_an_error_leave_a_node_without_a_cluster() {
    let disk = MemoryDisk::new();
    let (cluster, node) = node_on(Home::Memory(disk.clone()));
    let broken = entries().take(10).chain([Err(PhysicalError::Refused {
        reason: "the file ends here".into(),
    })]);
    let refused = node.found(CLUSTER, Box::new(broken)).await.unwrap_err();
    assert!(refused.to_string().contains("the file ends here"));
    assert!(!node.is_member() && node.cluster_id().is_none());
    assert!(value(node.local().as_ref(), "k/00").await.is_none());
    node.found(CLUSTER, entries()).await.unwrap();
    assert_founded(&cluster, &node).await;
}

/// The power fails at every call of the disk. Afterwards the node is in no
/// cluster, or in one that has all entries; and what was answered holds.
#[tokio::test(flavor = "multi_thread")]
async fn founding_is_done_or_was_never_begun_whatever_crash_comes_between() {
    let (mut without, mut with) = (0, 0);
    for call in 0.. {
        let disk = MemoryDisk::new();
        let (_, node) = node_on(Home::Memory(disk.clone()));
        disk.power_off_at(disk.calls() + call);
        let founder = Arc::clone(&node);
        let mut founding = tokio::spawn(async move { founder.found(CLUSTER, entries()).await });
        while !disk.is_off() && !founding.is_finished() {
            sleep(Duration::from_millis(1)).await;
        }
        // Without power nobody waits for the rest.
        let answer = timeout(Duration::from_millis(50), &mut founding).await;
        let is_promised = matches!(answer, Ok(Ok(Ok(()))));
        let is_over = !disk.is_off();
        founding.abort();
        node.stop().await;

        let fate = if call % 2 == 0 {
            Fate::Lost
        } else {
            Fate::Kept
        };
        let (cluster, node) = node_on(Home::Memory(disk.crash(|_| fate)));
        let last = value(node.local().as_ref(), "k/19").await;
        assert_eq!(last.is_some(), node.is_member(), "call {call}");
        assert_eq!(node.cluster_id().is_some(), node.is_member(), "call {call}");
        if node.is_member() {
            with += 1;
        } else {
            without += 1;
            assert!(!is_promised, "call {call}");
        }
        if is_over || call % 16 == 0 {
            if !node.is_member() {
                node.found(CLUSTER, entries()).await.unwrap();
            }
            assert_founded(&cluster, &node).await;
        }
        if is_over {
            break;
        }
    }
    assert!(10 < without && 0 < with, "{without} without, {with} with");
}
