//! Point-in-time recovery: docs/operating/point-in-time.md.

use std::collections::BTreeSet;
use std::fs;
use std::time::SystemTime;

use anyhow::{Context, bail};
use holdfast_storage::snapshot::archive::ArchiveReader;

use super::{ARCHIVE, Operator};
use crate::run::operator::moment;
use crate::run::operator::step::Action;
use crate::run::operator::violation::Invariant;

impl Operator<'_> {
    /// Waits until the present is recoverable, and notes that moment.
    pub(super) async fn note_point(&self, at: usize) -> anyhow::Result<()> {
        let start = SystemTime::now();
        let point = self.eventually("changes do not become recoverable", async || {
            let schedule = self.schedule(at, ARCHIVE).await?.context("no schedule")?;
            let end = schedule.windows().last().map(|window| window.1);
            let end = end.filter(|&end| start < end && schedule.status["in_progress"] == false);
            let end = end.with_context(|| schedule.status.to_string())?;
            Ok((self.stream(&schedule)?, moment::print(end)))
        });
        self.points.borrow_mut()[at] = point.await?;
        Ok(())
    }

    /// The server may say that the point is outside its window, but not that a file is damaged.
    pub(super) async fn save_point(&self, action: &Action) -> anyhow::Result<()> {
        let (stream, time) = self.points.borrow()[action.cluster].clone();
        let (at, file) = (format!("-at={time}"), action.words[0]);
        let save = async || {
            if action.has("offline") {
                return self
                    .rebuild_offline(file, &[&at, &format!("-stream={stream}")])
                    .await;
            }
            let address = format!("-address={}", self.active(action.cluster).await?.url());
            let token = self.token(action.cluster).await?;
            self.snapshot_cli(&["save", &address, &at, file], &token)
                .await
        };
        let is_damage = |error: &anyhow::Error| {
            let says = |words| error.to_string().contains(words);
            let is_missing = says("missing") && !self.site.destination.has_lost_files();
            is_missing || says("altered") || says("do not lead")
        };
        let mut saved = save().await;
        if saved.as_ref().is_err_and(is_damage) {
            // Retention may have deleted a file while the command read the others.
            saved = save().await;
        }
        match saved {
            Err(error) if is_damage(&error) => {
                bail!(
                    Invariant::Durability.broken("archived changes are damaged", error.to_string())
                )
            }
            saved => saved,
        }
    }

    /// The writes in the newest state at the destination, or in the history of one stream.
    pub async fn rebuild_newest(&self, stream: Option<&str>) -> anyhow::Result<BTreeSet<u64>> {
        let flag = stream.map(|folder| format!("-stream={folder}"));
        self.rebuild_offline("newest", flag.as_deref().as_slice())
            .await?;
        writes_in(&fs::read(self.site.directory.path().join("newest"))?)
    }

    async fn rebuild_offline(&self, file: &str, flags: &[&str]) -> anyhow::Result<()> {
        let folder = format!("path_prefix={}", self.site.destination.path.display());
        let prefix = format!("file_prefix={ARCHIVE}");
        let fields = [file, "storage_type=local", &folder, &prefix];
        self.snapshot_cli(&[&["rebuild"], flags, &fields].concat(), "")
            .await
    }
}

/// The numbers of the writes in a snapshot, whose storage paths are not encrypted.
pub fn writes_in(snapshot: &[u8]) -> anyhow::Result<BTreeSet<u64>> {
    let mut writes = BTreeSet::new();
    for entry in ArchiveReader::verify_unsealed(snapshot)?.entries(snapshot)? {
        if let ["logical", _, name] = Vec::from_iter(entry?.0.split('/'))[..] {
            writes.extend(name.parse::<u64>());
        }
    }
    Ok(writes)
}
