//! Persists that this node's state cannot be trusted, so that a restart does not forget it:
//! `verdict.json`.
//!
//! ```text
//! {"version":1,"incarnation":"…","doubt":"outvoted","index":1024}
//! ```
//!
//! A file of another incarnation is about a state that has left the directory. One that cannot be
//! read counts as the strongest verdict.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use holdfast_formats::error::chain;
use serde::{Deserialize, Serialize};

use super::identity::{read_file, replace_file};
use crate::disk::{Disk, DiskResult};
use crate::health::report::{Doubt, Verdict};
use crate::lock::Lock;
use crate::types::{Incarnation, LogIndex};

pub const FILE_NAME: &str = "verdict.json";
const VERSION: u32 = 1;
const FILE_BYTES_MAX: u64 = 4096;

pub struct VerdictFile {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    incarnation: String,
    current: ArcSwap<Option<Verdict>>,
    /// What the file says. Held while it is written.
    written: Mutex<Option<Verdict>>,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u32,
    incarnation: String,
    doubt: String,
    index: u64,
}

impl VerdictFile {
    pub fn open(disk: Arc<dyn Disk>, directory: &Path, incarnation: Incarnation) -> Self {
        let incarnation = format!("{:016x}", incarnation.0);
        let verdict = read(&*disk, &directory.join(FILE_NAME), &incarnation);
        let verdict = verdict.unwrap_or_else(|reason| {
            tracing::error!(
                reason,
                "failed to read {FILE_NAME}; this node distrusts its state"
            );
            let (doubt, index) = (Doubt::Outvoted, LogIndex(0));
            Some(Verdict { doubt, index })
        });
        Self {
            disk,
            directory: directory.to_owned(),
            incarnation,
            current: ArcSwap::from_pointee(verdict),
            written: Mutex::new(verdict),
        }
    }

    pub fn current(&self) -> Option<Verdict> {
        **self.current.load()
    }

    pub fn doubt(&self) -> Option<Doubt> {
        self.current().map(|it| it.doubt)
    }

    /// Takes effect at once, unless the node has this doubt or a stronger one.
    pub fn raise(&self, doubt: Doubt, index: LogIndex) {
        let is_new = |it: Option<Verdict>| it.is_none_or(|it| it.doubt < doubt);
        if is_new(self.current()) {
            let next = Some(Verdict { doubt, index });
            self.current
                .rcu(|it| if is_new(**it) { next } else { **it });
            tracing::error!(
                doubt = doubt.name(),
                index = index.0,
                "this node's state is in doubt"
            );
        }
    }

    /// Ends this doubt, but no other.
    pub fn clear(&self, doubt: Doubt) {
        if self.doubt() == Some(doubt) {
            self.current.rcu(|it| it.filter(|it| it.doubt != doubt));
            tracing::info!(
                doubt = doubt.name(),
                "this node's state is no longer in doubt"
            );
        }
    }

    /// Makes the current verdict durable, if it has changed. Blocks.
    pub fn write(&self) -> DiskResult<()> {
        let mut written = self.written.locked();
        let (current, disk, path) = (self.current(), &*self.disk, self.directory.join(FILE_NAME));
        match current {
            _ if current == *written => return Ok(()),
            Some(Verdict { doubt, index }) => {
                let contents = Contents {
                    version: VERSION,
                    incarnation: self.incarnation.clone(),
                    doubt: doubt.name().to_owned(),
                    index: index.0,
                };
                let bytes = serde_json::to_vec(&contents).expect("strings and numbers serialize");
                replace_file(disk, &self.directory, FILE_NAME, &bytes)?;
            }
            None => {
                if disk.exists(&path)? {
                    disk.remove(&path)?;
                }
                disk.sync_dir(&self.directory)?;
            }
        }
        *written = current;
        Ok(())
    }
}

fn read(disk: &dyn Disk, path: &Path, incarnation: &str) -> Result<Option<Verdict>, String> {
    if !disk.exists(path).map_err(|it| chain(&it))? {
        return Ok(None);
    }
    let bytes = read_file(disk, path, FILE_BYTES_MAX).map_err(|it| chain(&it))??;
    let stored: Contents = serde_json::from_slice(&bytes).map_err(|it| it.to_string())?;
    let doubt = (Doubt::ALL.into_iter()).find(|it| it.name() == stored.doubt);
    let doubt = doubt.filter(|_| stored.version == VERSION);
    let (doubt, index) = (doubt.ok_or("unknown version")?, LogIndex(stored.index));
    Ok((stored.incarnation == incarnation).then_some(Verdict { doubt, index }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn strongest_verdict_of_this_incarnation_survives_a_restart() {
        let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(MemoryDisk::new()), Path::new("/data"));
        disk.create_dir_all(path).unwrap();
        let open = |number| VerdictFile::open(Arc::clone(&disk), path, Incarnation(number));
        let file = open(1);
        for doubt in [Doubt::Disputed, Doubt::Inconsistent, Doubt::Disputed] {
            file.raise(doubt, LogIndex(doubt as u64));
        }
        file.clear(Doubt::Disputed);
        file.write().unwrap();
        let (doubt, index) = (Doubt::Inconsistent, LogIndex(1));
        assert_eq!(open(1).current(), Some(Verdict { doubt, index }));
        assert_eq!(open(2).current(), None);
        file.clear(doubt);
        file.write().unwrap();
        assert_eq!(open(1).current(), None);
        replace_file(&*disk, path, FILE_NAME, b"{").unwrap();
        assert_eq!(open(1).doubt(), Some(Doubt::Outvoted));
    }
}
