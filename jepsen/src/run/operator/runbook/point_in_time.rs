//! Point-in-time recovery: docs/operating/point-in-time.md.

use std::time::SystemTime;

use anyhow::{bail, ensure};
use holdfast_formats::timestamp::Timestamp;
use serde_json::json;

use super::Operator;
use crate::run::operator::step::Action;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

const SCHEDULES: &str = "sys/storage/raft/snapshot-auto";

impl Operator<'_> {
    /// Archives into a new folder, and notes the time once that is recoverable.
    pub(super) async fn archive_changes(&self, at: usize) -> anyhow::Result<()> {
        let folder = self
            .site
            .directory
            .path()
            .join(format!("changes-{}", self.model.now));
        let folder = std::path::absolute(folder)?.display().to_string();
        let schedule = json!({
            "continuous": true, "interval": "24h", "storage_type": "local",
            "path_prefix": folder, "local_max_space": 1 << 30,
        });
        self.write(at, &format!("{SCHEDULES}/config/walk"), schedule)
            .await?;
        let status = Request::get(format!("{SCHEDULES}/status/walk"));
        let status = status.with_token(&self.token(at).await?);
        self.eventually("changes do not become recoverable", async || {
            let status = self.find_active(at).await?.call(status.clone()).await?["data"].take();
            let url = status["snapshot_url"].as_str().unwrap_or_default();
            let (windows, gaps) = (
                &status["continuous"]["windows"],
                &status["continuous"]["gaps"],
            );
            let is_open = gaps.as_array().map(Vec::len) < windows.as_array().map(Vec::len);
            ensure!(url.contains(&format!("{folder}/")) && is_open, "{status}");
            Ok(())
        })
        .await?;
        let since = SystemTime::UNIX_EPOCH.elapsed()?;
        let time = Timestamp {
            seconds: since.as_secs().try_into()?,
            nanoseconds: since.subsec_nanos(),
        };
        self.points.borrow_mut()[at] = (folder, time.to_string());
        Ok(())
    }

    /// The server may say that the point is outside its window, but never that a file is damaged.
    pub(super) async fn save_point(&self, action: &Action) -> anyhow::Result<()> {
        let (folder, time) = self.points.borrow()[action.cluster].clone();
        let (at, snapshot) = (format!("-at={time}"), ["operator", "raft", "snapshot"]);
        let saved = if action.has("offline") {
            let folder = format!("path_prefix={folder}");
            let rebuild = [
                "rebuild",
                &at,
                action.words[0],
                "storage_type=local",
                &folder,
            ];
            self.cli(&[&snapshot[..], &rebuild].concat(), "", None)
                .await
        } else {
            let address = format!("-address={}", self.active(action.cluster).await?.url());
            let save = ["save", &address, &at, action.words[0]];
            let token = self.token(action.cluster).await?;
            self.cli(&[&snapshot[..], &save].concat(), &token, None)
                .await
        };
        let is_damage = |text: &str| {
            ["missing", "altered", "do not lead"]
                .iter()
                .any(|it| text.contains(it))
        };
        match saved {
            Err(error) if is_damage(&error.to_string()) => {
                bail!(
                    Invariant::Durability.broken("archived changes are damaged", error.to_string())
                )
            }
            saved => saved,
        }
    }
}
