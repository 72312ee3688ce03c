//! `debug`: samples one node's diagnostic routes into an archive.
//!
//! It reads only the paths listed here, none of which returns a secret.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::{Call, Command, Outcome, monitor};
use crate::cli::ending::Exit;
use crate::cli::flag::{self, Flag, Kind, flag};
use crate::cli::{named_file, version};
use crate::http::rfc3339;

const FLAGS: &[Flag] = &[
    flag(
        "duration",
        Kind::Duration,
        "How long to collect [default: 2m]",
    ),
    flag(
        "interval",
        Kind::Duration,
        "Time between samples [default: 30s]",
    ),
    flag(
        "metrics-interval",
        Kind::Duration,
        "The same for metrics [default: 10s]",
    ),
    flag(
        "output",
        Kind::Text,
        "The archive [default: holdfast-debug-TIME.tar.gz]",
    ),
    flag(
        "target",
        Kind::List,
        "config, host, log, metrics, raft, replication-status, requests or server-status [default: all]",
    ),
];

pub(super) const COMMANDS: &[Command] = &[Command {
    usage: "debug",
    about: "Collect a node's status, metrics and debug log in an archive that holds no secret",
    flags: &[FLAGS, monitor::LOG],
    run: debug,
}];

/// The paths that each target samples.
const TARGETS: [(&str, &[&str]); 8] = [
    ("config", &["sys/config/state/sanitized", "sys/loggers"]),
    ("host", &["sys/host-info"]),
    ("log", &["sys/monitor"]),
    ("metrics", &["sys/metrics"]),
    (
        "raft",
        &[
            "sys/storage/raft/events",
            "sys/storage/raft/configuration",
            "sys/storage/raft/autopilot/state",
        ],
    ),
    ("replication-status", &["sys/replication/status"]),
    ("requests", &["sys/in-flight-req"]),
    (
        "server-status",
        &["sys/health", "sys/seal-status", "sys/leader"],
    ),
];
const UNANSWERED: &str = "no response before the collection ended";
const LOG_BYTES_MAX: usize = 64 << 20;

/// What has been collected so far.
#[derive(Default)]
struct Bundle {
    /// By path.
    samples: RefCell<BTreeMap<&'static str, Vec<Value>>>,
    log: RefCell<Vec<u8>>,
    /// The last error of each path.
    errors: RefCell<BTreeMap<&'static str, String>>,
}

fn debug(call: &Call) -> Outcome {
    call.refuse_curl()?;
    let chosen = Vec::from_iter(call.list("target").flat_map(|list| list.split(',')));
    if let Some(unknown) = chosen
        .iter()
        .find(|it| TARGETS.iter().all(|(name, _)| name != *it))
    {
        let known = TARGETS.map(|(name, _)| name).join(", ");
        return Err(Exit::local(format!(
            "unknown target {unknown:?}: expected {known}"
        )));
    }
    let duration = time(call, "duration", 120)?;
    let intervals = (
        time(call, "interval", 30)?,
        time(call, "metrics-interval", 10)?,
    );
    call.get("sys/seal-status")?;
    let begun = rfc3339(SystemTime::now());
    let folder = format!("holdfast-debug-{}", begun[..19].replace(':', "-"));
    let name = call
        .text("output")
        .map_or(format!("{folder}.tar.gz"), str::to_owned);
    let output = named_file::Output::create(Path::new(&name));
    let output = output.map_err(|error| Exit::local(format!("create {name}: {error}")))?;

    eprintln!(
        "Collecting from {} for {duration:?}; Ctrl-C ends early.",
        call.client.address()
    );
    let bundle = Bundle::default();
    let targets = TARGETS
        .iter()
        .filter(|(name, _)| chosen.is_empty() || chosen.contains(name));
    let paths = targets.flat_map(|(_, paths)| paths.iter().copied());
    let collectors = paths.map(async |path| match path {
        "sys/monitor" => bundle.follow_log(call).await,
        "sys/metrics" => bundle.sample(call, path, intervals.1).await,
        _ => bundle.sample(call, path, intervals.0).await,
    });
    Handle::current().block_on(async {
        tokio::select! {
            _ = futures_util::future::join_all(collectors) => {}
            () = tokio::time::sleep(duration) => {}
            _ = tokio::signal::ctrl_c() => {}
        }
    });

    let errors = bundle.errors.take();
    let index = json!({
        "client_version": version(),
        "address": call.client.address(),
        "timestamp": begun,
        "errors": errors,
    });
    let written = bundle.write(output.file(), &folder, &index);
    written
        .and_then(|()| output.finish())
        .with_context(|| format!("write {name}"))?;
    for (path, error) in errors {
        eprintln!(
            "holdfast: warning: {path}: {}",
            crate::cli::client::one_line(&error)
        );
    }
    eprintln!("Wrote {name}");
    Ok(())
}

