//! One cluster under test, with the network, disks, clocks and database around it.
//!
//! A testbed has no global state, so a workload may create a second one with another name
//! prefix and the same recorder. Dropping it removes its processes, mounts and files.

mod arguments;
pub mod clock;
mod database;
mod disk;
mod namespaces;
mod network;
mod node;
mod operator;
mod socket_owner;

use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use jepsen::store::Role;
use serde_json::Value;

use super::Options;
use super::recorder::Recorder;
use super::request::Request;
use crate::client::{Failure, Reply};
use crate::directory::Directory;
use crate::loop_disk::run;
use crate::process::ServerKind;
pub use arguments::ClusterArguments;
pub use database::Database;
pub use disk::Disk;
use namespaces::Namespaces;
pub use network::{Link, Network};
pub use node::{ACTIVE, Node, REMOVED, STANDBY};

/// How long the cluster may take for anything that it must eventually do.
pub const LIVENESS_LIMIT: Duration = Duration::from_secs(90);
/// Log lines that are violations by themselves.
const FATAL_LOG_LINES: [&str; 3] = ["panicked", "panic:", "replica states have diverged"];

/// A cluster. Nodes are addressed by their position in `nodes`.
pub struct Testbed {
    pub options: Options,
    pub server: Server,
    pub recorder: Arc<Recorder>,
    /// Voters, then non-voters, then the spare if there is one.
    pub nodes: Vec<Node>,
    pub network: Network,
    /// Keeps the workloads off the keys that earlier ones have used in the same cluster.
    pub key_suffix: String,
    wiring: Wiring,
    // Declared after the nodes, so their processes end first.
    pub namespaces: Option<Namespaces>,
    pub database: Option<Database>,
    credentials: OnceLock<Credentials>,
    /// Held while the set of intact voters must not change, or by the task that changes it.
    voters: tokio::sync::Mutex<()>,
    // Declared last, so it is removed after the processes and mounts in it.
    pub directory: Directory,
}

/// The result of `sys/init`.
pub struct Credentials {
    /// As many key shares as the threshold requires.
    pub shares: Vec<String>,
    pub root_token: String,
}

/// What the selected workloads and nemeses need beyond plain processes.
#[derive(Clone, Copy, Default)]
pub struct Equipment {
    /// An extra non-voter that a workload removes and joins.
    pub spare: bool,
    /// A loop device per node.
    pub disks: bool,
    /// An adjustable wall clock per node.
    pub clocks: bool,
    pub wiring: Wiring,
}

/// How the nodes reach each other.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Wiring {
    /// Through the proxies of a [`Network`], which can impair the cluster ports.
    #[default]
    Proxied,
    /// On loopback, without the cost of a proxy.
    Direct,
    /// In [`Namespaces`], which can cut the API ports too. Needs root.
    Namespaces,
}

/// The program under test.
#[derive(Clone)]
pub struct Server {
    pub program: PathBuf,
    pub version: String,
}

/// A node exited, or the cluster failed to do what it must eventually do. After setup this
/// is a violation; every other error means that the harness broke.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Stuck(pub String);

impl Server {
    /// Asks a program for its version.
    pub fn identify(program: Option<&Path>) -> anyhow::Result<Self> {
        let program = match program {
            Some(program) => program.to_owned(),
            None => ServerKind::Holdfast.default_program()?,
        };
        let version = run(&program.to_string_lossy(), &["--version".as_ref()])?;
        Ok(Self {
            program,
            version: version.trim().to_owned(),
        })
    }

    pub fn is_holdfast(&self) -> bool {
        self.version.to_lowercase().contains("holdfast")
    }
}

