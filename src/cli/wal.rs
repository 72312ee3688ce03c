//! `holdfast wal dump|verify|repair DIR`: the log of a server that is not
//! running. Nothing but `repair` writes, and that only what loses nothing.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Subcommand};
use holdfast_cluster::node::{DataDirectory, former_name, log_owner, node_number};
use holdfast_consensus::types::{member_names, with_names};

use super::ending::Ending;
use crate::snapshot::SnapshotReader;
use crate::types::{EntryPayload, HardState, Membership, NodeId};
use crate::wal::format::{
    BatchHeader, CONTINUES, Identity, MARK, RESET, RecordHeader, SEAL, SEG_START, SegmentHeader,
    TRUNC,
};
use crate::wal::{Outcome, Seen, Survey, WalOptions, mend, owner, survey};

/// The commands.
#[derive(Debug, Subcommand)]
pub(super) enum WalCommand {
    /// Print every segment, batch and entry, without the contents of entries.
    Dump(Directory),
    /// Check the WAL for corruption.
    Verify(Directory),
    /// Truncate a torn tail, close its segment, and restore segment headers from their
    /// remaining copy. Does not modify a corrupt WAL.
    Repair(Directory),
}

/// Where.
#[derive(Args, Debug)]
pub(super) struct Directory {
    /// The data directory: `path` of the storage stanza.
    #[arg(value_name = "DIR")]
    path: PathBuf,
}

/// Runs one of them.
///
/// # Errors
/// No data directory, a running server, a failing disk.
pub(super) fn run(command: &WalCommand) -> anyhow::Result<Ending> {
    let (WalCommand::Dump(at) | WalCommand::Verify(at) | WalCommand::Repair(at)) = command;
    super::foreign::check_data_directory(&at.path)?;
    let directory = DataDirectory::lock(&at.path)?;
    let names = Names::read(&directory, &at.path);
    match command {
        WalCommand::Dump(_) => dump(&directory, &names),
        WalCommand::Verify(_) => verify(&directory, &at.path, &names),
        WalCommand::Repair(_) => repair(&directory, &at.path, &names),
    }
}

/// The `node_id`s that a directory records. Headers of the WAL hold only their hashes.
struct Names(BTreeMap<NodeId, String>);

impl Names {
    /// Skips what it cannot read: the command itself reports that.
    fn read(directory: &DataDirectory, path: &std::path::Path) -> Self {
        let own = directory
            .node_name()
            .into_iter()
            .chain(former_name(directory));
        let mut names: BTreeMap<_, _> = own.map(|it| (node_number(it), it.to_owned())).collect();
        let mut add = |membership: &Membership| {
            names.extend(member_names(membership).map(|(id, name)| (id, name.to_owned())));
        };
        // Opening the snapshot directory as a server does would quarantine and delete files.
        let (disk, snapshots) = (&**directory.disk(), path.join("snapshots"));
        for name in disk.list(&snapshots).unwrap_or_default() {
            let path = snapshots.join(name);
            if let Ok(Ok(reader)) = disk.open(&path).map(|it| SnapshotReader::open(it, &path)) {
                add(&reader.info().meta.membership);
            }
        }
        let _ = survey(disk, &directory.wal(), None, &mut |seen| {
            if let Seen::Entry { header, payload } = seen
                && let Ok(EntryPayload::Membership(membership)) =
                    crate::codec::decode_payload(header.kind, payload)
            {
                add(&membership);
            }
        });
        Self(names)
    }

    fn applied_to(&self, shown: &impl ToString) -> String {
        let names = self.0.iter().map(|(id, name)| (*id, name.as_str()));
        with_names(&shown.to_string(), names)
    }
}

