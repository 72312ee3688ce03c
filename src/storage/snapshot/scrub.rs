//! Reading snapshot files again, a piece at a time.

use std::path::PathBuf;

use super::table::STRIPE_BYTES;
use super::{SnapshotDirectory, SnapshotError, SnapshotInfo, SnapshotReader};

/// Walks the snapshots of a folder, each to its end, then again.
pub struct SnapshotScrub {
    directory: SnapshotDirectory,
    open: Option<(SnapshotInfo, SnapshotReader)>,
    /// Looked at in this round.
    done: Vec<PathBuf>,
    /// The tables that are left in this round, each with its next stripe; `None` between rounds.
    tables: Option<Vec<(u64, u64)>>,
}

/// What one step found.
#[derive(Debug)]
pub enum SnapshotScrubbed {
    /// All is as it was written, up to here.
    Sound,
    /// This file is not what was written. The file is left where it is.
    Flaw(Box<SnapshotInfo>, SnapshotError),
    /// All were read; the next step begins a new round.
    End,
}

impl SnapshotScrub {
    /// Begins before the first file.
    #[must_use]
    pub fn new(directory: SnapshotDirectory) -> Self {
        Self {
            directory,
            open: None,
            done: Vec::new(),
            tables: None,
        }
    }

    /// The folder.
    #[must_use]
    pub fn directory(&self) -> &SnapshotDirectory {
        &self.directory
    }

    /// Reads about `bytes` bytes more from the disk; also how many it were.
    /// Blocks.
    ///
    /// # Errors
    /// The disk's, on opening a file.
    pub fn step(&mut self, bytes: u64) -> Result<(SnapshotScrubbed, u64), SnapshotError> {
        let mut read = 0;
        if let Some(flaw) = self.check_tables(bytes, &mut read)? {
            return Ok((flaw, read));
        }
        while read < bytes {
            let Some((info, reader)) = &mut self.open else {
                let all = self.directory.all();
                let Some(info) = all.into_iter().find(|it| !self.done.contains(&it.path)) else {
                    self.done.clear();
                    self.tables = None;
                    return Ok((SnapshotScrubbed::End, read));
                };
                self.done.push(info.path.clone());
                let opened = match self.directory.manifest(&info.path) {
                    Some(_) => self
                        .directory
                        .read_uncached_listing(&info.path)
                        .map(|_| None),
                    None => self.directory.uncached_reader(&info).map(Some),
                };
                match opened {
                    Ok(reader) => self.open = reader.map(|reader| (info, reader)),
                    // Pruned since, by the snapshot after it.
                    Err(_) if !self.directory.all().contains(&info) => {}
                    Err(error) if error.is_about_content() => {
                        return Ok((SnapshotScrubbed::Flaw(Box::new(info), error), read));
                    }
                    Err(error) => return Err(error),
                }
                continue;
            };
            match reader.next() {
                Some(Ok(record)) => read += record.pair.content().len() as u64,
                Some(Err(error)) => {
                    let info = info.clone();
                    self.open = None;
                    if !error.is_about_content() {
                        return Err(error);
                    }
                    return Ok((SnapshotScrubbed::Flaw(Box::new(info), error), read));
                }
                None => self.open = None,
            }
        }
        Ok((SnapshotScrubbed::Sound, read))
    }

    /// Checks the tables that existed when the round began. Newer ones were just read back. A
    /// flaw is reported with the table's path, and a merge or the node repairs it.
    fn check_tables(
        &mut self,
        bytes: u64,
        read: &mut u64,
    ) -> Result<Option<SnapshotScrubbed>, SnapshotError> {
        let all = self.directory.tables().all();
        let begin = || all.iter().rev().map(|it| (it.summary.id, 0)).collect();
        let left = self.tables.get_or_insert_with(begin);
        while *read < bytes
            && let Some((id, stripe)) = left.pop()
        {
            let Some(table) = all.iter().find(|table| table.summary.id == id) else {
                continue;
            };
            let was_flawed = table.flaw().is_some();
            let checked = match table.check(stripe) {
                Err(error) if !error.is_about_content() => return Err(error),
                checked => checked.unwrap_or(0),
            };
            *read += checked;
            left.extend((0 < checked).then_some((id, stripe + 1)));
            if let Some(newest) = self.directory.newest()
                && !was_flawed
                && table.flaw().is_some()
            {
                let path = table.path().to_owned();
                let error = SnapshotError::Damaged {
                    path: path.clone(),
                    offset: stripe * STRIPE_BYTES,
                    reason: "a page is unreadable or has a wrong checksum",
                };
                let info = Box::new(SnapshotInfo { path, ..newest });
                return Ok(Some(SnapshotScrubbed::Flaw(info, error)));
            }
        }
        Ok(None)
    }
}
