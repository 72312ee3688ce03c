//! State machines that fail or are slow, and peers that do not respond.

use futures_util::future::join_all;

use super::*;

#[tokio::test]
async fn fault_of_the_state_machine_is_reported_in_its_own_words() {
    let site = Site::new(4);
    for (command, text) in [
        ("error", "state machine failed to apply entry 4: planted"),
        (
            "panic",
            "state machine failed to apply entry 4: it panicked: planted",
        ),
        (
            "unsavable",
            "state machine failed to save a snapshot: planted",
        ),
    ] {
        let options = site.options(command);
        let node = open(&options).await.unwrap();
        node.bootstrap().await.unwrap();
        for _ in 0..4 {
            let _ = node.propose(command.as_bytes()).await;
        }
        let failure = timeout(Duration::from_secs(60), node.failure()).await;
        assert!(!failure.unwrap().to_string().contains("storage"));
        assert_error(node.read().await, text);
        node.stop().await;
    }
}

/// Fails at its second command, if it is strict.
struct Picky(bool, u8);

impl StateMachine for Picky {
    type View = ();
    type Output = u64;

    fn apply(&mut self, command: Command<'_>) -> io::Result<u64> {
        self.1 += 1;
        assert!(!self.0 || self.1 != 2, "a bug in version {}", 2);
        Ok(command.index())
    }

    fn view(&self) {}

    fn save(_: &(), _: &mut SnapshotWriter<'_>) -> io::Result<()> {
        Ok(())
    }

    fn load(&mut self, _: &mut SnapshotReader<'_>) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn fault_in_replay_names_the_entry() {
    let site = Site::new(9);
    let mut options = site.options("a");
    options.snapshot_entries = 1000;
    let node = Node::open(options.clone(), || Picky(false, 0))
        .await
        .unwrap();
    node.bootstrap().await.unwrap();
    let mut indexes = Vec::new();
    for _ in 0..4 {
        indexes.push(node.propose([]).await.unwrap());
    }
    node.stop().await;
    let error = Node::open(options, || Picky(true, 0)).await.err().unwrap();
    let (text, index) = (error.to_string(), indexes[1]);
    assert!(
        text.contains(&format!("entry {index}: it panicked: a bug in version 2")),
        "{text}"
    );
    assert!(
        !text.contains("snapshot") && !text.contains("storage"),
        "{text}"
    );
}

// The leader steps down for lack of a quorum, which used to count as a successful transfer.
#[tokio::test]
async fn transfer_to_a_node_that_does_not_take_over_fails() {
    let site = Site::new(10);
    let nodes = counters(&site, &site.options("a"), &Arc::default()).await;
    tokio::join!(nodes[1].stop(), nodes[2].stop());
    assert_error(
        nodes[0].transfer_leadership(Some("b")).await,
        r#""b" did not take over"#,
    );
}

/// Takes 50 ms for each command.
#[derive(Default)]
struct Slow(u64);

impl StateMachine for Slow {
    type View = u64;
    type Output = ();

    fn apply(&mut self, _: Command<'_>) -> io::Result<()> {
        std::thread::sleep(Duration::from_millis(50));
        self.0 += 1;
        Ok(())
    }

    fn view(&self) -> u64 {
        self.0
    }

    fn save(_: &u64, _: &mut SnapshotWriter<'_>) -> io::Result<()> {
        Ok(())
    }

    fn load(&mut self, _: &mut SnapshotReader<'_>) -> io::Result<()> {
        Ok(())
    }
}

// Replies used to wait for the end of a batch, which an overloaded machine reaches after 256 commands.
#[tokio::test]
async fn overload_of_a_slow_machine_gives_busy_and_no_unknown_outcome() {
    let site = Site::new(11);
    let node = Node::open(site.options("a"), Slow::default).await.unwrap();
    node.bootstrap().await.unwrap();
    // The first burst comes before the node knows how slow its machine is.
    for _burst in 0..2 {
        let before = *node.read().await.unwrap();
        let propose = async || (node.propose([]).await, *node.read_stale());
        let results = join_all((0..400).map(|_| propose())).await;
        let (done, refused): (Vec<_>, Vec<_>) = results.iter().partition(|it| it.0.is_ok());
        assert!(
            refused.iter().all(|it| it.0 == Err(Error::Busy)),
            "{refused:?}"
        );
        assert!(!refused.is_empty());
        let after = *node.read().await.unwrap();
        assert_eq!(
            after - before,
            done.len() as u64,
            "a refused command was applied"
        );
        assert!(
            done.iter().any(|it| it.1 < after),
            "all replies waited for the last command"
        );
    }
}
