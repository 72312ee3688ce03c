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

/// Notes which states it saves. A save waits while the test holds [`HOLD`].
#[derive(Default)]
struct Slow(u64);

static SAVED: std::sync::Mutex<Vec<u64>> = std::sync::Mutex::new(Vec::new());
static HOLD: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

impl StateMachine for Slow {
    type View = u64;
    type Output = ();

    fn apply(&mut self, _: Command<'_>) -> io::Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn view(&self) -> u64 {
        self.0
    }

    fn save(view: &u64, _: &mut SnapshotWriter<'_>) -> io::Result<()> {
        SAVED.lock().unwrap().push(*view);
        drop(HOLD.blocking_lock());
        Ok(())
    }

    fn load(&mut self, _: &mut SnapshotReader<'_>) -> io::Result<()> {
        unreachable!("the node never restarts")
    }
}

#[tokio::test]
async fn request_shares_the_snapshot_that_is_being_written() {
    let site = Site::new(33);
    let mut options = site.options("a");
    options.snapshot_entries = 1000;
    let node = Node::open(options, Slow::default).await.unwrap();
    node.bootstrap().await.unwrap();
    // With two files, the node requests none of its own.
    for _ in 0..2 {
        node.propose([]).await.unwrap();
        node.snapshot().await.unwrap();
    }

    let hold = HOLD.lock().await;
    node.propose([]).await.unwrap();
    let saves = || SAVED.lock().unwrap().iter().filter(|it| **it == 3).count();
    let second = async {
        eventually(async || (saves() == 1).then_some(())).await;
        node.snapshot().await
    };
    let release = async {
        eventually(async || (saves() == 1).then_some(())).await;
        sleep(Duration::from_millis(200)).await;
        drop(hold);
    };
    let (first, second, ()) = tokio::join!(node.snapshot(), second, release);
    assert_eq!(first.unwrap(), second.unwrap());

    // A second save of that state would begin before this command is applied.
    sleep(Duration::from_millis(200)).await;
    node.propose([]).await.unwrap();
    node.snapshot().await.unwrap();
    assert_eq!(saves(), 1);
}
