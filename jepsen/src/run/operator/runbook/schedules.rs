//! Snapshot schedules on the shared destination: docs/operating/backup.md.

use std::fs;
use std::time::SystemTime;

use anyhow::{Context, bail};
use serde_json::{Value, json};

use super::Operator;
use crate::run::operator::moment;
use crate::run::operator::step::Action;
use crate::run::operator::violation::Refused;
use crate::run::request::Request;

/// The name and file prefix of the continuous schedule.
pub const ARCHIVE: &str = "archive";
/// The name and file prefix of the schedule that has only the documented space.
pub const PLAIN: &str = "plain";
pub const RETAIN: usize = 2;

const SCHEDULES: &str = "sys/storage/raft/snapshot-auto";

/// A schedule as the active node reports it.
pub struct Schedule {
    pub config: Value,
    pub status: Value,
}

impl Operator<'_> {
    pub(super) async fn write_schedule(&self, action: &Action) -> anyhow::Result<()> {
        let at = action.cluster;
        if action.has("tight") {
            return self.resize_schedule(at, 0).await;
        }
        let interval = if action.has("daily") { "24h" } else { "4s" };
        self.configure(at, ARCHIVE, interval, 1 << 30).await?;
        self.note_point(at).await
    }

    /// Gives the plain schedule the space for `retain` + 1 snapshots, unless `bytes` suffices.
    pub async fn resize_schedule(&self, at: usize, bytes: u64) -> anyhow::Result<()> {
        let next = self
            .ask(at, Request::get("sys/storage/raft/snapshot"))
            .await?;
        let mut files = self.site.destination.files(&[".snap"]);
        files.retain(|it| it.name().starts_with(PLAIN));
        let largest = (files.iter().map(|it| it.bytes)).fold(next.body.len() as u64, u64::max);
        let needed = largest * (RETAIN as u64 + 1);
        if needed <= bytes {
            return Ok(());
        }
        // The margin lets the state grow, but is less than one more snapshot.
        self.configure(at, PLAIN, "2s", needed + needed / 4).await
    }

    async fn configure(
        &self,
        at: usize,
        name: &str,
        interval: &str,
        bytes: u64,
    ) -> anyhow::Result<()> {
        let schedule = json!({
            "continuous": name == ARCHIVE, "interval": interval, "retain": RETAIN,
            "storage_type": "local", "path_prefix": self.site.destination.path,
            "file_prefix": name, "local_max_space": bytes,
        });
        self.request(at, &format!("{SCHEDULES}/config/{name}"), schedule)
            .await
            .map(drop)
    }

    pub(super) async fn adopt(&self, action: &Action) -> anyhow::Result<()> {
        let body = json!({"force": action.has("force")});
        for name in [ARCHIVE, PLAIN] {
            if self.schedule(action.cluster, name).await?.is_some() {
                let path = format!("{SCHEDULES}/adopt/{name}");
                return self.request(action.cluster, &path, body).await.map(drop);
            }
        }
        bail!(Refused("it has no schedule".to_owned()))
    }

    /// What the manual of a server without drill mode asks for in a test copy.
    pub(super) async fn delete_schedules(&self, at: usize) -> anyhow::Result<()> {
        for name in [ARCHIVE, PLAIN] {
            if self.cluster(at).acts() && self.schedule(at, name).await?.is_some() {
                let path = format!("{SCHEDULES}/config/{name}");
                self.note(format!("holdfast delete {path}"));
                self.ask(at, Request::delete(path)).await?;
            }
        }
        Ok(())
    }

    pub async fn schedule(&self, at: usize, name: &str) -> anyhow::Result<Option<Schedule>> {
        let config = self.read(at, &format!("{SCHEDULES}/config/{name}")).await?;
        if config.is_null() {
            return Ok(None);
        }
        let status = self.read(at, &format!("{SCHEDULES}/status/{name}")).await?;
        Ok(Some(Schedule { config, status }))
    }

    /// The folder that a continuous schedule writes its changes to.
    pub fn stream(&self, schedule: &Schedule) -> anyhow::Result<String> {
        if let Some(folder) = schedule.status["continuous"]["stream"].as_str() {
            return Ok(folder.to_owned());
        }
        // An older server does not name it.
        self.stream_of_latest_snapshot(schedule)
    }

    /// The folder whose base file names the schedule's latest snapshot.
    pub fn stream_of_latest_snapshot(&self, schedule: &Schedule) -> anyhow::Result<String> {
        let url = schedule.status["snapshot_url"].as_str();
        let (_, snapshot) = url
            .and_then(|it| it.rsplit_once('/'))
            .context("no snapshot")?;
        let names =
            |path| fs::read(path).is_ok_and(|it| String::from_utf8_lossy(&it).contains(snapshot));
        let bases = self.site.destination.files(&[".base"]);
        let base = bases.iter().find(|it| names(&it.path));
        let folder = base.and_then(|it| it.path.parent()?.file_name()?.to_str());
        folder.map(str::to_owned).context("no stream")
    }
}

impl Schedule {
    pub fn interval_seconds(&self) -> u64 {
        self.config["interval"].as_u64().unwrap_or(0)
    }

    /// Whether its next snapshot is due only after the walk.
    pub fn is_daily(&self) -> bool {
        3600 < self.interval_seconds()
    }

    /// After a failed or interrupted snapshot, a daily schedule waits for a minute or more.
    pub fn is_backing_off(&self) -> bool {
        let status = &self.status;
        self.is_daily() && (status["last_snapshot_error"] != "" || status["in_progress"] == true)
    }

    /// The file names of the snapshots that it retains.
    pub fn snapshots(&self) -> impl Iterator<Item = &str> {
        let snapshots = self.status["snapshots"].as_array().into_iter().flatten();
        snapshots.filter_map(|it| it["url"].as_str()?.rsplit('/').next())
    }

    /// The first and last moment of each recoverable window, the oldest first.
    pub fn windows(&self) -> Vec<(SystemTime, SystemTime)> {
        let windows = self.status["continuous"]["windows"].as_array();
        let bounds = |it: &Value| (moment::parse(&it["start"]), moment::parse(&it["end"]));
        windows.into_iter().flatten().map(bounds).collect()
    }

    pub fn reports(&self, time: SystemTime) -> bool {
        self.windows()
            .iter()
            .any(|&(start, end)| start <= time && time <= end)
    }
}