fn dump(directory: &DataDirectory, names: &Names) -> anyhow::Result<Ending> {
    let mut output = io::BufWriter::new(io::stdout().lock());
    let mut broken_pipe = None;
    let found = look(directory, &mut |seen| {
        if broken_pipe.is_none() {
            broken_pipe = print_seen(&mut output, seen, names).err();
        }
    })?;
    if broken_pipe.is_none() {
        broken_pipe = writeln!(output, "\n{}", names.applied_to(&found.outcome))
            .and_then(|()| output.flush())
            .err();
    }
    match broken_pipe {
        // `holdfast wal dump | head` is no failure.
        Some(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("failed to write to standard output")
        }
        _ => ending(&found),
    }
}

fn verify(
    directory: &DataDirectory,
    path: &std::path::Path,
    names: &Names,
) -> anyhow::Result<Ending> {
    let found = look(directory, &mut |_| {})?;
    print_summary(&found, names);
    if let Some(advice) = advice(directory, path, &found) {
        println!("\n{advice}");
    }
    ending(&found)
}

fn repair(
    directory: &DataDirectory,
    path: &std::path::Path,
    names: &Names,
) -> anyhow::Result<Ending> {
    let found = look(directory, &mut |_| {})?;
    if !matches!(found.outcome, Outcome::Clean | Outcome::TornTail { .. }) {
        print_summary(&found, names);
        if let Some(advice) = advice(directory, path, &found) {
            println!("\nNothing was changed. {advice}");
        }
        return ending(&found);
    }
    let mended = mend(
        directory.disk(),
        &directory.wal(),
        found.identity,
        &found.half_headers,
        WalOptions::default(),
    )
    .context("failed to repair log")?;
    if mended.is_tail_cut {
        println!("truncated: {}", found.outcome);
    }
    if mended.headers > 0 {
        println!("restored: {} segment headers", mended.headers);
    }
    if !mended.is_tail_cut && mended.headers == 0 {
        println!("nothing to repair");
    }
    let after = look(directory, &mut |_| {})?;
    print_summary(&after, names);
    ending(&after)
}

