//! `kv recover`: compares secrets with an earlier state, and copies back those that differ.
//!
//! It uses only requests that the token's policies govern. It deletes nothing and prints no value.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, bail, ensure};
use holdfast_formats::timestamp::Timestamp;
use holdfast_server::vault::Point;
use http::{Method, StatusCode};
use serde::Serialize;
use serde_json::{Map, Value, json};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::call::{exchange, find, has_status, send};
use super::kv::{Key, MOUNT, all_keys};
use super::kv_history::{Earlier, NEEDS_ARCHIVE, RACED, Times, read_at};
use super::logical::{SNAPSHOT, recover_method};
use super::{Call, Command, Outcome};
use crate::cli::client::{Client, Refused, one_line};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Name, Switch};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{cell, table};
use crate::cli::signals::Signals;
use crate::cli::snapshot::{LOADED, await_loaded, loaded_id, send_to_load};

const POINT: &[Flag] = &[
    flag(
        "at",
        Name,
        "Age or time, such as 10m or 2026-03-01T12:00:00Z",
    ),
    flag("index", Name, "Raft log index to recover from"),
];
const FLAGS: &[Flag] = &[
    flag("snapshot", Name, "Snapshot file, or - for standard input"),
    flag(
        "unseal-key-file",
        Name,
        "File with the key shares of -snapshot, if they or its seal differ",
    ),
    flag("recursive", Switch, "Also recover the secrets below KEY"),
    flag("dry-run", Switch, "Show what differs, and write nothing"),
];

pub(super) const COMMANDS: &[Command] = &[Command {
    usage: "kv recover [KEY]",
    about: "Bring back secrets from an earlier time or a snapshot",
    flags: &[MOUNT, POINT, SNAPSHOT, FLAGS],
    run,
}];

fn run(call: &Call) -> Outcome {
    call.refuse_curl()?;
    let sources = ["at", "index", "snapshot", "snapshot-id"].map(|name| call.text(name));
    if sources.iter().flatten().count() != 1 {
        return Err(Exit::local(
            "pass one of -at, -index, -snapshot and -snapshot-id",
        ));
    }
    if call.text("unseal-key-file").is_some() && call.text("snapshot").is_none() {
        return Err(Exit::local("-unseal-key-file needs -snapshot"));
    }
    let point = Point::parse(call.text("at"), call.text("index")).map_err(Exit::local)?;
    let parsed = SystemTime::now();
    match call.argument(0) {
        Some("") => return Err(Exit::local("KEY is empty; omit it for the whole mount")),
        Some(key) if key.ends_with('/') && !call.is_set("recursive") => {
            return Err(Exit::local("for a folder, add -recursive"));
        }
        _ => {}
    }
    let key = Key::locate_in_kv(call)?;
    let stop = on_interrupt()?;
    if let Some(id) = call.text("snapshot-id") {
        return Recovery::run(call, &key, (Source::Snapshot(id), &Value::Null), &stop);
    }
    let (id, at) = match (begin_load(call, &stop), point) {
        (Err(error), Some(point)) if lacks_archive(&error) => {
            let (Point::Time(time), true) = (point, key.is_versioned()) else {
                bail!(
                    "{error:#}\nHint: without continuous archiving, use -snapshot, or -at on a KV \
                     version 2 mount"
                );
            };
            let times = on_server_clock(call, time, parsed)?;
            let at = times.at;
            if call.output.is_table() {
                eprintln!(
                    "using the secrets' own versions at {at}, because no archive is available"
                );
            }
            return Recovery::run(
                call,
                &key,
                (Source::Versions(times), &json!(at.to_string())),
                &stop,
            );
        }
        (begun, _) => begun?,
    };
    let loading = stop.run_until_cancelled(await_loaded(&call.client, &id));
    let loaded = Handle::current().block_on(loading).context(INTERRUPTED);
    let outcome = loaded
        .flatten()
        .and_then(|()| Recovery::run(call, &key, (Source::Snapshot(&id), &at), &stop));
    let path = format!("{LOADED}/{id}");
    if let Err(error) = send(&call.client, Method::DELETE, &path, &json!({"force": true})) {
        eprintln!("warning: the snapshot may still be loaded: {error:#}");
    }
    outcome
}

const INTERRUPTED: &str = "interrupted";

/// Whether the cluster archives no changes, or the token may not use the archive.
fn lacks_archive(error: &anyhow::Error) -> bool {
    let statuses = [StatusCode::FORBIDDEN, StatusCode::NOT_FOUND];
    statuses.into_iter().any(|status| has_status(error, status))
        || says(error, "continuous=true")
        || says(error, "raft storage is not in use")
}

