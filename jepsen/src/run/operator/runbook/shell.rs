//! Runs commands, tells a refusal from a lost response, and keeps the transcript.

use std::io::Write;
use std::process::Stdio;

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use tokio::process::Command;

use super::{CLIENT, Operator};
use crate::client::Reply;
use crate::run::operator::machine::{HUNG_UP, Host, KeyService};
use crate::run::operator::model::State;
use crate::run::operator::violation::{Invariant, Refused};
use crate::run::request::Request;
use crate::scheduler;

/// Fields whose values the transcript replaces by variables.
const SECRETS: [&str; 5] = ["key", "password", "nonce", "token", "dr_operation_token"];
/// How the server says that a failed request may have taken effect.
const UNKNOWN: [&str; 4] = [
    "outcome unknown",
    "may or may not",
    "may be in effect",
    "forward",
];

impl Operator<'_> {
    /// Adds a line to the transcript, unless it only repeats the last.
    pub fn note(&self, line: impl Into<String>) {
        let directory = format!("{}/", self.site.directory.path().display());
        let (mut transcript, line) = (
            self.transcript.borrow_mut(),
            line.into().replace(&directory, ""),
        );
        if transcript.last() != Some(&line) {
            scheduler::note(&line);
            transcript.push(line);
        }
    }

    /// The transcript's last line that is no command.
    pub fn last_comment(&self) -> String {
        let transcript = self.transcript.borrow();
        transcript
            .iter()
            .rfind(|it| it.starts_with("# "))
            .cloned()
            .unwrap_or_default()
    }

    /// Waits for something that a documented procedure must achieve.
    pub async fn eventually<T>(
        &self,
        claim: &'static str,
        attempt: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let timeout = self.machine.timeout;
        Invariant::Recovery.within(timeout, claim, attempt).await
    }

    pub async fn active(&self, at: usize) -> anyhow::Result<&Host> {
        self.eventually("a cluster has no active node", async || {
            self.reach_active(at).await
        })
        .await
    }

    /// As [`Operator::find_active`]. During faults, the operator first repairs what nodes it can.
    pub async fn reach_active(&self, at: usize) -> anyhow::Result<&Host> {
        if self.doubt.borrow().is_present && !self.is_second {
            let _ = self.try_open(at).await;
        }
        self.find_active(at).await
    }

    pub async fn find_active(&self, at: usize) -> anyhow::Result<&Host> {
        for host in self.hosts(at, State::Up) {
            let leader = host.status("sys/leader").await;
            if leader.is_ok_and(|leader| leader["is_self"] == true) {
                host.led_at.set(Some(std::time::Instant::now()));
                self.judge_shares(host);
                return Ok(host);
            }
        }
        bail!("no node is active")
    }

    /// The node to which the operator sends commands.
    pub async fn entry(&self, at: usize) -> anyhow::Result<&Host> {
        let active = self.active(at).await?;
        let mut standbys = self
            .hosts(at, State::Up)
            .filter(|it| it.number != active.number && it.pid().is_some());
        Ok(standbys
            .next()
            .filter(|_| self.prefers_standby)
            .unwrap_or(active))
    }

    /// Sends a write to the active node, with a root or DR operation token.
    pub async fn write(&self, at: usize, path: &str, body: Value) -> anyhow::Result<Value> {
        let request = Request::put(path, body).with_token(&self.token(at).await?);
        self.command(self.entry(at).await?, request).await
    }

    /// As [`Operator::write`], without arguments or a result.
    pub async fn trigger(&self, at: usize, path: &str) -> anyhow::Result<()> {
        self.write(at, path, json!({})).await.map(drop)
    }

    /// As [`Operator::write`], with the client's token.
    pub async fn request(&self, at: usize, path: &str, body: Value) -> anyhow::Result<Value> {
        let request = Request::put(path, body).with_token(CLIENT);
        Ok(self.command(self.entry(at).await?, request).await?["data"].take())
    }

    /// Sends a request with the client's token, until the active node accepts or refuses it.
    pub async fn ask(&self, at: usize, request: Request) -> anyhow::Result<Reply> {
        let request = request.with_token(CLIENT);
        self.eventually("a cluster does not serve", async || {
            let reply = self.reach_active(at).await?.send(request.clone()).await?;
            ensure!(reply.status < 500, "{}: {reply}", request.path);
            Ok(reply)
        })
        .await
    }

    /// The `data` at a path; null if there is none.
    pub async fn read(&self, at: usize, path: &str) -> anyhow::Result<Value> {
        Ok(self.ask(at, Request::get(path)).await?.json()["data"].take())
    }

    /// Sends a write to one node and records it. Fails with [`Refused`] if the node declines.
    pub async fn command(&self, host: &Host, request: Request) -> anyhow::Result<Value> {
        self.note(format!(
            "holdfast {} -address=${} {} {}",
            if request.method == http::Method::DELETE {
                "delete"
            } else {
                "write"
            },
            host.name,
            request.path,
            arguments(&request.body)
        ));
        let path = request.path.clone();
        let reply = host.send(request).await?;
        let text = format!("{path} on {}: {reply}", host.name);
        // Under faults, only the statuses that the manual names mean that nothing has changed.
        let is_unclear = self.doubt.borrow().is_present && !reply.is_refusal();
        let is_unknown = is_unclear || UNKNOWN.iter().any(|words| reply.says(words));
        ensure!(reply.is_success() || !is_unknown, "{text}");
        ensure!(reply.is_success(), Refused(text));
        Ok(reply.json())
    }

    /// Runs `holdfast` in the walk's directory, with its output in `stdout` if that names a
    /// file. Fails with [`Refused`] unless the exit code is zero.
    pub async fn cli(
        &self,
        arguments: &[&str],
        token: &str,
        stdout: Option<&str>,
    ) -> anyhow::Result<()> {
        self.cli_with_input(arguments, (token, ""), stdout).await
    }

    /// Runs a subcommand of `holdfast operator raft snapshot`.
    pub async fn snapshot_cli(&self, arguments: &[&str], token: &str) -> anyhow::Result<()> {
        let arguments = [&["operator", "raft", "snapshot"], arguments].concat();
        self.cli(&arguments, token, None).await
    }

    /// As [`Operator::cli`], with text on standard input.
    pub async fn cli_with_input(
        &self,
        arguments: &[&str],
        (token, input): (&str, &str),
        stdout: Option<&str>,
    ) -> anyhow::Result<()> {
        let (stdin, mut writer) = std::io::pipe()?;
        writer.write_all(input.as_bytes())?;
        drop(writer);
        let redirection = stdout.map(|file| format!(" > {file}")).unwrap_or_default();
        self.note(format!("holdfast {}{redirection}", arguments.join(" ")));
        let directory = self.site.directory.path();
        let stdout = match stdout {
            Some(file) => std::fs::File::create(directory.join(file))?.into(),
            None => Stdio::null(),
        };
        let child = Command::new(std::path::absolute(&self.machine.program)?)
            .args(arguments)
            .current_dir(directory)
            .env("HOLDFAST_TOKEN", token)
            .env("SCHEDULER_NODE", scheduler::CLI_NODE.to_string())
            .envs(self.key_service().environment())
            .stdin(stdin)
            .stdout(stdout)
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn();
        let output = tokio::select! {
            output = child.context("run holdfast")?.wait_with_output() => output?,
            () = self.site.hang_up.notified() => bail!(HUNG_UP),
        };
        let errors = String::from_utf8_lossy(&output.stderr);
        let reason = format!(
            "{}: {}",
            output.status,
            errors.lines().last().unwrap_or_default()
        );
        ensure!(output.status.success(), Refused(reason));
        Ok(())
    }

    /// The key service that commands use: one that is up, if there is any.
    pub fn key_service(&self) -> &KeyService {
        let up = self
            .model
            .clusters
            .iter()
            .position(|it| !it.is_key_service_down);
        &self.site.key_services[up.unwrap_or(0)]
    }

    pub fn kill(&self, host: &Host) {
        self.note(format!("kill -9 ${}_PID", host.name));
        host.kill();
    }

    /// Kills a server and empties its data directory, if it has one.
    pub fn wipe(&self, host: &Host) -> anyhow::Result<()> {
        if host.data().read_dir()?.next().is_some() {
            self.kill(host);
            self.note(format!("rm -r {}/*", host.data().display()));
        }
        host.wipe()
    }
}

/// A request body as arguments of `holdfast write`.
fn arguments(body: &[u8]) -> String {
    let Ok(Value::Object(fields)) = serde_json::from_slice(body) else {
        return if body.is_empty() { "" } else { "@SNAPSHOT" }.to_owned();
    };
    let argument = |(name, value): (&String, &Value)| match value {
        _ if SECRETS.contains(&name.as_str()) => format!("{name}=${}", name.to_uppercase()),
        Value::Array(items) => format!("{name}={}", items.first().unwrap_or(&json!(""))),
        _ => format!("{name}={value}"),
    };
    match fields.is_empty() {
        true => "-f".to_owned(),
        false => Vec::from_iter(fields.iter().map(argument)).join(" "),
    }
}
