//! Replaces a stopped member's log and snapshots with a copy of another member's.
//! Raft cannot do this online, because a node never truncates committed entries.
//!
//! The copy is built in `diverged/<n>/new/`. Then the old folders move to
//! `diverged/<n>/` and the new ones take their place. `wal` leaves first and
//! arrives last, so a crash never pairs a log with the other history's snapshots.
//! Once it has left, the next server or tool to lock the directory completes the
//! swap. Nothing is deleted.

use std::fs;
use std::io::{Error, Result};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_node::directory::DIVERGED_FOLDER;

use super::{DataDirectory, SNAPSHOT_FOLDER, WAL_FOLDER};
use crate::disk::{Disk, DiskResult};
use crate::raft::Recovered;
use crate::snapshot::TableCare;
use crate::types::{Entry, HardState, LogIndex, LogWrite, Term};
use crate::wal::{Identity, Wal, WalOptions};

const STAGED_FOLDER: &str = "new";

impl DataDirectory {
    /// Copies the history of `source` here and returns where the old one is kept.
    /// `term` is this member's current term. Its vote is dropped, so the caller must
    /// have written `raft/peers.json`, which starts a new term. Blocks.
    ///
    /// # Errors
    /// `source` is unreadable, or the disk failed.
    #[doc(hidden)]
    pub fn reseed(&self, source: &Self, term: Term) -> Result<PathBuf> {
        let parent = self.path.join(DIVERGED_FOLDER);
        let mut number = 1;
        while parent.join(number.to_string()).try_exists()? {
            number += 1;
        }
        let quarantine = parent.join(number.to_string());
        let staged = quarantine.join(STAGED_FOLDER);
        let outcome = self.stage(source, term, &staged);
        // Opening a log with a torn tail, as an image may have, creates a segment.
        give_to(&fs::metadata(source.wal())?, &source.wal())?;
        outcome?;
        give_to(&fs::metadata(self.wal())?, &parent)?;
        move_folder(&*self.disk, WAL_FOLDER, &self.path, &quarantine)
            .and_then(|()| finish_reseed(&*self.disk, &self.path))
            .map_err(Error::other)?;
        fs::remove_dir(staged)?;
        Ok(quarantine)
    }

    fn stage(&self, source: &Self, term: Term, staged: &Path) -> Result<()> {
        let loaded = source.load().map_err(Error::other)?;
        let (Some((recovery, _, snapshots)), Some((node, incarnation))) =
            (loaded, super::log_owner(self))
        else {
            return Err(Error::other("the directory does not belong to a cluster"));
        };
        let folder = staged.join(SNAPSHOT_FOLDER);
        self.disk.create_dir_all(&folder).map_err(Error::other)?;
        for info in snapshots.newest_first() {
            if Some(&info.meta) == recovery.recovered.snapshot.as_ref() {
                for file in snapshots.files.files_of(&info) {
                    let copy = folder.join(file.file_name().unwrap_or_default());
                    fs::copy(&file, &copy)?;
                    fs::File::open(copy)?.sync_all()?;
                }
            }
        }
        fs::File::open(folder)?.sync_all()?;
        let identity = Identity {
            cluster: recovery.wal.identity().cluster,
            node,
            incarnation,
        };
        let options = WalOptions {
            prepare_in_background: false,
            ..WalOptions::default()
        };
        Wal::create(
            Arc::clone(&self.disk),
            &staged.join(WAL_FOLDER),
            identity,
            options,
        )
        .and_then(|mut wal| {
            wal.append(&writes(recovery.recovered, term))?;
            wal.mark_idle()
        })
        .map_err(Error::other)
    }
}

/// The quarantine folder of a swap that has moved the old log out of `directory`
/// and not yet moved the new one in.
pub(super) fn unfinished(disk: &dyn Disk, directory: &Path) -> DiskResult<Option<PathBuf>> {
    let parent = directory.join(DIVERGED_FOLDER);
    if !disk.exists(&parent)? || disk.exists(&directory.join(WAL_FOLDER))? {
        return Ok(None);
    }
    for quarantine in (1_u64..).map(|number| parent.join(number.to_string())) {
        if !disk.exists(&quarantine)? {
            break;
        }
        if disk.exists(&quarantine.join(WAL_FOLDER))?
            && disk.exists(&quarantine.join(STAGED_FOLDER).join(WAL_FOLDER))?
        {
            return Ok(Some(quarantine));
        }
    }
    Ok(None)
}

/// Completes an unfinished swap in a locked directory. Without its log, the member
/// would start as uninitialized and accept `sys/init`.
pub(in crate::node) fn finish_reseed(disk: &dyn Disk, directory: &Path) -> DiskResult<()> {
    let Some(quarantine) = unfinished(disk, directory)? else {
        return Ok(());
    };
    let staged = quarantine.join(STAGED_FOLDER);
    if disk.exists(&staged.join(SNAPSHOT_FOLDER))? {
        if disk.exists(&directory.join(SNAPSHOT_FOLDER))? {
            move_folder(disk, SNAPSHOT_FOLDER, directory, &quarantine)?;
        }
        move_folder(disk, SNAPSHOT_FOLDER, &staged, directory)?;
    }
    move_folder(disk, WAL_FOLDER, &staged, directory)
}

fn move_folder(disk: &dyn Disk, name: &str, from: &Path, to: &Path) -> DiskResult<()> {
    disk.rename(&from.join(name), &to.join(name))?;
    disk.sync_dir(to)?;
    disk.sync_dir(from)
}

/// The writes that rebuild `log` in an empty WAL, in `term` or a later one.
fn writes(log: Recovered, term: Term) -> Vec<LogWrite> {
    let covered = log.snapshot.as_ref().map_or(LogIndex(0), |meta| meta.index);
    let hard_state = |last: LogIndex| HardState {
        term: term.max(log.hard_state.term),
        vote: None,
        commit_index: last.min(log.hard_state.commit_index),
    };
    let reset = log.snapshot.map(|meta| LogWrite {
        hard_state: Some(hard_state(covered)),
        reset_to: Some(meta),
        ..LogWrite::default()
    });
    let append = |entry: Entry| LogWrite {
        hard_state: Some(hard_state(entry.index)),
        entries: vec![entry],
        ..LogWrite::default()
    };
    let entries = log
        .entries
        .into_iter()
        .filter(|entry| covered < entry.index);
    reset.into_iter().chain(entries.map(append)).collect()
}

/// The operator may be root, while the server runs as the owner of the old files.
fn give_to(owner: &fs::Metadata, path: &Path) -> Result<()> {
    let metadata = fs::symlink_metadata(path)?;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            give_to(owner, &entry?.path())?;
        }
    }
    if metadata.uid() != owner.uid() {
        lchown(path, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}
