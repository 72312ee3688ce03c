//! Setting aside snapshots that scrubbing found decayed, and having others
//! taken of the state in memory.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::snapshot::{SnapshotDirectory, SnapshotError, SnapshotInfo, TableCare};
use crate::types::LogIndex;

use crate::node::data::upkeep::{Finding, ScrubBoard};
use crate::node::runtime::event::{Event, EventSender};

/// Replaces one snapshot after the other.
pub(crate) struct Replacing {
    files: SnapshotDirectory,
    scrub: Arc<ScrubBoard>,
    events: EventSender,
    /// The last file, which is bad, and how many had been published when the
    /// next was asked for.
    awaited: Option<(SnapshotInfo, u64)>,
    /// When it was last looked whether there are two.
    looked_at: Instant,
    /// The tables that wait to be rewritten.
    flawed: BTreeSet<PathBuf>,
}

impl Replacing {
    pub fn new(files: SnapshotDirectory, scrub: Arc<ScrubBoard>, events: EventSender) -> Self {
        Self {
            files,
            scrub,
            events,
            awaited: None,
            looked_at: Instant::now(),
            flawed: BTreeSet::new(),
        }
    }

    /// What a node is unsealed with is in its first entries, and in every snapshot.
    /// Until there are two of those, one flaw could take it away: then they are not
    /// waited for until they are due. `applied` is what the log has of applied entries:
    /// a snapshot that it does not continue is none to fall back to.
    pub fn complete(&mut self, applied: RangeInclusive<LogIndex>) {
        if self.looked_at.elapsed() < EARLY {
            return;
        }
        self.looked_at = Instant::now();
        let mut files = self.files.all();
        files.retain(|info| *applied.start() <= info.meta.index.next());
        let newest = files.iter().map(|info| info.meta.index).max();
        let is_newer = newest.unwrap_or(LogIndex(0)) < *applied.end();
        if files.len() < 2 && is_newer {
            self.events.send(Event::TakeSnapshot);
        }
    }

    /// A file was found bad. It is read again, by its name: the flaw may have
    /// been of the reading, or of a file that has gone since. What it held is in
    /// memory, or older than that, so another is asked for. It is set aside at
    /// once unless it is the last one: should the power fail before there is
    /// another, a node alone has what can be read of it, and nothing else.
    pub fn replace(&mut self, info: &SnapshotInfo) {
        let Some(error) = self.flaw(info) else { return };
        self.scrub.add(Finding::Snapshot {
            path: info.path.clone(),
            index: info.meta.index,
            term: info.meta.term,
            reason: chain(&error),
        });
        let published_count = self.files.published_count();
        if self.is_last(info) {
            self.awaited = Some((info.clone(), published_count));
        } else {
            // Until there is another one the log serves, from the one before on.
            self.set_aside(info, &error);
        }
        self.events.send(Event::TakeSnapshot);
    }

    /// Sets the last file aside once there is another; that may have taken its
    /// name.
    pub fn look(&mut self) {
        let Some((info, published_count)) = self.awaited.take() else {
            return;
        };
        if self.files.published_count() == published_count {
            self.awaited = Some((info, published_count));
            return;
        }
        match self.flaw(&info) {
            Some(error) if !self.is_last(&info) => self.set_aside(&info, &error),
            // The next round asks again.
            Some(_) => {}
            None => self.scrub.add_repaired(),
        }
    }

    /// Removes unused tables, and reports flawed ones. A snapshot starts the merge that rewrites them.
    pub fn look_after_tables(&mut self) {
        if let Err(error) = self.files.remove_unused_tables() {
            tracing::warn!(error = chain(&error), "failed to remove an unused table");
        }
        match self.files.notice_deleted_files() {
            Ok(false) => {}
            Ok(true) => {
                tracing::error!("the newest snapshot file was deleted; writing it again");
                self.events.send(Event::TakeSnapshot);
            }
            Err(error) => tracing::warn!(error = chain(&error), "failed to list the snapshots"),
        }
        let flawed = self.files.flawed_tables();
        let paths = flawed.iter().map(|(path, _)| path.clone()).collect();
        let known = std::mem::replace(&mut self.flawed, paths);
        known
            .difference(&self.flawed)
            .for_each(|_| self.scrub.add_repaired());
        for (path, flaw) in flawed.into_iter().filter(|(path, _)| !known.contains(path)) {
            let newest = self
                .files
                .newest()
                .map(|info| info.meta)
                .unwrap_or_default();
            self.scrub.add(Finding::Snapshot {
                path,
                index: newest.index,
                term: newest.term,
                reason: flaw.to_string(),
            });
            self.events.send(Event::TakeSnapshot);
        }
    }

    /// What is wrong with a file that is still there.
    fn flaw(&self, info: &SnapshotInfo) -> Option<SnapshotError> {
        match self.files.verify_loadable(info) {
            Ok(()) => None,
            Err(_) if self.files.all().iter().all(|it| it.path != info.path) => None,
            Err(error) if error.is_about_content() => Some(error),
            Err(error) => {
                tracing::warn!(error = chain(&error), "failed to re-read a snapshot");
                None
            }
        }
    }

    fn is_last(&self, info: &SnapshotInfo) -> bool {
        self.files.all().iter().all(|it| it.path == info.path)
    }

    fn set_aside(&self, info: &SnapshotInfo, error: &SnapshotError) {
        match self.files.set_aside(info, error) {
            Ok(()) => self.scrub.add_repaired(),
            // Pruned since; or the next round tries again.
            Err(error) => tracing::warn!(
                error = chain(&error),
                "failed to quarantine a corrupt snapshot"
            ),
        }
    }
}

/// Time from a start to the first snapshot, and from there to the second.
const EARLY: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests;
