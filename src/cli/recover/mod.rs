//! `holdfast operator recover SURVIVOR…`: a quorum is lost for good. Compares
//! the logs of the servers that are left, says what a cluster of them would
//! keep, and writes the `raft/peers.json` that makes them one.
//!
//! A survivor is a data directory, or a report of one that `-report` printed on
//! another machine.

mod history;
mod plan;
mod report;

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use clap::Args;

use super::ending::Ending;
use super::named_file;
use crate::node::DataDirectory;
use crate::types::Term;
use plan::Plan;
use report::Report;

/// The command.
#[derive(Args, Debug)]
pub(super) struct Recover {
    /// For every surviving server, its data directory (`path` of the storage stanza) or
    /// its `-report` output. The servers must be stopped.
    #[arg(value_name = "SURVIVOR", required = true)]
    survivors: Vec<PathBuf>,
    /// Print a report of one data directory's log, to plan the recovery on another
    /// machine.
    #[arg(long, conflicts_with = "apply")]
    report: bool,
    /// Write raft/peers.json into each given data directory. The server applies it
    /// after it is started and unsealed.
    #[arg(long)]
    apply: bool,
    /// Recover even if the survivors form a quorum, which could elect a leader and keep
    /// every acknowledged write without recovery.
    #[arg(long)]
    force: bool,
}

/// For `--help`.
pub(super) const HELP: &str = "\
First try to bring back enough servers for a quorum: that loses nothing. If they
are permanently lost:
  1. Stop every surviving server, and make sure that the others never start again.
  2. On each machine:  holdfast operator recover -report DIR > NAME.report
  3. On one of them:   holdfast operator recover *.report > peers.json
     The plan goes to standard error; read it.
  4. Put that peers.json into DIR/raft/ of every survivor (or, for
     directories on this machine: holdfast operator recover -apply DIR...).
  5. Start and unseal all of them: the first leader needs the vote of every voter named,
     so that no survivor's entries are lost. Each server deletes the file after applying it.
  6. Join new servers, and remove the data of the lost ones.

After restoring all servers from volume images taken at different times, follow
steps 1 to 5 with all of them, preferably before the first start. The cluster
continues from the newest image. If the servers have already run and their logs
have diverged, -apply also replaces the conflicting logs and keeps the old ones in
DIR/diverged/. For that it needs the directory that it copies from, not a report.";

/// Runs it.
///
/// # Errors
/// No data directory, a running server, a damaged log, survivors that do not
/// belong together.
pub(super) fn run(command: &Recover) -> anyhow::Result<Ending> {
    if command.report {
        let [directory] = command.survivors.as_slice() else {
            bail!("-report takes exactly one data directory");
        };
        let report = Report::of_directory(directory)?;
        print(&serde_json::to_string_pretty(&report)?)?;
        return Ok(Ending::Fine);
    }
    let mut reports = Vec::new();
    let mut directories = BTreeMap::new();
    // In `*.json > peers.json`, the pattern matches the output of an earlier run.
    let survivors = command.survivors.iter();
    for survivor in survivors.filter(|path| !named_file::is_standard_output(path)) {
        let read = if survivor.is_dir() {
            Report::of_directory(survivor)
        } else {
            Report::of_file(survivor)
        };
        let report = read.with_context(|| format!("survivor {}", survivor.display()))?;
        if survivor.is_dir() {
            directories.insert(report.node_id.clone(), survivor.as_path());
        }
        reports.push(report);
    }
    let plan = Plan::of(reports)?;
    eprint!("{plan}");
    let is_needed = !plan.is_quorum() || !plan.rollbacks().is_empty();
    // With every member present none is dropped, so a restore script may always apply.
    ensure!(
        is_needed || command.force || (command.apply && plan.is_complete()),
        "the survivors are a quorum of the last membership: start them; no recovery is needed \
         (use -force to recover anyway)"
    );
    let peers = serde_json::to_string_pretty(&plan.peers())?;
    if command.apply {
        apply(&plan, &directories, &peers)?;
        eprintln!("Start and unseal every survivor. The lost servers must never run again.");
    } else {
        eprintln!(
            "No data directory was changed. Put the standard output into raft/peers.json of \
             every survivor; see holdfast operator recover -help."
        );
    }
    print(&peers)?;
    Ok(Ending::Fine)
}

/// Standard output carries only the JSON document, so that it can be redirected.
fn print(json: &str) -> anyhow::Result<()> {
    writeln!(std::io::stdout(), "{json}").context("failed to write to standard output")
}

/// Prepares the survivors on this machine; `directories` is keyed by `node_id`.
fn apply(plan: &Plan, directories: &BTreeMap<String, &Path>, peers: &str) -> anyhow::Result<()> {
    let source = &plan.source().node_id;
    let mut copies = Vec::new();
    for diverged in plan.diverged() {
        let name = &diverged.node_id;
        match (directories.get(name), directories.get(source)) {
            (Some(to), Some(from)) => copies.push((diverged, to, from)),
            (Some(_), None) => bail!(
                "nothing was written: {name} needs the log of {source}. Copy the data directory \
                 of {source} to this machine and name the copy instead of its report"
            ),
            (None, _) => eprintln!("still to do: run -apply on the data directory of {name}"),
        }
    }
    for directory in directories.values() {
        eprintln!("written: {}", write(directory, peers)?.display());
    }
    for (diverged, to, from) in copies {
        let name = &diverged.node_id;
        let kept = DataDirectory::lock(to)?
            .reseed(&DataDirectory::lock(from)?, Term(diverged.term))
            .with_context(|| format!("copy the log of {source} to {name}"))?;
        eprintln!(
            "replaced: the log of {name}; the old one is in {}",
            kept.display()
        );
    }
    Ok(())
}

fn write(directory: &Path, peers: &str) -> anyhow::Result<PathBuf> {
    let folder = directory.join("raft");
    let path = folder.join("peers.json");
    let write = || {
        std::fs::create_dir_all(&folder)?;
        let file = std::fs::File::create(&path)?;
        (&file).write_all(peers.as_bytes())?;
        // The server must read the file and replace it, and need not run as root.
        let owner = std::fs::metadata(directory.join("wal"))?;
        if file.metadata()?.uid() == 0 && owner.uid() != 0 {
            for made in [&folder, &path] {
                lchown(made, Some(owner.uid()), Some(owner.gid()))?;
            }
        }
        file.sync_all()?;
        std::fs::File::open(&folder)?.sync_all()
    };
    write().with_context(|| format!("write {}", path.display()))?;
    Ok(path)
}
