//! Bits that flip in the files of a node that is down.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use fastrand::Rng;

/// Which part of a data directory is hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Written parts of a segment that is not the newest.
    ClosedSegment,
    /// Batches of the newest segment, but the last two.
    Tail,
    /// The last batch of all.
    LastBatch,
    /// Term, vote and commit index in one copy of the newest segment's header,
    /// and in one batch.
    HardState,
    /// Both headers of the newest segment: nothing in it can be read.
    SegmentHeaders,
    /// The newest snapshot.
    Snapshot,
    /// All snapshots.
    EverySnapshot,
    /// One bit in every table, which parity corrects.
    Tables,
    /// Every second page of one table, which only peers can replace.
    LostTable,
}

impl Target {
    /// Whether no such damage may end the node: a whole batch header lies
    /// behind it, and a snapshot or the log from its beginning is left to unseal
    /// from.
    pub fn is_repairable(self) -> bool {
        !matches!(
            self,
            Target::LastBatch | Target::SegmentHeaders | Target::EverySnapshot | Target::LostTable
        )
    }

    fn flip_in_tables(self, folder: &Path, rng: &mut Rng) -> anyhow::Result<Vec<String>> {
        let tables = files(folder, ".tbl")?;
        ensure!(!tables.is_empty(), "no table to hit");
        if self == Target::Tables {
            let hit = |path: &PathBuf| flip_within(path, 0, fs::metadata(path)?.len(), rng);
            return tables.iter().map(hit).collect();
        }
        let path = &tables[rng.usize(..tables.len())];
        // The index is near the end, so the table opens and a later read finds the damage.
        let offsets = (0..fs::metadata(path)?.len() / 2).step_by(2 * BLOCK as usize);
        offsets
            .map(|at| flip_within(path, at, at + BLOCK, rng))
            .collect()
    }

    /// Flips bits below a data directory; says where.
    ///
    /// # Errors
    /// The file system; or there is nothing of the kind to be hit.
    pub fn flip(self, data: &Path, rng: &mut Rng) -> anyhow::Result<Vec<String>> {
        if let Target::Snapshot | Target::EverySnapshot = self {
            let mut snapshots = files(&data.join("snapshots"), ".snap")?;
            ensure!(!snapshots.is_empty(), "no snapshot to hit");
            if self == Target::Snapshot {
                snapshots.drain(..snapshots.len() - 1);
            }
            let hit = |path: &PathBuf| flip_within(path, 0, fs::metadata(path)?.len(), rng);
            return snapshots.iter().map(hit).collect();
        }
        if let Target::Tables | Target::LostTable = self {
            return self.flip_in_tables(&data.join("snapshots"), rng);
        }
        let mut segments = Vec::new();
        for path in files(&data.join("wal"), ".wal")? {
            let blocks = batches(&path)?;
            if !blocks.is_empty() {
                segments.push((path, blocks));
            }
        }
        let (newest, blocks) = segments.last().context("no segment to corrupt")?;
        let last = blocks[blocks.len() - 1];
        match self {
            Target::ClosedSegment => {
                let others = &segments[..segments.len() - 1];
                ensure!(!others.is_empty(), "no closed segment to hit");
                let (path, blocks) = &others[rng.usize(..others.len())];
                let end = blocks[blocks.len() - 1];
                let count = 1 + rng.u64(..3);
                let hit = |_| flip_within(path, BLOCK, end, rng);
                (0..count).map(hit).collect()
            }
            Target::Tail => {
                let end = blocks[blocks.len().saturating_sub(2)].max(2 * BLOCK);
                let count = 1 + rng.u64(..3);
                let hit = |_| flip_within(newest, BLOCK, end, rng);
                (0..count).map(hit).collect()
            }
            Target::LastBatch => Ok(vec![flip_within(newest, last, last + BLOCK, rng)?]),
            Target::HardState => {
                let middle = blocks[blocks.len().saturating_sub(3)];
                Ok(vec![
                    flip_within(newest, 72, 96, rng)?,
                    flip_within(newest, middle + 96, middle + 120, rng)?,
                ])
            }
            Target::SegmentHeaders => {
                let copy = fs::metadata(newest)?.len() - BLOCK;
                Ok(vec![
                    flip_within(newest, 0, 248, rng)?,
                    flip_within(newest, copy, copy + 248, rng)?,
                ])
            }
            Target::Snapshot | Target::EverySnapshot | Target::Tables | Target::LostTable => {
                unreachable!("handled above")
            }
        }
    }
}

const BLOCK: u64 = 4096;

/// Where batches begin in a segment.
fn batches(path: &Path) -> anyhow::Result<Vec<u64>> {
    let bytes = fs::read(path).with_context(|| format!("read {}", path.display()))?;
    let blocks = bytes.chunks(BLOCK as usize).enumerate();
    let begun = blocks.filter(|(_, block)| block.starts_with(b"HFB1"));
    Ok(begun.map(|(block, _)| block as u64 * BLOCK).collect())
}

/// Flips one bit at or after `first` and before `end`.
fn flip_within(path: &Path, first: u64, end: u64, rng: &mut Rng) -> anyhow::Result<String> {
    let offset = rng.u64(first..end.max(first + 1));
    let bit = rng.u64(..8);
    let file = File::options().read(true).write(true).open(path);
    let file = file.with_context(|| format!("open {}", path.display()))?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1 << bit;
    file.write_all_at(&byte, offset)?;
    file.sync_all()?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    Ok(format!("{name} at {offset}.{bit}"))
}

/// Files with this suffix in a folder, by name.
fn files(folder: &Path, suffix: &str) -> anyhow::Result<Vec<PathBuf>> {
    let listed = fs::read_dir(folder).with_context(|| format!("list {}", folder.display()))?;
    let mut files = Vec::new();
    for entry in listed {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(suffix) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_bit_flips_within_the_range() {
        let file = tempfile();
        for seed in 0..50 {
            fs::write(&file, [0; 64]).unwrap();
            flip_within(&file, 16, 24, &mut Rng::with_seed(seed)).unwrap();
            let bytes = fs::read(&file).unwrap();
            let ones: u32 = bytes[16..24].iter().map(|byte| byte.count_ones()).sum();
            assert_eq!(ones, 1);
            assert_eq!(bytes.iter().filter(|byte| **byte != 0).count(), 1);
        }
        fs::remove_file(file).unwrap();
    }

    fn tempfile() -> PathBuf {
        std::env::temp_dir().join(format!("jepsen-rot-{}", std::process::id()))
    }
}
