//! All nodes are restored from volume images taken at different times.

use std::os::unix::fs::{MetadataExt, chown};
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};

use crate::cluster::{Cluster, Home, Shape, confirmed, eventually};
use crate::identity::copy_of;

/// Three stopped nodes. Only the image of the third holds the key `late`.
struct Restored {
    cluster: Cluster,
    /// The term of the third image.
    term: u64,
    refusals: Arc<Mutex<Vec<String>>>,
}

impl Restored {
    async fn new(shape: Shape) -> Self {
        let cluster = Cluster::of(3, shape).await;
        let mut this = Self {
            cluster,
            term: 0,
            refusals: Arc::default(),
        };
        this.write_everywhere("early").await;
        this.stop().await;
        let images = [0, 1].map(|index| copy_of(&this.cluster.members[index].home));
        this.start(&[0, 1, 2]).await;
        this.write_everywhere("late").await;
        this.term = this.leader_term().await;
        this.stop().await;
        for (member, image) in this.cluster.members.iter_mut().zip(images) {
            member.home = image;
        }
        this
    }

    /// Writes repeatedly, so that the first write's commit index is on disk.
    async fn write_everywhere(&self, key: &str) {
        for _ in 0..6 {
            self.cluster.write(key, "1").await;
            self.expect(key, Some("1")).await;
        }
    }

    async fn expect(&self, key: &str, value: Option<&str>) {
        for node in self.cluster.members.iter().flat_map(|member| &member.node) {
            assert_eq!(confirmed(node, key).await.as_deref(), value, "{key}");
        }
    }

    async fn start(&mut self, nodes: &[usize]) {
        for index in nodes {
            let refusals = Arc::clone(&self.refusals);
            self.cluster.members[*index].options.on_refusal =
                Arc::new(move |reason| refusals.lock().unwrap().push(reason.to_owned()));
            self.cluster.restart(*index).await;
        }
    }

    async fn stop(&mut self) {
        for index in 0..3 {
            self.cluster.down(index).await;
        }
    }

    async fn leader_term(&self) -> u64 {
        let leader = &self.cluster.members[self.cluster.leader().await];
        leader.node().raft_status().term.0
    }

    /// Runs the older images until they are past the term and the start count that
    /// the third node remembers, so that its handshake accepts them.
    async fn outrun_the_third(&mut self) {
        self.start(&[0, 1]).await;
        loop {
            self.stop().await;
            self.start(&[0, 1]).await;
            if self.term < self.leader_term().await {
                return;
            }
        }
    }

    fn directory(&self, index: usize) -> PathBuf {
        match &self.cluster.members[index].home {
            Home::Folder(folder) => folder.path().join("data"),
            Home::Memory(_) => panic!("only folders"),
        }
    }

    async fn refusal(&mut self) -> String {
        eventually("a node stops", async || {
            !self.refusals.lock().unwrap().is_empty()
        })
        .await;
        self.stop().await;
        let reason = std::mem::take(&mut *self.refusals.lock().unwrap()).remove(0);
        assert!(reason.contains("operator recover -apply"), "{reason}");
        reason
    }

    /// Runs the tool and returns its plan.
    fn apply(&self) -> String {
        let done = Command::new(env!("CARGO_BIN_EXE_holdfast"))
            .args(["operator", "recover", "-apply"])
            .args([0, 1, 2].map(|index| self.directory(index)))
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
        String::from_utf8(done.stderr).unwrap()
    }

    /// Runs the tool, checks that all nodes serve again, and returns its output.
    async fn recover(&mut self) -> String {
        let output = self.apply();
        self.start(&[0, 1, 2]).await;
        self.write_everywhere("recovered").await;
        self.expect("early", Some("1")).await;
        self.cluster.until_voters(3).await;
        assert_eq!(*self.refusals.lock().unwrap(), [""; 0]);
        output
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_continues_from_the_newest_image_and_keeps_the_guard() {
    let mut restored = Restored::new(Shape::default()).await;
    let stale = copy_of(&restored.cluster.members[0].home);
    restored.start(&[0, 2]).await;
    restored.refusal().await;
    let output = restored.recover().await;
    assert!(output.contains("n2 is older than n3 last saw"), "{output}");
    assert!(!output.contains("diverged"), "{output}");
    restored.expect("late", Some("1")).await;

    restored.cluster.down(0).await;
    restored.cluster.members[0].home = stale;
    restored.start(&[0]).await;
    restored.refusal().await;
}

/// The older images elect a leader before they meet the newest one. That node used
/// to drop the leader's entries silently, and its reads timed out.
#[tokio::test(flavor = "multi_thread")]
async fn election_among_older_images_stops_the_newest_and_loses_no_write() {
    let mut restored = Restored::new(Shape::default()).await;
    restored.outrun_the_third().await;
    restored.start(&[2]).await;
    let reason = restored.refusal().await;
    assert!(reason.contains("conflicts with entries"), "{reason}");
    restored.recover().await;
    restored.expect("late", Some("1")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_since_the_restore_win_and_the_other_log_is_quarantined() {
    let shape = Shape {
        snapshot_entries: 4,
        ..Shape::default()
    };
    let mut restored = Restored::new(shape).await;
    restored.outrun_the_third().await;
    restored.write_everywhere("since").await;
    restored.stop().await;
    let directories = [0, 1, 2].map(|index| restored.directory(index));
    let owner = |path: PathBuf| path.metadata().unwrap().uid();
    // If the tool runs as root, the servers' files belong to another user.
    let user = owner(restored.directory(0)).max(1);
    for directory in &directories {
        chown(directory.join("wal"), Some(user), None).unwrap();
    }
    let output = restored.recover().await;
    assert!(output.contains("diverged: the log of n3"), "{output}");
    for made in ["raft", "diverged", "diverged/1", "wal", "snapshots"] {
        assert_eq!(owner(directories[2].join(made)), user, "{made}");
    }
    assert!(restored.directory(2).join("diverged/1/wal").is_dir());
    restored.expect("since", Some("1")).await;
    restored.expect("late", None).await;
}

/// A crash between the tool's renames left no `wal`: the tool refused the directory,
/// and the server started as uninitialized.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_log_replacement_is_completed_by_the_tool_or_the_server() {
    let shape = Shape {
        snapshot_entries: 4,
        ..Shape::default()
    };
    let mut restored = Restored::new(shape).await;
    restored.outrun_the_third().await;
    restored.write_everywhere("since").await;
    restored.stop().await;
    restored.apply();
    let directory = restored.directory(2);
    let undo_renames = |count| {
        std::fs::create_dir_all(directory.join("diverged/1/new")).unwrap();
        let renames = [
            ("wal", "diverged/1/new/wal"),
            ("snapshots", "diverged/1/new/snapshots"),
            ("diverged/1/snapshots", "snapshots"),
        ];
        for (from, to) in renames.into_iter().take(count) {
            std::fs::rename(directory.join(from), directory.join(to)).unwrap();
        }
    };
    for count in 1..=3 {
        undo_renames(count);
        let output = restored.apply();
        assert!(!output.contains("diverged"), "{output}");
    }
    undo_renames(3);
    restored.start(&[0, 1, 2]).await;
    restored.write_everywhere("recovered").await;
    restored.expect("since", Some("1")).await;
    restored.expect("late", None).await;
}
