//! A manifest is a snapshot file of version 3. It names tables instead of holding records.
//!
//! ```text
//! manifest   header, as in version 2 · parts, in bincode · SHA-256 of both
//! part       entry count · bytes · digest · policy digest · tables, oldest first
//! table      id · start and end of its index · digest · record count · bytes
//! ```
//!
//! The first part is the state. A second one holds what a restore has staged.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};

use aws_lc_rs::digest::{SHA256, digest};

use super::export::{self, Plan};
use super::format::{Header, VERSION_OF_MANIFESTS};
use super::reader::{flaw, read_at, read_header};
use super::table::{self, Stack, Summary, Table, TableFiles};
use super::{SnapshotError, SnapshotInfo, Usage};
use crate::codec;
use crate::disk::File;
use crate::store::{Layered, ReadError, Saved, Tables, Totals};

const SHA256_BYTES: usize = 32;

type Opener<'a> = &'a dyn Fn(Summary) -> Result<Option<Arc<Table>>, SnapshotError>;
type StoredTable = (u64, (u64, u64), u128, u64, u64);
type StoredPart = (u64, u64, u128, u128, Vec<StoredTable>);

/// A manifest with its tables open.
pub(super) struct Manifest {
    pub header: Header,
    pub parts: Vec<Part>,
    /// Computed for the first transfer.
    pub plan: Arc<Mutex<Option<Arc<Plan>>>>,
}

/// The state, or the staged entries.
#[derive(Clone)]
pub(super) struct Part {
    pub totals: Totals,
    pub stack: Arc<Stack>,
}

impl Manifest {
    pub fn new(header: Header, parts: Vec<Part>) -> Arc<Self> {
        let plan = Arc::default();
        Arc::new(Self {
            header,
            parts,
            plan,
        })
    }

    /// Reads a manifest, and opens its tables.
    pub fn read(
        file: &dyn File,
        path: &Path,
        files: &TableFiles,
    ) -> Result<Arc<Self>, SnapshotError> {
        Self::read_with(file, path, &|summary| files.open(summary).map(Some))
    }

    /// As [`Self::read`], without the tables for which `open` returns `None`.
    pub fn read_with(
        file: &dyn File,
        path: &Path,
        open: Opener<'_>,
    ) -> Result<Arc<Self>, SnapshotError> {
        let damaged = |reason| SnapshotError::Damaged {
            path: path.to_owned(),
            offset: 0,
            reason,
        };
        let length = file.length().map_err(SnapshotError::Disk)?;
        let header_bytes = read_header(file, path, length)?;
        let header = Header::decode_any(&header_bytes);
        let (header, _) = header.map_err(|error| flaw(path, 0, error))?;
        if (codec::DECODE_BYTES_MAX as u64) < length {
            return Err(damaged("the manifest is too long"));
        }
        let mut bytes = vec![0; length as usize];
        read_at(file, path, 0, &mut bytes)?;
        let (content, sha256) = bytes.split_at(bytes.len() - SHA256_BYTES);
        let body = content.strip_prefix(header_bytes.as_slice());
        let body = body.filter(|_| digest(&SHA256, content).as_ref() == sha256);
        let stored: Vec<StoredPart> =
            codec::decode("manifest", body.ok_or_else(|| damaged("SHA-256 mismatch"))?)
                .map_err(|_| damaged("the manifest is malformed"))?;
        let state = &header.state;
        let counts = [state.entry_count]
            .into_iter()
            .chain(state.restore.map(|_| state.staged_count));
        if !counts.eq(stored.iter().map(|part| part.0)) {
            return Err(damaged("record count does not match the header"));
        }
        if (stored.iter()).any(|part| table::BYTES_MAX < table::weight(part.0, part.1)) {
            return Err(damaged("the manifest states an impossible size"));
        }
        let distinct = |tables: &[StoredTable]| BTreeSet::from_iter(tables.iter().map(|it| it.0));
        if (stored.iter()).any(|(.., tables)| distinct(tables).len() < tables.len()) {
            return Err(damaged("the manifest names a table twice"));
        }
        let parts = stored.into_iter().map(|part| Part::open(part, open));
        Ok(Self::new(header, parts.collect::<Result<_, _>>()?))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.header.encode_as(VERSION_OF_MANIFESTS);
        let parts: Vec<StoredPart> = self.parts.iter().map(Part::stored).collect();
        bytes.extend(codec::encode(&parts));
        let sha256 = digest(&SHA256, &bytes);
        bytes.extend_from_slice(sha256.as_ref());
        bytes
    }

    pub fn info(&self, path: &Path) -> SnapshotInfo {
        let bytes = self.encode();
        SnapshotInfo {
            meta: self.header.meta.clone(),
            state: self.header.state,
            cluster: self.header.cluster,
            bytes: export::length(self),
            sha256: *bytes
                .last_chunk()
                .expect("a manifest ends with its SHA-256"),
            path: path.to_owned(),
        }
    }

    pub fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.parts.iter().flat_map(|part| part.stack.tables())
    }

    pub fn damage(&self) -> Option<ReadError> {
        self.parts.iter().find_map(|part| part.stack.damage())
    }

    /// Reads every page from the device, and notes the flaws in their tables.
    pub fn check_tables(&self) -> Result<(), SnapshotError> {
        for table in self.tables() {
            let mut stripe = 0;
            while 0 < table.check(stripe)? {
                stripe += 1;
            }
        }
        Ok(())
    }

    /// Fails if a read has found one of its entries lost.
    pub fn check_entries(&self) -> Result<(), SnapshotError> {
        let entries = |part: &Part| Layered::from(&Saved::loaded(part.totals, part.stack.clone()));
        let has_losses = (self.parts.iter()).any(|part| entries(part).losses().next().is_some());
        match self.tables().find(|it| has_losses && it.damage().is_some()) {
            None => Ok(()),
            Some(table) => Err(SnapshotError::Damaged {
                path: table.path().to_owned(),
                offset: 0,
                reason: "it has lost more entries than parity can restore",
            }),
        }
    }
}

impl Part {
    pub fn usage(&self) -> Usage {
        Usage::of(self.stack.tables(), self.totals)
    }

    fn open(
        (count, bytes, digest, policy_digest, tables): StoredPart,
        open: Opener<'_>,
    ) -> Result<Self, SnapshotError> {
        let open = |(id, index, digest, count, bytes)| {
            open(Summary {
                id,
                index,
                digest,
                count,
                bytes,
            })
        };
        Ok(Self {
            totals: Totals {
                count,
                bytes,
                digest,
                policy_digest,
            },
            stack: Stack::new(
                tables
                    .into_iter()
                    .map(open)
                    .filter_map(Result::transpose)
                    .collect::<Result<_, _>>()?,
            ),
        })
    }

    fn stored(&self) -> StoredPart {
        let summaries = self.stack.tables().iter().map(|table| table.summary);
        let tables = summaries.map(|it| (it.id, it.index, it.digest, it.count, it.bytes));
        let it = self.totals;
        (
            it.count,
            it.bytes,
            it.digest,
            it.policy_digest,
            tables.collect(),
        )
    }
}
