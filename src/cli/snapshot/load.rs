//! `holdfast operator raft snapshot load FILE`: a snapshot beside the state, to
//! read and recover single secrets from.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use hyper::Method;

use super::meter::Meter;
use super::transfer::{nothing, whole};
use crate::cli::client::Connection;

/// Flags of `load`.
#[derive(Args, Debug)]
pub struct Load {
    /// A snapshot archive of the same cluster, or - for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    server: Connection,
}

const STATUS_PAUSE: Duration = Duration::from_millis(200);

/// Sends an archive and waits until it can be read from; prints its id.
///
/// # Errors
/// The server's words, a broken connection, a file that cannot be read.
pub async fn load(load: &Load) -> anyhow::Result<()> {
    let server = load.server.client()?;
    let place = || format!("read {}", load.file.display());
    let file = File::open(super::source::input(&load.file)?.path()).with_context(place)?;
    let length = file.metadata().with_context(place)?.len();
    let meter = Meter::new();
    let body = whole(file, length, meter.clone());
    let answer = server
        .ask(Method::POST, "snapshot-load", body, length)
        .await;
    meter.finish();
    let mut told = server.data_of(answer?).await?;
    let id = told["snapshot_id"].as_str().unwrap_or_default().to_owned();
    let path = format!("snapshot-load/{id}");
    while told["status"] == "loading" {
        tokio::time::sleep(STATUS_PAUSE).await;
        let answer = server.ask(Method::GET, &path, nothing(), 0).await?;
        told = server.data_of(answer).await?;
    }
    if told["status"] != "ready" {
        let reason = told["error"]
            .as_str()
            .unwrap_or("the server gave no reason");
        bail!("the snapshot could not be loaded: {reason}");
    }
    println!("{id}");
    eprintln!("read a secret: holdfast read PATH read_snapshot_id={id}");
    Ok(())
}
