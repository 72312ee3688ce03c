//! A state machine on disk, through restarts, lost commits, interrupted loads and repairs.

use std::collections::BTreeMap;
use std::sync::Mutex;

use super::*;

/// A journal and the node's records.
#[derive(Clone, Default)]
struct Contents(Vec<u8>, BTreeMap<u64, Vec<u8>>);

/// Stands for a database, and notes how the node uses it.
#[derive(Default)]
struct Database {
    committed: Contents,
    synced: Contents,
    is_open: bool,
    applies: usize,
    commits: usize,
    loads: usize,
    /// `load` commits half of the state, and then fails, as does the next commit.
    breaks_in_load: bool,
    /// `apply` adds a byte to the command `skew`.
    skews: bool,
}

type Shared = Arc<Mutex<Database>>;

/// Holds the open transaction, if there is one.
struct Ledger(Shared, Option<Contents>);

impl Ledger {
    fn transaction(&mut self) -> &mut Contents {
        (self.1).get_or_insert_with(|| self.0.lock().unwrap().committed.clone())
    }
}

impl StateMachine for Ledger {
    type View = Vec<u8>;
    type Output = usize;
    const SESSIONS: Option<Sessions<usize>> = Some(Sessions::new(2));

    fn apply(&mut self, command: Command<'_>) -> io::Result<usize> {
        self.transaction().0.extend(command.bytes());
        if command.bytes() == b"skew" && self.0.lock().unwrap().skews {
            self.transaction().0.push(0);
        }
        self.0.lock().unwrap().applies += 1;
        assert_ne!(command.bytes(), b"panic");
        Ok(self.transaction().0.len())
    }

    fn view(&self) -> Vec<u8> {
        assert!(self.1.is_none(), "a view inside a transaction");
        self.0.lock().unwrap().committed.0.clone()
    }

    fn save(view: &Vec<u8>, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        to.write_all(view)
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        from.read_to_end(&mut self.transaction().0)?;
        let mut database = self.0.lock().unwrap();
        database.loads += 1;
        if database.breaks_in_load {
            database.committed.0 = b"half".to_vec();
            return Err(io::Error::other("planted"));
        }
        Ok(())
    }

    fn digest(&self) -> Option<u128> {
        Some(self.view().len() as u128)
    }
}

impl Persistent for Ledger {
    fn commit(&mut self, batch: &Batch) -> io::Result<()> {
        let is_half = self.0.lock().unwrap().committed.0 == b"half";
        if is_half && std::mem::take(&mut self.0.lock().unwrap().breaks_in_load) {
            return Err(io::Error::other("the process has died"));
        }
        for (key, value) in &batch.records {
            match value {
                Some(value) => self.transaction().1.insert(*key, value.clone()),
                None => self.transaction().1.remove(key),
            };
        }
        let mut database = self.0.lock().unwrap();
        (database.committed, database.commits) = (self.1.take().unwrap(), database.commits + 1);
        if batch.must_sync {
            database.synced = database.committed.clone();
        }
        Ok(())
    }

    fn records(&self) -> io::Result<Vec<(u64, Vec<u8>)>> {
        Ok(Vec::from_iter(self.0.lock().unwrap().committed.1.clone()))
    }

    fn clear(&mut self) -> io::Result<()> {
        self.transaction().0.clear();
        Ok(())
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        self.0.lock().unwrap().is_open = false;
    }
}

async fn open(options: &Options, shared: &Shared) -> Result<Node<Ledger>, Error> {
    let (shared, directory) = (Arc::clone(shared), options.directory.clone());
    let open = move |folder: &std::path::Path| {
        assert!(folder.is_dir() && folder.starts_with(directory));
        let mut database = shared.lock().unwrap();
        assert!(
            !std::mem::replace(&mut database.is_open, true),
            "a second instance"
        );
        (database.applies, database.commits, database.loads) = (0, 0, 0);
        drop(database);
        Ok(Ledger(shared, None))
    };
    Node::open_persistent(options.clone(), open).await
}

/// Opens a node, and returns its state and the counts of applied commands and loaded snapshots.
async fn reopen(options: &Options, shared: &Shared) -> (Vec<u8>, usize, usize) {
    let node = open(options, shared).await.unwrap();
    let state = eventually(async || node.read().await.ok()).await.to_vec();
    node.stop().await;
    let database = shared.lock().unwrap();
    (state, database.applies, database.loads)
}

