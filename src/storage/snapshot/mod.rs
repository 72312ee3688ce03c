//! Snapshot files: the replicated state at one log index, written, verified,
//! streamed to other nodes and received from them.
//!
//! What it must never do: let a file be found under its final name before it
//! was verified from the disk and its name is durable; delete or skip a file
//! that is bad without saying so.
//!
//! ```text
//! header   magic HFSNAP01 · format version · state machine version · length
//!          cluster · index · term · membership index · restore epoch
//!          restore in progress · entry and staged counts · membership
//!          zeros to a multiple of 4 KiB · CRC-32
//! chunk*   magic HFSC · sequence · length · CRC-32 chained from what precedes
//!          at most 1 MiB of the record stream
//! footer   magic HFSF · chunk table, with an XXH3-128 of each chunk
//!          SHA-256 of header and table · length · CRC-32 · magic HFSNAPOK
//!
//! record   key length u32 · value length u32 · staged u32 · key · value
//! ```
//!
//! Records run on from chunk to chunk: first the state in key order, then what
//! a restore in progress has gathered, in key order. There is no time and no
//! node in it: equal states give equal bytes, so that replicas can compare
//! SHA-256 to find divergence. Version 1, which is read too, had the SHA-256 of
//! all bytes in place of the digests. Version 4 differs from version 2 only in that its header does
//! not count the entries, so that a byte stream of unknown length can be written in one pass.
//!
//! A large state is saved incrementally instead: its snapshot file is a `manifest`, which names
//! the `table` files that hold the records. `export` presents one in the format above.
//!
//! A crash leaves at most a `.tmp` file, removed at the next start. A file
//! found bad is renamed to `.broken` and kept for inspection.
//!
//! Everything blocks. `archive` is the downloadable form, which OpenBao reads
//! and writes too.

#[cfg(feature = "archive")]
pub mod archive;
mod checkpoints;
mod directory;
mod export;
pub mod format;
mod manifest;
mod merge;
mod merge_policy;
mod output;
mod pace;
mod reader;
mod receiver;
mod scrub;
mod table;
mod table_care;
mod temporary;
mod writer;

pub use checkpoints::{Checkpoints, Merging};
pub use directory::{BrokenSnapshot, SnapshotBytes, SnapshotDirectory};
pub use export::open_any;
pub use merge_policy::{Conditions, Usage};
pub use pace::LogWrites;
pub use reader::SnapshotReader;
pub use receiver::{SnapshotReceiver, StagedSnapshot};
pub use scrub::{SnapshotScrub, SnapshotScrubbed};
pub use table::fuzzing;
pub use table_care::TableCare;
pub use writer::SnapshotWriter;

use std::path::PathBuf;

use crate::disk::DiskError;
use crate::types::{ClusterId, SnapshotMeta, StateHeader};

/// What is known of a snapshot file from its header and footer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// What it covers.
    pub meta: SnapshotMeta,
    /// What else it says before its records.
    pub state: StateHeader,
    /// Whose state.
    pub cluster: ClusterId,
    /// Length of the file, or of the full snapshot that a manifest stands for.
    pub bytes: u64,
    /// The file's own. For a manifest, [`SnapshotDirectory::reader`] has that of the full snapshot.
    pub sha256: [u8; 32],
    /// Where it is.
    pub path: PathBuf,
}

impl SnapshotInfo {
    /// Number of records, staged ones included; 0 if the header does not count them.
    #[must_use]
    pub fn entries(&self) -> u64 {
        match self.state.entry_count {
            format::UNCOUNTED => 0,
            count => count.saturating_add(self.state.staged_count),
        }
    }
}

/// Why a snapshot was not written, read or received.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file system failed.
    #[error("snapshot file")]
    Disk(#[source] DiskError),
    /// The disk cannot give back what it holds: a bad sector.
    #[error("snapshot {} cannot be read at byte {offset}", path.display())]
    Unreadable {
        /// Which file.
        path: PathBuf,
        /// From which byte on.
        offset: u64,
        /// The system's word.
        #[source]
        source: DiskError,
    },
    /// The file does not hold what was written.
    #[error("snapshot {} is damaged at byte {offset}: {reason}", path.display())]
    Damaged {
        /// Which file.
        path: PathBuf,
        /// Near which byte.
        offset: u64,
        /// What is wrong.
        reason: &'static str,
    },
    /// Written by a newer program.
    #[error("snapshot {} has unsupported format version {version}", path.display())]
    Unsupported {
        /// Which file.
        path: PathBuf,
        /// Its format version.
        version: u16,
    },
    /// An earlier write to this file failed: it must not be used again.
    #[error("an earlier write to snapshot {} failed", path.display())]
    Poisoned {
        /// Which file.
        path: PathBuf,
    },
    /// Received bytes do not continue what is there.
    #[error("received snapshot bytes begin at {given}, expected {expected}")]
    WrongOffset {
        /// The offset to continue at.
        expected: u64,
        /// The offset given.
        given: u64,
    },
    /// More, or fewer, bytes than were announced.
    #[error("received {received} snapshot bytes of {expected} announced")]
    WrongLength {
        /// Announced.
        expected: u64,
        /// Received.
        received: u64,
    },
    /// A sound snapshot, but not the one that was announced.
    #[error(
        "received a snapshot with SHA-256 {}, expected {}",
        hex::encode(found),
        hex::encode(expected)
    )]
    WrongContent {
        /// Announced.
        expected: [u8; 32],
        /// Received.
        found: [u8; 32],
    },
}

impl SnapshotError {
    /// Whether it is this file that is bad, so that another may be sound.
    #[must_use]
    pub fn is_about_content(&self) -> bool {
        match self {
            Self::Damaged { .. } => true,
            Self::Unreadable { source, .. } => !source.is_passing(),
            _ => false,
        }
    }
}

/// How long the file of `count` records with `content_bytes` of keys and values is
/// at most, in a cluster of up to some hundred members.
#[must_use]
pub fn file_bytes_max(count: u64, content_bytes: u64) -> u64 {
    const HEADER_AND_FOOTER_BYTES: u64 = 64 << 10;
    let records = content_bytes + count * format::RECORD_HEAD_BYTES as u64;
    // Each chunk of a megabyte has a header, and a row in the footer.
    records + records / 1024 + HEADER_AND_FOOTER_BYTES
}

#[cfg(test)]
mod tests;