impl Testbed {
    /// Prepares the nodes, named `prefix` and a number. [`Testbed::form`] starts them.
    pub fn new(
        prefix: &str,
        options: Options,
        server: Server,
        equipment: Equipment,
        recorder: Arc<Recorder>,
    ) -> anyhow::Result<Arc<Self>> {
        let directory = Directory::create(options.keep)?;
        let parent = directory.path();
        let library = equipment
            .clocks
            .then(|| clock::compile(parent))
            .transpose()?;
        let (count, wiring) = (
            options.nodes + usize::from(equipment.spare),
            equipment.wiring,
        );
        let namespaces = (wiring == Wiring::Namespaces).then(|| Namespaces::create(count));
        let namespaces = namespaces.transpose()?;
        let mut nodes = Vec::new();
        for position in 0..count {
            let name = format!("{prefix}{}", position + 1);
            let old = options.old_server.as_ref().filter(|_| position % 2 == 0);
            let has_disk = equipment.disks && position < options.nodes;
            let disk = has_disk.then(|| Disk::create(parent, &name)).transpose()?;
            let network = namespaces.as_ref().map(|it| it.placement(position));
            let mut node = Node::new(name, old.unwrap_or(&server.program), parent, disk, network)?;
            if let Some(library) = &library {
                let clock = clock::Clock::attach(library, &mut node.process())?;
                node.clock = Some(clock);
            }
            nodes.push(node);
        }
        let network = Network::default();
        let database = options
            .is_ha_only()
            .then(|| Database::create(&network, nodes.len()));
        let bed = Self {
            database: database.transpose()?,
            options,
            server,
            recorder,
            nodes,
            network,
            key_suffix: String::new(),
            wiring,
            namespaces,
            credentials: OnceLock::new(),
            voters: tokio::sync::Mutex::default(),
            directory,
        };
        bed.all().try_for_each(|node| bed.assign_address(node))?;
        Ok(Arc::new(bed))
    }

    /// A testbed for clients alone, of servers that run elsewhere. It takes names and API addresses.
    pub fn attach(
        nodes: &[(String, SocketAddr)],
        root_token: &str,
        options: Options,
        recorder: Arc<Recorder>,
    ) -> anyhow::Result<Arc<Self>> {
        let (directory, program) = (Directory::create(false)?, PathBuf::new());
        let node = |(name, address): &(String, SocketAddr)| {
            let mut node = Node::new(name.clone(), &program, directory.path(), None, None)?;
            node.address = *address;
            anyhow::Ok(node)
        };
        let (shares, root_token) = (Vec::new(), root_token.to_owned());
        Ok(Arc::new(Self {
            nodes: nodes.iter().map(node).collect::<Result<_, _>>()?,
            key_suffix: format!("-{}", options.seed),
            server: Server {
                program,
                version: "Holdfast".to_owned(),
            },
            options,
            recorder,
            network: Network::default(),
            wiring: Wiring::Direct,
            namespaces: None,
            database: None,
            credentials: Credentials { shares, root_token }.into(),
            voters: tokio::sync::Mutex::default(),
            directory,
        }))
    }

    /// The root token and key shares from initialization.
    pub fn credentials(&self) -> anyhow::Result<&Credentials> {
        self.credentials.get().context("not initialized")
    }

    /// All nodes, including the spare.
    pub fn all(&self) -> Range<usize> {
        0..self.nodes.len()
    }

    /// Whether the node votes when no fault is in effect.
    pub fn is_voter(&self, node: usize) -> bool {
        node < self.options.voters()
    }

    /// The node that most recently claimed to lead.
    pub fn leader(&self) -> Option<usize> {
        let leaders = self
            .all()
            .filter(|&node| self.nodes[node].role().0 == Role::Leader);
        leaders.max_by_key(|&node| self.nodes[node].role().1)
    }

    /// Sends a request without recording it.
    pub async fn send(&self, node: usize, request: Request) -> Result<Reply, Failure> {
        self.nodes[node].send(self.authorized(request)).await
    }

    /// Sends an administrative request that must succeed, and returns its body.
    pub async fn call(&self, node: usize, request: Request) -> anyhow::Result<Value> {
        self.nodes[node]
            .call(self.authorized(request).patient())
            .await
    }

    fn authorized(&self, mut request: Request) -> Request {
        let root = || Some(self.credentials.get()?.root_token.clone());
        request.token = request.token.or_else(root);
        request
    }

    /// Repeats a setup request, such as a mount, until it has taken effect.
    pub async fn provision(&self, request: Request) -> anyhow::Result<()> {
        let reply = eventually(&request.path, || async {
            let reply = self.send(0, request.clone().patient()).await?;
            ensure!(reply.status < 500, "{reply}");
            Ok(reply)
        })
        .await?;
        ensure!(
            reply.is_success() || reply.says("already in use"),
            "{}: {reply}",
            request.path
        );
        Ok(())
    }

