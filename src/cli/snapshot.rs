//! `holdfast operator raft snapshot …`: `save`, `restore` and `load` through a server;
//! `inspect|verify|diff FILE` for snapshot archives (ours, OpenBao's, Vault's)
//! and the snapshot files of a data directory, without a server and without
//! keys.
//!
//! Values stay ciphertext and are never printed; keys of storage entries only
//! as the prefixes that they begin with. Memory: one entry and the prefixes.

mod drill;
mod key_file;
mod load;
mod meter;
mod mount_names;
mod prefixes;
mod rebuild;
mod restore;
mod source;
mod transfer;
mod upload;

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};

use super::client::Connection;
use super::ending::Ending;
use crate::store;
use crate::types::Pair;
pub(super) use load::{LOADED, await_loaded, loaded_id, send_to_load};
pub(super) use meter::{Meter, bytes as readable_bytes};
use mount_names::MountNames;
use prefixes::{Changes, Counts, Prefixes};
use source::{Entries, Flaw, Source};
pub(super) use transfer::{download, effects, send_archive, unsupported};

/// The commands.
#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Save a snapshot of a running cluster, through any node.
    Save(transfer::Save),
    /// Replace the state of a running cluster, through any node. An uninitialized
    /// node bootstraps a cluster from the snapshot and requires no token.
    Restore(restore::Restore),
    /// Prove that a snapshot is usable: restore it on a temporary node, unseal that, and decrypt
    /// every entry. Needs no server, and changes nothing outside TMPDIR.
    Drill(drill::Drill),
    /// Build a snapshot from the destination of a continuous schedule, without a server or
    /// keys. Without -at or -index it has the newest archived state.
    Rebuild(rebuild::Rebuild),
    /// Show the last restore, and list stored features that Holdfast does not support.
    Status(Connection),
    /// Load a snapshot without restoring it, to read or recover individual
    /// secrets. Prints the snapshot ID.
    Load(load::Load),
    /// Unload a loaded snapshot.
    Unload(load::Unload),
    /// Verify a snapshot and summarize its contents by key prefix.
    Inspect {
        /// A snapshot archive or snapshot file, or - for standard input.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        shape: Shape,
    },
    /// Check every checksum and entry of a snapshot.
    Verify {
        /// A snapshot archive or snapshot file, or - for standard input.
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Count added, removed and changed entries between two snapshots, by key prefix. Given an
    /// address and a token, it asks that server for the mounts' names.
    Diff {
        /// The older snapshot.
        #[arg(value_name = "FILE")]
        before: PathBuf,
        /// The newer snapshot.
        #[arg(value_name = "FILE")]
        after: PathBuf,
        #[command(flatten)]
        shape: Shape,
        #[command(flatten)]
        server: Connection,
    },
}

/// Output format.
#[derive(Args, Debug)]
pub(super) struct Shape {
    /// Number of path segments to group keys by.
    #[arg(long, value_name = "COUNT", default_value_t = 2)]
    depth: usize,
    /// Show only keys with this prefix.
    #[arg(long, value_name = "PREFIX", default_value = "")]
    filter: String,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Table,
    Json,
}

/// Runs one of them.
///
/// # Errors
/// A file that cannot be read, or that is no snapshot at all; a server that
/// refuses.
pub(super) async fn run(command: &SnapshotCommand) -> anyhow::Result<Ending> {
    let outcome = match command {
        SnapshotCommand::Save(save) => transfer::save(save).await.map(|()| Ending::Fine),
        SnapshotCommand::Restore(flags) => restore::restore(flags).await.map(|()| Ending::Fine),
        SnapshotCommand::Drill(flags) => drill::drill(flags).await,
        SnapshotCommand::Rebuild(flags) => rebuild::rebuild(flags).await.map(|()| Ending::Fine),
        SnapshotCommand::Status(server) => transfer::status(server).await.map(|()| Ending::Fine),
        SnapshotCommand::Load(load) => load::load(load).await.map(|()| Ending::Fine),
        SnapshotCommand::Unload(flags) => load::unload(flags).await.map(|()| Ending::Fine),
        SnapshotCommand::Inspect { file, shape } => inspect(file, shape),
        SnapshotCommand::Verify { file } => verify(file),
        SnapshotCommand::Diff {
            before,
            after,
            shape,
            server,
        } => diff(before, after, shape, &MountNames::fetch(server).await),
    };
    match outcome {
        Err(error) if error.is::<Flaw>() => {
            println!("damaged: {error:#}");
            Ok(Ending::Damaged)
        }
        other => other,
    }
}

/// All entries of a snapshot of either form, verified to its end.
///
/// # Errors
/// It cannot be read, or is not what was written.
pub(super) fn load(file: &Path) -> anyhow::Result<store::Entries> {
    let mut loaded = store::Entries::default();
    for entry in Source::open(file)?.entries()? {
        let (key, value) = entry?;
        loaded.put(Pair::new(&key, &value));
    }
    Ok(loaded)
}

fn verify(file: &Path) -> anyhow::Result<Ending> {
    let source = Source::open(file)?;
    let mut counts = Counts::default();
    source.read(&mut |key, value| counts.add(key, value))?;
    print_about(&source, &counts);
    println!("sound");
    Ok(Ending::Fine)
}

