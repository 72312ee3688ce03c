//! A large archive goes into a running cluster and out again: what does that
//! take in memory beyond the state itself?

use std::fs::{self, File};
use std::io::{BufReader, BufWriter};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use holdfast_consensus::types::Pair;
use holdfast_storage::snapshot::archive::{ArchiveReader, ArchiveWriter};
use rustix::process::Signal;
use tokio::time::timeout;

use crate::Verdict;
use crate::run::testbed::{ACTIVE, ClusterArguments, STANDBY, Testbed};

/// Arguments of `jepsen archive`.
#[derive(Args)]
pub struct ArchiveArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Keys and values in the archive, in MB (10^6 bytes).
    #[arg(long, default_value_t = 5000)]
    megabytes: u64,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 4096)]
    value_bytes: usize,
    /// Number of nodes; each stores all the data.
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// Maximum memory overhead of a restore or save, in MB.
    #[arg(long, default_value_t = 200)]
    extra_max: u64,
}

const STOP_LIMIT: Duration = Duration::from_secs(60);
const SAMPLE_PAUSE: Duration = Duration::from_millis(20);
/// Sorts between what every archive has.
const PREFIX: &str = "jepsen/archive/";

/// Runs `jepsen archive`.
///
/// # Errors
/// The cluster could not be formed; a command failed.
pub async fn run(arguments: ArchiveArguments) -> anyhow::Result<Verdict> {
    let bed = arguments.cluster.form(arguments.nodes).await?;
    let folder = bed.directory.path();
    let (small, large) = (folder.join("small.snap"), folder.join("large.snap"));
    measured(&bed, "save", &[], &small).await?;
    let count = arguments.megabytes * 1_000_000 / (arguments.value_bytes + KEY_BYTES) as u64;
    grow(&small, &large, count, arguments.value_bytes)?;
    let bytes = fs::metadata(&large).context("measure the archive")?.len();
    println!("archive of {} MB, {count} entries", bytes / 1_000_000);

    let restored = measured(&bed, "restore", &["-force"], &large).await?;
    fs::remove_file(&large).context("remove the archive")?;
    let leader = bed.active().await?;
    // What a node needs that has only loaded the state is the state.
    let stopped = bed.nodes[leader].stop(Signal::TERM);
    timeout(STOP_LIMIT, stopped)
        .await
        .context("stop the node")??;
    let begin = Instant::now();
    bed.restart(leader, &[ACTIVE, STANDBY]).await?;
    println!(
        "restarted and unsealed in {:.1} s",
        begin.elapsed().as_secs_f64()
    );
    let leader = bed.active().await?;
    let state = megabytes(&bed, leader)?;
    let saved = measured(&bed, "save", &[], &large).await?;
    check(&large, count, arguments.value_bytes)?;

    println!("the state takes {state} MB");
    let mut verdict = Verdict::Valid;
    for (what, run) in [("restore", restored), ("save", saved)] {
        let extra = run.peak.saturating_sub(state);
        let seconds = run.elapsed.as_secs_f64();
        let rate = bytes as f64 / 1e6 / seconds;
        println!(
            "{what}: {seconds:.1} s, {rate:.0} MB/s, at most {} MB, {extra} MB beyond the state; \
             the client {} MB",
            run.peak, run.client_peak,
        );
        if arguments.extra_max < extra.max(run.client_peak) {
            println!("that is more than {} MB", arguments.extra_max);
            verdict = Verdict::Invalid;
        }
    }
    Ok(verdict)
}

/// What a command took; memory in MB.
struct Run {
    elapsed: Duration,
    peak: u64,
    client_peak: u64,
}

/// Runs `operator raft snapshot …` against the active node and watches both.
async fn measured(
    bed: &Testbed,
    command: &str,
    flags: &[&str],
    file: &Path,
) -> anyhow::Result<Run> {
    let leader = bed.active().await?;
    let begin = Instant::now();
    let mut child = Command::new(&bed.server.program)
        .args(["operator", "raft", "snapshot", command])
        .args(flags)
        .arg(file)
        .env("BAO_ADDR", bed.nodes[leader].url())
        .env("BAO_TOKEN", &bed.credentials()?.root_token)
        .spawn()
        .context("start the client")?;
    let mut run = Run {
        elapsed: Duration::ZERO,
        peak: 0,
        client_peak: 0,
    };
    loop {
        run.peak = run.peak.max(megabytes(bed, leader)?);
        // Gone a moment before it is waited for.
        let client = crate::process::anonymous_kib(child.id()).unwrap_or(0);
        run.client_peak = run.client_peak.max(client / 1000);
        if let Some(status) = child.try_wait().context("wait for the client")? {
            run.elapsed = begin.elapsed();
            ensure!(status.success(), "snapshot {command} ended with {status}");
            return Ok(run);
        }
        tokio::time::sleep(SAMPLE_PAUSE).await;
    }
}

fn megabytes(bed: &Testbed, position: usize) -> anyhow::Result<u64> {
    let node = bed.nodes[position].process();
    let kib = node.anonymous_kib().context("the node is not running")?;
    Ok(kib * 1024 / 1_000_000)
}

/// Writes what the small archive holds and so many entries more. Nobody has
/// sealed its sums: it restores with `-force`.
fn grow(small: &Path, large: &Path, count: u64, value_bytes: usize) -> anyhow::Result<()> {
    let open = || {
        File::open(small)
            .map(BufReader::new)
            .context("open the archive")
    };
    let reader = ArchiveReader::verify_unsealed(open()?)?;
    let present: Result<Vec<_>, _> = reader.entries(open()?)?.collect();
    let present = present?;
    let entries = || {
        let pair = |(key, value): &(String, Vec<u8>)| Pair::new(key, value);
        let is_before = |entry: &&(String, Vec<u8>)| entry.0.as_str() < PREFIX;
        let before = present.iter().take_while(is_before).map(pair);
        let after = present.iter().skip_while(is_before).map(pair);
        let added = (0..count).map(|number| Pair::new(&key(number), &value(number, value_bytes)));
        before.chain(added).chain(after)
    };
    let seal = |_: &[u8]| Ok::<_, std::convert::Infallible>(b"nobody".to_vec());
    let writer = ArchiveWriter::prepare(reader.meta(), entries, seal)?;
    let output = File::create(large).context("create the archive")?;
    writer.write(BufWriter::new(output), 0)?;
    Ok(())
}

/// Every entry that was put in came out.
fn check(archive: &Path, count: u64, value_bytes: usize) -> anyhow::Result<()> {
    let open = || {
        File::open(archive)
            .map(BufReader::new)
            .context("open the archive")
    };
    let reader = ArchiveReader::verify_unsealed(open()?)?;
    let mut number = 0;
    for entry in reader.entries(open()?)? {
        let (found, content) = entry?;
        if found.starts_with(PREFIX) {
            if found != key(number) || content != value(number, value_bytes) {
                bail!("{found} is not what was restored");
            }
            number += 1;
        }
    }
    ensure!(number == count, "{number} of {count} entries came out");
    Ok(())
}

const KEY_BYTES: usize = PREFIX.len() + 12;

fn key(number: u64) -> String {
    format!("{PREFIX}{number:012}")
}

/// As little compressible as ciphertext.
fn value(number: u64, bytes: usize) -> Vec<u8> {
    let mut state = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut value = Vec::with_capacity(bytes + 8);
    while value.len() < bytes {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        value.extend_from_slice(&state.to_le_bytes());
    }
    value.truncate(bytes);
    value
}
