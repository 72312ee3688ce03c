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

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use clap::Args;

use super::logging;
use super::signals::{Signals, Wish};
use crate::config::{LOG_LEVELS, LogFormat, load_migration_with_limits, log_level};
use copying::Migration;
use destination::Destination;
use source::Source;

/// The command.
#[derive(Args, Debug)]
pub(super) struct Migrate {
    /// A file that names both storages.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Copies only keys that are not before this one.
    #[arg(long, value_name = "KEY", default_value = "")]
    start: String,
    /// Takes the lock of a migration that was given up from the source, so that
    /// servers start on it. Copies nothing.
    #[arg(long)]
    reset: bool,
    /// Writes under way at one time.
    #[arg(long, value_name = "COUNT", default_value_t = 10,
          value_parser = clap::value_parser!(u32).range(1..))]
    max_parallel: u32,
    /// trace, debug, info, warn or error.
    #[arg(long, value_name = "LEVEL", default_value = "warn")]
    log_level: String,
}

/// For `--help`.
pub(super) const HELP: &str = "\
Stop every server of both storages first. The file:

  storage_source \"postgresql\" { connection_url = \"…\" }
  storage_destination \"raft\" { path = \"/var/lib/holdfast\", node_id = \"n1\" }
  cluster_addr = \"https://10.0.0.1:8201\"

Storages: raft, postgresql, file, and as a source snapshot { path = \"FILE\" }, of
OpenBao, Vault or Holdfast. With raft the destination becomes a cluster of one,
which others join. It is unsealed with the keys of the source.

Interrupted, it goes on where it was when it is started again. The source keeps
everything.";

/// Runs it.
///
/// # Errors
/// Storages that cannot be used, a destination that holds something else, copies
/// that differ.
pub(super) async fn run(command: &Migrate) -> anyhow::Result<()> {
    let Some(level) = log_level(&command.log_level) else {
        bail!("-log-level: one of {}", LOG_LEVELS.join(", "));
    };
    logging::start(level, LogFormat::default())?;
    let environment = |name: &str| std::env::var(name).ok();
    let (config, limits) = load_migration_with_limits(&command.config, &environment)?;
    limits.enforce();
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
    let mut migration = Migration::new(&mut source, &destination, &command.start);
    migration.writes_max = command.max_parallel;
    let ended = tokio::select! {
        ended = migration.run() => ended.map(Some),
        () = stopped(&mut signals) => Ok(None),
    };
    // Servers may start on the source again, however it ended.
    let unlocked = source.release().await;
    destination.close().await;
    let Some(copied) = ended? else {
        bail!("interrupted: start it again to go on from here");
    };
    unlocked.context("storage_source")?;
    println!("{copied}\nSuccess! All of the keys have been migrated.");
    Ok(())
}

async fn stopped(signals: &mut Signals) {
    while signals.next().await == Wish::Reload {}
}

fn check_not_empty(entries: u64) -> anyhow::Result<()> {
    ensure!(entries > 0, "storage_source holds nothing to copy");
    Ok(())
}
