//! The public API, with real files, sockets and TLS.

mod faults;
mod observing;
mod persistent;
mod sessions;
mod site;
mod tls;

use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use holdfast_node::*;
use site::{Site, authority};
use tokio::time::{sleep, timeout};

/// The concatenation of its commands.
#[derive(Default)]
struct Journal(Vec<u8>);

impl StateMachine for Journal {
    type View = Vec<u8>;
    type Output = usize;
    const SESSIONS: Option<Sessions<usize>> = Some(Sessions::new(3));

    fn apply(&mut self, command: Command<'_>) -> io::Result<usize> {
        match command.bytes() {
            b"error" => return Err(io::Error::other("planted")),
            b"panic" => panic!("planted"),
            bytes => self.0.extend(bytes),
        }
        Ok(self.0.len())
    }

    fn view(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn save(view: &Vec<u8>, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        match view.starts_with(b"unsavable") {
            true => Err(io::Error::other("planted")),
            false => to.write_all(view),
        }
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        from.read_to_end(&mut self.0).map(drop)
    }
}

impl Site {
    async fn open(&self, name: &str) -> Node<Journal> {
        open(&self.options(name)).await.unwrap()
    }
}

async fn open(options: &Options) -> Result<Node<Journal>, Error> {
    Node::open(options.clone(), Journal::default).await
}

async fn eventually<T>(attempt: impl AsyncFn() -> Option<T>) -> T {
    for _ in 0..1200 {
        match attempt().await {
            Some(result) => return result,
            None => sleep(Duration::from_millis(50)).await,
        }
    }
    panic!("it did not happen within a minute");
}

#[track_caller]
fn assert_error<T>(result: Result<T, Error>, text: &str) {
    let error = result.err().expect(text).to_string();
    assert!(error.contains(text), "{error}");
}

#[tokio::test]
async fn members_join_move_change_suffrage_and_leave() {
    let site = Site::new(1);
    let (a, b) = (site.open("a").await, site.open("b").await);
    a.bootstrap().await.unwrap();
    assert_eq!(a.propose(*b"xy").await, Ok(2));
    assert_eq!(b.read().await, Err(Error::NotRunning));
    for _repeated in 0..2 {
        let grant = a.admit(b.join_request(Suffrage::NonVoter)).await.unwrap();
        assert_error(a.join(grant.clone()).await, "for another node");
        b.join(grant).await.unwrap();
    }
    assert_error(a.admit(b.join_request(Suffrage::Voter)).await, "suffrage");
    assert_error(b.bootstrap().await, "already belongs");
    assert_eq!(*eventually(async || b.read().await.ok()).await, b"xy");
    assert_eq!(b.propose(*b"z").await, Err(Error::NotLeader));

    b.stop().await;
    let moved = site.options("b");
    let b = open(&moved).await.unwrap();
    eventually(async || (a.members()[1].address == moved.address).then_some(())).await;
    assert_eq!(a.members()[1].suffrage, Suffrage::NonVoter);
    a.set_suffrage("b", Suffrage::Voter).await.unwrap();
    assert_error(a.transfer_leadership(Some("c")).await, "not a member");
    eventually(async || {
        let _ = a.transfer_leadership(Some("b")).await;
        b.remove("a").await.ok()
    })
    .await;
    let failure = timeout(Duration::from_secs(60), a.failure()).await;
    assert_error::<()>(Err(failure.unwrap()), "removed");
    assert_eq!(eventually(async || b.propose(*b"z").await.ok()).await, 3);
    a.stop().await;
    assert_error(open(&site.options("a")).await, "removed");
}

#[tokio::test]
async fn invalid_options_create_no_directory() {
    type Mistake = fn(&mut Options);
    let site = Site::new(2);
    let cases: [(Mistake, &str); 6] = [
        (|it| it.name.clear(), "length of the name"),
        (|it| it.address = "0.0.0.0:1".into(), "0.0.0.0"),
        (|it| it.address = "127.0.0.1:1".into(), "peers would refuse"),
        (
            |it| it.tls = TlsFiles::new("absent.pem", "", ""),
            "absent.pem",
        ),
        (|it| it.election_timeout = Duration::MAX, "election_timeout"),
        (|it| it.snapshot_entries = 0, "snapshot_entries"),
    ];
    for (mistake, text) in cases {
        let mut options = site.options("a");
        mistake(&mut options);
        assert_error(open(&options).await, text);
        assert!(!options.directory.exists());
    }
}

#[tokio::test]
async fn bootstrap_can_be_repeated_but_not_after_the_log_is_lost() {
    let site = Site::new(3);
    let options = site.options("a");
    let (node, busy) = (
        open(&options).await.unwrap(),
        TcpListener::bind(&options.address),
    );
    assert_error(node.bootstrap().await, "failed to listen");
    drop(busy);
    node.bootstrap().await.unwrap();
    eventually(async || node.read().await.ok()).await;
    assert_eq!(
        node.propose(vec![0; COMMAND_BYTES_MAX]).await,
        Ok(COMMAND_BYTES_MAX)
    );
    assert_error(node.propose(vec![0; COMMAND_BYTES_MAX + 1]).await, "length");
    assert_error(open(&options).await, "failed to lock");
    node.stop().await;
    std::fs::remove_dir_all(options.directory.join("wal")).unwrap();
    assert_error(open(&options).await, "its log is missing");
}

#[test]
fn node_that_outlives_its_runtime_frees_its_directory_last() {
    let (site, runtime) = (Site::new(5), || tokio::runtime::Runtime::new().unwrap());
    let (options, alive) = (site.options("a"), Arc::new(()));
    let held = alive.clone();
    let new = move || Journal(Vec::with_capacity(Arc::strong_count(&held)));
    let node = runtime().block_on(async {
        let node = Node::open(options.clone(), new).await.unwrap();
        node.bootstrap().await.unwrap();
        node.propose(*b"kept").await.unwrap();
        node
    });
    drop(node);
    runtime().block_on(async {
        let node = eventually(async || open(&options).await.ok()).await;
        assert_eq!(*eventually(async || node.read().await.ok()).await, b"kept");
        // Every thread of the first node held its constructor.
        eventually(async || (Arc::strong_count(&alive) == 1).then_some(())).await;
        node.stop().await;
    });
}

/// Counts its commands. While its flag is set, it waits in `stick` and counts `skew` twice.
struct Counter(u64, Arc<AtomicBool>);

impl StateMachine for Counter {
    type View = u64;
    type Output = ();

