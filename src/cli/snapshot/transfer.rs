//! `holdfast operator raft snapshot save|restore FILE`: the same requests as
//! `bao` sends, with progress, and with a download that is checked against the
//! length and digest that were told.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use aws_lc_rs::digest::{Context as Digest, SHA256};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use clap::Args;
use futures_util::stream;
use holdfast_cloud::outbound::ClientError;
use http_body_util::{BodyExt, Empty, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, Response, StatusCode};
use serde_json::Value;

use super::meter::{Meter, bytes};
use super::rebuild::PointFlags;
use super::{source, upload};
use crate::cli::client::{Client, Connection, Unreachable};
use crate::cli::named_file::Output;
use crate::http::{Body, BodyError};

/// Flags of `save`.
#[derive(Args, Debug)]
pub struct Save {
    /// Where to write the archive: a file, a pipe, a device, or - for standard output.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    point: PointFlags,
    /// With vault, write a snapshot that Vault can restore.
    #[arg(long, value_name = "FORMAT", value_parser = ["holdfast", "openbao", "vault"])]
    format: Option<String>,
    /// Put placeholders for the entries that this node has lost, instead of failing. A restore then
    /// needs -force and -partial.
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    server: Connection,
}

const PIECE_BYTES: usize = 256 << 10;
const STATUS_PAUSE: Duration = Duration::from_millis(500);
/// How long nobody may know of the restore before it is given up.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Saves a snapshot. A regular file gets its name only when it is complete.
///
/// # Errors
/// The server's words, a broken connection, the disk.
pub async fn save(save: &Save) -> anyhow::Result<()> {
    let mut query = save.point.query()?;
    query.extend((save.format.as_deref() == Some("vault")).then(|| "format=vault".to_owned()));
    query.extend(save.partial.then(|| "partial=true".to_owned()));
    let (count, is_file) = download(&save.server.client()?, &query.join("&"), &save.file).await?;
    if is_file {
        eprintln!("saved {} ({})", save.file.display(), bytes(count));
    }
    if save.partial {
        eprintln!("the snapshot is partial: `operator raft lost-keys` lists what it lacks");
    }
    Ok(())
}

/// Returns the snapshot's length, and whether `file` is a regular file.
pub(in crate::cli) async fn download(
    server: &Client,
    query: &str,
    file: &Path,
) -> anyhow::Result<(u64, bool)> {
    let place = || format!("save to {}", file.display());
    let output = Output::create(file).with_context(place)?;
    let meter = match output.is_standard_error() {
        true => Meter::hidden(),
        false => Meter::new(),
    };
    meter.set("waiting for the snapshot", 0, 0);
    let path = format!("snapshot?{query}");
    let path = path.trim_end_matches('?');
    let answer = server.ask(Method::GET, path, nothing(), 0).await?;
    if !answer.status().is_success() {
        server.data_of(answer).await?;
        bail!("the server did not send a snapshot");
    }
    ensure!(
        query.is_empty() || answer.headers().contains_key("x-holdfast-snapshot-index"),
        "the server ignored -at, -index, -format or -partial and sent its current state, so nothing \
         was saved: upgrade the server"
    );
    let header = |name: &str| answer.headers().get(name)?.to_str().ok().map(str::to_owned);
    let total = header(CONTENT_LENGTH.as_str()).and_then(|text| text.parse().ok());
    let digest = header("repr-digest");
    let received = receive(answer.into_body(), &output, total.unwrap_or(0), &meter).await;
    meter.finish();
    let (count, sha256) = received.with_context(place)?;
    let told = total.is_none_or(|total| total == count);
    ensure!(told, "the download was interrupted after {count} bytes");
    let sha256 = format!("sha-256=:{}:", BASE64.encode(sha256));
    let told = digest.is_none_or(|digest| digest == sha256);
    ensure!(told, "the snapshot does not match the server's checksum");
    let is_file = matches!(output, Output::Replacement(..));
    output.finish().with_context(place)?;
    Ok((count, is_file))
}

async fn receive(
    mut body: Incoming,
    output: &Output,
    total: u64,
    meter: &Meter,
) -> anyhow::Result<(u64, Vec<u8>)> {
    let mut output = BufWriter::with_capacity(PIECE_BYTES, output.file());
    let (mut count, mut sha256) = (0, Digest::new(&SHA256));
    while let Some(frame) = body.frame().await {
        let frame =
            frame.with_context(|| format!("the download was interrupted after {count} bytes"))?;
        let Ok(piece) = frame.into_data() else {
            continue;
        };
        output.write_all(&piece)?;
        sha256.update(&piece);
        count += piece.len() as u64;
        meter.set("receiving", count, total);
    }
    output.flush()?;
    Ok((count, sha256.finish().as_ref().to_vec()))
}

