//! One server process: its ports, its directory, its life and death.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process};

/// Which server runs. Both take the same command line and configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ServerKind {
    /// The server under test.
    Holdfast,
    /// The reference: `bao server`.
    Openbao,
}

/// Where a node runs; by default on loopback, beside the others.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    /// Its data directory, if not below the run's own.
    pub data: Option<PathBuf>,
    /// A network namespace and the node's address in it.
    pub network: Option<(String, Ipv4Addr)>,
}

/// One node: a directory with its configuration, data and log, and at most
/// one living process, killed when this is dropped.
#[derive(Debug)]
pub struct Process {
    name: String,
    program: PathBuf,
    directory: PathBuf,
    data: PathBuf,
    namespace: Option<String>,
    address: SocketAddr,
    environment: Vec<(&'static str, PathBuf)>,
    child: Option<Child>,
    /// The length of the log at the last start.
    log_offset: usize,
    started: Instant,
}

impl ServerKind {
    /// Name in reports.
    pub fn name(self) -> &'static str {
        match self {
            ServerKind::Holdfast => "Holdfast",
            ServerKind::Openbao => "OpenBao",
        }
    }

    /// The program when none is given: for Holdfast the one built beside this
    /// harness, for OpenBao the one on PATH.
    pub fn default_program(self) -> anyhow::Result<PathBuf> {
        match self {
            ServerKind::Openbao => Ok(PathBuf::from("bao")),
            ServerKind::Holdfast => {
                let harness =
                    std::env::current_exe().context("failed to locate the holdfast executable")?;
                let program = harness.with_file_name("holdfast");
                if !program.is_file() {
                    bail!("{} is not built", program.display());
                }
                Ok(program)
            }
        }
    }
}

impl Process {
    /// Lays out a node's directory; starts nothing.
    ///
    /// # Errors
    /// The file system, or no free port.
    pub fn prepare(
        name: &str,
        program: &Path,
        parent: &Path,
        placement: Placement,
    ) -> anyhow::Result<Process> {
        let directory = parent.join(name);
        let data = placement.data.unwrap_or_else(|| directory.join("data"));
        for folder in [&directory, &data] {
            fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
        }
        let (namespace, address) = match placement.network {
            Some((namespace, address)) => (Some(namespace), SocketAddr::from((address, 8200))),
            None => (None, free_address()?),
        };
        Ok(Process {
            name: name.to_owned(),
            program: program.to_owned(),
            directory,
            data,
            namespace,
            address,
            environment: Vec::new(),
            child: None,
            log_offset: 0,
            started: Instant::now(),
        })
    }

    /// The node's name, also its raft id.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The program it runs.
    pub fn program(&self) -> &Path {
        &self.program
    }

    /// Runs another program from the next start on.
    pub fn set_program(&mut self, program: &Path) {
        program.clone_into(&mut self.program);
    }

    /// Sets an environment variable from the next start on.
    pub fn set_variable(&mut self, name: &'static str, value: PathBuf) {
        self.environment.push((name, value));
    }

    /// Replaces the configuration file.
    pub fn set_configuration(&self, text: &str) -> anyhow::Result<()> {
        let path = self.directory.join("config.hcl");
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    }

    /// The process id, from the start until the exit is collected.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Sends a signal if the process is running.
    pub fn signal(&self, signal: Signal) {
        if let Some(child) = &self.child {
            // A child that has not been collected can always be signalled.
            let _ = kill_process(Pid::from_child(child), signal);
        }
    }

    /// Collects the process if it has exited.
    pub fn collect_exit(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(status)
    }

    /// Where its API listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where its raft data lives.
    pub fn data_directory(&self) -> PathBuf {
        self.data.clone()
    }

    /// Starts the process; its output is appended to the node's log.
    ///
    /// # Errors
    /// The program does not start, or one is running already.
    pub fn start(&mut self) -> anyhow::Result<()> {
        if self.child.is_some() {
            bail!("{} is running already", self.name);
        }
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())
            .with_context(|| format!("open {}", self.log_path().display()))?;
        self.log_offset = usize::try_from(log.metadata()?.len())?;
        let errors = log.try_clone().context("share the log")?;
        // `ip netns exec` becomes the program: the child is the server itself.
        let mut command = match &self.namespace {
            Some(namespace) => {
                let mut command = Command::new("ip");
                command
                    .args(["netns", "exec", namespace])
                    .arg(&self.program);
                command
            }
            None => Command::new(&self.program),
        };
        let child = command
            .arg("server")
            .arg(format!(
                "-config={}",
                self.directory.join("config.hcl").display()
            ))
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .spawn()
            .with_context(|| format!("start {}", self.program.display()))?;
        (self.child, self.started) = (Some(child), Instant::now());
        Ok(())
    }

    /// The time since the last start.
    pub fn age(&self) -> Duration {
        self.started.elapsed()
    }

    /// Ends the process as SIGKILL does: no last word, no flush.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Fails only if it is dead already, and then there is only the
            // corpse left to collect.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Resident memory in KiB, if the process is running.
    pub fn resident_kib(&self) -> Option<u64> {
        memory_kib(self.child.as_ref()?.id(), "VmRSS:")
    }

    /// As [`anonymous_kib`], if the process is running.
    pub fn anonymous_kib(&self) -> Option<u64> {
        anonymous_kib(self.child.as_ref()?.id())
    }

    /// All it has logged, over all its starts.
    pub fn log(&self) -> String {
        let log = fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }

    /// What the node has logged since it was last started.
    pub(crate) fn log_since_start(&self) -> String {
        let log = fs::read(self.log_path()).unwrap_or_default();
        String::from_utf8_lossy(log.get(self.log_offset..).unwrap_or_default()).into_owned()
    }

    /// The last lines of the node's log.
    pub fn log_tail(&self, lines: usize) -> String {
        let log = self.log();
        let all: Vec<&str> = log.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    fn log_path(&self) -> PathBuf {
        self.directory.join("server.log")
    }
}

/// Memory of a process without the pages of files, which the system takes back
/// when it needs them.
pub fn anonymous_kib(pid: u32) -> Option<u64> {
    memory_kib(pid, "RssAnon:")
}

fn memory_kib(pid: u32, field: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Ports below the range from which Linux takes those of outgoing connections,
/// so that a node that is down finds its port free when it comes back.
const PORT_FIRST: u16 = 12_000;
const PORT_COUNT: u16 = 18_000;

/// A loopback address that nothing listens on.
pub fn free_address() -> anyhow::Result<SocketAddr> {
    static TAKEN: AtomicU16 = AtomicU16::new(0);
    // Different runs start at different places; two that collide anyway are
    // told apart by binding.
    let start = (std::process::id() as u16).wrapping_mul(31);
    for _ in 0..PORT_COUNT {
        let step = TAKEN.fetch_add(1, Ordering::Relaxed);
        let port = PORT_FIRST + start.wrapping_add(step) % PORT_COUNT;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        if TcpListener::bind(address).is_ok() {
            return Ok(address);
        }
    }
    bail!("no free port on loopback")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_addresses_differ() {
        let first = free_address().unwrap();
        let second = free_address().unwrap();
        assert_ne!(first, second);
    }
}
