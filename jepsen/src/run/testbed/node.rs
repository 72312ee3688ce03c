//! One server: its process, its connections, and what the harness last saw of it.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use http_body_util::Full;
use jepsen::store::Role;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::clock::Clock;
use super::{Disk, Stuck, eventually};
use crate::client::{Client, Failure, Reply};
use crate::process::{Placement, Process, free_address};
use crate::run::recorder::lock;
use crate::run::request::Request;

/// A node counts as responsive for this long after a successful operation.
const RESPONSIVE_FOR: Duration = Duration::from_millis(300);

/// An init or an unseal may wait for an election.
pub(super) const LIFECYCLE_TIMEOUT: Duration = Duration::from_secs(30);

// Status codes of `sys/health`.
pub const ACTIVE: u16 = 200;
pub const STANDBY: u16 = 429;
pub const UNINITIALIZED: u16 = 501;
pub const REMOVED: u16 = 530;

/// A member of the testbed, running or not.
pub struct Node {
    pub name: String,
    /// Where its API listens.
    pub address: SocketAddr,
    /// Where its cluster port listens. Peers may reach it through a proxy.
    pub(super) cluster_address: SocketAddr,
    /// Held by the one task that may stop, start or reconfigure it.
    pub owner: tokio::sync::Mutex<()>,
    // Declared before the disk, so it dies before the unmount.
    process: Mutex<Process>,
    pub disk: Option<Disk>,
    pub clock: Option<Clock>,
    may_exit: AtomicBool,
    idle_connections: Mutex<Vec<Client>>,
    role: Mutex<(Role, Instant)>,
    last_success: Mutex<Option<Instant>>,
}

impl Node {
    pub(super) fn new(
        name: String,
        program: &Path,
        parent: &Path,
        disk: Option<Disk>,
        network: Option<(String, Ipv4Addr)>,
    ) -> anyhow::Result<Self> {
        let data = disk
            .as_ref()
            .map(|disk| disk.file_system.path().join("data"));
        let cluster_address = match &network {
            Some((_, host)) => SocketAddr::from((*host, 8201)),
            None => free_address()?,
        };
        let process = Process::prepare(&name, program, parent, Placement { data, network })?;
        Ok(Self {
            name,
            address: process.address(),
            cluster_address,
            owner: tokio::sync::Mutex::default(),
            process: Mutex::new(process),
            disk,
            clock: None,
            may_exit: AtomicBool::new(false),
            idle_connections: Mutex::default(),
            role: Mutex::new((Role::Down, Instant::now())),
            last_success: Mutex::default(),
        })
    }

    pub fn process(&self) -> MutexGuard<'_, Process> {
        lock(&self.process)
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn is_running(&self) -> bool {
        self.process().pid().is_some()
    }

    /// Sets whether an exit is part of the plan.
    pub fn allow_exit(&self, is_allowed: bool) {
        self.may_exit.store(is_allowed, SeqCst);
    }

    /// Collects the process if it has exited, and fails if that was not planned.
    pub fn check_exit(&self) -> anyhow::Result<()> {
        let mut process = self.process();
        if let Some(status) = process.collect_exit() {
            let log = process.log_tail(5);
            let message = format!("{} exited unexpectedly ({status}):\n{log}", self.name);
            ensure!(self.may_exit.load(SeqCst), Stuck(message));
        }
        Ok(())
    }

    /// Sends a signal that ends the process, without waiting.
    pub fn terminate(&self, signal: Signal) -> anyhow::Result<()> {
        self.check_exit()?;
        self.allow_exit(true);
        self.process().signal(signal);
        Ok(())
    }

    /// Ends the process and waits until it is gone.
    pub async fn stop(&self, signal: Signal) -> anyhow::Result<()> {
        self.terminate(signal)?;
        eventually(&format!("{} to exit", self.name), || async {
            self.check_exit()?;
            ensure!(!self.is_running(), "it is still running");
            Ok(())
        })
        .await?;
        self.allow_exit(false);
        Ok(())
    }

