//! One machine of a walk: its server process, its volume and its addresses.

use std::cell::{Cell, OnceCell, RefCell};
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Instant;

use crate::scheduler;
use tokio::sync::Notify;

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

/// The error of a request or command that the fault `hang-up` has ended.
pub const HUNG_UP: &str = "the client hung up";

pub struct Host {
    pub name: String,
    /// What the scheduler calls it.
    pub number: usize,
    pub node_id: RefCell<String>,
    pub cluster_address: SocketAddr,
    /// Whether it has yet to join its cluster.
    pub is_joining: Cell<bool>,
    pub leader_priority: Cell<u32>,
    /// Whether it runs release 0.3.0 from its next start on.
    pub is_old: Cell<bool>,
    pub has_default_periods: Cell<bool>,
    /// Further lines for its Raft stanza, and for the top level.
    pub settings: RefCell<[String; 2]>,
    /// A fault keeps it from starting.
    pub is_held_down: Cell<bool>,
    /// A fault may end the present process.
    pub may_exit: Cell<bool>,
    /// A thread of the present process stalled for so long that a stop of Raft may give up.
    pub was_stuck: Cell<bool>,
    /// A fault has slowed a part of the present process, which may therefore still forward reads.
    pub was_slowed: Cell<bool>,
    /// Its files were changed on purpose, or a peer's.
    pub may_diverge: Cell<bool>,
    is_disk_failing: Cell<bool>,
    /// When it last said that it is active.
    pub led_at: Cell<Option<Instant>>,
    /// `None` without a C compiler, and under the scheduler.
    clock: Option<Clock>,
    /// The present release, and 0.3.0.
    programs: [PathBuf; 2],
    hang_up: Rc<Notify>,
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
        (name, number): (String, usize),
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
        if scheduler::is_active() {
            process.set_variable("SCHEDULER_NODE", number.to_string().into());
            process.set_variable("SCHEDULER_VOLUME", root.clone());
        }
        let old_program = machine.old_program.clone().unwrap_or_default();
        let attach = |_| Clock::attach(&parent.join(CLOCK_LIBRARY), &mut process);
        Ok(Self {
            clock: machine.clock_library.as_ref().map(attach).transpose()?,
            node_id: RefCell::new(name.clone()),
            cluster_address: free_address()?,
            is_joining: Cell::new(false),
            leader_priority: Cell::new(1),
            is_old: Cell::new(false),
            has_default_periods: Cell::new(false),
            settings: RefCell::default(),
            is_held_down: Cell::new(false),
            may_exit: Cell::new(false),
            was_stuck: Cell::new(false),
            was_slowed: Cell::new(false),
            may_diverge: Cell::new(false),
            is_disk_failing: Cell::new(false),
            led_at: Cell::new(None),
            programs: [machine.program.clone(), old_program],
            hang_up: Rc::clone(&site.hang_up),
            number,
            idle_connections: RefCell::default(),
            process: RefCell::new(process),
            volume: OnceCell::new(),
            has_volume: machine.has_volumes,
            name,
            root,
        })
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    pub fn address(&self) -> SocketAddr {
        self.process.borrow().address()
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.borrow().pid()
    }

    pub fn signal(&self, signal: Signal) {
        self.process.borrow().signal(signal);
    }

    /// Sets its wall clock ahead of the true one.
    pub fn set_clock(&self, seconds: i64) -> anyhow::Result<()> {
        if scheduler::is_active() {
            scheduler::command(format!("clock {} {}", self.number, seconds * 1_000_000_000));
            return Ok(());
        }
        Ok(self
            .clock
            .as_ref()
            .context("no clock")?
            .set_offset(seconds)?)
    }

    /// Makes every change to its files fail, or work again.
    pub fn fail_disk(&self, fails: bool) {
        scheduler::command(format!("fail-disk {} {}", self.number, u8::from(fails)));
        self.is_disk_failing.set(fails);
        self.may_exit.set(self.may_exit.get() || fails);
    }

    pub fn data(&self) -> PathBuf {
        self.root.join("data")
    }

    pub fn volume(&self) -> anyhow::Result<Option<&Volume>> {
        if self.volume.get().is_none() {
            let volume = self.has_volume.then(|| match scheduler::is_active() {
                true => Ok(Volume::scheduled(&self.root, self.number)),
                false => Volume::mount(&self.root),
            });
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
        if let Some(status) = process.collect_exit().filter(|_| !self.may_exit.get()) {
            let detail = format!("{} ({status}): {}", self.name, process.log_tail(2));
            // Another program took the port while the node was down.
            ensure!(!detail.contains("already in use"), Undecided(detail));
            let gave_up = self.was_stuck.get() && detail.contains("the node failed to stop");
            ensure!(gave_up, Invariant::Recovery.broken("a node exits", detail));
        }
        Ok(process.pid().is_some())
    }

    /// Starts the server. `preamble` ends with the keyword of the Raft stanza.
    pub fn start(&self, preamble: &str, is_drill: bool) -> anyhow::Result<()> {
        ensure!(!self.is_held_down.get(), "{} is down", self.name);
        self.volume()?;
        self.may_exit.set(self.is_disk_failing.get());
        self.was_stuck.set(false);
        self.was_slowed.set(false);
        self.idle_connections.take();
        let mut process = self.process.borrow_mut();
        process.set_program(&self.programs[usize::from(self.is_old.get())]);
        let [raft, top] = &*self.settings.borrow();
        let period = if self.has_default_periods.get() {
            ""
        } else {
            r#"keyring_rotation_period = "4s""#
        };
        // With one upgrade version, autopilot replaces no node of a mixed cluster.
        let version = if scheduler::is_active() {
            r#"autopilot_upgrade_version = "1.0.0""#
        } else {
            ""
        };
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
  {period}
  {version}
  {raft}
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
{top}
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
        let reply = tokio::select! {
            reply = reply => reply.with_context(|| self.name.clone())?,
            () = self.hang_up.notified() => bail!("{HUNG_UP} on {}", self.name),
        };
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
