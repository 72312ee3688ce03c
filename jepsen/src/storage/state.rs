//! What a large state costs: memory, snapshots, restarts.

use std::fmt;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use holdfast_cluster::node::{apply_all, restore_all};
use holdfast_consensus::types::{ClusterId, Entry, LogIndex};
use holdfast_disk::{AppendMode, BlockBuffer, Disk, LARGE_PAGE_BYTES, RealDisk};
use holdfast_storage::snapshot::{LogWrites, SnapshotDirectory, SnapshotInfo};
use holdfast_storage::store::{Store, View};
use holdfast_storage::wal::{Reading, Wal, WalOptions};

use super::{KEY_BYTES, VALUE_BYTES, command, create, entry, write_of};
use crate::statistics::Durations;

/// Snapshots written, each beside plain writes of as many bytes.
const SNAPSHOTS: usize = 7;
/// Restarts, from the snapshot and from the log.
const RESTARTS: usize = 5;
/// Entries of one log write while the state is made.
const BATCH: usize = 512;

/// What a state of so many entries costs.
pub struct Cost {
    entries: u64,
    held_bytes: u64,
    applying: Duration,
    snapshot_bytes: u64,
    rounds: Rounds,
    load: Duration,
    log_bytes: u64,
    reading: Duration,
    replay: Duration,
    device_reading: Duration,
}

/// A snapshot, a cached and a direct write of as many bytes, round by round.
#[derive(Default)]
struct Rounds {
    snapshot: Vec<Duration>,
    plain: Vec<Duration>,
    direct: Vec<Duration>,
}

/// Makes such a state, and measures.
///
/// # Errors
/// The disk failed.
pub fn measured(entries: u64, scratch: &Path) -> anyhow::Result<Cost> {
    eprintln!("a state of {entries} entries");
    let directory = scratch.join("state");
    let mut wal = create(&directory, AppendMode::Direct)?;
    let mut store = Store::new();
    let before = resident_bytes()?;
    let (mut applying, mut log_bytes) = (Duration::ZERO, 0);
    for first in (1..=entries).step_by(BATCH) {
        let last = entries.min(first + BATCH as u64 - 1);
        let batch: Vec<Entry> = (first..=last)
            .map(|index| entry(index, command(index)))
            .collect();
        log_bytes += batch.iter().map(|entry| entry.size() as u64).sum::<u64>();
        wal.append(&[write_of(batch.clone())])?;
        let begin = Instant::now();
        batch.iter().for_each(|entry| drop(store.apply(entry)));
        applying += begin.elapsed();
    }
    let held_bytes = resident_bytes()?.saturating_sub(before);
    drop(wal);

    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let snapshots = SnapshotDirectory::open(Arc::clone(&disk), &directory.join("snapshots"))?;
    let (info, rounds) = snapshots_of(&store.view(), &snapshots, &disk, &directory)?;
    drop(store);
    let (mut load, mut reading, mut replay) = (Vec::new(), Vec::new(), Vec::new());
    let mut device_reading = Vec::new();
    let read = directory.join("read");
    direct_write(&disk, &read, log_bytes)?;
    drop(snapshots);
    for _ in 0..RESTARTS {
        device_reading.push(direct_read(&disk, &read, log_bytes)?);
        load.push(in_another_process("snapshot", &directory)?);
        reading.push(in_another_process("log", &directory)?);
        replay.push(in_another_process("replay", &directory)?);
    }
    disk.remove(&read)?;
    Ok(Cost {
        entries,
        held_bytes,
        applying,
        snapshot_bytes: info.bytes,
        rounds,
        load: median(load),
        log_bytes,
        reading: median(reading),
        replay: median(replay),
        device_reading: median(device_reading),
    })
}

