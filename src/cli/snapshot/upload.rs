//! Large archives are sent in parts, and each goes on where the server has its
//! end: a connection that is cut costs seconds, not hours.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use aws_lc_rs::digest::{Context as Digest, SHA256};
use hyper::{Method, StatusCode};

use super::meter::Meter;
use super::transfer::{SENDING, archive, nothing};
use crate::cli::client::Client;

/// Shorter archives are sent in one request, as `bao` does.
pub const LENGTH_MIN: u64 = 16 << 20;
/// Of one request: few minutes at most, whatever is between here and there.
const PART_BYTES: u64 = 128 << 20;
/// What tells archives from each other is at their ends.
const SAMPLE_BYTES: usize = 16 << 10;
/// How long a connection may stand still.
const STILL_MAX: Duration = Duration::from_secs(45);
/// How long it is tried while nothing arrives.
const TRY_FOR: Duration = Duration::from_secs(180);
const PAUSE: Duration = Duration::from_secs(1);

/// Sends all of `file`. Returns the name by which the server knows it; `None` if
/// it takes archives in one piece only.
///
/// # Errors
/// The server's words; no progress for three minutes.
pub async fn send(
    server: &Client,
    file: &File,
    length: u64,
    meter: &Meter,
) -> anyhow::Result<Option<String>> {
    let id = identity(file, length).context("read the archive")?;
    // Another server, or one that refuses: the archive itself gets the answer.
    let Ok(mut received) = received(server, &id).await else {
        return Ok(None);
    };
    if 0 < received {
        eprintln!("resuming an earlier upload");
    }
    let mut last_news = Instant::now();
    while received < length {
        let end = length.min(received + PART_BYTES);
        let sent = send_part(server, &id, file, (received, end, length), meter).await;
        let trouble = match sent {
            Ok(()) => None,
            Err(Trouble::Final(error)) => return Err(error),
            Err(Trouble::Passing(error)) => Some(error),
        };
        if trouble.is_some() {
            tokio::time::sleep(PAUSE).await;
        }
        match self::received(server, &id).await {
            Ok(now) if now != received => {
                // Less, if another node has become active.
                (received, last_news) = (now, Instant::now());
                if let Some(trouble) = trouble {
                    eprintln!("{trouble:#}: resuming from {received} bytes");
                }
            }
            Ok(_) | Err(_) if last_news.elapsed() < TRY_FOR => {}
            Ok(_) => bail!(
                trouble.unwrap_or_else(|| anyhow::anyhow!("the upload is making no progress"))
            ),
            Err(error) => return Err(error),
        }
    }
    meter.set(SENDING, length, length);
    Ok(Some(id))
}

/// The same for the same archive, also when this program is started again. No
/// shorter one than [`LENGTH_MIN`] has a name. A wrong one would be found out: the server verifies the whole.
fn identity(file: &File, length: u64) -> std::io::Result<String> {
    let mut digest = Digest::new(&SHA256);
    digest.update(&length.to_be_bytes());
    let mut sample = [0; SAMPLE_BYTES];
    for offset in [0, length.saturating_sub(SAMPLE_BYTES as u64)] {
        file.read_exact_at(&mut sample, offset)?;
        digest.update(&sample);
    }
    Ok(hex::encode(&digest.finish().as_ref()[..16]))
}

async fn received(server: &Client, id: &str) -> anyhow::Result<u64> {
    let path = format!("snapshot-upload/{id}");
    let asked = server.ask(Method::GET, &path, nothing(), 0);
    let asked = tokio::time::timeout(STILL_MAX, asked).await;
    let told = server
        .data_of(asked.context("the request timed out")??)
        .await?;
    told["bytes_received"]
        .as_u64()
        .context("the response has no bytes_received")
}

enum Trouble {
    /// It may go on after a while.
    Passing(anyhow::Error),
    Final(anyhow::Error),
}

async fn send_part(
    server: &Client,
    id: &str,
    file: &File,
    (start, end, length): (u64, u64, u64),
    meter: &Meter,
) -> Result<(), Trouble> {
    let unreadable = |error: std::io::Error| Trouble::Final(error.into());
    let part = file.try_clone().map_err(unreadable)?;
    let sent = Arc::new(AtomicU64::new(start));
    let noted = Arc::clone(&sent);
    let meter = meter.clone();
    let body = archive(part, start..end, move |sent| {
        noted.store(sent, Ordering::Relaxed);
        meter.set(SENDING, sent, length);
    });
    let path = format!("snapshot-upload/{id}?offset={start}");
    let answer = tokio::select! {
        answer = server.ask(Method::POST, &path, body, end - start) => answer,
        () = until_still(&sent) => Err(anyhow::anyhow!("the connection stalled")),
    };
    let answer = answer.map_err(Trouble::Passing)?;
    let status = answer.status();
    let passes = status.is_server_error() && status != StatusCode::INSUFFICIENT_STORAGE
        || [StatusCode::CONFLICT, StatusCode::REQUEST_TIMEOUT].contains(&status);
    match server.data_of(answer).await {
        Ok(_) => Ok(()),
        Err(error) if passes => Err(Trouble::Passing(error)),
        Err(error) => Err(Trouble::Final(error)),
    }
}

/// A connection that is dead at the other end only would be noticed by nobody.
async fn until_still(sent: &AtomicU64) {
    let mut seen = (sent.load(Ordering::Relaxed), Instant::now());
    while seen.1.elapsed() < STILL_MAX {
        tokio::time::sleep(PAUSE).await;
        let now = sent.load(Ordering::Relaxed);
        if now != seen.0 {
            seen = (now, Instant::now());
        }
    }
}