fn look(directory: &DataDirectory, see: &mut dyn FnMut(&Seen<'_>)) -> anyhow::Result<Survey> {
    let (disk, dir) = (&**directory.disk(), directory.wal());
    let found = owner(disk, &dir).context("failed to read log")?;
    let expected = match (found, log_owner(directory)) {
        // The cluster is only in the log itself: any, but one.
        (Some(found), Some((node, incarnation))) => Some(Identity {
            node,
            incarnation,
            ..found
        }),
        _ => None,
    };
    survey(disk, &dir, expected, see).context("failed to read log")
}

fn ending(found: &Survey) -> anyhow::Result<Ending> {
    match &found.outcome {
        Outcome::Clean if found.half_headers.is_empty() => Ok(Ending::Fine),
        Outcome::Clean | Outcome::TornTail { .. } => Ok(Ending::Notable),
        Outcome::Damaged(_) => Ok(Ending::Damaged),
        Outcome::Foreign { .. } => Ok(Ending::Foreign),
        Outcome::Stopped(error) => Err(error.clone()).context("failed to read log"),
    }
}

/// The command to run next.
fn advice(directory: &DataDirectory, path: &std::path::Path, found: &Survey) -> Option<String> {
    let path = path.display();
    let node = directory.node_name().unwrap_or("NODE_ID");
    match &found.outcome {
        Outcome::Clean if found.half_headers.is_empty() => None,
        Outcome::Clean => Some(format!("Run: holdfast wal repair {path}")),
        Outcome::TornTail { .. } => Some(format!(
            "The server truncates the torn tail at startup; or run: holdfast wal repair {path}"
        )),
        Outcome::Damaged(_) => Some(format!(
            "Acknowledged entries are lost on this node. Start and unseal the server: it fetches \
             them from the other members before it participates in raft again.\n\
             Only if it refuses, with a quorum of the others running, replace this node:\n  \
             holdfast operator raft remove-peer {node}\n  \
             mv {path} {path}.damaged\n  \
             holdfast server -config=...   (with retry_join; it joins as a new member)\n\
             Keep {path} in any case: it may hold what others have lost."
        )),
        Outcome::Foreign { .. } => Some(format!(
            "This log was copied here from another data directory. Restore the original log of \
             {path}, or start with an empty directory."
        )),
        Outcome::Stopped(_) => None,
    }
}

fn print_summary(found: &Survey, names: &Names) {
    println!("log        {}", names.applied_to(&found.outcome));
    if let Some(identity) = &found.identity {
        println!("belongs to {}", names.applied_to(identity));
    }
    if let Some((first, last)) = found.entries {
        println!("entries    {first} to {last}");
    }
    println!("state      {}", state(&found.hard_state, names));
    println!(
        "files      {} segments, {} batches",
        found.segment_count, found.batch_count
    );
    if !found.half_headers.is_empty() {
        println!(
            "headers    one copy is lost in segments {:?}",
            found.half_headers
        );
    }
    for flaw in &found.flaws {
        println!("corrupt    {flaw}");
    }
}

fn print_seen(output: &mut impl Write, seen: &Seen<'_>, names: &Names) -> io::Result<()> {
    match seen {
        Seen::Segment { header, is_doubled } => print_segment(output, header, *is_doubled, names),
        Seen::NoHeader { sequence } => {
            writeln!(
                output,
                "segment {sequence}: missing, or without a readable header"
            )
        }
        Seen::Batch { offset, header } => print_batch(output, *offset, header, names),
        Seen::Entry { header, payload } => print_entry(output, header, payload),
        Seen::Flaw(damage) => writeln!(output, "  CORRUPT {damage}"),
        Seen::Cut => writeln!(output, "  TORN TAIL: nothing from here on was acknowledged"),
    }
}

fn print_segment(
    output: &mut impl Write,
    header: &SegmentHeader,
    is_doubled: bool,
    names: &Names,
) -> io::Result<()> {
    writeln!(
        output,
        "segment {} base {:?} bytes {} salt {:016x} state {}{}",
        header.sequence,
        header.base_lsn,
        header.segment_bytes,
        header.salt,
        state(&header.hard_state, names),
        if is_doubled { "" } else { " (one header lost)" },
    )
}

fn print_batch(
    output: &mut impl Write,
    offset: u64,
    header: &BatchHeader,
    names: &Names,
) -> io::Result<()> {
    const NAMES: [(u16, &str); 6] = [
        (SEG_START, "START"),
        (TRUNC, "TRUNC"),
        (SEAL, "SEAL"),
        (MARK, "MARK"),
        (RESET, "RESET"),
        (CONTINUES, "CONTINUES"),
    ];
    write!(
        output,
        "  batch {:?} at {offset} bytes {}",
        header.lsn, header.length
    )?;
    if header.first_index <= header.last_index {
        write!(
            output,
            " entries {} to {} term {}",
            header.first_index, header.last_index, header.term
        )?;
    }
    write!(
        output,
        " after {} ({}) synced {:?} state {}",
        header.prev_index,
        header.prev_term,
        header.synced_lsn,
        state(&header.hard_state, names)
    )?;
    for (flag, name) in NAMES {
        if header.has(flag) {
            write!(output, " {name}")?;
        }
    }
    writeln!(output)
}

fn print_entry(output: &mut impl Write, header: &RecordHeader, payload: &[u8]) -> io::Result<()> {
    let kind = match crate::codec::decode_payload(header.kind, payload) {
        Ok(EntryPayload::Noop) => "no-op",
        Ok(EntryPayload::Command(_)) => "command",
        Ok(EntryPayload::Membership(_)) => "membership",
        Err(_) => "unknown kind",
    };
    writeln!(
        output,
        "    entry {} term {} {kind} {} bytes",
        header.index, header.term, header.payload_bytes
    )
}

fn state(state: &HardState, names: &Names) -> String {
    let vote = match state.vote.map(|vote| names.0.get(&vote).ok_or(vote)) {
        Some(Ok(name)) => format!("{name:?}"),
        Some(Err(vote)) => format!("an unknown node (raft id {vote})"),
        None => "no node".to_owned(),
    };
    format!(
        "term {} voted for {vote} committed {}",
        state.term, state.commit_index
    )
}