/// The time that `-at` means for the server, whose clock stamps the versions. `microseconds` is
/// what it meant for this host at `parsed`.
fn on_server_clock(call: &Call, microseconds: u64, parsed: SystemTime) -> anyhow::Result<Times> {
    let query = json!({"standbyok": true});
    let health = exchange(&call.client.preflight(), Method::GET, "sys/health", &query)?;
    let seconds = |time: SystemTime| {
        let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
        since_epoch.unwrap_or_default().as_secs().cast_signed()
    };
    let server = health.json["server_time_utc"].as_i64();
    let server = server.context("sys/health did not return the server's time")?;
    let offset = server - server.clamp(seconds(parsed), seconds(SystemTime::now().max(parsed)));
    let is_age = call.text("at").is_some_and(|at| !at.contains(':'));
    let at = Timestamp {
        seconds: (microseconds / 1_000_000).cast_signed() + if is_age { offset } else { 0 },
        nanoseconds: (microseconds % 1_000_000) as u32 * 1000,
    };
    ensure!(at.seconds <= server, "{at} is in the future");
    let now = Timestamp {
        seconds: server,
        nanoseconds: 0,
    };
    Ok(Times { at, now })
}

/// The first signal lets the current request finish; the second exits at once.
fn on_interrupt() -> anyhow::Result<CancellationToken> {
    let (mut signals, stop) = (Signals::listen(false)?, CancellationToken::new());
    let stopped = stop.clone();
    tokio::spawn(async move {
        // This includes SIGHUP, after which the terminal may be gone.
        signals.next().await;
        stop.cancel();
        let _ = writeln!(
            std::io::stderr(),
            "stopping; interrupt again to exit without cleaning up"
        );
        signals.exit().await;
        std::process::exit(2);
    });
    Ok(stopped)
}

/// Returns the id of a snapshot that this command must unload, and the time that `-at` means.
fn begin_load(call: &Call, stop: &CancellationToken) -> anyhow::Result<(String, Value)> {
    let Some(file) = call.text("snapshot") else {
        let response = call.put("sys/storage/raft/snapshot-at", &call.body(POINT))?;
        if let Some(at) = response["data"]["at"]
            .as_str()
            .filter(|_| call.output.is_table())
        {
            eprintln!("loading the state at {}", one_line(at));
        }
        return Ok((
            loaded_id(&response["data"])?,
            response["data"]["at"].clone(),
        ));
    };
    let key_file = call.text("unseal-key-file").map(Path::new);
    match Handle::current().block_on(send_to_load(&call.client, Path::new(file), key_file, stop)) {
        Err(error) if says(&error, "already loaded") => bail!(
            "{error}\nHint: `holdfast list {LOADED}` shows its ID, for -snapshot-id or for \
             `holdfast operator raft snapshot unload`"
        ),
        Err(error) if error.is::<std::io::Error>() => Err(Exit::local(error)),
        id => Ok((id?, Value::Null)),
    }
}

fn says(error: &anyhow::Error, text: &str) -> bool {
    let refused = error.downcast_ref::<Refused>();
    refused.is_some_and(|refused| refused.errors.iter().any(|error| error.contains(text)))
}

/// Where the earlier state comes from.
#[derive(Clone, Copy)]
enum Source<'a> {
    /// The id of a loaded snapshot.
    Snapshot(&'a str),
    /// The versions that were current at this time.
    Versions(Times),
}

struct Recovery<'a> {
    call: &'a Call,
    client: Client,
    key: &'a Key,
    source: Source<'a>,
    rows: Vec<Row>,
}

/// The result for one secret. The lists name the keys that recovery adds, changes and removes.
#[derive(Default, Serialize)]
struct Row {
    path: String,
    result: &'static str,
    added: Vec<String>,
    changed: Vec<String>,
    removed: Vec<String>,
    /// The new version.
    version: Option<u64>,
    reason: Option<String>,
}

const SKIPPED: &str = "skipped";
const FAILED: &str = "failed";

/// A secret's current version.
struct Version {
    /// `None` if it is absent, deleted, destroyed or expired.
    data: Option<Map<String, Value>>,
    /// 0 if there is none, and on KV version 1.
    number: u64,
}

