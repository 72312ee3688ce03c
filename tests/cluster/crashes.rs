use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast::physical::{Backend, PhysicalError};

use crate::cluster::{Cluster, Home, Shape, confirmed, eventually, put};

const IN_MEMORY: Shape = Shape {
    snapshot_entries: 50,
    trailing_entries: 10,
    segment_bytes: 64 << 10,
    in_memory: true,
    has_tables: true,
};

/// Power fails on all three at once, in the middle of writing; unsynced blocks
/// and names are lost or torn at random. Every acknowledged write is there
/// afterwards.
///
/// Each disk loses power before it is imaged. A node that kept running would
/// acknowledge entries that its image lacks, which is a rollback and not a power
/// cut: see `images.rs`.
#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_power_cut_of_all() {
    for seed in 0..4 {
        let mut cluster = Cluster::of(3, IN_MEMORY).await;
        let leader = Arc::clone(cluster.members[cluster.leader().await].node());
        let acknowledged = Arc::new(AtomicUsize::new(0));
        let writer = tokio::spawn({
            let acknowledged = Arc::clone(&acknowledged);
            async move {
                let mut number = 0;
                while put(&leader, &format!("k/{number}"), "x").await.is_ok() {
                    number += 1;
                    acknowledged.store(number, Ordering::SeqCst);
                }
            }
        });
        eventually("enough is written", async || {
            acknowledged.load(Ordering::SeqCst) > 120
        })
        .await;
        let disks = [0, 1, 2].map(|index| match &cluster.members[index].home {
            Home::Memory(disk) => disk.clone(),
            Home::Folder(_) => panic!("in memory"),
        });
        for disk in &disks {
            // Repeated if the node made the chosen call before the fault was set.
            while !disk.is_off() {
                let call = disk.calls();
                disk.power_off_at(call);
                if disk.calls() == call {
                    break;
                }
            }
        }
        for (index, disk) in disks.iter().enumerate() {
            cluster.down(index).await;
            let member = &mut cluster.members[index];
            member.home = Home::Memory(disk.crash_seeded(seed));
            member.options.on_failure = Arc::new(|reason| panic!("the disk failed: {reason}"));
        }
        writer.await.unwrap();
        let promised = acknowledged.load(Ordering::SeqCst);
        for index in 0..3 {
            cluster.restart(index).await;
        }
        cluster.write("after", "1").await;
        for member in &cluster.members {
            for number in 0..promised {
                let found = confirmed(member.node(), &format!("k/{number}")).await;
                assert_eq!(found.as_deref(), Some("x"), "k/{number}, seed {seed}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn first_failed_write_stops_the_node_for_good() {
    let mut cluster = Cluster {
        members: Vec::new(),
        keyring: holdfast::peer::generate_keyring().unwrap().to_vec().into(),
    };
    let index = cluster.add_member("n1", IN_MEMORY);
    cluster.down(index).await;
    let reported = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&reported);
    cluster.members[index].options.on_failure = Arc::new(move |_| {
        count.fetch_add(1, Ordering::SeqCst);
    });
    // The call that fails must be the log's own.
    cluster.members[index].options.wal.prepare_in_background = false;
    cluster.open(index);
    let node = Arc::clone(cluster.members[index].node());
    node.bootstrap(crate::cluster::CLUSTER).await.unwrap();
    put(&node, "a", "1").await.unwrap();
    let Home::Memory(disk) = &cluster.members[index].home else {
        panic!("in memory");
    };
    disk.fail_at(disk.calls() + 1);
    let error = loop {
        if let Err(error) = put(&node, "b", "2").await {
            break error;
        }
    };
    assert!(
        matches!(
            error,
            PhysicalError::Failed { .. } | PhysicalError::OutcomeUnknown { .. }
        ),
        "{error:?}"
    );
    eventually("the failure is latched", async || {
        matches!(
            put(&node, "c", "3").await,
            Err(PhysicalError::Failed { .. })
        )
    })
    .await;
    assert_eq!(reported.load(Ordering::SeqCst), 1);
    eventually("it leads no longer", async || {
        !node.leadership().borrow().is_leader
    })
    .await;
    node.stop().await;
}