fn inspect(file: &Path, shape: &Shape) -> anyhow::Result<Ending> {
    let source = Source::open(file)?;
    let mut counts = Counts::default();
    let mut prefixes: Prefixes<Counts> = Prefixes::new(shape.depth);
    source.read(&mut |key, value| {
        counts.add(key, value);
        if key.starts_with(&shape.filter) {
            prefixes.entry(key).add(key, value);
        }
    })?;
    if shape.format == Format::Json {
        let by_prefix = prefixes.rows().map(|(prefix, counts)| {
            json!({
                "prefix": prefix,
                "entries": counts.entries,
                "bytes": counts.bytes(),
                "largest": counts.largest,
            })
        });
        let by_prefix: Vec<Value> = by_prefix.collect();
        let mut all = source.describe();
        all["entries"] = counts.entries.into();
        all["key_bytes"] = counts.key_bytes.into();
        all["value_bytes"] = counts.value_bytes.into();
        all["prefixes"] = by_prefix.into();
        return print_json(&all).map(|()| Ending::Fine);
    }
    print_about(&source, &counts);
    let rows = prefixes.rows().map(|(prefix, counts)| {
        let numbers = [counts.entries, counts.bytes(), counts.largest];
        (prefix, numbers.map(|number| number.to_string()))
    });
    print_table(["prefix", "entries", "bytes", "largest"], rows);
    Ok(Ending::Fine)
}

/// The changes by prefix, and their total.
fn compare(
    old: &Source,
    new: &Source,
    shape: &Shape,
) -> anyhow::Result<(Prefixes<Changes>, Changes)> {
    let mut prefixes: Prefixes<Changes> = Prefixes::new(shape.depth);
    let mut total = Changes::default();
    let mut note = |key: &str, change: fn(&mut Changes)| {
        if key.starts_with(&shape.filter) {
            change(prefixes.entry(key));
            change(&mut total);
        }
    };
    let (mut left, mut right) = (old.entries()?, new.entries()?);
    let (mut a, mut b) = (next(&mut left)?, next(&mut right)?);
    loop {
        match (&a, &b) {
            (None, None) => break,
            (Some((key, _)), Some((other, _))) if key == other => {
                let same = a == b;
                note(
                    key,
                    if same {
                        Changes::same
                    } else {
                        Changes::changed
                    },
                );
                a = next(&mut left)?;
                b = next(&mut right)?;
            }
            (Some((key, _)), other) if other.as_ref().is_none_or(|(other, _)| key < other) => {
                note(key, Changes::removed);
                a = next(&mut left)?;
            }
            (_, Some((key, _))) => {
                note(key, Changes::added);
                b = next(&mut right)?;
            }
            (Some(_), None) => unreachable!("a key is before no key"),
        }
    }
    Ok((prefixes, total))
}

fn diff(before: &Path, after: &Path, shape: &Shape, mounts: &MountNames) -> anyhow::Result<Ending> {
    let (old, new) = (Source::open(before)?, Source::open(after)?);
    let (prefixes, total) = compare(&old, &new, shape)?;
    let is_equal = total.added + total.removed + total.changed == 0;
    if shape.format == Format::Json {
        let by_prefix = prefixes.rows().map(|row| {
            let mut changes = changes_json(&row);
            if let Some((path, _)) = mounts.find(&row.0) {
                changes["mount"] = path.into();
            }
            changes
        });
        let by_prefix: Vec<Value> = by_prefix.collect();
        print_json(&json!({
            "before": old.describe(),
            "after": new.describe(),
            "total": changes_json(&(String::new(), &total)),
            "prefixes": by_prefix,
        }))?;
    } else {
        println!("before     {}", old.title());
        println!("after      {}", new.title());
        let differing = prefixes
            .rows()
            .filter(|(_, changes)| changes.added + changes.removed + changes.changed > 0);
        let all = differing.chain([("all".to_owned(), &total)]);
        let rows = all.map(|(prefix, it)| {
            let numbers = [it.added, it.removed, it.changed, it.same];
            let named = mounts
                .find(&prefix)
                .map(|(path, rest)| [path, rest].concat());
            (
                named.unwrap_or(prefix),
                numbers.map(|number| number.to_string()),
            )
        });
        print_table(["prefix", "added", "removed", "changed", "same"], rows);
    }
    Ok(if is_equal {
        Ending::Fine
    } else {
        Ending::Notable
    })
}

fn next(entries: &mut Entries) -> anyhow::Result<Option<(String, Vec<u8>)>> {
    entries.next().transpose()
}

fn changes_json((prefix, changes): &(String, &Changes)) -> Value {
    json!({
        "prefix": prefix,
        "added": changes.added,
        "removed": changes.removed,
        "changed": changes.changed,
        "same": changes.same,
    })
}

fn print_about(source: &Source, counts: &Counts) {
    for (name, value) in source.lines() {
        println!("{name:<10} {value}");
    }
    println!(
        "entries    {} ({} bytes of keys, {} of values)",
        counts.entries, counts.key_bytes, counts.value_bytes
    );
}

fn print_json(value: &Value) -> anyhow::Result<()> {
    let text = serde_json::to_string_pretty(value).context("write JSON")?;
    println!("{text}");
    Ok(())
}

fn print_table<const N: usize, const M: usize>(
    titles: [&str; N],
    rows: impl Iterator<Item = (String, [String; M])>,
) {
    let rows: Vec<(String, [String; M])> = rows.collect();
    let longest = rows.iter().map(|(prefix, _)| prefix.len()).max();
    let width = longest.unwrap_or(0).max(titles[0].len());
    print!("\n{:<width$}", titles[0]);
    for title in &titles[1..] {
        print!(" {title:>12}");
    }
    println!();
    for (prefix, numbers) in rows {
        print!("{prefix:<width$}");
        for number in numbers {
            print!(" {number:>12}");
        }
        println!();
    }
}
