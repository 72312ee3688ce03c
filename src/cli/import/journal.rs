//! The progress of a cutover, in the work directory. It holds no token or key.

use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::source::Source;
use super::target::Target;
use crate::cli::named_file::Output;

const JOURNAL: &str = "import.json";
const SNAPSHOT: &str = "final.snap";

/// The step that comes next.
#[derive(Clone, Copy, PartialEq, PartialOrd, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    Sealing,
    Restoring,
    Restored,
    /// Every node has received the restore.
    Unsealing,
    Done,
}

/// It exists only beside a complete final snapshot.
#[derive(Serialize, Deserialize)]
pub(super) struct Journal {
    #[serde(skip)]
    folder: PathBuf,
    pub phase: Phase,
    /// The time of the final snapshot.
    pub taken: String,
    pub is_from_vault: bool,
    pub source: Source,
    pub target: Target,
    /// What the target must list afterwards.
    pub inventory: Value,
}

pub(super) fn create_folder(folder: &Path) -> anyhow::Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    created.with_context(|| format!("-work-dir: create {}", folder.display()))
}

impl Journal {
    pub fn read(folder: &Path) -> anyhow::Result<Option<Self>> {
        let path = folder.join(JOURNAL);
        let place = || format!("read {}", path.display());
        let json = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            json => json.with_context(place)?,
        };
        Ok(Some(Self {
            folder: folder.to_owned(),
            ..serde_json::from_slice(&json).with_context(place)?
        }))
    }

    /// Discards an earlier cutover, and returns the path for the final snapshot.
    pub fn begin(folder: &Path) -> anyhow::Result<PathBuf> {
        match fs::remove_file(folder.join(JOURNAL)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(error).context("-work-dir")
            }
            _ => Ok(folder.join(SNAPSHOT)),
        }
    }

    pub fn create(
        folder: &Path,
        source: Source,
        target: Target,
        (inventory, is_from_vault): (Value, bool),
    ) -> anyhow::Result<Self> {
        let mut journal = Self {
            folder: folder.to_owned(),
            phase: Phase::Sealing,
            taken: chrono::Utc::now().to_rfc3339_opts(chrono::SecondsFormat::Secs, true),
            is_from_vault,
            source,
            target,
            inventory,
        };
        journal.advance(Phase::Sealing)?;
        Ok(journal)
    }

    pub fn discard(&self) -> anyhow::Result<()> {
        Self::begin(&self.folder).map(drop)
    }

    pub fn snapshot(&self) -> PathBuf {
        self.folder.join(SNAPSHOT)
    }

    /// Durable on return.
    pub fn advance(&mut self, phase: Phase) -> anyhow::Result<()> {
        self.phase = phase;
        let (path, json) = (self.folder.join(JOURNAL), serde_json::to_vec_pretty(self)?);
        let write = || {
            let output = Output::create(&path)?;
            output.file().write_all(&json)?;
            output.finish()
        };
        write().with_context(|| format!("write {}", path.display()))
    }
}
