//! The log beside other people's logs and beside the device itself, and what a
//! large state costs: snapshot, restart, memory, and what a leader that has it
//! answers meanwhile. It measures; it never judges.
//!
//! What is compared follows each other in short slices, in another order each
//! round, so that all meet the same noise. Comparisons are made within a round;
//! the report names the median of the rounds and where half of them lie: how far
//! it can be believed.

mod appends;

mod serving;

mod state;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use clap::Args;
use holdfast_consensus::codec::encode_command;
use holdfast_consensus::types::{
    ClusterId, Command as StoreCommand, Entry, EntryPayload, HardState, Incarnation, LogIndex,
    LogWrite, NodeId, Operation, Term, Transaction,
};
use holdfast_disk::{AppendMode, Disk, RealDisk};
use holdfast_storage::wal::{Identity, Wal, WalOptions};

use crate::Verdict;

/// Arguments of `jepsen storage`.
#[derive(Args)]
pub struct StorageArguments {
    /// Directory on the device to measure. A temporary subdirectory is created in it.
    #[arg(long, default_value = ".")]
    directory: PathBuf,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 100)]
    milliseconds: u64,
    /// Number of measurements per implementation and workload.
    #[arg(long, default_value_t = 60)]
    rounds: usize,
    /// Run only these parts: `appends`, `state`, `serving`. Defaults to all.
    #[arg(long)]
    only: Option<String>,
    /// The program built from `jepsen/peers`.
    #[arg(long, default_value = "target/peers/release/storage-peers")]
    peers: PathBuf,
    /// Number of entries in the large state.
    #[arg(long, default_value_t = 1_000_000)]
    entries: u64,
    /// Internal: time the `--only` phase of a restart from this directory, in
    /// microseconds.
    #[arg(long, hide = true)]
    restart: Option<PathBuf>,
    /// Also write the report to this file.
    #[arg(long)]
    output: Option<PathBuf>,
}

/// Runs `jepsen storage`.
///
/// # Errors
/// The peers are not built, or the disk failed.
pub fn run(arguments: &StorageArguments) -> anyhow::Result<Verdict> {
    // As a server does.
    holdfast_disk::restart_with_huge_pages();
    if let Some(directory) = &arguments.restart {
        let part = arguments.only.as_deref().unwrap_or_default();
        println!("{}", state::restart(part, directory)?.as_micros());
        return Ok(Verdict::Valid);
    }
    let scratch = arguments.directory.join("storage-scratch");
    let report = measured(arguments, &scratch);
    let _ = std::fs::remove_dir_all(&scratch);
    let report = report?;
    print!("{report}");
    if let Some(path) = &arguments.output {
        std::fs::write(path, &report).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(Verdict::Valid)
}

fn measured(arguments: &StorageArguments, scratch: &Path) -> anyhow::Result<String> {
    let wants = |part| arguments.only.as_deref().is_none_or(|only| only == part);
    let mut report = String::new();
    if wants("appends") {
        report += &appends::measured(arguments, scratch)?;
        std::fs::remove_dir_all(scratch)?;
    }
    if wants("state") {
        report += &state::measured(arguments.entries, scratch)?.to_string();
    }
    if wants("serving") {
        report += &serving::measured(arguments.entries, scratch)?;
    }
    Ok(report)
}

fn create(directory: &Path, append: AppendMode) -> anyhow::Result<Wal> {
    let identity = Identity {
        cluster: ClusterId([1; 16]),
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    let options = WalOptions {
        append,
        ..WalOptions::default()
    };
    std::fs::create_dir_all(directory)?;
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    Ok(Wal::create(
        disk,
        &directory.join("wal"),
        identity,
        options,
    )?)
}

fn entry(index: u64, payload: Arc<[u8]>) -> Entry {
    Entry {
        index: LogIndex(index),
        term: Term(1),
        payload: EntryPayload::Command(payload),
    }
}

/// As a leader writes them: it knows that those before are committed.
fn write_of(entries: Vec<Entry>) -> LogWrite {
    let before = entries.first().map_or(0, |entry| entry.index.0 - 1);
    LogWrite {
        hard_state: Some(HardState {
            term: Term(1),
            vote: None,
            commit_index: LogIndex(before),
        }),
        entries,
        ..LogWrite::default()
    }
}

const KEY_BYTES: usize = 64;
const VALUE_BYTES: usize = 256;

fn put(number: u64) -> Operation {
    let key = format!("{number:0width$}", width = KEY_BYTES);
    let mut value = vec![0x5A; VALUE_BYTES];
    value[..8].copy_from_slice(&number.to_le_bytes());
    Operation::Put { key, value }
}

fn command(number: u64) -> Arc<[u8]> {
    encode_command(&StoreCommand::Transaction(Transaction {
        preconditions: Vec::new(),
        operations: vec![put(number)],
    }))
}