/// A stopped single node with `ab` in its snapshot, and `cde` in three entries after that.
async fn stopped(site: &Site) -> (Options, Shared) {
    let (mut options, shared) = (site.options("a"), Shared::default());
    options.snapshot_entries = 1000;
    let node = open(&options, &shared).await.unwrap();
    node.bootstrap().await.unwrap();
    node.propose(*b"ab").await.unwrap();
    node.snapshot().await.unwrap();
    for byte in b"cde" {
        node.propose([*byte]).await.unwrap();
    }
    node.stop().await;
    (options, shared)
}

#[tokio::test]
async fn restart_applies_only_what_the_machine_lacks() {
    let site = Site::new(50);
    let ((options, shared), all) = (stopped(&site).await, b"abcde".to_vec());
    let synced = shared.lock().unwrap().synced.clone();
    assert_eq!(reopen(&options, &shared).await, (all.clone(), 0, 0));
    shared.lock().unwrap().committed = synced;
    assert_eq!(reopen(&options, &shared).await, (all.clone(), 3, 0));
    assert_eq!(reopen(&options, &Shared::default()).await, (all, 3, 1));
}

#[tokio::test]
async fn interrupted_load_leaves_no_part_of_the_state() {
    let site = Site::new(51);
    let (options, shared) = (stopped(&site).await.0, Shared::default());
    shared.lock().unwrap().breaks_in_load = true;
    assert_error(
        open(&options, &shared).await,
        "failed to load the snapshot at index",
    );
    // Without the snapshot, the node replays its whole log.
    std::fs::remove_dir_all(options.directory.join("snapshots")).unwrap();
    assert_eq!(reopen(&options, &shared).await, (b"abcde".to_vec(), 4, 0));
}

#[tokio::test]
async fn files_that_do_not_fit_the_log_are_refused_and_kept() {
    let site = Site::new(52);
    let (options, shared) = stopped(&site).await;
    assert_error(
        open(&site.options("b"), &shared).await,
        "belong to another data directory",
    );
    let (wal, copy) = (options.directory.join("wal"), site.0.path().join("copy"));
    let copied = std::process::Command::new("cp")
        .arg("-r")
        .args([&wal, &copy])
        .status();
    assert!(copied.unwrap().success());
    reopen(&options, &shared).await;
    std::fs::remove_dir_all(&wal).unwrap();
    assert_error(open(&options, &shared).await, "its log is missing");
    std::fs::rename(&copy, &wal).unwrap();
    assert_error(open(&options, &shared).await, "which the log does not have");
    assert_eq!(shared.lock().unwrap().committed.0, b"abcde");

    let failing = |_: &std::path::Path| Err::<Ledger, _>(io::Error::other("planted"));
    let failed = Node::open_persistent(options, failing).await;
    assert_error(failed, "the state machine failed to open: planted");
}

// Two copies of a directory have gone on separately, and one gets the other's machine.
#[tokio::test]
async fn state_of_another_history_is_refused_before_any_replay() {
    let site = Site::new(57);
    let (options, shared) = stopped(&site).await;
    let mut copy = options.clone();
    copy.directory = site.0.path().join("copy");
    let copied = std::process::Command::new("cp")
        .arg("-r")
        .args([&options.directory, &copy.directory])
        .status();
    assert!(copied.unwrap().success());
    let node = open(&options, &shared).await.unwrap();
    write(&node, 1, b"one history").await;
    node.stop().await;
    let other = Shared::default();
    reopen(&copy, &other).await;
    let node = open(&copy, &other).await.unwrap();
    write(&node, 5, b"another").await;
    node.stop().await;
    assert_error(open(&copy, &shared).await, "which the log does not have");
    assert_eq!(shared.lock().unwrap().applies, 0);
}

