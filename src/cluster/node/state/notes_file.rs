//! Keeps the latest notes beside each snapshot, because a restart replays only the log after it.
//!
//! `raft/notes` holds a version and the entries in bincode, and then their CRC-32. The node does
//! not depend on it: without the file, event streams resume only from the snapshot.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_formats::error::chain;
use holdfast_node::directory::identity::replace_file;
use holdfast_node::directory::{Directory, survivors};

use crate::codec;
use crate::disk::{Disk, DiskResult};
use crate::physical::notes::{Noted, Notes};

const NAME: &str = "notes";
const VERSION: u8 = 1;
const BYTES_MAX: usize = 1 << 20;
/// On a fuller disk, the snapshot needs the space.
const FREE_BYTES_MIN: u64 = 64 << 20;

pub(crate) struct NotesFile {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
}

impl NotesFile {
    pub fn new(directory: &Directory) -> Self {
        Self {
            disk: Arc::clone(&directory.disk),
            folder: directory.path.join(survivors::FOLDER),
        }
    }

    pub fn load(&self, notes: &Notes) {
        match self.read() {
            Ok(entries) => notes.load(entries),
            Err(error) => tracing::warn!(%error, "failed to read the history of events"),
        }
    }

    pub fn save(&self, notes: &Notes, last: &Noted) {
        if let Err(error) = self.write(notes.tail(last, BYTES_MAX)) {
            tracing::warn!(
                error = chain(&error),
                "failed to save the history of events"
            );
        }
    }

    fn read(&self) -> Result<Vec<Noted>, Box<dyn Error>> {
        let path = self.folder.join(NAME);
        if !self.disk.exists(&path)? {
            return Ok(Vec::new());
        }
        let file = self.disk.open(&path)?;
        let mut bytes = vec![0; file.length()?.min(2 * BYTES_MAX as u64) as usize];
        file.read_at(0, &mut bytes)?;
        match bytes.split_last_chunk() {
            Some((all @ [VERSION, entries @ ..], sum))
                if codec::crc32(0, all).to_le_bytes() == *sum =>
            {
                Ok(codec::decode("notes", entries)?)
            }
            _ => Err("raft/notes is corrupt, or has an unknown version".into()),
        }
    }

    fn write(&self, entries: Vec<Noted>) -> DiskResult<()> {
        if self.disk.free_bytes(&self.folder)? < FREE_BYTES_MIN {
            return Ok(());
        }
        let mut bytes = codec::encode(&(VERSION, entries));
        bytes.extend(codec::crc32(0, &bytes).to_le_bytes());
        replace_file(&*self.disk, &self.folder, NAME, &bytes)
    }
}
