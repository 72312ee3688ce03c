//! Durable appends: this log beside other people's and beside the device.
//!
//! All of them are open all the time and used in turn, a short slice each, so
//! that they meet the same noise. They are in steady use: what is older than a
//! snapshot would be goes, so that files are used again by whoever does that.

use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use holdfast_cluster::node::SnapshotThresholds;
use holdfast_consensus::types::LogIndex;
use holdfast_disk::AppendMode;
use holdfast_storage::wal::{BEHIND_BYTES_MIN, Wal, WalError};

use super::{StorageArguments, create, entry, write_of};
use crate::statistics::Durations;

/// Records appended at a time: bytes of each, and how many.
const SHAPES: [(usize, usize); 5] = [(256, 1), (256, 8), (256, 64), (16 << 10, 1), (16 << 10, 64)];

/// The device comes first: the others are compared with it.
const NAMES: [&str; 5] = [
    "device",
    "Holdfast",
    "Holdfast, mmap",
    "raft-engine",
    "okaywal",
];

enum Contestant {
    Own(Box<Log>),
    Other(Peer),
}

/// The report's table.
///
/// # Errors
/// The peers are not built, or the disk failed.
pub fn measured(arguments: &StorageArguments, scratch: &Path) -> anyhow::Result<String> {
    let peer = |name| Peer::start(&arguments.peers, name, &scratch.join(name));
    let own = |name, mode| Log::begin(&scratch.join(name), mode).map(Box::new);
    let mut contestants = [
        Contestant::Other(peer("raw")?),
        Contestant::Own(own("direct", AppendMode::Direct)?),
        Contestant::Own(own("mapped", AppendMode::Mapped)?),
        Contestant::Other(peer("raft-engine")?),
        Contestant::Other(peer("okaywal")?),
    ];
    let mut report = String::from(
        "Append and make durable: the part of what the device gives, median of the rounds (half \
         of them between these); appends a second; p50, p99\n\n| records |",
    );
    for name in NAMES {
        write!(report, " {name} |")?;
    }
    writeln!(report, "\n|---|{}", "---|".repeat(NAMES.len()))?;
    for shape in SHAPES {
        write!(report, "| {} B x {} |", shape.0, shape.1)?;
        let slices = slices(arguments, &mut contestants, shape)?;
        for rounds in &slices {
            cell(&mut report, rounds, &slices[0])?;
        }
        report.push('\n');
    }
    eprintln!();
    Ok(report)
}

/// What was appended one after the other.
struct Slice {
    length: Duration,
    /// How long it took until each was durable.
    took: Vec<Duration>,
}

impl Slice {
    /// Appends a second.
    fn rate(&self) -> f64 {
        self.took.len() as f64 / self.length.as_secs_f64().max(f64::MIN_POSITIVE)
    }
}

fn cell(report: &mut String, rounds: &[Slice], device: &[Slice]) -> std::fmt::Result {
    let pairs = rounds.iter().zip(device);
    let mut parts: Vec<f64> = pairs.map(|(own, raw)| own.rate() / raw.rate()).collect();
    parts.sort_by(f64::total_cmp);
    let part = |fraction: f64| parts[(fraction * (parts.len() - 1) as f64).round() as usize];
    let length: Duration = rounds.iter().map(|slice| slice.length).sum();
    let all: Vec<Duration> = rounds.iter().flat_map(|slice| slice.took.clone()).collect();
    let all = Slice { length, took: all };
    let rate = all.rate();
    let durations = Durations::new(all.took);
    let micros = |fraction| durations.quantile(fraction).as_micros();
    write!(
        report,
        " {:.2} ({:.2}-{:.2}); {rate:.0}/s; {}, {} us |",
        part(0.5),
        part(0.25),
        part(0.75),
        micros(0.5),
        micros(0.99),
    )
}

/// How long each append took, by contestant and round. Each comes first as often,
/// and behind each other as often: a device may serve better whoever follows one
/// that asked little of it.
fn slices(
    arguments: &StorageArguments,
    contestants: &mut [Contestant],
    shape: (usize, usize),
) -> anyhow::Result<Vec<Vec<Slice>>> {
    let length = Duration::from_millis(arguments.milliseconds);
    let count = contestants.len();
    let mut took: Vec<Vec<Slice>> = (0..count).map(|_| Vec::new()).collect();
    // Half of them come before anything is noted: how many files a log goes through
    // depends on what is written, and new ones are dearer.
    for round in 0..2 * arguments.rounds {
        eprint!("\r{} B x {}, round {}   ", shape.0, shape.1, round + 1);
        let stride = 1 + round % (count - 1);
        for place in (0..count).map(|place| (place * stride + round) % count) {
            let slice = match &mut contestants[place] {
                Contestant::Own(log) => log.append_for(length, shape),
                Contestant::Other(peer) => peer.append_for(length, shape),
            };
            let slice = slice?;
            if arguments.rounds <= round {
                took[place].push(slice);
            }
        }
    }
    Ok(took)
}

