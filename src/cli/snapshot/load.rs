//! `holdfast operator raft snapshot load|unload`: a snapshot beside the state, to
//! read and recover single secrets from.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use holdfast_server::vault::snapshots::KEY_SHARES;
use hyper::Method;
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use super::meter::Meter;
use super::transfer::{SENDING, whole};
use crate::cli::client::{Client, Connection};

/// Flags of `load`.
#[derive(Args, Debug)]
pub struct Load {
    /// A snapshot archive of the same cluster, or - for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// A file with the snapshot's unseal or recovery keys, if the cluster's own do not open it.
    #[arg(long, value_name = "FILE")]
    unseal_key_file: Option<PathBuf>,
    #[command(flatten)]
    server: Connection,
}

/// Flags of `unload`.
#[derive(Args, Debug)]
pub struct Unload {
    /// The ID that `load` printed.
    #[arg(value_name = "ID", value_parser = uuid::Uuid::parse_str)]
    id: uuid::Uuid,
    /// Also cancel a load in progress.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    server: Connection,
}

pub const LOADED: &str = "sys/storage/raft/snapshot-load";
const STATUS_PAUSE: Duration = Duration::from_millis(200);

/// Sends an archive and waits until it can be read from; prints its id.
///
/// # Errors
/// The server's words, a broken connection, a file that cannot be read.
pub async fn load(load: &Load) -> anyhow::Result<()> {
    let server = load.server.client()?;
    let id = send_to_load(
        &server,
        &load.file,
        load.unseal_key_file.as_deref(),
        &CancellationToken::new(),
    )
    .await?;
    await_loaded(&server, &id).await?;
    println!("{id}");
    eprintln!("read a secret: holdfast kv get -snapshot-id={id} PATH");
    Ok(())
}

pub async fn unload(flags: &Unload) -> anyhow::Result<()> {
    let (server, id) = (flags.server.client()?, flags.id);
    let path = format!("{LOADED}/{id}?force={}", flags.force);
    server.call(Method::DELETE, &path, &Value::Null).await?;
    println!("Success! Unloaded the snapshot (if it was loaded): {id}");
    Ok(())
}

/// Returns the snapshot's id. `stop` ends only an unfinished upload: the server loads a complete
/// one regardless, and the caller needs the id to unload it.
pub async fn send_to_load(
    server: &Client,
    name: &Path,
    key_file: Option<&Path>,
    stop: &CancellationToken,
) -> anyhow::Result<String> {
    let server = match key_file {
        None => server.clone(),
        Some(path) if path == name => bail!("the snapshot and its keys must be in different files"),
        Some(path) => {
            let shares = super::key_file::read(path)?;
            anyhow::ensure!(!shares.is_empty(), "{} has no key share", path.display());
            let shares = Vec::from_iter(shares.iter().map(|it| it.as_str()));
            server.with_secret(KEY_SHARES, &Zeroizing::new(shares.join(",")))?
        }
    };
    let place = || format!("read {}", name.display());
    let file = File::open(super::source::input(name)?.path()).with_context(place)?;
    let length = file.metadata().with_context(place)?.len();
    let meter = Meter::new();
    let body = whole(file, length, meter.clone());
    let is_sent = async {
        stop.cancelled().await;
        meter.is_beyond(SENDING, length)
    };
    let response = tokio::select! {
        response = server.ask(Method::POST, "snapshot-load", body, length) => response,
        false = is_sent => Err(anyhow::anyhow!("interrupted")),
    };
    meter.finish();
    loaded_id(&server.data_of(response?).await?)
}

pub fn loaded_id(status: &Value) -> anyhow::Result<String> {
    let id = status["snapshot_id"].as_str();
    Ok(id.context("the response has no snapshot_id")?.to_owned())
}

/// Waits until the snapshot can be read.
pub async fn await_loaded(server: &Client, id: &str) -> anyhow::Result<()> {
    let path = format!("{LOADED}/{id}");
    loop {
        let response = server.call(Method::GET, &path, &Value::Null).await;
        let status = &response.with_context(|| format!("GET {path}"))?["data"];
        match status["status"].as_str() {
            Some("ready") => return Ok(()),
            Some("loading") => tokio::time::sleep(STATUS_PAUSE).await,
            _ => {
                let reason = status["error"]
                    .as_str()
                    .unwrap_or("the server gave no reason");
                bail!("the snapshot could not be loaded: {reason}");
            }
        }
    }
}
