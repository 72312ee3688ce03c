//! Persists the witness's records of the peers: `peers.json`.
//!
//! ```text
//! {"version":1,"peers":[{"node":"…","incarnation":"…","starts":7,"run":"…",
//!                        "term":3,"index":1204}]}
//! ```
//!
//! Identifiers are 16 hex digits. A new run is written at once, and acknowledged ends every few
//! seconds: they guard against a restore from a backup, which is older than that. Losing the file
//! only weakens the guard.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_formats::error::chain;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::identity::{read_file, replace_file};
use crate::disk::{Disk, DiskError};
use crate::lock::Lock;
use crate::transport::{DurableEnd, Run, Seen, Witness};
use crate::types::{Incarnation, LogIndex, NodeId, Term};

pub struct WitnessFile {
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    witness: Arc<Witness>,
    /// The changes that the file covers. Held while it is written.
    written: Mutex<(u64, u64)>,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u32,
    peers: Vec<PeerRecord>,
}

#[derive(Serialize, Deserialize)]
struct PeerRecord {
    node: String,
    incarnation: String,
    starts: u64,
    run: String,
    term: u64,
    index: u64,
}

const VERSION: u32 = 1;
pub const FILE_NAME: &str = "peers.json";
const FILE_BYTES_MAX: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How far the acknowledged ends in the file may lag.
const WRITE_INTERVAL: Duration = Duration::from_secs(5);

impl WitnessFile {
    /// Treats an unreadable file as empty.
    pub fn open(disk: Arc<dyn Disk>, directory: &Path) -> Self {
        let seen = read(disk.as_ref(), &directory.join(FILE_NAME)).unwrap_or_else(|reason| {
            tracing::warn!(
                reason,
                file = FILE_NAME,
                "failed to read the recorded peer state; starting without it"
            );
            BTreeMap::new()
        });
        Self {
            disk,
            directory: directory.to_owned(),
            witness: Arc::new(Witness::new(seen)),
            written: Mutex::new((0, 0)),
        }
    }

    pub fn witness(&self) -> &Arc<Witness> {
        &self.witness
    }

    /// Writes what changed, if anything did. Blocks.
    pub fn write(&self) {
        let mut written = self.written.locked();
        // Counted before the copy: what changes in between is written again.
        let changes = self.witness.changes();
        assert!(*written <= changes, "the counters never decrease");
        if *written == changes {
            return;
        }
        let bytes = encode(&self.witness.seen());
        match replace_file(self.disk.as_ref(), &self.directory, FILE_NAME, &bytes) {
            Ok(()) => *written = changes,
            Err(error) => tracing::warn!(error = %chain(&error), "failed to write peers.json"),
        }
    }

    /// Forgets all peers, because the operator has accepted their directories as
    /// they are. The guards start again from the next handshake. Blocks.
    pub fn reset(&self) {
        self.witness.retain(|_| false);
        self.write();
    }

    /// Keeps the file current until dropped.
    pub async fn keep(self: Arc<Self>) {
        let (mut runs, _) = self.witness.changes();
        let mut last = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            let (now, _) = self.witness.changes();
            if now == runs && last.elapsed() < WRITE_INTERVAL {
                continue;
            }
            (runs, last) = (now, Instant::now());
            let this = Arc::clone(&self);
            let written = tokio::task::spawn_blocking(move || this.write()).await;
            if written.is_err() {
                return;
            }
        }
    }
}

fn encode(seen: &BTreeMap<NodeId, Seen>) -> Vec<u8> {
    let hex = |number: u64| format!("{number:016x}");
    let peers = seen.iter().map(|(id, seen)| PeerRecord {
        node: hex(id.0),
        incarnation: hex(seen.incarnation.0),
        starts: seen.run.number,
        run: hex(seen.run.id),
        term: seen.acknowledged.term.0,
        index: seen.acknowledged.index.0,
    });
    let stored = Contents {
        version: VERSION,
        peers: peers.collect(),
    };
    serde_json::to_vec(&stored).expect("strings and numbers serialise")
}

fn read(disk: &dyn Disk, path: &Path) -> Result<BTreeMap<NodeId, Seen>, String> {
    let failed = |error: DiskError| chain(&error);
    if !disk.exists(path).map_err(failed)? {
        return Ok(BTreeMap::new());
    }
    let bytes = read_file(disk, path, FILE_BYTES_MAX).map_err(failed)??;
    if bytes.trim_ascii_start().starts_with(b"[") {
        return Err("this file is internal; a recovery file belongs in raft/peers.json".into());
    }
    let stored: Contents = serde_json::from_slice(&bytes).map_err(|error| error.to_string())?;
    if stored.version != VERSION {
        return Err(format!("version {}", stored.version));
    }
    stored.peers.iter().map(decode).collect()
}

fn decode(stored: &PeerRecord) -> Result<(NodeId, Seen), String> {
    let number = |text: &str| u64::from_str_radix(text, 16).map_err(|error| error.to_string());
    let seen = Seen {
        incarnation: Incarnation(number(&stored.incarnation)?),
        run: Run {
            number: stored.starts,
            id: number(&stored.run)?,
        },
        acknowledged: DurableEnd {
            term: Term(stored.term),
            index: LogIndex(stored.index),
        },
    };
    Ok((NodeId(number(&stored.node)?), seen))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::MemoryDisk;

    #[test]
    fn records_survive_and_a_corrupt_file_is_ignored() {
        let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
        let directory = Path::new("/data");
        disk.create_dir_all(directory).unwrap();
        let seen = Seen {
            incarnation: Incarnation(u64::MAX),
            run: Run { number: 3, id: 9 },
            acknowledged: DurableEnd {
                term: Term(4),
                index: LogIndex(77),
            },
        };
        let seen = BTreeMap::from([(NodeId(u64::MAX - 1), seen)]);
        let bytes = encode(&seen);
        replace_file(disk.as_ref(), directory, FILE_NAME, &bytes).unwrap();
        let file = WitnessFile::open(Arc::clone(&disk), directory);
        assert_eq!(file.witness().seen(), seen);
        for corrupt in [&bytes[..bytes.len() / 2], b"{\"version\":9,\"peers\":[]}"] {
            replace_file(disk.as_ref(), directory, FILE_NAME, corrupt).unwrap();
            let file = WitnessFile::open(Arc::clone(&disk), directory);
            assert!(file.witness().seen().is_empty());
        }
    }
}
