//! The fuzz target for tables and manifests. It supplies the checksums, which a fuzzer cannot guess.

use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use xxhash_rust::xxh3::xxh3_128;

use super::pages::PAYLOAD_BYTES;
use super::{Stack, Summary, Table, TableWriter};
use crate::disk::{BLOCK_BYTES, Disk, MemoryDisk};
use crate::snapshot::format::Header;
use crate::snapshot::manifest::{Manifest, Part};
use crate::snapshot::pace::Pace;
use crate::snapshot::{Checkpoints, SnapshotDirectory};
use crate::store::{Layers, Sum, Totals};
use crate::types::{Pair, StateHeader};

const FOLDER: &str = "/snapshots";

/// The input is the offset of the index in two bytes, and then a table's content. It is also tried
/// as the parts of a manifest.
pub fn table(input: &[u8]) {
    let Some((start, content)) = input.split_first_chunk() else {
        return;
    };
    let start = usize::from(u16::from_le_bytes(*start)).min(content.len());
    let (disk, directory) = empty();
    let (id, mut output, mut mirror) = directory.tables().create().expect("a memory disk creates");
    let pace = &mut Pace::unhindered();
    output.append(content, pace).expect("a memory disk writes");
    // The content is also read as a mirror, with a trailer that fits the table.
    let mut copy = content.to_vec();
    copy.resize((content.len() + 32).next_multiple_of(PAYLOAD_BYTES) - 32, 0);
    copy.extend(xxh3_128(&content[start..]).to_le_bytes());
    copy.extend([start as u64, 0].map(u64::to_le_bytes).as_flattened());
    mirror.append(&copy, pace).expect("a memory disk writes");
    let summary = Summary {
        id,
        index: (start as u64, content.len() as u64),
        digest: xxh3_128(&content[start..]),
        count: content.len() as u64,
        bytes: content.len() as u64,
    };
    let [file, mirror] = [output, mirror].map(|it| it.finish(pace).expect("a memory disk syncs"));
    let tables = Vec::from_iter(directory.tables().publish(file, mirror, summary));
    publish(&directory, tables.clone(), Totals::default());
    let totals = read(&directory);
    // A second table gives the merge something to do.
    publish(
        &directory,
        [tables, vec![sample(&directory, 3)]].concat(),
        Totals::default(),
    );
    let mut checkpoints = Checkpoints::new(directory.clone(), None);
    checkpoints.load(&directory.newest().expect("it was published"));
    if checkpoints.merge(u64::MAX).is_ok() {
        let merged = read(&directory);
        assert!(totals.is_none() || merged.is_some());
    }
    with_parts(&disk, &directory, content);
}

/// Valid inputs.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let (_, directory) = empty();
    let mut seeds = Vec::new();
    for count in [1, 20, 300] {
        let table = sample(&directory, count);
        let (start, end) = table.summary.index;
        let content = table.pages.read(0..end).expect("it was just written");
        seeds.push([&(start as u16).to_le_bytes()[..], &content].concat());
    }
    let manifest = publish(&directory, vec![sample(&directory, 3)], Totals::default()).encode();
    seeds.push([&[0; 2][..], &manifest[BLOCK_BYTES..manifest.len() - 32]].concat());
    seeds
}

fn empty() -> (Arc<dyn Disk>, SnapshotDirectory) {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let directory = SnapshotDirectory::open(Arc::clone(&disk), Path::new(FOLDER));
    (disk, directory.expect("an empty folder opens"))
}

fn sample(directory: &SnapshotDirectory, count: usize) -> Arc<Table> {
    let (files, pace) = (directory.tables(), &mut Pace::unhindered());
    let mut writer = TableWriter::begin(files, count as u64).expect("a memory disk creates");
    for number in 0..count {
        let (key, value) = (format!("a/{:02}/{number:03}", number / 7), [7; 9]);
        let pair = (number % 5 != 4).then(|| Pair::new(&key, &value[..number % 9]));
        writer
            .add(key.as_bytes(), pair.as_ref(), pace)
            .expect("the keys ascend");
    }
    writer
        .finish(files, pace)
        .ok()
        .flatten()
        .expect("it has records")
}

fn publish(
    directory: &SnapshotDirectory,
    tables: Vec<Arc<Table>>,
    totals: Totals,
) -> Arc<Manifest> {
    let header = Header {
        cluster: Default::default(),
        meta: Default::default(),
        state: StateHeader {
            entry_count: totals.count,
            ..StateHeader::default()
        },
    };
    let stack = Stack::new(tables);
    let manifest = Manifest::new(header, vec![Part { totals, stack }]);
    directory
        .publish_manifest(Arc::clone(&manifest))
        .expect("a memory disk writes");
    manifest
}