impl<'a> Recovery<'a> {
    fn run(
        call: &'a Call,
        key: &'a Key,
        (source, at): (Source<'a>, &Value),
        stop: &CancellationToken,
    ) -> Outcome {
        let mut client = call.client.clone();
        client.has_exact_paths = call.is_set("recursive");
        let mut recovery = Self {
            call,
            client,
            key,
            source,
            rows: Vec::new(),
        };
        let (outcome, rows) = (recovery.walk(stop), recovery.rows);
        // What was written is shown even after an error.
        if !rows.is_empty() {
            let result = json!({"at": at, "dry_run": call.is_set("dry-run"), "secrets": rows});
            let titles = ["Secret", "Result", "Details"];
            call.output
                .data(&result, || table(&titles, rows.iter().map(Row::cells)))?;
        }
        match outcome {
            Err(error) if says(&error, "as KV version 2") => bail!(
                "{error:#}\nHint: if the mount was upgraded since, load the snapshot and use \
                 `holdfast recover`"
            ),
            outcome => outcome?,
        }
        let count = |result| rows.iter().filter(|row| row.result == result).count();
        let may_lack_some = call.is_set("recursive") || count(SKIPPED) == rows.len();
        if matches!(source, Source::Versions(_)) && may_lack_some {
            eprintln!(
                "A secret that `kv metadata delete` removed has no versions left. It needs \
                 {NEEDS_ARCHIVE}. For a time before `kv enable-versioning`, use `kv rollback \
                 -version=1`."
            );
        }
        ensure!(
            count(FAILED) == 0,
            "{} of {} paths failed",
            count(FAILED),
            rows.len()
        );
        let hint = match rows.is_empty() && !call.is_set("recursive") {
            true => "for a folder, add -recursive",
            false => "choose a time at which the secret existed in this mount",
        };
        ensure!(
            count(SKIPPED) < rows.len(),
            "No value found at {} in the earlier state\nHint: {hint}",
            key.full
        );
        if !at.is_null() && call.is_set("dry-run") && call.output.is_table() {
            eprintln!(
                "To recover exactly this state, use -at={}",
                one_line(&cell(at))
            );
        }
        Ok(())
    }

    /// Visits the secrets in order. A folder's path ends with a slash.
    fn walk(&mut self, stop: &CancellationToken) -> Outcome {
        let (root, is_recursive) = (&self.key.full, self.call.is_set("recursive"));
        let is_folder = root == self.key.mount_path()
            || is_recursive && self.call.argument(0).is_some_and(|it| it.ends_with('/'));
        let mut pending = BTreeSet::new();
        pending.extend((!is_folder).then(|| root.clone()));
        pending.extend(is_recursive.then(|| format!("{root}/")));
        while let Some(path) = pending.pop_first() {
            ensure!(!stop.is_cancelled(), INTERRUPTED);
            let outcome = match path.ends_with('/') {
                true => self.list(&path, &mut pending),
                false => self.recover(&path),
            };
            let reason = match outcome {
                Ok(()) => continue,
                Err(error) if says(&error, "check-and-set") => RACED.to_owned(),
                Err(error) if has_status(&error, StatusCode::FORBIDDEN) => {
                    // A policy for `folder/*` does not cover a secret with the folder's name.
                    let is_absent = |it: Version| it.number == 0 && it.data.is_none();
                    if is_recursive
                        && path == *root
                        && self.read(root, &self.then()).ok().is_none_or(is_absent)
                    {
                        continue;
                    }
                    format!("permission denied: {error}")
                }
                Err(error)
                    if has_status(&error, StatusCode::INTERNAL_SERVER_ERROR)
                        || says(&error, "relative paths not supported") =>
                {
                    format!("{error:#}")
                }
                Err(error) => return Err(error),
            };
            self.rows.push(Row::of(&path, FAILED, reason));
        }
        Ok(())
    }

    /// The query that selects the earlier state.
    fn then(&self) -> Value {
        match self.source {
            Source::Snapshot(id) => json!({"read_snapshot_id": id}),
            Source::Versions(_) => json!({}),
        }
    }

    /// Adds what the folder held then and what it holds now.
    fn list(&self, folder: &str, paths: &mut BTreeSet<String>) -> Outcome {
        let path = self.key.path_of(folder, "metadata");
        let mut queries = vec![self.then(), json!({})];
        queries.dedup();
        for mut query in queries {
            query["list"] = true.into();
            let names = all_keys(&self.client, &path, query)?;
            paths.extend(names.iter().map(|name| format!("{folder}{name}")));
        }
        Ok(())
    }

    fn read(&self, secret: &str, query: &Value) -> anyhow::Result<Version> {
        let path = self.key.path_of(secret, "data");
        let body = &find(&self.client, &path, query)?.unwrap_or_default()["data"];
        let (data, number) = match self.key.is_versioned() {
            true => (&body["data"], body["metadata"]["version"].as_u64()),
            false => (body, None),
        };
        Ok(Version {
            data: data.as_object().cloned(),
            number: number.unwrap_or(0),
        })
    }

    fn recover(&mut self, secret: &str) -> Outcome {
        let then = match self.source {
            Source::Snapshot(_) => self.read(secret, &self.then())?,
            Source::Versions(times) => match read_at(&self.client, self.key, secret, times)? {
                Earlier::Version(number, data) => Version { data, number },
                Earlier::Undeletable(number) => return self.undelete(secret, number),
                Earlier::Failed(reason) => {
                    self.rows.push(Row::of(secret, FAILED, reason));
                    return Ok(());
                }
            },
        };
        let now = self.read(secret, &Value::Null)?;
        let mut row = Row {
            path: secret.to_owned(),
            ..Row::default()
        };
        match &then.data {
            None if then.number == 0 && now.number == 0 && now.data.is_none() => return Ok(()),
            None => {
                let reason = match then.number {
                    0 if matches!(self.source, Source::Versions(_)) => {
                        "its first version is later".to_owned()
                    }
                    0 => "did not exist then".to_owned(),
                    number => {
                        format!("version {number} was deleted or destroyed then, or has expired")
                    }
                };
                (row.result, row.reason) = (SKIPPED, Some(reason));
            }
            Some(_) if then.data == now.data => row.result = "unchanged",
            Some(data) => {
                row.compare(data, &now.data.unwrap_or_default());
                (row.result, row.version) = match self.call.is_set("dry-run") {
                    true => ("would recover", None),
                    false => ("recovered", self.write(secret, data, now.number)?),
                };
            }
        }
        self.rows.push(row);
        Ok(())
    }

    fn undelete(&mut self, secret: &str, number: u64) -> Outcome {
        let reason = format!("undeletes version {number}");
        if self.call.is_set("dry-run") {
            self.rows.push(Row::of(secret, "would recover", reason));
            return Ok(());
        }
        let path = self.key.path_of(secret, "undelete");
        send(
            &self.client,
            Method::PUT,
            &path,
            &json!({"versions": [number]}),
        )?;
        let now = self.read(secret, &Value::Null)?;
        self.rows
            .push(match now.number == number && now.data.is_some() {
                true => Row::of(secret, "recovered", reason),
                false => Row::of(secret, FAILED, format!("{reason}, but {RACED}")),
            });
        Ok(())
    }

    /// Returns the new version. The server copies the data from a snapshot itself.
    fn write(
        &self,
        secret: &str,
        data: &Map<String, Value>,
        current: u64,
    ) -> anyhow::Result<Option<u64>> {
        let (method, fields) = match self.source {
            Source::Snapshot(id) if self.key.is_versioned() => (
                recover_method(),
                json!({"recover_snapshot_id": id, "cas": current}),
            ),
            Source::Snapshot(id) => (recover_method(), json!({"recover_snapshot_id": id})),
            Source::Versions(_) => (
                Method::PUT,
                json!({"data": data, "options": {"cas": current}}),
            ),
        };
        let path = self.key.path_of(secret, "data");
        Ok(send(&self.client, method, &path, &fields)?["data"]["version"].as_u64())
    }
}

impl Row {
    fn of(path: &str, result: &'static str, reason: String) -> Self {
        Self {
            path: path.to_owned(),
            result,
            reason: Some(reason),
            ..Self::default()
        }
    }

    fn compare(&mut self, then: &Map<String, Value>, now: &Map<String, Value>) {
        for (name, value) in then {
            match now.get(name) {
                None => self.added.push(name.clone()),
                Some(other) if other != value => self.changed.push(name.clone()),
                Some(_) => {}
            }
        }
        let removed = now.keys().filter(|name| !then.contains_key(*name));
        self.removed = removed.cloned().collect();
    }

    fn cells(&self) -> Vec<String> {
        let mut details = Vec::from_iter(self.reason.clone());
        details.extend(self.version.map(|number| format!("version {number}")));
        for (verb, names) in [
            ("adds", &self.added),
            ("changes", &self.changed),
            ("removes", &self.removed),
        ] {
            details.extend((!names.is_empty()).then(|| format!("{verb} {}", names.join(", "))));
        }
        [self.path.as_str(), self.result, &details.join("; ")]
            .map(one_line)
            .to_vec()
    }
}