/// Restores the archive in `name`. Returns the response's `data` and the archive's length.
pub(in crate::cli) async fn send_archive(
    server: &Client,
    name: &Path,
    force: bool,
    dry_run: bool,
) -> anyhow::Result<(Value, u64)> {
    let path = format!("{}?dry_run={dry_run}", restore_path(force));
    let input = source::input(name)?;
    let file = File::open(input.path()).with_context(|| format!("read {}", name.display()))?;
    send_file(server, file, &path, dry_run).await
}

/// The server has the whole archive, but its response did not arrive.
#[derive(Debug, thiserror::Error)]
#[error("the dry run's response was lost")]
pub(super) struct LostDryRun;

pub(super) fn restore_path(force: bool) -> &'static str {
    if force { "snapshot-force" } else { "snapshot" }
}

/// Sends `file` to `path`, which has a query, and follows the restore to its end, even if the
/// connection is lost once all is sent.
pub(super) async fn send_file(
    server: &Client,
    file: File,
    path: &str,
    dry_run: bool,
) -> anyhow::Result<(Value, u64)> {
    let length = file.metadata().context("read the snapshot")?.len();
    let meter = Meter::new();
    // A server that cannot tell now will say so when it gets the archive.
    let before = restore_status(server).await.unwrap_or_default();
    let uploaded = match upload::LENGTH_MIN <= length {
        true => upload::send(server, &file, length, &meter).await?,
        false => None,
    };
    let (path, body) = match uploaded {
        Some(id) => (format!("{path}&upload={id}"), None),
        None => (path.to_owned(), Some(file)),
    };
    let answer = send(server, &path, body, length, &meter).await;
    let goes_on = is_lost(&answer) && meter.is_beyond(SENDING, length);
    let told = match answer {
        Ok(answer) => server.data_of(answer).await,
        Err(error) => Err(error),
    };
    let told = match told {
        Err(error) if goes_on && dry_run => Err(error.context(LostDryRun)),
        Err(error) if goes_on => await_end(server, &before, &meter, error).await,
        told => told,
    };
    meter.finish();
    Ok((told?, length))
}

/// Prints the state of the last restore and the stored features that are not served.
///
/// # Errors
/// The server cannot be reached or refuses the request.
pub async fn status(flags: &Connection) -> anyhow::Result<()> {
    let status = restore_status(&flags.client()?).await?;
    println!(
        "last restore on this node: {}",
        status["phase"].as_str().unwrap_or("unknown")
    );
    if let Some(error) = status["error"].as_str() {
        println!("error: {error}");
    }
    print!("{}{}", effects(&status), unsupported(&status));
    Ok(())
}

pub(in crate::cli) fn unsupported(status: &Value) -> String {
    if !status["unsupported"].is_array() {
        return "once the cluster is unsealed, run `holdfast operator raft snapshot status` to \
                list restored features that Holdfast does not support\n"
            .to_owned();
    }
    lines("not supported", &status["unsupported"])
}

/// The `external` and `preserved` items of a dry run or a restore's status.
pub(in crate::cli) fn effects(report: &Value) -> String {
    lines("external", &report["external"]) + &lines("preserved", &report["preserved"])
}

pub(super) fn lines(label: &str, items: &Value) -> String {
    let line = |item: &Value| {
        let [kind, name, effect] =
            ["kind", "name", "effect"].map(|key| item[key].as_str().unwrap_or_default());
        // A snapshot's author chose these texts.
        let effect = effect.replace(char::is_control, " ");
        format!("{label}: {kind} {name:?}: {effect}\n")
    };
    items.as_array().into_iter().flatten().map(line).collect()
}

/// Shows how far it is until there is an answer.
async fn send(
    server: &Client,
    path: &str,
    file: Option<File>,
    length: u64,
    meter: &Meter,
) -> anyhow::Result<Response<Incoming>> {
    let (body, body_length) = match file {
        Some(file) => (whole(file, length, meter.clone()), length),
        None => (nothing(), 0),
    };
    tokio::select! {
        answer = server.ask(Method::POST, path, body, body_length) => answer,
        never = follow(server, length, meter) => match never {},
    }
}

/// All of a file, with a meter for how much is sent.
pub(super) fn whole(file: File, length: u64, meter: Meter) -> Body {
    archive(file, 0..length, move |sent| {
        meter.set(SENDING, sent, length)
    })
}

