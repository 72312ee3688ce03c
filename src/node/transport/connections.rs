//! The open Raft connections, by peer and run. They show whether a run is still alive.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::hello::{Hello, Run};
use crate::lock::Lock;
use crate::types::NodeId;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A connection in either direction. It is open until it is stopped or dropped.
pub(super) struct Connection {
    run: Run,
    reads: AtomicU64,
    pub(super) stop: CancellationToken,
}

impl Connection {
    pub(super) fn count_read(&self) {
        self.reads.fetch_add(1, Ordering::Relaxed);
    }
}

#[derive(Default)]
pub(super) struct Connections {
    all: Mutex<BTreeMap<NodeId, Vec<Weak<Connection>>>>,
    inbound: Mutex<BTreeMap<NodeId, (Hello, CancellationToken)>>,
}

impl Connections {
    /// `stop` must end only this connection.
    pub(super) fn add(&self, peer: NodeId, run: Run, stop: CancellationToken) -> Arc<Connection> {
        let reads = AtomicU64::new(0);
        let connection = Arc::new(Connection { run, reads, stop });
        let mut all = self.all.locked();
        let of_peer = all.entry(peer).or_default();
        of_peer.retain(|it| it.strong_count() != 0);
        of_peer.push(Arc::downgrade(&connection));
        connection
    }

    /// Also closes the peer's previous inbound connection, which the peer must have abandoned.
    pub(super) fn add_inbound(&self, hello: &Hello, stop: CancellationToken) -> Arc<Connection> {
        let connection = self.add(hello.node, hello.run, stop.clone());
        let mut inbound = self.inbound.locked();
        inbound.retain(|_, (_, stop)| !stop.is_cancelled());
        if let Some((_, previous)) = inbound.insert(hello.node, (hello.clone(), stop)) {
            previous.cancel();
        }
        connection
    }

    /// Closes the inbound connections that `keep` rejects. Returns the others' handshakes.
    pub(super) fn retain_inbound(&self, keep: impl Fn(&Hello) -> bool) -> Vec<Hello> {
        let mut kept = Vec::new();
        for (hello, stop) in self.inbound.locked().values() {
            match keep(hello) {
                true => kept.push(hello.clone()),
                false => stop.cancel(),
            }
        }
        kept
    }

    /// Whether `run` sends anything within `timeout`. Returns early if its connections close.
    pub(super) async fn responds(&self, peer: NodeId, run: Run, timeout: Duration) -> bool {
        let before = self.reads(peer, run);
        let deadline = Instant::now() + timeout;
        while let Some(reads) = self.reads(peer, run) {
            if Some(reads) != before {
                return true;
            } else if deadline <= Instant::now() {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Closes the connections of the peer's other runs.
    pub(super) fn keep_only(&self, peer: NodeId, run: Run) {
        for other in self.open(peer).iter().filter(|it| it.run != run) {
            other.stop.cancel();
        }
    }

    pub(super) fn open(&self, peer: NodeId) -> Vec<Arc<Connection>> {
        let all = self.all.locked();
        let of_peer = all.get(&peer).into_iter().flatten();
        let alive = of_peer.filter_map(Weak::upgrade);
        alive.filter(|it| !it.stop.is_cancelled()).collect()
    }

    /// `None` if the run has no open connection.
    fn reads(&self, peer: NodeId, run: Run) -> Option<u64> {
        let of_run = self.open(peer).into_iter().filter(|it| it.run == run);
        let reads = of_run.map(|it| it.reads.load(Ordering::Relaxed));
        reads.reduce(|sum, count| sum + count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);
    const TIMEOUT: Duration = Duration::from_millis(100);

    fn run(number: u64) -> Run {
        Run { number, id: number }
    }

    #[tokio::test]
    async fn only_reads_during_the_wait_count() {
        let all = Connections::default();
        assert!(!all.responds(PEER, run(1), TIMEOUT).await);
        let connection = all.add(PEER, run(1), CancellationToken::new());
        connection.count_read();
        assert!(
            !all.responds(PEER, run(1), TIMEOUT).await,
            "an earlier read"
        );
        let sending = async {
            sleep(TIMEOUT / 2).await;
            connection.count_read();
        };
        let waiting = all.responds(PEER, run(1), Duration::from_secs(60));
        let (responds, ()) = tokio::join!(waiting, sending);
        assert!(responds);
        assert!(!all.responds(PEER, run(2), TIMEOUT).await);
    }

    #[tokio::test]
    async fn frame_counts_although_the_wait_resumes_after_its_deadline() {
        let all = Connections::default();
        let connection = all.add(PEER, run(1), CancellationToken::new());
        let stalling = async {
            connection.count_read();
            std::thread::sleep(TIMEOUT);
        };
        let (responds, ()) = tokio::join!(all.responds(PEER, run(1), TIMEOUT), stalling);
        assert!(responds);
    }

    #[tokio::test]
    async fn wait_ends_with_the_last_connection() {
        let all = Connections::default();
        let connection = all.add(PEER, run(1), CancellationToken::new());
        let started = Instant::now();
        let closing = async {
            sleep(TIMEOUT).await;
            drop(connection);
        };
        let waiting = all.responds(PEER, run(1), Duration::from_secs(60));
        let (responds, ()) = tokio::join!(waiting, closing);
        assert!(!responds && started.elapsed() < Duration::from_secs(30));
    }

    #[test]
    fn only_connections_of_other_runs_are_closed() {
        let all = Connections::default();
        let kept = all.add(PEER, run(2), CancellationToken::new());
        let closed = all.add(PEER, run(1), CancellationToken::new());
        let other = all.add(NodeId(3), run(1), CancellationToken::new());
        all.keep_only(PEER, run(2));
        assert!(closed.stop.is_cancelled());
        assert!(!kept.stop.is_cancelled() && !other.stop.is_cancelled());
    }
}