#[tokio::test]
async fn renamed_survivor_keeps_its_state() {
    let site = Site::new(58);
    let (mut options, shared) = stopped(&site).await;
    options.name = "renamed".into();
    let peers = format!(r#"[{{"id": "renamed", "address": "{}"}}]"#, options.address);
    std::fs::create_dir_all(options.directory.join("raft")).unwrap();
    std::fs::write(options.directory.join("raft/peers.json"), peers).unwrap();
    for _start in 0..2 {
        assert_eq!(reopen(&options, &shared).await, (b"abcde".to_vec(), 0, 0));
    }
}

#[tokio::test]
async fn half_applied_command_is_never_committed() {
    let site = Site::new(53);
    let (options, shared) = stopped(&site).await;
    let node = open(&options, &shared).await.unwrap();
    eventually(async || node.read().await.ok()).await;
    assert_error(node.propose(*b"panic").await, "panicked");
    node.stop().await;
    assert_eq!(shared.lock().unwrap().committed.0, b"abcde");
}

#[tokio::test]
async fn sessions_survive_in_the_records_and_commands_share_commits() {
    let site = Site::new(54);
    let (options, shared) = stopped(&site).await;
    let node = open(&options, &shared).await.unwrap();
    let mut ids = Vec::new();
    for _ in 0..3 {
        ids.push(node.open_session().await.unwrap());
    }
    assert_eq!(node.submit_once(ids[2], *b"f").await, Ok(6));
    futures_util::future::try_join_all((0..500).map(|_| node.propose(*b"-")))
        .await
        .unwrap();
    node.stop().await;
    assert!(shared.lock().unwrap().commits < 250);
    assert_eq!(shared.lock().unwrap().committed.1.len(), 3);

    let node = open(&options, &shared).await.unwrap();
    assert_eq!(node.submit_once(ids[2], *b"f").await, Ok(6));
    assert_eq!(
        node.submit_once(ids[0], *b"f").await,
        Err(Error::SessionExpired)
    );
    assert_eq!(shared.lock().unwrap().applies, 0);
}

async fn cluster(site: &Site) -> ([Options; 3], [Shared; 3], Vec<Node<Ledger>>) {
    let (options, shared) = (
        ["a", "b", "c"].map(|it| site.options(it)),
        <[Shared; 3]>::default(),
    );
    let mut nodes = Vec::new();
    for (options, shared) in options.iter().zip(&shared) {
        nodes.push(open(options, shared).await.unwrap());
    }
    form(&nodes).await;
    (options, shared, nodes)
}

async fn write(node: &Node<Ledger>, count: usize, command: &[u8]) {
    for _ in 0..count {
        eventually(async || node.submit(command).await.ok()).await;
    }
}

async fn assert_equal_states(one: &Node<Ledger>, other: &Node<Ledger>) {
    let read = async |node: &Node<Ledger>| eventually(async || node.read().await.ok()).await;
    assert_eq!(read(one).await, read(other).await);
}

#[tokio::test]
async fn follower_loads_a_snapshot_in_place_and_repairs_a_log_behind_its_state() {
    let site = Site::new(55);
    let (options, shared, nodes) = cluster(&site).await;
    write(&nodes[2], 3, b"x").await;
    nodes[2].stop().await;
    let id = nodes[0].open_session().await.unwrap();
    let first = nodes[0].submit_once(id, *b"once").await;
    write(&nodes[0], 30, b"y").await;
    let node = open(&options[2], &shared[2]).await.unwrap();
    assert_equal_states(&node, &nodes[0]).await;
    assert_ne!(shared[2].lock().unwrap().loads, 0);
    assert_eq!(node.submit_once(id, *b"once").await, first);

    write(&node, 1, b"damaged entry").await;
    write(&node, 2, b"z").await;
    node.stop().await;
    let mut damaged = 0;
    for file in std::fs::read_dir(options[2].directory.join("wal")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(13).position(|it| it == b"damaged entry") {
            (bytes[at], damaged) = (0, damaged + 1);
            std::fs::write(path, bytes).unwrap();
        }
    }
    assert_eq!(damaged, 1);
    let node = open(&options[2], &shared[2]).await.unwrap();
    assert_equal_states(&node, &nodes[0]).await;
}

#[tokio::test]
async fn diverged_machine_is_replaced_in_place() {
    let site = Site::new(56);
    let (options, shared, nodes) = cluster(&site).await;
    shared[2].lock().unwrap().skews = true;
    write(&nodes[0], 1, b"skew").await;
    write(&nodes[0], 300, b"").await;
    let failure = timeout(Duration::from_secs(60), nodes[2].failure()).await;
    assert_error::<()>(Err(failure.unwrap()), "majority has");
    nodes[2].stop().await;
    let node = open(&options[2], &shared[2]).await.unwrap();
    assert_equal_states(&node, &nodes[0]).await;
}
