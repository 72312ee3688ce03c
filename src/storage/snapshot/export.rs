//! Presents a manifest as the version 2 snapshot file of the same state, without writing it.
//!
//! Peers exchange only that form. Its bytes do not depend on how a node's tables are merged, so
//! any release can receive it, and one leader can resume another's transfer.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use aws_lc_rs::digest;

use super::format::{
    self, CHUNK_HEADER_BYTES, CHUNK_PAYLOAD_BYTES_MAX, Chunk, RECORD_HEAD_BYTES, RecordHead,
    VERSION_OF_MANIFESTS,
};
use super::manifest::Manifest;
use super::table::TableFiles;
use super::writer::sha256_of;
use super::{SnapshotError, SnapshotReader};
use crate::disk::{Disk, DiskError, DiskResult, File};
use crate::store::{Cursor, MISMATCH, Merged, ReadError, Sum, Tables, Totals};
use crate::types::Pair;

/// What one pass over the state yields: enough to produce any chunk again.
pub(super) struct Plan {
    header: Vec<u8>,
    chunks: Vec<(Chunk, Start)>,
    footer: Vec<u8>,
}

/// Where a chunk begins in the stream of records.
#[derive(Clone, Default)]
struct Start {
    part: usize,
    key: Vec<u8>,
    /// The bytes of that record in earlier chunks.
    skipped: usize,
}

/// A read-only file. It keeps the manifest's tables from being removed.
pub(super) struct Export {
    manifest: Arc<Manifest>,
    plan: Arc<Plan>,
    path: PathBuf,
    /// The number and bytes of the last chunk that was read.
    last: Mutex<Option<(usize, Vec<u8>)>>,
}

impl Export {
    /// Reads the whole state, unless an earlier call did, and checks it against its digests.
    pub fn open(manifest: Arc<Manifest>, path: &Path) -> Result<Self, SnapshotError> {
        let mut known = manifest.plan.lock().unwrap_or_else(PoisonError::into_inner);
        let plan = match &*known {
            Some(plan) => Arc::clone(plan),
            None => {
                let plan = Plan::of(&manifest).map_err(|error| match manifest.damage() {
                    Some(_) => SnapshotError::Unreadable {
                        path: path.to_owned(),
                        offset: 0,
                        source: failed(path, error),
                    },
                    None => SnapshotError::Disk(failed(path, error)),
                })?;
                Arc::clone(known.insert(Arc::new(plan)))
            }
        };
        drop(known);
        Ok(Self {
            manifest,
            plan,
            path: path.to_owned(),
            last: Mutex::default(),
        })
    }

    fn chunk(&self, number: usize) -> Result<Vec<u8>, ReadError> {
        let (planned, start) = &self.plan.chunks[number];
        let (payload, _) = fill(&self.manifest, start, |_, _| {})?;
        let before = number.checked_sub(1).map(|it| self.plan.chunks[it].0.crc);
        let before = before.unwrap_or_else(|| format::header_crc(&self.plan.header));
        let (header, crc) = format::encode_chunk(number as u32, &payload, before);
        match (crc, payload.len()) == (planned.crc, planned.length as usize) {
            true => Ok([&header[..], &payload].concat()),
            false => Err(ReadError("the tables changed between two reads".into())),
        }
    }

    fn read_only<T>(&self) -> DiskResult<T> {
        let error = io::ErrorKind::PermissionDenied.into();
        Err(DiskError::new("write", &self.path, error))
    }
}

/// Opens a snapshot file of any version, and changes nothing. A manifest's tables must be in the
/// folder of `path`.
///
/// # Errors
/// The file or one of its tables is corrupt or missing, or the disk failed.
pub fn open_any(
    open: impl Fn() -> DiskResult<Box<dyn File>>,
    disk: Arc<dyn Disk>,
    path: &Path,
) -> Result<SnapshotReader, SnapshotError> {
    let open = || open().map_err(SnapshotError::Disk);
    match SnapshotReader::open(open()?, path) {
        Err(SnapshotError::Unsupported {
            version: VERSION_OF_MANIFESTS,
            ..
        }) => {
            let tables = TableFiles::new(disk, path.parent().unwrap_or(path));
            let manifest = Manifest::read(&*open()?, path, &tables)?;
            SnapshotReader::open(Box::new(Export::open(manifest, path)?), path)
        }
        reader => reader,
    }
}

impl File for Export {
    fn read_at(&self, mut offset: u64, mut buffer: &mut [u8]) -> DiskResult<()> {
        let length = length(&self.manifest);
        if length < offset.saturating_add(buffer.len() as u64) {
            let error = io::ErrorKind::UnexpectedEof.into();
            return Err(DiskError::new("read", &self.path, error));
        }
        let Plan {
            header,
            chunks,
            footer,
        } = &*self.plan;
        let footer_offset = length - footer.len() as u64;
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        while !buffer.is_empty() {
            let number = chunks.partition_point(|(chunk, _)| chunk.offset <= offset);
            let (start, bytes) = match number.checked_sub(1) {
                _ if footer_offset <= offset => (footer_offset, footer),
                None => (0, header),
                Some(number) => {
                    let bytes = match last.take() {
                        Some((known, bytes)) if known == number => bytes,
                        _ => self.chunk(number).map_err(|it| failed(&self.path, it))?,
                    };
                    (chunks[number].0.offset, &last.insert((number, bytes)).1)
                }
            };
            let bytes = &bytes[(offset - start) as usize..];
            let (now, later) = buffer.split_at_mut(bytes.len().min(buffer.len()));
            now.copy_from_slice(&bytes[..now.len()]);
            (offset, buffer) = (offset + now.len() as u64, later);
        }
        Ok(())
    }

