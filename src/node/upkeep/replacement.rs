//! Quarantines corrupt snapshots, and has new ones written from the current state.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::events::{Event, Events};
use crate::machine::StateMachine;
use crate::monitor::corruption::{Corruption, Finding};
use crate::snapshot::{SnapshotDirectory, SnapshotError, SnapshotInfo, TableCare};
use crate::types::{LogIndex, SnapshotMeta};

/// The time from a start to the first snapshot, and from that to the second.
const EARLY: Duration = Duration::from_secs(60);
/// The pause after a snapshot that ended with a disk error.
const RETRY: Duration = Duration::from_secs(5);

pub struct Replacement<'a, M: StateMachine> {
    files: &'a SnapshotDirectory,
    corruption: &'a Corruption,
    events: &'a Events<M>,
    /// The only file, which is corrupt, and the count of published files when that was found.
    awaited: Option<(SnapshotInfo, u64)>,
    counted_at: Instant,
    failed_at: Option<Instant>,
    /// The tables that wait to be rewritten.
    corrupt_tables: BTreeSet<PathBuf>,
}

impl<'a, M: StateMachine> Replacement<'a, M> {
    pub fn new(
        files: &'a SnapshotDirectory,
        corruption: &'a Corruption,
        events: &'a Events<M>,
    ) -> Self {
        Self {
            files,
            corruption,
            events,
            awaited: None,
            counted_at: Instant::now(),
            failed_at: None,
            corrupt_tables: BTreeSet::new(),
        }
    }

    /// Requests the first two snapshots before they are due. Until then one corruption could take
    /// the first entries, which the application may need to start. `applied` is the applied part of
    /// the log: a snapshot that it does not continue is no fallback.
    pub fn ensure_two(&mut self, applied: RangeInclusive<LogIndex>) {
        if self.counted_at.elapsed() < EARLY {
            return;
        }
        self.counted_at = Instant::now();
        let mut files = self.files.all();
        files.retain(|info| *applied.start() <= info.meta.index.next());
        let newest = files.iter().map(|info| info.meta.index).max();
        if files.len() < 2 && newest.unwrap_or_default() < *applied.end() {
            self.events.send(Event::TakeSnapshot);
        }
    }

    /// Repeats a failed snapshot. The next one may never be due, because writes wait for this one.
    pub fn retry(&mut self, has_failed: bool) {
        self.failed_at = has_failed.then(|| self.failed_at.unwrap_or_else(Instant::now));
        if self.failed_at.take_if(|at| RETRY <= at.elapsed()).is_some() {
            self.events.send(Event::TakeSnapshot);
        }
    }

    /// Verifies a suspect file again, because the read may have been at fault, and replaces it.
    /// The only file stays until there is another: after a power cut, a single node has no more.
    pub fn replace(&mut self, info: &SnapshotInfo) {
        let Some(error) = self.verify(info) else {
            return;
        };
        self.report(info.path.clone(), &info.meta, chain(&error));
        let published_count = self.files.published_count();
        match self.is_only(info) {
            true => self.awaited = Some((info.clone(), published_count)),
            false => self.quarantine(info, &error),
        }
        self.events.send(Event::TakeSnapshot);
    }

    /// Quarantines the only file once there is another, unless that has taken its name.
    pub fn finish(&mut self) {
        let Some((info, _)) = (self.awaited).take_if(|it| it.1 != self.files.published_count())
        else {
            return;
        };
        match self.verify(&info) {
            Some(error) if !self.is_only(&info) => self.quarantine(&info, &error),
            // The next round of the scrub finds it again.
            Some(_) => {}
            None => self.corruption.add_repaired(),
        }
    }

    /// Removes unused tables, and reports corrupt ones. A snapshot starts the merge that rewrites
    /// them.
    pub fn check_tables(&mut self) {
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
        let corrupt = self.files.flawed_tables();
        let paths = corrupt.iter().map(|(path, _)| path.clone()).collect();
        let known = std::mem::replace(&mut self.corrupt_tables, paths);
        (known.difference(&self.corrupt_tables)).for_each(|_| self.corruption.add_repaired());
        for (path, error) in corrupt.into_iter().filter(|it| !known.contains(&it.0)) {
            let newest = self.files.newest().map(|info| info.meta);
            self.report(path, &newest.unwrap_or_default(), error.to_string());
            self.events.send(Event::TakeSnapshot);
        }
    }

    fn report(&self, path: PathBuf, meta: &SnapshotMeta, reason: String) {
        self.corruption.add(Finding::Snapshot {
            path,
            index: meta.index,
            term: meta.term,
            reason,
        });
    }

    /// The corruption of a file that still exists.
    fn verify(&self, info: &SnapshotInfo) -> Option<SnapshotError> {
        let error = self.files.verify_loadable(info).err()?;
        self.files.all().iter().find(|it| it.path == info.path)?;
        if !error.is_about_content() {
            tracing::warn!(error = chain(&error), "failed to re-read a snapshot");
        }
        error.is_about_content().then_some(error)
    }

    fn is_only(&self, info: &SnapshotInfo) -> bool {
        self.files.all().iter().all(|it| it.path == info.path)
    }

    fn quarantine(&self, info: &SnapshotInfo, error: &SnapshotError) {
        match self.files.set_aside(info, error).map_err(|it| chain(&it)) {
            Ok(()) => self.corruption.add_repaired(),
            // It was pruned meanwhile, or the next round tries again.
            Err(error) => tracing::warn!(error, "failed to quarantine a corrupt snapshot"),
        }
    }
}

#[cfg(test)]
mod tests;
