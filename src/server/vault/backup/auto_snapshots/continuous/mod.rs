//! Continuous archiving and point-in-time recovery: `docs/internals/point-in-time.md`.
//!
//! The active node writes every committed change to a *stream*, a folder of batches beside the
//! schedule's snapshots. A snapshot that was taken during a stream is a *base* of it. A state is
//! rebuilt from a base and the batches that follow it.

mod archiver;
mod format;
mod offline;
mod rebuild;
mod retention;
mod status;
mod stream;

use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use super::config::Config;
use super::{CONFIGS, RECORDS, read_config, read_record};
use crate::barrier::Barrier;
use crate::depot::{Depot, DepotError, Objects};
use crate::logical::bad;
use crate::physical::feed::CONTINUOUS_PATH;
use crate::vault::backup::Backups;
use crate::vault::backup::snapshots::Captured;
use crate::vault::storage::Session;
use crate::vault::{Result, VaultError, lock};
pub use offline::{Rebuilt, rebuild_snapshot};
pub(super) use retention::{add_base, prune};
pub use stream::Point;
pub(super) use stream::{Base, Stream};
use stream::{Position, Window, outside};

/// How long a request for a recent point waits for its batch.
const WAIT_MAX: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_millis(50);
/// Memory for the keys that changed between a base and the point.
const KEY_BYTES_MAX: usize = 512 << 20;

/// What the active node knows about the open stream.
#[derive(Default)]
pub(crate) struct Archiving {
    /// `None` until the archiver's first attempt.
    progress: Mutex<Option<Progress>>,
    /// A rebuild takes disk space and memory, so only one runs.
    rebuild_turn: tokio::sync::Mutex<()>,
}

#[derive(Clone)]
struct Progress {
    /// The open stream's folder, and how far the destination has its changes.
    head: Option<(String, Position)>,
    /// Everything that was acknowledged before this time is archived, or lies in a gap.
    caught_up: u64,
    error: String,
}

impl Archiving {
    pub(crate) fn clear(&self) {
        *lock(&self.progress) = None;
    }

    fn progress(&self) -> Option<Progress> {
        lock(&self.progress).clone()
    }

    /// `None` before the archiver's first attempt; then the folder of the stream that it writes.
    pub(super) fn folder(&self) -> Option<Option<String>> {
        Some(self.progress()?.head.map(|(folder, _)| folder))
    }

    fn windows<'a>(&self, streams: &'a [Stream]) -> Vec<Window<'a>> {
        let head = self.progress().and_then(|progress| progress.head);
        let window = |stream: &'a Stream| {
            let head = head.as_ref().filter(|(folder, _)| *folder == stream.folder);
            stream.window(head.map(|(_, position)| *position))
        };
        streams.iter().filter_map(window).collect()
    }
}

/// The name of the schedule with `continuous=true`.
pub(super) async fn continuous_name(session: &Session) -> Result<Option<String>> {
    let name = session.value(CONTINUOUS_PATH).await?;
    Ok(name.map(|name| String::from_utf8_lossy(&name).into_owned()))
}

/// The entries that carry the continuous schedule through a restore, encrypted for the restored
/// state. Without them the restore would hide the window that can undo it.
pub(crate) async fn kept_schedule(
    session: &Session,
    restored: &Barrier,
) -> Result<Vec<(String, Vec<u8>)>> {
    let Some(name) = continuous_name(session).await? else {
        return Ok(Vec::new());
    };
    let paths = [
        CONTINUOUS_PATH.to_owned(),
        format!("{CONFIGS}{name}"),
        format!("{RECORDS}{name}"),
    ];
    let mut entries = Vec::new();
    for path in paths {
        if let Some(plaintext) = session.value(&path).await? {
            let stored = restored.encrypt(&path, &plaintext);
            entries.push((path, stored));
        }
    }
    Ok(entries)
}

impl Backups {
    /// The state at `point`, on the active node.
    pub(in crate::vault::backup) async fn state_at(&self, point: Point) -> Result<Captured> {
        let _turn = self.archiving.rebuild_turn.lock().await;
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let (now, session) = (now(), self.storage.session().await?);
            let name = continuous_name(&session).await?.unwrap_or_default();
            let Some((config, _)) = read_config(&session, &name).await? else {
                return bad(
                    "point-in-time recovery needs a snapshot schedule with continuous=true",
                );
            };
            let objects = open(&config)?;
            let (record, _) = read_record(&session, &name).await?;
            let windows =
                (self.archiving).windows(record.streams(&self.cluster(), &objects.place()));
            // After a forced recovery the log reuses indexes; the newest history counts.
            if let Some(window) = windows.iter().rev().find(|it| it.contains(point)) {
                let limits = (&self.scratch, KEY_BYTES_MAX);
                return rebuild::rebuild(&objects, window, point, limits).await;
            }
            let index = session.reader.applied_index();
            let is_past = point.is_at_or_before(Position { index, time: now });
            let is_recent = windows
                .last()
                .is_none_or(|it| !point.is_at_or_before(it.end));
            if !is_past || !is_recent || deadline <= Instant::now() {
                return bad(outside(point, &windows));
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

pub(super) fn open(config: &Config) -> Result<Objects> {
    let depot = Depot::open(&config.destination, &config.credentials);
    depot.map(Objects::new).map_err(failed)
}

/// Microseconds since 1970.
fn now() -> u64 {
    microseconds(SystemTime::now())
}

pub(super) fn microseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

fn failed(error: DepotError) -> VaultError {
    VaultError::Internal(error.to_string())
}
