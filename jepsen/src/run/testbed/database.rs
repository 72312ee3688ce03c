//! A private PostgreSQL server, for HA-only mode and the database engine.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use tokio_postgres::NoTls;

use super::{Network, eventually};
use crate::directory::Directory;
use crate::process::free_address;
use crate::run::recorder::lock;

/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65534;

/// One database server, stopped when dropped.
pub struct Database {
    /// Its number in the [`Network`].
    pub endpoint: usize,
    /// Held by the one task that may stop it.
    pub owner: tokio::sync::Mutex<()>,
    port: u16,
    proxy: SocketAddr,
    child: Mutex<Option<Child>>,
    directory: Directory,
}

impl Database {
    pub(super) fn create(network: &Network, endpoint: usize) -> anyhow::Result<Self> {
        let mut database = Self::unproxied()?;
        (database.endpoint, database.proxy) = (endpoint, network.expose(endpoint, database.proxy)?);
        Ok(database)
    }

    /// A server that nodes reach directly.
    pub fn unproxied() -> anyhow::Result<Self> {
        let (directory, address) = (Directory::create(false)?, free_address()?);
        if geteuid().is_root() {
            std::os::unix::fs::chown(directory.path(), Some(NOBODY), Some(NOBODY))?;
        }
        let output = command("initdb", directory.path())
            .args(["-D", "data", "-U", "jepsen", "-A", "trust", "-E", "UTF8"])
            .args(["--no-locale", "--no-sync"])
            .output()
            .context("this run needs PostgreSQL's initdb on PATH")?;
        ensure!(
            output.status.success(),
            "initdb: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let rules = "host all jepsen 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 md5\n";
        fs::write(directory.path().join("data/pg_hba.conf"), rules)?;
        Ok(Self {
            endpoint: 0,
            owner: tokio::sync::Mutex::default(),
            port: address.port(),
            proxy: address,
            child: Mutex::default(),
            directory,
        })
    }

    /// Its connection string.
    pub fn url(&self) -> String {
        self.url_for("jepsen")
    }

    /// The connection string of another account, given as `NAME:PASSWORD`.
    pub fn url_for(&self, account: &str) -> String {
        format!(
            "postgres://{account}@{}/postgres?sslmode=disable",
            self.proxy
        )
    }

    /// Whether an account can log in. Fails if the server gives no verdict.
    pub async fn accepts(&self, name: &str, password: &str) -> anyhow::Result<bool> {
        let mut config: tokio_postgres::Config = self.url().parse()?;
        match config.user(name).password(password).connect(NoTls).await {
            Ok(_) => Ok(true),
            // Class 28 is "invalid authorization specification".
            Err(error) if error.code().is_some_and(|it| it.code().starts_with("28")) => Ok(false),
            Err(error) => Err(error).context("log in to PostgreSQL"),
        }
    }

    /// Runs statements in one transaction.
    pub async fn execute(&self, sql: &str) -> anyhow::Result<()> {
        self.query(sql).await.map(drop)
    }

    /// The rows of a query, one text each.
    pub async fn query(&self, sql: &str) -> anyhow::Result<Vec<String>> {
        let mut psql = tokio::process::Command::from(command("psql", self.directory.path()));
        let output = psql.args(["-XAtc", sql, &self.url()]).output().await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "psql: {errors}");
        Ok(String::from_utf8(output.stdout)?
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// The nodes' `storage` stanza.
    pub(super) fn stanza(&self) -> String {
        format!(
            r#"storage "postgresql" {{
  connection_url = "{}"
  max_connect_retries = 0
  max_parallel = 8
}}"#,
            self.url()
        )
    }

    /// Starts the server and waits until it has recovered.
    pub async fn start(&self) -> anyhow::Result<()> {
        let (directory, port) = (self.directory.path(), self.port.to_string());
        let child = command("postgres", directory)
            .args(["-D", "data", "-h", "127.0.0.1", "-p", &port, "-k", "", "-N", "400"])
            // A commit is then durable only if the node asks for it, as it must.
            .args(["-c", "synchronous_commit=off", "-c", "wal_writer_delay=10s"])
            // SCRAM would spend milliseconds on each of many thousand logins.
            .args(["-c", "password_encryption=md5"])
            .stderr(Stdio::null())
            .spawn()
            .context("start postgres")?;
        *lock(&self.child) = Some(child);
        let ready = eventually("PostgreSQL to start", || async {
            let status = fs::read_to_string(directory.join("data/postmaster.pid"))?;
            ensure!(status.trim_end().ends_with("ready"), "it is not ready");
            Ok(())
        });
        // As plain text the error counts against the harness, not against the cluster.
        ready.await.map_err(|error| anyhow::anyhow!("{error}"))
    }

    /// Stops the server: cleanly with SIGINT, or as in a crash with SIGQUIT. Blocks.
    pub fn stop(&self, signal: Signal) {
        if let Some(mut child) = lock(&self.child).take() {
            // Both fail only if it has exited already.
            let _ = kill_process(Pid::from_child(&child), signal);
            let _ = child.wait();
        }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        self.stop(Signal::QUIT);
    }
}

/// Debian installs the server programs outside `PATH`.
fn command(program: &str, directory: &Path) -> Command {
    let versions = fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten();
    let candidates = versions.map(|version| version.path().join("bin").join(program));
    let found = candidates.filter(|path| path.exists()).max();
    let mut command = Command::new(found.unwrap_or(PathBuf::from(program)));
    command.current_dir(directory).stdin(Stdio::null());
    if geteuid().is_root() {
        command.uid(NOBODY).gid(NOBODY);
    }
    command
}
