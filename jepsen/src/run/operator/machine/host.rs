//! One machine of a walk: its server process, its volume and its addresses.

use std::cell::{Cell, OnceCell, RefCell};
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use rustix::process::Signal;
use serde_json::Value;

use super::{CLOCK_LIBRARY, KeyService, Machine, Site, Volume};
use crate::client::{Client, Reply};
use crate::loop_disk::run;
use crate::process::{Placement, Process, free_address};
use crate::run::operator::violation::{Invariant, Undecided};
use crate::run::request::Request;
use crate::run::testbed::clock::Clock;

pub struct Host {
    pub name: String,
    pub node_id: RefCell<String>,
    pub cluster_address: SocketAddr,
    /// Whether it has yet to join its cluster.
    pub is_joining: Cell<bool>,
    pub leader_priority: Cell<u32>,
    /// `None` without a C compiler.
    pub clock: Option<Clock>,
    idle_connections: RefCell<Vec<Client>>,
    // Declared before the volume, so it dies before the unmount.
    process: RefCell<Process>,
    /// Mounted on first use, if the machine has volumes.
    volume: OnceCell<Option<Volume>>,
    has_volume: bool,
    /// Holds the data directory.
    pub root: PathBuf,
}

impl Host {
    pub fn new(
        name: String,
        machine: &Machine,
        site: &Site,
        key_service: &KeyService,
    ) -> anyhow::Result<Self> {
        let parent = site.directory.path();
        let root = parent.join(&name).join("volume");
        let placement = Placement {
            data: Some(root.join("data")),
            network: None,
        };
        let mut process = Process::prepare(&name, &machine.program, parent, placement)?;
        for (variable, value) in key_service.environment() {
            process.set_variable(variable, value.into());
        }
        let attach = |_| Clock::attach(&parent.join(CLOCK_LIBRARY), &mut process);
        Ok(Self {
            clock: machine.clock_library.as_ref().map(attach).transpose()?,
            node_id: RefCell::new(name.clone()),
            cluster_address: free_address()?,
            is_joining: Cell::new(false),
            leader_priority: Cell::new(1),
            idle_connections: RefCell::default(),
            process: RefCell::new(process),
            volume: OnceCell::new(),
            has_volume: machine.has_volumes,
            name,
            root,
        })
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.process.borrow().address())
    }

    pub fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    pub fn volume(&self) -> anyhow::Result<Option<&Volume>> {
        if self.volume.get().is_none() {
            let volume = self.has_volume.then(|| Volume::mount(&self.root));
            let _ = self.volume.set(volume.transpose()?);
            fs::create_dir_all(self.data())?;
        }
        Ok(self.volume.get().and_then(Option::as_ref))
    }

    /// Everything that its servers have logged.
    pub fn log(&self) -> String {
        self.process.borrow().log()
    }

    /// Fails if the server has exited by itself.
    pub fn is_running(&self) -> anyhow::Result<bool> {
        let mut process = self.process.borrow_mut();
        if let Some(status) = process.collect_exit() {
            let detail = format!("{} ({status}): {}", self.name, process.log_tail(2));
            // Another program took the port while the node was down.
            ensure!(!detail.contains("already in use"), Undecided(detail));
            bail!(Invariant::Recovery.broken("a node exits", detail));
        }
        Ok(process.pid().is_some())
    }

    /// Starts the server. `preamble` ends with the keyword of the Raft stanza.
    pub fn start(&self, preamble: &str, is_drill: bool) -> anyhow::Result<()> {
        self.volume()?;
        let mut process = self.process.borrow_mut();
        let (api, cluster, data) = (process.address(), self.cluster_address, self.data());
        // Older servers refuse these settings.
        let drill = if is_drill { "drill = true" } else { "" };
        let priority = match self.leader_priority.get() {
            1 => String::new(),
            priority => format!("leader_priority = {priority}"),
        };
        process.set_configuration(&format!(
            r#"{preamble} "raft" {{
  path = {data:?}
  node_id = "{}"
  {priority}
  {drill}
  wal_io = "cached"
  snapshot_threshold = 200
  trailing_logs = 100
  keyring_rotation_period = "4s"
  autopilot {{ server_stabilization_time = "100ms" }}
}}
listener "tcp" {{
  address = "{api}"
  cluster_address = "{cluster}"
  tls_disable = true
  disable_unauthed_generate_root_endpoints = false
}}
api_addr = "http://{api}"
cluster_addr = "https://{cluster}"
disable_mlock = true
"#,
            self.node_id.borrow()
        ))?;
        process.start()
    }

    pub fn kill(&self) {
        self.process.borrow_mut().kill();
        self.idle_connections.take();
    }

    /// Copies the data directory as a volume image would: at one instant, while the server runs.
    pub fn copy_to(&self, target: &Self) -> anyhow::Result<()> {
        target.volume()?;
        let (process, from, to) = (self.process.borrow(), self.data().join("."), target.data());
        process.signal(Signal::STOP);
        let copied = run("cp", &["-a".as_ref(), from.as_ref(), to.as_ref()]);
        process.signal(Signal::CONT);
        copied.map(drop)
    }

    /// Kills the server and empties its data directory.
    pub fn wipe(&self) -> anyhow::Result<()> {
        self.kill();
        self.is_joining.set(false);
        let data = self.data();
        let emptied = fs::remove_dir_all(&data).and_then(|()| fs::create_dir(&data));
        emptied.with_context(|| format!("empty {}", data.display()))
    }

    pub async fn send(&self, request: Request) -> anyhow::Result<Reply> {
        let (request, address) = (request.patient(), self.process.borrow().address());
        let idle = self.idle_connections.borrow_mut().pop();
        let mut client = idle.unwrap_or_else(|| Client::new(address, None, request.timeout));
        let mut message = http::Request::builder()
            .method(request.method)
            .uri(format!("/v1/{}", request.path))
            .header("host", "localhost");
        if let Some(token) = request.token {
            message = message.header("x-vault-token", token);
        }
        let reply = client.exchange(message.body(request.body.into())?, request.timeout);
        let reply = reply.await.with_context(|| self.name.clone())?;
        self.idle_connections.borrow_mut().push(client);
        Ok(reply)
    }

    /// Sends a request that must succeed, and returns its body.
    pub async fn call(&self, request: Request) -> anyhow::Result<Value> {
        let path = request.path.clone();
        let reply = self.send(request).await?;
        ensure!(reply.is_success(), "{path} on {}: {reply}", self.name);
        Ok(reply.json())
    }

    /// Reads a path that needs no token, whatever the status.
    pub async fn status(&self, path: &str) -> anyhow::Result<Value> {
        Ok(self.send(Request::get(path)).await?.json())
    }
}
