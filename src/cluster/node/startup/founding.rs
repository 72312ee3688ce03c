//! A new cluster of this node alone, whose state is an archive's.
//!
//! `node.json` says `founding` from before there is a log until the state is
//! durable. A directory that still says so when it is opened is emptied: its
//! cluster had one member, which never spoke to anybody and was never unsealed,
//! so nothing that counts is lost.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use holdfast_formats::error::chain;

use crate::disk::{Disk, DiskResult};
use crate::physical::{PhysicalError, RestoreEntries};
use crate::types::Transaction;

use crate::node::api::handle::{Inner, RaftNode};
use crate::node::data::directory::{SNAPSHOT_FOLDER, WAL_FOLDER};
use crate::node::data::identity::{self, DirectoryIdentity};
use crate::node::data::witness_file;
use crate::node::error::NodeError;

impl RaftNode {
    /// To be run to its end: given up half-way, the node is out of service until
    /// its process starts again.
    pub(crate) async fn found(
        &self,
        cluster: [u8; 16],
        entries: RestoreEntries,
    ) -> Result<(), PhysicalError> {
        let inner = self.inner();
        // What another cluster has prepared here is not this one's to clear.
        if inner.cluster().is_some() {
            return Err(PhysicalError::Refused {
                reason: "this node already belongs to a cluster".into(),
            });
        }
        inner.mark_founding(true).await?;
        let founded = inner.found(cluster, entries).await;
        inner.stop().await;
        if let Some(error) = inner.failure.error() {
            // Who knows what is durable: the next start clears it away.
            return Err(error);
        }
        match founded {
            Ok(()) => inner.mark_founding(false).await,
            Err(error) => {
                let mut lifecycle = inner.lifecycle.lock().await;
                self.succeed(&inner, &mut lifecycle, clear_unfinished)
                    .await?;
                Err(error)
            }
        }
    }
}

impl Inner {
    async fn found(
        self: &Arc<Self>,
        cluster: [u8; 16],
        entries: RestoreEntries,
    ) -> Result<(), PhysicalError> {
        self.bootstrap(cluster).await?;
        self.replace_state(entries).await?;
        // That an entry is committed is written with a later one, and a node that
        // is sealed applies only what it knows to be committed.
        self.commit(Transaction::default()).await.map(drop)
    }

    /// Durably. If that fails, nobody knows what the directory says.
    async fn mark_founding(&self, founding: bool) -> Result<(), PhysicalError> {
        let (disk, directory) = (Arc::clone(&self.disk), self.directory.clone());
        let identity = self.identity.clone();
        let marked = tokio::task::spawn_blocking(move || {
            identity.mark_founding(disk.as_ref(), &directory, founding)
        });
        let marked = marked.await.map_err(|error| chain(&error));
        match marked.and_then(|marked| marked.map_err(|error| chain(&error))) {
            Ok(()) => {
                self.is_founding.store(founding, Ordering::Relaxed);
                Ok(())
            }
            Err(reason) => {
                self.failure.report(&reason);
                Err(PhysicalError::Failed { reason })
            }
        }
    }
}

/// Deletes what was left of founding a cluster, `node.json` last.
pub(crate) fn clear_unfinished(disk: &dyn Disk, directory: &Path) -> Result<(), NodeError> {
    let identity = DirectoryIdentity::read(disk, directory)?;
    if identity.is_some_and(|identity| identity.founding) {
        tracing::warn!("discarded an incomplete bootstrap from a snapshot");
        clear(disk, directory).map_err(NodeError::Directory)?;
    }
    Ok(())
}

fn clear(disk: &dyn Disk, directory: &Path) -> DiskResult<()> {
    for folder in [WAL_FOLDER, SNAPSHOT_FOLDER] {
        let folder = directory.join(folder);
        if !disk.exists(&folder)? {
            continue;
        }
        for name in disk.list(&folder)? {
            disk.remove(&folder.join(&name))?;
        }
        disk.sync_dir(&folder)?;
    }
    for name in [witness_file::FILE_NAME, identity::FILE_NAME] {
        let path = directory.join(name);
        if disk.exists(&path)? {
            disk.remove(&path)?;
            disk.sync_dir(directory)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Fate, MemoryDisk};

    const FILES: [&str; 3] = ["wal/1", "wal/2", "snapshots/3"];

    fn half_founded(disk: &MemoryDisk, directory: &Path) -> DirectoryIdentity {
        let node = DirectoryIdentity::open_or_create(disk, directory, "n1").expect("created");
        node.mark_founding(disk, directory, true).expect("marked");
        for folder in ["wal", "snapshots"] {
            disk.create_dir_all(&directory.join(folder))
                .expect("a folder");
        }
        for name in FILES {
            let mut file = disk.create(&directory.join(name)).expect("a file");
            file.sync().expect("durable");
        }
        for folder in ["wal", "snapshots"] {
            disk.sync_dir(&directory.join(folder)).expect("durable");
        }
        node
    }

    /// The power fails at every operation; afterwards the directory is opened.
    #[test]
    fn nothing_is_left_of_a_half_founded_cluster_whatever_crash_comes_between() {
        let directory = Path::new("/data");
        for call in 0.. {
            let disk = MemoryDisk::new();
            disk.create_dir_all(directory).expect("a folder");
            let former = half_founded(&disk, directory);
            disk.power_off_at(disk.calls() + call);
            let finished = clear_unfinished(&disk, directory).is_ok();
            let disk = disk.crash(|_| Fate::Lost);
            clear_unfinished(&disk, directory).expect("finished");
            for name in FILES {
                let is_there = disk.exists(&directory.join(name)).expect("looked up");
                assert!(!is_there, "{name} after {call}");
            }
            let next = DirectoryIdentity::open_or_create(&disk, directory, "n1").expect("opened");
            assert!(!next.founding && next.incarnation != former.incarnation);
            if finished {
                assert!(5 < call);
                return;
            }
        }
    }

    #[test]
    fn cluster_that_was_founded_stays() {
        let (disk, directory) = (MemoryDisk::new(), Path::new("/data"));
        disk.create_dir_all(directory).expect("a folder");
        let node = half_founded(&disk, directory);
        node.mark_founding(&disk, directory, false).expect("marked");
        clear_unfinished(&disk, directory).expect("looked at");
        for name in FILES {
            assert!(disk.exists(&directory.join(name)).expect("looked up"));
        }
    }
}