/// A part of a file, in pieces. `count` is told how far the connection has taken
/// it. Where the file stands does not matter, so that several may be under way.
pub(super) fn archive(
    file: File,
    part: Range<u64>,
    count: impl Fn(u64) + Clone + Send + 'static,
) -> Body {
    let Range { start, end } = part;
    let frames = stream::unfold(Some((file, start)), move |state| {
        let count = count.clone();
        async move {
            let (file, sent) = state?;
            let left = sent..end;
            let read = tokio::task::spawn_blocking(move || read_piece(file, left)).await;
            let (file, piece) = match read.map_err(io::Error::from).flatten() {
                Ok(read) => read,
                Err(error) => return Some((Err(BodyError::from(error)), None)),
            };
            if piece.is_empty() {
                return None;
            }
            let sent = sent + piece.len() as u64;
            count(sent);
            Some((Ok(Frame::data(piece)), Some((file, sent))))
        }
    });
    StreamBody::new(frames).boxed_unsync()
}

/// The beginning of what is left; nothing at its end.
fn read_piece(file: File, left: Range<u64>) -> io::Result<(File, Bytes)> {
    let bytes = usize::try_from(left.end - left.start).unwrap_or(PIECE_BYTES);
    let mut piece = vec![0; bytes.min(PIECE_BYTES)];
    let count = file.read_at(&mut piece, left.start)?;
    piece.truncate(count);
    Ok((file, Bytes::from(piece)))
}

pub(super) const SENDING: &str = "sending";

/// Shows what the active node says of the restore, once all is sent.
async fn follow(server: &Client, length: u64, meter: &Meter) -> std::convert::Infallible {
    loop {
        tokio::time::sleep(STATUS_PAUSE).await;
        if !meter.is_beyond(SENDING, length) {
            continue;
        }
        // The answer to the archive decides; this is only shown.
        if let Ok(status) = restore_status(server).await {
            show(&status, meter);
        }
    }
}

pub(super) async fn restore_status(server: &Client) -> anyhow::Result<Value> {
    let path = "restore/status";
    server
        .data_of(server.ask(Method::GET, path, nothing(), 0).await?)
        .await
}

fn show(status: &Value, meter: &Meter) {
    if let Some(phase @ ("verifying" | "restoring")) = status["phase"].as_str() {
        let number = |name: &str| status[name].as_u64().unwrap_or(0);
        meter.set(phase, number("bytes_done"), number("bytes_total"));
    }
}

/// Whether the connection ended without an answer, here or at a proxy between.
/// The restore may go on all the same.
fn is_lost(answer: &anyhow::Result<Response<Incoming>>) -> bool {
    match answer {
        Ok(answer) => matches!(
            answer.status(),
            StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT
        ),
        Err(error) => matches!(
            error.downcast_ref(),
            Some(Unreachable(ClientError::Http { .. }))
        ),
    }
}

/// The end of a restore whose answer was `lost`, as the status tells it.
/// `before` is what that said earlier: the restore before, and those of other
/// nodes, are no news.
async fn await_end(
    server: &Client,
    before: &Value,
    meter: &Meter,
    lost: anyhow::Error,
) -> anyhow::Result<Value> {
    let mut last_news = Instant::now();
    while last_news.elapsed() < SILENCE_MAX {
        tokio::time::sleep(STATUS_PAUSE).await;
        let asked = tokio::time::timeout(SILENCE_MAX, restore_status(server)).await;
        let Ok(Ok(status)) = asked else {
            continue;
        };
        let begun = &status["begun"];
        let is_elsewhere = status["node_id"] != before["node_id"];
        if begun.is_null() || *begun == before["begun"] || is_elsewhere {
            continue;
        }
        last_news = Instant::now();
        match status["phase"].as_str() {
            Some("done") => return Ok(Value::Null),
            Some("failed") => {
                let error = status["error"]
                    .as_str()
                    .unwrap_or("the server gave no reason");
                bail!("the restore failed: {error}");
            }
            _ => show(&status, meter),
        }
    }
    Err(lost.context("the upload completed, but the result of the restore is unknown"))
}

/// No body.
pub(super) fn nothing() -> Body {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn parts_of_a_file_are_sent_wherever_it_stands() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"an archive").unwrap();
        let part = |part| archive(file.try_clone().unwrap(), part, |_| {});
        let (first, last) = (part(0..3), part(3..10));
        let last = last.collect().await.unwrap().to_bytes();
        let first = first.collect().await.unwrap().to_bytes();
        assert_eq!((&first[..], &last[..]), (&b"an "[..], &b"archive"[..]));
    }
}