/// A log as a node has it, which takes a snapshot as often and keeps the log
/// from the one before on.
struct Log {
    wal: Wal,
    last: u64,
    thresholds: SnapshotThresholds,
    /// Bytes since the last snapshot would have been taken, and where that was.
    bytes: u64,
    snapshot: u64,
}

/// Appended before anything is measured: until every file was one before.
const WARM_UP_BYTES: usize = 512 << 20;

impl Log {
    fn begin(directory: &Path, mode: AppendMode) -> anyhow::Result<Self> {
        let mut log = Self {
            wal: create(directory, mode)?,
            last: 0,
            thresholds: SnapshotThresholds::default(),
            bytes: 0,
            snapshot: 0,
        };
        let payload: Arc<[u8]> = vec![0x5A; 1 << 20].into();
        for _ in 0..WARM_UP_BYTES / payload.len() {
            log.append(&payload, 1, || {})?;
        }
        Ok(log)
    }

    fn append_for(
        &mut self,
        length: Duration,
        (bytes, count): (usize, usize),
    ) -> anyhow::Result<Slice> {
        let payload: Arc<[u8]> = vec![0x5A; bytes].into();
        let took = Arc::new(Mutex::new(Vec::new()));
        let begin = Instant::now();
        while begin.elapsed() < length {
            let (before, took) = (Instant::now(), Arc::clone(&took));
            let then = move || took.lock().expect("no panic").push(before.elapsed());
            self.append(&payload, count, then)?;
        }
        self.wal.settle()?;
        let length = begin.elapsed();
        let took = std::mem::take(&mut *took.lock().expect("no panic"));
        Ok(Slice { length, took })
    }

    /// As a node does it, which calls `then` when it is durable.
    fn append(
        &mut self,
        payload: &Arc<[u8]>,
        count: usize,
        then: impl FnOnce() + Send + 'static,
    ) -> anyhow::Result<()> {
        let entries = (0..count).map(|_| {
            self.last += 1;
            entry(self.last, Arc::clone(payload))
        });
        let write = write_of(entries.collect());
        if payload.len() * count < BEHIND_BYTES_MIN {
            self.wal.append(&[write])?;
            then();
        } else {
            let then = |written: Result<(), WalError>| written.map_or((), |()| then());
            self.wal.append_behind(&[write], Box::new(then))?;
        }
        self.bytes += (payload.len() * count) as u64;
        let SnapshotThresholds { entries, bytes } = self.thresholds;
        if bytes <= self.bytes || entries <= self.last - self.snapshot {
            self.wal.purge(LogIndex(self.snapshot))?;
            self.snapshot = self.last;
            self.bytes = 0;
        }
        Ok(())
    }
}

/// A contestant in a process of its own.
struct Peer {
    name: &'static str,
    process: Child,
    orders: ChildStdin,
    answers: BufReader<ChildStdout>,
}

impl Peer {
    fn start(program: &Path, name: &'static str, directory: &Path) -> anyhow::Result<Self> {
        let mut process = Command::new(program)
            .arg(name)
            .arg(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("run {}: make storage builds it", program.display()))?;
        Ok(Self {
            name,
            orders: process.stdin.take().context("its input")?,
            answers: BufReader::new(process.stdout.take().context("its output")?),
            process,
        })
    }

    fn append_for(
        &mut self,
        length: Duration,
        (bytes, count): (usize, usize),
    ) -> anyhow::Result<Slice> {
        writeln!(self.orders, "{bytes} {count} {}", length.as_millis())?;
        let mut line = String::new();
        self.answers.read_line(&mut line)?;
        let numbers = line.split_whitespace().map(str::parse);
        let nanoseconds = numbers.collect::<Result<Vec<u64>, _>>()?;
        let mut durations = nanoseconds.into_iter().map(Duration::from_nanos);
        let Some(length) = durations.next() else {
            bail!("{} ended", self.name);
        };
        let took = durations.collect();
        Ok(Slice { length, took })
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