    /// Kills the process and empties its data directory.
    pub async fn wipe(&self) -> anyhow::Result<()> {
        self.stop(Signal::KILL).await?;
        let data = self.process().data_directory();
        let emptied = fs::remove_dir_all(&data).and_then(|()| fs::create_dir(&data));
        emptied.with_context(|| format!("empty {}", data.display()))
    }

    /// The status code of `sys/health`. Fails while the node opens its storage.
    pub async fn health(&self) -> anyhow::Result<u16> {
        self.check_exit()?;
        let request = Request::get("sys/health").timeout(Duration::from_secs(2));
        let reply = self.send(request).await.context("it does not respond")?;
        ensure!(
            reply.json()["opening"].is_null(),
            "it is opening its storage"
        );
        Ok(reply.status)
    }

    /// Waits until the node responds, in whatever state.
    pub async fn await_listening(&self) -> anyhow::Result<u16> {
        eventually(&format!("{} to start", self.name), || self.health()).await
    }

    /// Waits for one of these status codes of `sys/health`.
    pub async fn await_health(&self, wanted: &[u16]) -> anyhow::Result<()> {
        let what = format!("{} to report health status {wanted:?}", self.name);
        eventually(&what, || async {
            let status = self.health().await?;
            ensure!(wanted.contains(&status), "health status {status}");
            Ok(())
        })
        .await
    }

    /// Submits key shares. The node may still be joining when this returns.
    pub async fn unseal(&self, shares: &[String]) -> anyhow::Result<()> {
        for share in shares {
            let request = Request::put("sys/unseal", json!({"key": share}));
            self.call(request.timeout(LIFECYCLE_TIMEOUT)).await?;
        }
        Ok(())
    }

    /// Sends a request that must succeed, and returns its body.
    pub(super) async fn call(&self, request: Request) -> anyhow::Result<Value> {
        let place = format!("{} on {}", request.path, self.name);
        let reply = self.send(request).await.context(place.clone())?;
        ensure!(reply.is_success(), "{place}: {reply}");
        Ok(reply.json())
    }

    /// The role that the observer last saw, and since when.
    pub fn role(&self) -> (Role, Instant) {
        *lock(&self.role)
    }

    /// Whether the observer last saw it unsealed.
    pub fn is_serving(&self) -> bool {
        matches!(self.role().0, Role::Leader | Role::Standby)
    }

    pub fn set_role(&self, role: Role) {
        let mut known = lock(&self.role);
        if known.0 != role {
            *known = (role, Instant::now());
        }
    }

    pub fn note_response(&self, is_success: bool) {
        if is_success {
            *lock(&self.last_success) = Some(Instant::now());
        }
    }

    /// Whether an operation succeeded here a moment ago.
    pub fn is_responsive(&self) -> bool {
        lock(&self.last_success).is_some_and(|at| at.elapsed() < RESPONSIVE_FOR)
    }

    pub(super) async fn send(&self, request: Request) -> Result<Reply, Failure> {
        let mut message = http::Request::builder()
            .method(&request.method)
            .uri(format!("/v1/{}", request.path))
            .header("host", "localhost");
        if let Some(token) = request.token.filter(|token| !token.is_empty()) {
            message = message.header("x-vault-token", token);
        }
        if request.method == http::Method::PATCH {
            message = message.header("content-type", "application/merge-patch+json");
        }
        if request.is_wrapped {
            message = message.header("x-vault-wrap-ttl", "24h");
        }
        let message = message.body(Full::new(request.body));
        let message = message.map_err(|error| Failure::NotSent(error.to_string()))?;
        let idle = lock(&self.idle_connections).pop();
        let mut client = idle.unwrap_or_else(|| Client::new(self.address, None, request.timeout));
        let reply = client.exchange(message, request.timeout).await?;
        lock(&self.idle_connections).push(client);
        Ok(reply)
    }
}