/// Writes snapshots as a node does; the last of them.
fn snapshots_of(
    view: &View,
    snapshots: &SnapshotDirectory,
    disk: &Arc<dyn Disk>,
    directory: &Path,
) -> anyhow::Result<(SnapshotInfo, Rounds)> {
    let mut rounds = Rounds::default();
    let mut last = None;
    let silent: LogWrites = Arc::new(|| 0);
    for _ in 0..SNAPSHOTS {
        // The next one is written over it, as a node does.
        snapshots.prune(0)?;
        let begin = Instant::now();
        let (meta, header) = (view.meta(), view.header());
        let mut writer = snapshots.overlapped_writer(ClusterId([1; 16]), meta, header, &silent)?;
        for record in view.records() {
            writer.add(&record)?;
        }
        let info = writer.finish()?;
        rounds.snapshot.push(begin.elapsed());
        let bytes = info.bytes;
        let plain = plain_write(&directory.join("plain"), bytes)?;
        rounds.plain.push(plain);
        let path = directory.join("direct");
        rounds.direct.push(direct_write(disk, &path, bytes)?);
        disk.remove(&path)?;
        last = Some(info);
    }
    Ok((last.context("a snapshot")?, rounds))
}

/// How long a part of a restart takes a process that has used no memory yet.
fn in_another_process(part: &str, directory: &Path) -> anyhow::Result<Duration> {
    let mut program = Command::new(std::env::current_exe()?);
    program.args(["storage", "--only", part, "--restart"]);
    let output = program.arg(directory).stderr(Stdio::inherit()).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let microseconds = text.trim().parse();
    let microseconds =
        microseconds.with_context(|| format!("a restart ended with {}", output.status))?;
    Ok(Duration::from_micros(microseconds))
}

/// A part of a restart from what a folder holds.
///
/// # Errors
/// There is nothing, or the disk failed.
pub fn restart(part: &str, directory: &Path) -> anyhow::Result<Duration> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let (wal, options) = (directory.join("wal"), WalOptions::default());
    // A virtual machine may have given its free memory back: whoever uses it
    // first waits, up to seconds for a gigabyte, for the host.
    drop(std::hint::black_box(vec![1_u8; MEMORY_BYTES]));
    let begin = Instant::now();
    match part {
        "snapshot" => {
            let snapshots = SnapshotDirectory::open(disk, &directory.join("snapshots"))?;
            let info = snapshots.newest().context("a snapshot")?;
            let records = snapshots.reader(&info)?;
            let store = &mut Store::new();
            let former = restore_all(store, records, &info.meta, &info.state)?;
            let took = begin.elapsed();
            drop(former);
            Ok(took)
        }
        "log" => {
            let read = Wal::open(disk, &wal, None, options)?;
            let took = begin.elapsed();
            drop(read);
            Ok(took)
        }
        "replay" => {
            let store = &mut Store::new();
            let see = &mut |read: Reading<'_>| apply(store, read.entries, read.commit_index);
            let (_wal, opened) = Wal::open_seen(disk, &wal, None, options, see)?;
            apply(store, &opened.entries, LogIndex(u64::MAX));
            Ok(begin.elapsed())
        }
        other => bail!("no part of a restart: {other}"),
    }
}

/// More than a restart needs.
const MEMORY_BYTES: usize = 3 << 29;

/// What a node does with committed entries while it reads its log.
fn apply(store: &mut Store, entries: &[Entry], commit_index: LogIndex) {
    let applied = store.applied_index();
    let from = entries.partition_point(|entry| entry.index <= applied);
    let to = entries.partition_point(|entry| entry.index <= commit_index);
    apply_all(store, entries.get(from..to).unwrap_or_default(), || ());
}

fn median(took: Vec<Duration>) -> Duration {
    Durations::new(took).quantile(0.5)
}