    fn apply(&mut self, command: Command<'_>) -> io::Result<()> {
        while command.bytes() == b"stick" && self.1.load(Relaxed) {
            std::thread::sleep(Duration::from_millis(10));
        }
        self.0 += 1 + u64::from(command.bytes() == b"skew" && self.1.load(Relaxed));
        Ok(())
    }

    fn view(&self) -> u64 {
        self.0
    }

    fn save(view: &u64, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        to.write_all(&view.to_le_bytes())
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        let mut bytes = [0; 8];
        from.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }

    fn digest(&self) -> Option<u128> {
        Some(self.0.into())
    }
}

async fn open_counter(options: &Options, flag: &Arc<AtomicBool>) -> Result<Node<Counter>, Error> {
    let flag = Arc::clone(flag);
    Node::open(options.clone(), move || Counter(0, Arc::clone(&flag))).await
}

/// Three voters. The first has `options` and `flag`, and leads.
async fn counters(site: &Site, options: &Options, flag: &Arc<AtomicBool>) -> Vec<Node<Counter>> {
    let mut nodes = vec![open_counter(options, flag).await.unwrap()];
    for name in ["b", "c"] {
        nodes.push(
            open_counter(&site.options(name), &Arc::default())
                .await
                .unwrap(),
        );
    }
    form(&nodes).await;
    nodes
}

/// Makes voters of new nodes. The first one leads.
async fn form<M: StateMachine>(nodes: &[Node<M>]) {
    nodes[0].bootstrap().await.unwrap();
    for node in &nodes[1..] {
        let admit = async || {
            nodes[0]
                .admit(node.join_request(Suffrage::Voter))
                .await
                .ok()
        };
        node.join(eventually(admit).await).await.unwrap();
    }
    let all_vote = || (nodes[0].members().iter()).all(|it| it.suffrage == Suffrage::Voter);
    eventually(async || all_vote().then_some(())).await;
    eventually(async || nodes[0].read().await.ok()).await;
}

async fn propose_on_any(nodes: &[Node<Counter>], command: &[u8]) {
    let attempt = async || {
        for node in nodes {
            if let Ok(()) | Err(Error::OutcomeUnknown(_)) = node.propose(command).await {
                return Some(());
            }
        }
        None
    };
    eventually(attempt).await;
}

#[tokio::test]
async fn stuck_leader_hands_over_and_stops() {
    let (site, flag) = (Site::new(6), Arc::new(AtomicBool::new(true)));
    let options = site.options("a");
    let nodes = counters(&site, &options, &flag).await;
    propose_on_any(&nodes, b"stick").await;
    propose_on_any(&nodes[1..], b"").await;
    timeout(Duration::from_secs(60), nodes[0].stop())
        .await
        .unwrap();
    assert_error(open_counter(&options, &flag).await, "failed to lock");
    flag.store(false, Relaxed);
    let node = eventually(async || open_counter(&options, &flag).await.ok()).await;
    assert_eq!(*eventually(async || node.read().await.ok()).await, 2);
}

#[tokio::test]
async fn stuck_sole_voter_refuses_proposals() {
    let (site, flag) = (Site::new(7), Arc::new(AtomicBool::new(true)));
    let node = open_counter(&site.options("a"), &flag).await.unwrap();
    node.bootstrap().await.unwrap();
    eventually(async || node.read().await.ok()).await;
    let propose = || timeout(Duration::from_millis(200), node.propose(*b"stick"));
    eventually(async || (propose().await == Ok(Err(Error::Busy))).then_some(())).await;
    flag.store(false, Relaxed);
    eventually(async || node.propose(*b"").await.ok()).await;
}

#[tokio::test]
async fn diverged_node_takes_a_peers_state_after_its_restart() {
    let (site, flag) = (Site::new(8), Arc::new(AtomicBool::new(true)));
    let options = site.options("a");
    let nodes = counters(&site, &options, &flag).await;
    propose_on_any(&nodes, b"skew").await;
    for _ in 0..300 {
        propose_on_any(&nodes, b"").await;
    }
    let failure = timeout(Duration::from_secs(60), nodes[0].failure()).await;
    assert_error::<()>(Err(failure.unwrap()), "majority has");
    nodes[0].stop().await;

    let node = open_counter(&options, &flag).await.unwrap();
    let right = eventually(async || nodes[1].read().await.ok()).await;
    let stale = node.read_stale();
    assert!(*stale <= *right, "{stale} is its old state");
    assert_eq!(eventually(async || node.read().await.ok()).await, right);
    assert!(options.directory.join("diverged/1/snapshots").exists());
}

#[test]
fn machine_can_be_tested_without_a_node() {
    let (mut journal, mut copy, mut bytes) = (Journal::default(), Journal::default(), Vec::new());
    assert_eq!(Command::new(7, b"").index(), 7);
    assert_eq!(journal.apply(Command::new(1, b"abc")).unwrap(), 3);
    Journal::save(&journal.view(), &mut SnapshotWriter::new(&mut bytes)).unwrap();
    copy.load(&mut SnapshotReader::new(&bytes)).unwrap();
    assert_eq!(copy.view(), b"abc");
}