    /// Gives a node a new cluster address from its next start on.
    pub fn assign_address(&self, position: usize) -> anyhow::Result<()> {
        let node = &self.nodes[position];
        let advertised = match self.wiring {
            Wiring::Proxied => self.network.expose(position, node.cluster_address)?,
            Wiring::Direct | Wiring::Namespaces => node.cluster_address,
        };
        self.configure(node, advertised)
    }

    /// Prepares a second server with a node's name, on other ports and a copy of its data.
    pub fn copy_of(&self, position: usize, folder: &str) -> anyhow::Result<Node> {
        let (original, parent) = (&self.nodes[position], self.directory.path().join(folder));
        let copy = Node::new(
            original.name.clone(),
            &self.server.program,
            &parent,
            None,
            None,
        )?;
        self.configure(&copy, copy.cluster_address)?;
        let [from, to] = [original, &copy].map(|node| node.process().data_directory());
        run("cp", &["-aT".as_ref(), from.as_ref(), to.as_ref()])?;
        Ok(copy)
    }

    fn configure(&self, node: &Node, advertised: SocketAddr) -> anyhow::Result<()> {
        let options = &self.options;
        let (name, api, cluster) = (&node.name, node.address, node.cluster_address);
        let data = node.process().data_directory();
        let stanza = match &self.database {
            Some(database) => format!("{}\nha_storage", database.stanza()),
            None => "storage".to_owned(),
        };
        let threshold = options.snapshot_threshold;
        let trailing = options.trailing_logs.unwrap_or(threshold / 2);
        let multiplier = Some(options.performance_multiplier).filter(|&it| it != 0);
        let compaction = |count: u32| (!options.uses_server_defaults).then(|| count.to_string());
        let settings = [
            ("snapshot_threshold", compaction(threshold)),
            ("trailing_logs", compaction(trailing)),
            (
                "performance_multiplier",
                multiplier.map(|it| it.to_string()),
            ),
            ("read_mode", options.read_mode.clone()),
            ("wal_io", options.wal_io.clone()),
        ];
        let line = |(key, value): (_, Option<_>)| Some(format!("  {key} = \"{}\"\n", value?));
        let settings: String = settings.into_iter().filter_map(line).collect();
        let extra = options.server_config.join("\n");
        node.process().set_configuration(&format!(
            r#"{stanza} "raft" {{
  path = {data:?}
  node_id = "{name}"
{settings}}}
listener "tcp" {{
  address = "{api}"
  cluster_address = "{cluster}"
  tls_disable = true
}}
api_addr = "http://{api}"
cluster_addr = "https://{advertised}"
disable_mlock = true
{extra}
"#
        ))
    }

    /// Copies the nodes' logs to the store, and records fatal lines as incidents.
    pub fn collect_logs(&self, store: &Path) -> anyhow::Result<()> {
        for node in &self.nodes {
            let log = node.process().log();
            let is_fatal = |line: &&str| FATAL_LOG_LINES.iter().any(|it| line.contains(it));
            if let Some(line) = log.lines().find(is_fatal) {
                self.recorder.incident(&node.name, line.to_owned());
            }
            let path = store.join(format!("{}.log", node.name));
            fs::write(&path, log).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }
}

/// Repeats `attempt` until it succeeds. Fails with [`Stuck`] after [`LIVENESS_LIMIT`], or at
/// once if an attempt does.
pub async fn eventually<T, F>(what: &str, attempt: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    within(LIVENESS_LIMIT, what, attempt).await
}

/// As [`eventually`], with another time limit.
pub async fn within<T, F>(
    limit: Duration,
    what: &str,
    mut attempt: impl FnMut() -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let deadline = Instant::now() + limit;
    loop {
        match attempt().await {
            Err(error) if !error.is::<Stuck>() => ensure!(
                Instant::now() < deadline,
                Stuck(format!("waited {limit:?} for {what}: {error:#}"))
            ),
            outcome => return outcome,
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
