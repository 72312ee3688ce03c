//! `holdfast operator migrate -config=FILE`: all entries of one storage to
//! another, offline and encrypted as they are.
//!
//! The destination says of itself that it is half a copy, from the first write
//! to the last ([`mark`]): no server starts on it, and the next migration from
//! the same source goes on where this one ended.

mod copying;
mod destination;
mod mark;
mod source;
mod tally;
#[cfg(test)]
mod tests;
mod vault_files;

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use clap::Args;

use super::logging;
use super::signals::{Signals, Wish};
use crate::config::{
    LOG_LEVELS, LogFormat, MigrationStorage, load_migration_with_limits, log_level,
};
use crate::physical::feed::DR_STATE_PATH;
use copying::Migration;
use destination::Destination;
use holdfast_server::vault::DRILL;
use source::Source;

/// The command.
#[derive(Args, Debug)]
pub(super) struct Migrate {
    /// Configuration file that defines the source and destination storage.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Copy only keys that sort at or after this key.
    #[arg(long, value_name = "KEY", default_value = "")]
    start: String,
    /// Release the lock of an abandoned migration so that servers can start on the
    /// source. Copies nothing.
    #[arg(long)]
    reset: bool,
    /// Maximum number of concurrent writes.
    #[arg(long, value_name = "COUNT", default_value_t = 10,
          value_parser = clap::value_parser!(u32).range(1..))]
    max_parallel: u32,
    /// Log level: trace, debug, info, warn or error.
    #[arg(long, value_name = "LEVEL", default_value = "warn")]
    log_level: String,
}

/// For `--help`.
pub(super) const HELP: &str = "\
Stop all servers that use the source or destination first. Example configuration:

  storage_source \"postgresql\" { connection_url = \"…\" }
  storage_destination \"raft\" { path = \"/var/lib/holdfast\", node_id = \"n1\" }
  cluster_addr = \"https://10.0.0.1:8201\"

Storage types: raft, postgresql, file and, as a source only, snapshot { path = \"FILE\" } from
OpenBao, Vault or Holdfast. A file source may be Vault's directory. A raft destination becomes a single-node cluster
that other nodes can join. Unseal it with the source's keys.

To resume an interrupted migration, run the command again. The source keeps
all its data.";

/// Runs it.
///
/// # Errors
/// Storages that cannot be used, a destination that holds something else, copies
/// that differ.
pub(super) async fn run(command: &Migrate) -> anyhow::Result<()> {
    let Some(level) = log_level(&command.log_level) else {
        bail!("-log-level: expected one of {}", LOG_LEVELS.join(", "));
    };
    logging::start(level, LogFormat::default())?;
    let environment = |name: &str| std::env::var(name).ok();
    let (config, limits) = load_migration_with_limits(&command.config, &environment)?;
    limits.enforce();
    super::foreign::check_migration(&config)?;
    let source = Source::open(&config.source).await;
    let mut source = source.context("storage_source")?;
    if command.reset {
        source.unlock().await.context("storage_source")?;
        println!("Success! Migration lock reset (if it was set).");
        return Ok(());
    }
    let destination = Destination::open(&config).await;
    let destination = destination.context("storage_destination")?;
    let mut signals = Signals::listen(false)?;
    let is_raft = |storage: &MigrationStorage| matches!(storage, MigrationStorage::Raft(_));
    let leaves_raft = is_raft(&config.source) && !is_raft(&config.destination);
    let loses_dr_role = leaves_raft && has_entry(&source, DR_STATE_PATH).await?;
    let loses_drill_mode = leaves_raft && has_entry(&source, DRILL).await?;
    let mut migration = Migration::new(&mut source, &destination, &command.start);
    migration.writes_max = command.max_parallel;
    // Other storage cannot replicate, and a snapshot's cluster may still be running.
    migration.selection.has_dr_role = is_raft(&config.source) && is_raft(&config.destination);
    let ended = tokio::select! {
        ended = migration.run() => ended.map(Some),
        () = stopped(&mut signals) => Ok(None),
    };
    // Servers may start on the source again, however it ended.
    let unlocked = source.release().await;
    destination.close().await;
    let Some(copied) = ended? else {
        bail!("interrupted: run the command again to resume");
    };
    unlocked.context("storage_source")?;
    println!("{copied}\nSuccess! All of the keys have been migrated.");
    if loses_dr_role {
        println!("{DR_ENDS}");
    }
    if loses_drill_mode {
        println!("{DRILL_ENDS}");
    }
    Ok(())
}

const DRILL_ENDS: &str = "The source is in drill mode, which only raft storage records. Set \
    drill = true in the destination's storage stanza, or its servers will act on your databases.";
const DR_ENDS: &str = "The source takes part in DR replication, which needs raft storage. The \
    destination does not: it serves clients as an independent cluster.";

/// For a Raft source, whose keys are sorted.
async fn has_entry(source: &Source, key: &str) -> anyhow::Result<bool> {
    let (folder, _) = key.rsplit_once('/').unwrap_or_default();
    let page = source.content.walk(Some(folder)).page().await?;
    Ok(page.iter().any(|pair| pair.key() == key))
}

async fn stopped(signals: &mut Signals) {
    while signals.next().await == Wish::Reload {}
}

fn check_not_empty(entries: u64) -> anyhow::Result<()> {
    ensure!(entries > 0, "storage_source has no keys to copy");
    Ok(())
}
