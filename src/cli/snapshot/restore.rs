//! `holdfast operator raft snapshot restore`: names the effects of a restore, then makes it.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::Args;
use hyper::Method;
use serde_json::Value;

use super::meter::bytes;
use super::source;
use super::transfer::{
    LostDryRun, effects, nothing, restore_path, restore_status, send_file, unsupported,
};
use crate::cli::client::{Client, Connection};

/// Flags of `restore`.
#[derive(Args, Debug)]
pub struct Restore {
    /// A snapshot archive, or - for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Accept an archive sealed with different keys, such as another cluster's.
    #[arg(long)]
    force: bool,
    /// Report what the restore would do without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Put the cluster in drill mode, in which it changes no database, backup destination or
    /// other cluster. Use it for a copy whose original is still running.
    #[arg(long)]
    drill: bool,
    /// Keep today's transit versions, revocations, CRL numbers, and database passwords and leases.
    #[arg(long)]
    preserve_external: bool,
    /// Keep ended tokens, secret IDs, users, roles and entities from working again, and keep the
    /// renewals of tokens.
    #[arg(long)]
    preserve_revocations: bool,
    /// Accept a snapshot that was saved with -partial.
    #[arg(long, requires = "force")]
    partial: bool,
    #[command(flatten)]
    server: Connection,
}

pub(super) async fn restore(restore: &Restore) -> anyhow::Result<()> {
    let (server, name) = (restore.server.client()?, restore.file.display());
    let (input, path) = (source::input(&restore.file)?, restore_path(restore.force));
    let (options, status) = (query(restore), restore_status(&server).await.ok());
    let knows_options = supports(&server, status.as_ref(), path, "drill").await?;
    ensure!(
        !restore.preserve_revocations
            || supports(&server, status.as_ref(), path, "preserve_revocations").await?,
        "the server would ignore -preserve-revocations, so nothing was restored: it needs \
         Holdfast 0.4.0 or later"
    );
    ensure!(
        knows_options || options.is_empty(),
        "the server would ignore -drill, -preserve-external and -partial, so nothing was restored: \
         they need Holdfast 0.3.0 or later"
    );
    let send = async |dry_run: bool| {
        let file = File::open(input.path()).with_context(|| format!("read {name}"))?;
        let path = format!("{path}?dry_run={dry_run}{options}");
        let sent = send_file(&server, file, &path, dry_run).await;
        sent.map_err(|error| match error.to_string().contains("snapshot-force") {
            true => anyhow::anyhow!("{error:#}: pass -force"),
            false => error,
        })
    };
    if restore.dry_run {
        ensure!(
            knows_options || status.is_some() || knows(&server, path, "dry_run").await?,
            "the server would ignore -dry-run and restore the snapshot, so nothing was sent"
        );
        println!("{}", serde_json::to_string_pretty(&send(true).await?.0)?);
        return Ok(());
    }
    let mut is_named = true;
    if knows_options {
        eprintln!("checking the effects of {name} in a dry run");
        match send(true).await {
            Ok((plan, _)) => {
                eprint!("{}", effects(&plan));
                confirm_copy(&plan)?;
            }
            // A proxy may give up on every large archive.
            Err(error) if error.is::<LostDryRun>() => {
                eprintln!("warning: {error:#}");
                confirm("The effects outside the cluster are unknown.")?;
                is_named = false;
            }
            Err(error) => return Err(error),
        }
    }
    eprintln!("restoring {name}");
    let (_, length) = send(false).await?;
    eprintln!("restored {name} ({})", bytes(length));
    let status = restore_status(&server).await.unwrap_or_default();
    if !is_named {
        eprint!("{}", effects(&status));
    }
    if restore.drill {
        eprintln!("{} is in drill mode", server.address());
    }
    print_next_steps(restore, &status);
    Ok(())
}

/// The query parameters of the options, each after `&`.
fn query(restore: &Restore) -> String {
    let options = [
        ("drill", restore.drill),
        ("preserve_external", restore.preserve_external),
        ("preserve_revocations", restore.preserve_revocations),
        ("partial", restore.partial),
    ];
    let options = options.iter().filter(|(_, is_set)| *is_set);
    options.map(|(name, _)| format!("&{name}=true")).collect()
}

fn print_next_steps(restore: &Restore, status: &Value) {
    if status["founds"] == true {
        eprintln!("bootstrapped a new cluster: unseal it with the keys of the snapshot");
    } else if restore.force {
        eprintln!("if the snapshot is from another cluster, unseal with that cluster's keys");
    }
    eprint!("{}", unsupported(status));
}

/// Whether the server has an option, which its restore status then shows.
async fn supports(
    server: &Client,
    status: Option<&Value>,
    path: &str,
    option: &str,
) -> anyhow::Result<bool> {
    match status {
        Some(status) => Ok(status.get(option).is_some()),
        None => knows(server, path, option).await,
    }
}

/// Whether the server understands a query parameter, for a token that may not read the restore
/// status. Such a server names an invalid value, and any other refuses the empty archive.
async fn knows(server: &Client, path: &str, parameter: &str) -> anyhow::Result<bool> {
    let path = format!("{path}?{parameter}=supported");
    let answer = server.ask(Method::POST, &path, nothing(), 0).await?;
    let is_denied = answer.status() == hyper::StatusCode::FORBIDDEN;
    match server.data_of(answer).await {
        Err(error) if is_denied => Err(error),
        outcome => Ok(outcome.is_err_and(|it| it.to_string().contains("must be true or false"))),
    }
}

/// On a terminal, asks before a second cluster begins to act on databases and destinations, and
/// before the original stops doing so.
fn confirm_copy(plan: &Value) -> anyhow::Result<()> {
    let items = plan["external"].as_array().into_iter().flatten();
    let has = |kinds: &[&str]| {
        items
            .clone()
            .any(|it| kinds.iter().any(|kind| it["kind"] == *kind))
    };
    if has(&["drill mode"]) {
        return confirm("Is this a copy, and not production?");
    } else if !has(&["database", "snapshot destination"]) {
        return Ok(());
    }
    eprintln!(
        "If the snapshot's cluster is still running, both will act on these: pass -drill instead."
    );
    confirm("Is the original cluster gone?")
}

fn confirm(question: &str) -> anyhow::Result<()> {
    if io::stdin().is_terminal() {
        eprint!("{question} Type yes to restore: ");
        let mut answer = String::new();
        io::stdin()
            .read_line(&mut answer)
            .context("read the answer")?;
        ensure!(answer.trim() == "yes", "canceled: nothing was restored");
    }
    Ok(())
}
