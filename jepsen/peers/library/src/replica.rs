//! A node's process: the load and the checks, which are the same for every contender.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, panic, process, thread};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use rustix::time::{ClockId, clock_gettime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::{Contender, holdfast, open_raft, raft_rs, wire};

pub const NODES: [u64; 3] = [LEADER, 2, 3];
pub const LEADER: u64 = 1;
pub const COMMAND: &[u8] = &[0x5A; 256];
/// Holdfast's default: the entries between two snapshots, and those kept before a snapshot.
pub const SNAPSHOT_ENTRIES: u64 = 8192;
/// Holdfast's default.
pub const HEARTBEAT_MS: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A replicated counter of commands.
pub trait Replica: Sized + Send + Sync + 'static {
    /// On [`LEADER`], returns once that node leads three voters.
    async fn start(site: &Site) -> Result<Self>;
    /// Returns once a copy of the command is durable on a majority and applied here.
    fn propose(&self, command: &[u8]) -> impl Future<Output = Result<()>> + Send;
    /// How many commands this node has applied.
    fn count(&self) -> u64;
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// The leader responds with a [`Load`].
    Load { proposers: u16, seconds: u16 },
    /// A node responds with its CPU time once its counter has this value.
    Verify { count: u64 },
}

#[derive(Serialize, Deserialize)]
pub struct Load {
    pub commits: u64,
    pub elapsed: Duration,
    pub p50: Duration,
    pub p99: Duration,
}

/// A node's id, and the directory in which the nodes of a turn find each other.
#[derive(Serialize, Deserialize)]
pub struct Site {
    pub id: u64,
    pub directory: PathBuf,
}

impl Site {
    pub fn path(&self, name: &str, id: u64) -> PathBuf {
        self.directory.join(format!("{name}-{id}"))
    }

    pub fn publish(&self, name: &str, id: u64, value: &impl Serialize) -> Result<()> {
        let temporary = self.path("temporary", self.id);
        fs::write(&temporary, wire::encode(value))?;
        Ok(fs::rename(temporary, self.path(name, id))?)
    }

    pub async fn receive<T: DeserializeOwned>(&self, name: &str, id: u64) -> Result<T> {
        until(|| self.path(name, id).exists()).await;
        Ok(wire::decode(&fs::read(self.path(name, id))?)?)
    }

    /// Binds a free port, and waits for the addresses of all nodes.
    pub async fn listen(&self) -> Result<(TcpListener, Vec<(u64, SocketAddr)>)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        self.publish("address", self.id, &(self.id, listener.local_addr()?))?;
        let addresses = NODES.map(|id| self.receive("address", id));
        Ok((listener, try_join_all(addresses).await?))
    }
}

pub async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::main]
pub async fn run() -> Result<()> {
    // A node that has lost a task or a thread must not produce figures.
    panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        process::exit(1)
    }));
    let (contender, site): (_, Site) = wire::read(io::stdin())?;
    wire::load_tls(&site.directory)?;
    let served = match contender {
        Contender::Holdfast => serve::<holdfast::Holdfast>(&site).await,
        Contender::Openraft => serve::<open_raft::Openraft>(&site).await,
        Contender::RaftRs => serve::<raft_rs::RaftRs>(&site).await,
    };
    served.context(format!("node {} failed", site.id))
}

async fn serve<R: Replica>(site: &Site) -> Result<()> {
    let (sender, mut requests) = mpsc::unbounded_channel();
    // The pipe closes however the parent dies.
    thread::spawn(move || {
        while let Ok(request) = wire::read(io::stdin()) {
            let _ = sender.send(request);
        }
        process::exit(1)
    });
    let started = timeout(TIMEOUT, R::start(site)).await;
    let replica = Arc::new(started.context("the cluster did not form")??);
    while let Some(request) = requests.recv().await {
        let response = match request {
            Request::Load { proposers, seconds } => {
                let length = Duration::from_secs(seconds.into());
                let load = timeout(length + TIMEOUT, load(&replica, proposers, length)).await;
                wire::encode(&load.context("a proposal did not complete")??)
            }
            Request::Verify { count } => {
                let _ = timeout(TIMEOUT, until(|| count <= replica.count())).await;
                let applied = replica.count();
                ensure!(
                    applied == count,
                    "applied {applied} commands: expected {count}"
                );
                wire::encode(&Duration::try_from(clock_gettime(ClockId::ProcessCPUTime))?)
            }
        };
        io::stdout().write_all(&response)?;
        io::stdout().flush()?;
    }
    Ok(())
}

async fn load(replica: &Arc<impl Replica>, proposers: u16, length: Duration) -> Result<Load> {
    let start = Instant::now();
    let tasks = (0..proposers).map(|_| {
        let replica = Arc::clone(replica);
        tokio::spawn(async move {
            let (mut latencies, mut before) = (Vec::new(), start.elapsed());
            while before < length || latencies.is_empty() {
                replica.propose(COMMAND).await?;
                let now = start.elapsed();
                latencies.push(now - before);
                before = now;
            }
            Ok(latencies)
        })
    });
    let latencies: Vec<_> = Result::<_>::from_iter(try_join_all(tasks).await?)?;
    let (elapsed, mut latencies) = (start.elapsed(), latencies.concat());
    let count = latencies.len();
    let [p50, p99] = [50, 99].map(|rank| *latencies.select_nth_unstable(count * rank / 100).1);
    Ok(Load {
        commits: count as u64,
        elapsed,
        p50,
        p99,
    })
}
