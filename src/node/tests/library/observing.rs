//! The status subscription, and snapshots on request.

use super::*;

async fn until(
    status: &mut tokio::sync::watch::Receiver<Status>,
    is: impl Fn(&Status) -> bool,
) -> Status {
    let found = timeout(Duration::from_secs(60), status.wait_for(is)).await;
    found.unwrap().unwrap().clone()
}

#[tokio::test]
async fn status_follows_role_indexes_members_and_lag() {
    let site = Site::new(30);
    let nodes = [
        site.open("a").await,
        site.open("b").await,
        site.open("c").await,
    ];
    let [mut a, mut b, _] = nodes.each_ref().map(Node::status);
    assert_eq!(a.borrow().role, Role::Stopped);
    form(&nodes).await;
    let first = until(&mut a, |it| {
        it.role == Role::Leader && it.members.len() == 3
    })
    .await;
    nodes[2].stop().await;
    for _ in 0..3 {
        nodes[1].submit([]).await.unwrap();
    }
    let status = until(&mut a, |it| 3 <= it.lag["c"] && it.lag["b"] == 0).await;
    assert!(first.applied_index + 3 <= status.commit_index);
    let status = until(&mut b, |it| status.commit_index <= it.applied_index).await;
    assert_eq!(
        (status.role, status.leader.as_deref()),
        (Role::Follower, Some("a"))
    );
    assert_eq!(Vec::from_iter(status.lag), [("b".to_owned(), 0)]);

    nodes[0].transfer_leadership(Some("b")).await.unwrap();
    assert!(first.term < until(&mut b, |it| it.role == Role::Leader).await.term);
    nodes[0].stop().await;
    let [_stopped, dropped, _] = nodes;
    drop(dropped);
    for mut status in [a, b] {
        let closed = timeout(Duration::from_secs(60), status.wait_for(|_| false)).await;
        assert!(closed.unwrap().is_err());
        assert_eq!(status.borrow().role, Role::Stopped);
    }
}

// A task that works while its node leads would end at once.
#[tokio::test]
async fn bootstrap_shows_no_leader_that_stops() {
    let site = Site::new(32);
    let node = site.open("a").await;
    let mut status = node.status();
    let (done, first) = tokio::join!(
        node.bootstrap(),
        until(&mut status, |it| it.role == Role::Leader)
    );
    assert_eq!((done, first.term), (Ok(()), node.status().borrow().term));
}

#[tokio::test]
async fn snapshot_on_request_covers_what_is_applied() {
    let site = Site::new(31);
    let mut options = site.options("a");
    options.snapshot_entries = 1000;
    let node = open(&options).await.unwrap();
    assert_eq!(node.snapshot().await, Err(Error::NotRunning));
    node.bootstrap().await.unwrap();
    node.propose(vec![7; 1 << 20]).await.unwrap();
    let status = node.status().borrow().clone();
    assert_eq!(status.snapshot_index, 0);
    for _repeated in 0..2 {
        assert_eq!(node.snapshot().await, Ok(status.applied_index));
    }
    assert_eq!(node.status().borrow().snapshot_index, status.applied_index);

    node.propose([]).await.unwrap();
    let folder = options.directory.join("snapshots");
    std::fs::rename(&folder, options.directory.join("moved")).unwrap();
    assert_error(node.snapshot().await, "failed to write the snapshot");
    std::fs::rename(options.directory.join("moved"), &folder).unwrap();
    assert_eq!(node.snapshot().await, Ok(status.applied_index + 1));
}
