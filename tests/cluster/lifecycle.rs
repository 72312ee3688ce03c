use std::path::Path;
use std::sync::Arc;

use holdfast::disk::MemoryDisk;
use holdfast::node::RaftNode;
use holdfast::physical::{Backend, Physical, PhysicalError};
use holdfast::wal::format::MARK;
use holdfast::wal::{Seen, survey};

use crate::cluster::{CLUSTER, Cluster, Home, Shape, confirmed, eventually, put, value};

#[tokio::test(flavor = "multi_thread")]
async fn bootstrapped_node_leads_alone_and_survives_seal_and_restart() {
    let mut cluster = Cluster {
        members: Vec::new(),
        keyring: holdfast::peer::generate_keyring().unwrap().to_vec().into(),
    };
    let index = cluster.add_member("n1", Shape::default());
    let node = Arc::clone(cluster.members[index].node());
    assert!(!node.is_member());
    assert!(matches!(
        put(&node, "a", "b").await,
        Err(PhysicalError::NotRunning)
    ));
    node.bootstrap(CLUSTER).await.unwrap();
    assert!(node.leadership().borrow().is_leader);
    put(&node, "core/keyring", "first").await.unwrap();
    assert_eq!(node.cluster_id(), Some(CLUSTER));
    let error = node.bootstrap(CLUSTER).await.unwrap_err();
    assert!(matches!(error, PhysicalError::Refused { .. }), "{error:?}");

    node.stop().await;
    assert!(!node.leadership().borrow().is_leader);
    assert_eq!(
        value(node.local().as_ref(), "core/keyring")
            .await
            .as_deref(),
        Some("first")
    );
    assert!(matches!(
        node.confirmed().await.err(),
        Some(PhysicalError::NotRunning)
    ));

    for round in 0..3 {
        node.start(cluster.keyring.clone()).await.unwrap();
        cluster.leader().await;
        put(&node, "round", &round.to_string()).await.unwrap();
        node.stop().await;
    }
    drop(node);
    cluster.down(index).await;

    cluster.open(index);
    let node = Arc::clone(cluster.members[index].node());
    assert!(node.is_member());
    assert_eq!(
        value(node.local().as_ref(), "core/keyring")
            .await
            .as_deref(),
        Some("first")
    );
    node.start(cluster.keyring.clone()).await.unwrap();
    assert_eq!(confirmed(&node, "round").await.as_deref(), Some("2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn sealed_follower_reads_what_it_holds() {
    let mut cluster = Cluster::of(3, Shape::default()).await;
    cluster.write("core/seal-config", "shares").await;
    let follower = cluster.followers().await[0];
    confirmed(cluster.members[follower].node(), "core/seal-config").await;
    // The next entry brings the commit index that covers it to the disk.
    cluster.write("later", "x").await;
    confirmed(cluster.members[follower].node(), "later").await;
    cluster.down(follower).await;
    cluster.open(follower);
    let node = cluster.members[follower].node();
    let sealed = value(node.local().as_ref(), "core/seal-config").await;
    assert_eq!(sealed.as_deref(), Some("shares"));
    assert_eq!(node.servers().1.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_leader_is_replaced_and_catches_up() {
    let mut cluster = Cluster::of(3, Shape::default()).await;
    cluster.write("a", "1").await;
    let leader = cluster.leader().await;
    cluster.down(leader).await;
    cluster.write("a", "2").await;
    cluster.restart(leader).await;
    assert_eq!(
        confirmed(cluster.members[leader].node(), "a")
            .await
            .as_deref(),
        Some("2")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn directory_is_locked_and_belongs_to_its_name() {
    let mut cluster = Cluster::of(1, Shape::default()).await;
    let Home::Folder(folder) = cluster.members[0].home.clone() else {
        panic!("a folder");
    };
    let mut options = cluster.members[0].options.clone();
    options.path = Some(folder.path().join("data"));
    let error = RaftNode::open(options.clone()).err().expect("locked");
    assert!(format!("{error:?}").contains("held by"), "{error:?}");
    cluster.down(0).await;
    options.node_id = "other".into();
    let error = RaftNode::open(options).err().expect("another name");
    assert!(error.to_string().contains("\"n1\""), "{error}");
}

/// Whether the last batch of a node's log is a promise that covers all before it.
fn is_marked(disk: &MemoryDisk) -> bool {
    let mut is_marked = false;
    let see = &mut |seen: &Seen<'_>| {
        if let Seen::Batch { header, .. } = seen {
            is_marked = header.has(MARK);
        }
    };
    survey(disk, Path::new("/memory/wal"), None, see).is_ok() && is_marked
}

/// Only the last batch can be lost unnoticed, until a later promise covers it: so
/// one follows when nothing else does, and at the end.
#[tokio::test(flavor = "multi_thread")]
async fn last_write_is_promised_when_the_log_rests_and_when_it_ends() {
    let shape = Shape {
        in_memory: true,
        ..Shape::default()
    };
    let mut cluster = Cluster::of(1, shape).await;
    let Home::Memory(disk) = cluster.members[0].home.clone() else {
        panic!("it is in memory");
    };
    for round in 0..5 {
        cluster.write("a", &round.to_string()).await;
        eventually("a resting log is marked", async || is_marked(&disk)).await;
        cluster.write("b", &round.to_string()).await;
        cluster.down(0).await;
        assert!(is_marked(&disk));
        cluster.restart(0).await;
    }
}