impl Rounds {
    /// What part a snapshot took of those writes, and how long they took.
    fn beside(&self, writes: &[Duration]) -> String {
        let pairs = self.snapshot.iter().zip(writes);
        let mut parts: Vec<f64> = pairs
            .map(|(own, raw)| own.as_secs_f64() / raw.as_secs_f64())
            .collect();
        parts.sort_by(f64::total_cmp);
        let part = |quarter: usize| parts[quarter * (parts.len() - 1) / 4];
        format!(
            "{:.2} ({:.2}-{:.2}) of {:.2} s",
            part(2),
            part(1),
            part(3),
            median(writes.to_vec()).as_secs_f64()
        )
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.entries;
        let seconds = |took: Duration| took.as_secs_f64();
        let megabytes = |bytes: u64| bytes as f64 / 1e6;
        let rate = |bytes, took| megabytes(bytes) / seconds(took);
        writeln!(
            f,
            "\n{entries} entries, keys of {KEY_BYTES} B, values of {VALUE_BYTES} B\n"
        )?;
        writeln!(f, "| what | seen |\n|---|---|")?;
        let each = self.held_bytes / entries.max(1);
        writeln!(f, "| memory for each entry | {each} B |")?;
        let applied = entries as f64 / seconds(self.applying);
        writeln!(f, "| apply | {applied:.0} entries a second |")?;
        writeln!(
            f,
            "| snapshot of {:.0} MB, written, synced, read back | {:.2} s |",
            megabytes(self.snapshot_bytes),
            seconds(median(self.rounds.snapshot.clone())),
        )?;
        let (plain, direct) = (&self.rounds.plain, &self.rounds.direct);
        writeln!(
            f,
            "| beside as many bytes written past the page cache and synced | {} |",
            self.rounds.beside(direct)
        )?;
        writeln!(
            f,
            "| beside as many bytes written through it and synced | {} |",
            self.rounds.beside(plain)
        )?;
        writeln!(
            f,
            "| restart from the snapshot | {:.2} s, {:.0} MB/s |",
            seconds(self.load),
            rate(self.snapshot_bytes, self.load)
        )?;
        writeln!(
            f,
            "| replay of the log ({:.0} MB of entries) into an empty state | {:.2} s, {:.0} MB/s \
             (reading it alone {:.2} s, {:.0} MB/s; the device gives {:.0} MB/s) |",
            megabytes(self.log_bytes),
            seconds(self.replay),
            rate(self.log_bytes, self.replay),
            seconds(self.reading),
            rate(self.log_bytes, self.reading),
            rate(self.log_bytes, self.device_reading)
        )
    }
}

fn plain_write(path: &Path, bytes: u64) -> anyhow::Result<Duration> {
    let chunk = vec![0x5A; 1 << 20];
    let begin = Instant::now();
    let mut file = std::fs::File::create(path)?;
    let mut left = bytes;
    while 0 < left {
        let part = left.min(chunk.len() as u64);
        file.write_all(&chunk[..part as usize])?;
        left -= part;
    }
    file.sync_all()?;
    let took = begin.elapsed();
    std::fs::remove_file(path)?;
    Ok(took)
}

/// The same past the page cache, from a large page.
fn direct_write(disk: &Arc<dyn Disk>, path: &Path, bytes: u64) -> anyhow::Result<Duration> {
    let chunk = BlockBuffer::zeroed(LARGE_PAGE_BYTES);
    let begin = Instant::now();
    let mut file = disk.create(path)?;
    for offset in (0..bytes).step_by(chunk.len()) {
        file.write_blocks(offset, chunk.as_slice())?;
    }
    file.sync()?;
    Ok(begin.elapsed())
}

/// Reads them again.
fn direct_read(disk: &Arc<dyn Disk>, path: &Path, bytes: u64) -> anyhow::Result<Duration> {
    let mut chunk = BlockBuffer::zeroed(LARGE_PAGE_BYTES);
    let begin = Instant::now();
    let file = disk.open(path)?;
    for offset in (0..bytes).step_by(chunk.len()) {
        file.read_blocks(offset, chunk.as_mut_slice())?;
    }
    Ok(begin.elapsed())
}

fn resident_bytes() -> anyhow::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next());
    let kilobytes: u64 = kilobytes.context("VmRSS in /proc/self/status")?.parse()?;
    Ok(kilobytes << 10)
}