fn time(call: &Call, name: &str, default_seconds: u64) -> anyhow::Result<Duration> {
    let Some(text) = call.text(name) else {
        return Ok(Duration::from_secs(default_seconds));
    };
    let milliseconds = flag::duration(text)?.as_milliseconds();
    let time = (1000 <= milliseconds).then(|| Duration::from_millis(milliseconds));
    time.ok_or_else(|| Exit::local(format!("-{name} must be at least 1s")))
}

impl Bundle {
    async fn sample(&self, call: &Call, path: &'static str, interval: Duration) {
        let sample = async || {
            let reply = call
                .client
                .exchange(Method::GET, path, &Value::Null)
                .await?;
            match path {
                // Its status code describes the node.
                "sys/health" => Ok(reply.json),
                _ => call.client.accept(path, reply),
            }
        };
        self.errors.borrow_mut().insert(path, UNANSWERED.to_owned());
        loop {
            match sample().await {
                Ok(response) => {
                    let timestamp = rfc3339(SystemTime::now());
                    let sample = json!({"timestamp": timestamp, "response": response});
                    self.samples
                        .borrow_mut()
                        .entry(path)
                        .or_default()
                        .push(sample);
                    (self.errors.borrow_mut()).retain(|it, text| *it != path || text != UNANSWERED);
                }
                Err(error) => self.fail(path, &error),
            }
            tokio::time::sleep(interval).await;
        }
    }

    async fn follow_log(&self, call: &Call) {
        let followed = async {
            let mut log = monitor::open(call, "debug").await?;
            while let Some(frame) = log.frame().await {
                let mut kept = self.log.borrow_mut();
                kept.extend(frame?.into_data().unwrap_or_default());
                anyhow::ensure!(kept.len() < LOG_BYTES_MAX, "the log was cut at 64 MiB");
            }
            anyhow::bail!("the node ended the stream")
        };
        let Err::<std::convert::Infallible, _>(error) = followed.await;
        self.fail("sys/monitor", &error);
    }

    fn fail(&self, path: &'static str, error: &anyhow::Error) {
        self.errors.borrow_mut().insert(path, format!("{error:#}"));
    }

    fn write(self, file: &std::fs::File, folder: &str, index: &Value) -> std::io::Result<()> {
        let mut files = vec![
            ("index.json".to_owned(), serde_json::to_vec_pretty(index)?),
            ("holdfast.log".to_owned(), self.log.into_inner()),
        ];
        for (path, samples) in self.samples.into_inner() {
            let name = path.trim_start_matches("sys/").replace('/', "-");
            files.push((name + ".json", serde_json::to_vec_pretty(&samples)?));
        }
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, bytes) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(
                SystemTime::UNIX_EPOCH
                    .elapsed()
                    .unwrap_or_default()
                    .as_secs(),
            );
            archive.append_data(&mut header, format!("{folder}/{name}"), &*bytes)?;
        }
        archive.into_inner()?.finish().map(drop)
    }
}