    fn length(&self) -> DiskResult<u64> {
        Ok(length(&self.manifest))
    }

    fn drop_cache(&self) -> DiskResult<()> {
        Ok(())
    }

    fn write_at(&mut self, _offset: u64, _bytes: &[u8]) -> DiskResult<()> {
        self.read_only()
    }

    fn set_length(&mut self, _length: u64) -> DiskResult<()> {
        self.read_only()
    }

    fn sync(&mut self) -> DiskResult<()> {
        self.read_only()
    }
}

impl Plan {
    fn of(manifest: &Manifest) -> Result<Self, ReadError> {
        let header = manifest.header.encode();
        let (mut offset, mut crc) = (header.len() as u64, format::header_crc(&header));
        let mut totals = vec![Totals::default(); manifest.parts.len()];
        let (mut chunks, mut next) = (Vec::new(), Some(Start::default()));
        while let Some(start) = next {
            let count = |part: usize, pair: &Pair| totals[part].add(pair, Sum::of(pair));
            let payload;
            (payload, next) = fill(manifest, &start, count)?;
            if payload.is_empty() {
                break;
            }
            (_, crc) = format::encode_chunk(chunks.len() as u32, &payload, crc);
            let chunk = Chunk {
                offset,
                length: payload.len() as u32,
                crc,
                digest: format::digest(&payload),
            };
            chunks.push((chunk, start));
            offset += (CHUNK_HEADER_BYTES + payload.len()) as u64;
        }
        if !manifest.parts.iter().map(|part| part.totals).eq(totals) {
            manifest.tables().for_each(|table| table.suspect());
            return Err(ReadError(MISMATCH.into()));
        }
        let rows: Vec<Chunk> = chunks.iter().map(|(chunk, _)| *chunk).collect();
        let table = format::encode_table(format::VERSION, &rows);
        let mut sha256 = digest::Context::new(&digest::SHA256);
        sha256.update(&header);
        sha256.update(&table);
        let footer = format::encode_tail(table, &sha256_of(sha256));
        Ok(Self {
            header,
            chunks,
            footer,
        })
    }
}

/// Returns the payload of the chunk at `start`, and where the next one starts. Calls `each` with
/// every record that begins in it.
fn fill(
    manifest: &Manifest,
    start: &Start,
    mut each: impl FnMut(usize, &Pair),
) -> Result<(Vec<u8>, Option<Start>), ReadError> {
    let (mut payload, mut key, mut skipped) = (Vec::new(), start.key.as_slice(), start.skipped);
    for (part, it) in manifest.parts.iter().enumerate().skip(start.part) {
        let mut cursor = Merged::new(it.stack.cursors());
        cursor.seek(std::mem::take(&mut key))?;
        while cursor.head().is_some() {
            if let Some(pair) = cursor.pair()? {
                let room = CHUNK_PAYLOAD_BYTES_MAX - payload.len();
                if skipped == 0 && 0 < room {
                    each(part, &pair);
                }
                let head = RecordHead {
                    key_length: pair.key_bytes().len() as u32,
                    value_length: pair.value().len() as u32,
                    staged: 0 < part,
                };
                let before = payload.len();
                payload.extend_from_slice(&head.encode());
                payload.extend_from_slice(pair.content());
                payload.drain(before..payload.len().min(before + skipped));
                if CHUNK_PAYLOAD_BYTES_MAX < payload.len() {
                    payload.truncate(CHUNK_PAYLOAD_BYTES_MAX);
                    let (key, skipped) = (pair.key_bytes().to_vec(), skipped + room);
                    return Ok((payload, Some(Start { part, key, skipped })));
                }
                skipped = 0;
            }
            cursor.advance()?;
        }
    }
    Ok((payload, None))
}

/// The length of the exported file.
pub(super) fn length(manifest: &Manifest) -> u64 {
    let records = manifest.parts.iter().map(|part| {
        u128::from(part.totals.bytes) + u128::from(part.totals.count) * RECORD_HEAD_BYTES as u128
    });
    let records: u128 = records.sum();
    let chunks = records.div_ceil(CHUNK_PAYLOAD_BYTES_MAX as u128);
    let (footer, row) = (format::footer_bytes_max(0), format::footer_bytes_max(1));
    let framing = chunks * (CHUNK_HEADER_BYTES + row - footer) as u128;
    let ends = (manifest.header.encode().len() + footer) as u128;
    u64::try_from(records + framing + ends).unwrap_or(u64::MAX)
}

fn failed(path: &Path, error: ReadError) -> DiskError {
    DiskError::new("read the tables of", path, io::Error::other(error))
}