/// Reads the newest snapshot in every way. If the scan succeeds, the other ways must agree with it.
fn read(directory: &SnapshotDirectory) -> Option<Totals> {
    let info = directory.newest()?;
    let store = Checkpoints::new(directory.clone(), None).load(&info)?;
    let state = store.state();
    let _ = (
        state.list("", "", 99),
        state.list("a/", "1", 99),
        state.pair("a/00/001"),
        state.salvage("").count(),
        state.losses().count(),
    );
    let _ = directory.reader(&info).map(Iterator::count);
    let pairs: Vec<Pair> = state.scan().collect::<Result<_, _>>().ok()?;
    assert!(pairs.is_sorted_by(|one, next| one.key() < next.key()));
    let mut totals = Totals::default();
    for pair in &pairs {
        totals.add(pair, Sum::of(pair));
    }
    let tables = directory.manifest(&info.path)?.parts[0]
        .stack
        .tables()
        .to_vec();
    let exported = SnapshotDirectory::open(Arc::new(MemoryDisk::new()), Path::new(FOLDER)).ok()?;
    publish(&exported, tables, totals);
    let reader = exported
        .reader(&exported.newest()?)
        .expect("the totals are right");
    assert!(
        reader
            .map(|it| it.expect("an export is valid").pair)
            .eq(pairs)
    );
    Some(totals)
}

/// Replaces the parts of the newest manifest, and opens the folder again.
fn with_parts(disk: &Arc<dyn Disk>, directory: &SnapshotDirectory, parts: &[u8]) -> Option<Totals> {
    let path = directory.newest()?.path;
    let mut bytes = [&directory.manifest(&path)?.encode()[..BLOCK_BYTES], parts].concat();
    let sha256 = digest(&SHA256, &bytes);
    bytes.extend_from_slice(sha256.as_ref());
    disk.remove(&path).ok()?;
    disk.create(&path).ok()?.write_at(0, &bytes).ok()?;
    read(&SnapshotDirectory::open(Arc::clone(disk), Path::new(FOLDER)).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::table::index::Index;
    use crate::snapshot::table::mirror::MirrorWriter;

    /// Whether a snapshot is readable after the number at `offset` in its manifest's parts has changed.
    fn opens_with(offset: usize, change: impl Fn(u64) -> u64) -> bool {
        let (disk, directory) = empty();
        let bytes = publish(&directory, vec![sample(&directory, 3)], Totals::default()).encode();
        let mut parts = bytes[BLOCK_BYTES..bytes.len() - 32].to_vec();
        let number = parts[offset..].first_chunk_mut().unwrap();
        *number = change(u64::from_le_bytes(*number)).to_le_bytes();
        with_parts(&disk, &directory, &parts).is_some()
    }

    #[test]
    fn manifest_with_an_impossible_size_is_refused() {
        let sizes = [
            ("bytes of the state", 16),
            ("start of the index", 72),
            ("end of the index", 80),
            ("records of the table", 104),
            ("bytes of the table", 112),
        ];
        for (name, offset) in sizes {
            assert!(opens_with(offset, |size| size), "{name}");
            for size in [1 << 50, u64::MAX] {
                assert!(!opens_with(offset, |_| size), "{name}: {size}");
            }
        }
    }

    #[test]
    fn manifest_that_repeats_a_table_is_refused() {
        let (disk, directory) = empty();
        publish(
            &directory,
            vec![sample(&directory, 3); 2],
            Totals::default(),
        );
        let reopened = SnapshotDirectory::open(disk, Path::new(FOLDER)).unwrap();
        assert!(reopened.newest().is_none());
    }

    #[test]
    fn ids_that_wrap_around_skip_existing_tables() {
        let (_, directory) = empty();
        let existing = sample(&directory, 3);
        assert!(
            directory
                .tables()
                .take_in(&format!("table-{}.tbl", u64::MAX))
        );
        for _ in 0..3 {
            assert_ne!(directory.tables().create().unwrap().0, existing.summary.id);
        }
    }

    /// A merge allocates a filter for as many records as its inputs claim.
    #[test]
    fn table_with_more_records_than_its_files_can_hold_is_refused() {
        let open = |count| {
            let (_, directory) = empty();
            let (files, pace) = (directory.tables(), &mut Pace::unhindered());
            let (id, mut output, mirror) = files.create().unwrap();
            output.append(b"truncated", pace).unwrap();
            let (mut index, start) = (Index::new(0), 1 << 34);
            index.add_block(b"key", 0, start);
            let index = index.encode(0);
            let summary = Summary {
                id,
                index: (start, start + index.len() as u64),
                digest: xxh3_128(&index),
                count,
                bytes: 3,
            };
            let mirror = MirrorWriter::new(mirror);
            let mirror = mirror.finish(&index, summary.digest, pace).unwrap();
            files.publish(output.finish(pace).unwrap(), mirror, summary)
        };
        assert!(open(1).is_ok());
        assert!(open(1 << 33).is_err());
    }
}
