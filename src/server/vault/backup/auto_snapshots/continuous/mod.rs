//! Continuous archiving and point-in-time recovery: `docs/internals/point-in-time.md`.
//!
//! The active node writes every committed change to a *stream*, a folder of batches beside the
//! schedule's snapshots. A snapshot that was taken during a stream is a *base* of it. A state is
//! rebuilt from a base and the batches that follow it.

mod archiver;
mod format;
mod history;
mod inventory;
mod listing;
mod moment;
mod offline;
mod rebuild;
mod retention;
mod status;
mod stream;
mod writer;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use super::config::Config;
use super::{CONFIGS, RECORDS, read_config};
use crate::barrier::Barrier;
use crate::clock;
use crate::depot::{Depot, DepotError, Objects};
use crate::logical::bad;
use crate::physical::feed::CONTINUOUS_PATH;
use crate::vault::backup::auto_snapshots::Schedules;
use crate::vault::backup::snapshots::Captured;
use crate::vault::storage::Session;
use crate::vault::{Result, VaultError, lock};
pub(super) use history::foreign_stream;
use inventory::Inventories;
pub(super) use inventory::{Inventory, presence};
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
pub(crate) const NEEDS_CONTINUOUS: &str =
    "point-in-time recovery needs a snapshot schedule with continuous=true";

/// What the active node knows about the open stream.
#[derive(Default)]
pub(crate) struct Archiving {
    /// `None` on a standby.
    progress: Mutex<Option<Progress>>,
    /// A rebuild takes disk space and memory, so only one runs.
    rebuild_turn: Arc<tokio::sync::Mutex<()>>,
    pub(crate) inventories: Inventories,
}

#[derive(Clone, Default)]
struct Progress {
    /// The open stream's folder, and how far the destination has its changes.
    head: Option<(String, Position)>,
    /// Everything that was acknowledged before this time is recoverable, or lies in a gap.
    caught_up: u64,
    error: String,
    /// Why the last batch is stored but not verified.
    unverified: Option<String>,
    has_attempted: bool,
    /// While a round is under way.
    round_begun: Option<Instant>,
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
        let progress = self.progress().filter(|it| it.has_attempted)?;
        Some(progress.head.map(|(folder, _)| folder))
    }

    fn windows<'a>(&self, streams: &'a [Stream]) -> Vec<Window<'a>> {
        let head = self.progress().and_then(|progress| progress.head);
        stream::windows(streams, head.as_ref())
    }
}

/// The name of the schedule with `continuous=true`.
pub(crate) async fn continuous_name(session: &Session) -> Result<Option<String>> {
    let name = session.value(CONTINUOUS_PATH).await?;
    Ok(name.map(|name| String::from_utf8_lossy(&name).into_owned()))
}

impl Schedules {
    /// The entries that carry the continuous schedule through a restore, encrypted for the restored
    /// state. Without them the restore would hide the window that can undo it.
    pub(in crate::vault::backup) async fn kept_schedule(
        &self,
        session: &Session,
        restored: &Barrier,
    ) -> Result<Vec<(String, Vec<u8>)>> {
        let Some(name) = continuous_name(session).await? else {
            return Ok(Vec::new());
        };
        // This commit's timestamp extends the window to now. A restore does not depend on that.
        let _ = self.record(&name, |_| {}).await;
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

    /// The state at `point`, on the active node.
    pub(in crate::vault::backup) async fn state_at(&self, point: Point) -> Result<Captured> {
        let turn = Arc::clone(&self.archiving.rebuild_turn).lock_owned().await;
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let (now, session) = (now(), self.storage.session().await?);
            let name = continuous_name(&session).await?.unwrap_or_default();
            let Some((config, _)) = read_config(&session, &name).await? else {
                return bad(NEEDS_CONTINUOUS);
            };
            let objects = open(&config)?;
            let (record, _) = self.read_record(&session, &name).await?;
            let streams = record.streams(&objects.place());
            let windows = self.archiving.windows(streams);
            let index = session.reader.applied_index();
            let is_past = point.is_at_or_before(Position { index, time: now });
            // After a clock was ahead, an older window reaches into the time of later streams.
            let has_begun = |it: &Stream| {
                it.supersedes_times() && matches!(point, Point::Time(time) if it.opened <= time)
            };
            let first = streams.iter().rposition(|it| is_past && has_begun(it));
            let later = &streams[first.unwrap_or(0)..];
            let counts = |it: &&Window<'_>| later.iter().any(|own| own.folder == it.stream.folder);
            let mut candidates = windows.iter().rev().filter(counts);
            // After a forced recovery the log reuses indexes; the newest history counts.
            if let Some(window) = candidates.clone().find(|it| it.contains(point)) {
                let limits = (&self.scratch, KEY_BYTES_MAX);
                let mut captured = rebuild::rebuild(&objects, window, point, limits).await?;
                // The turn lasts until the client has the snapshot.
                let entries = captured.source.entries;
                captured.source.entries = Arc::new(move || {
                    let _turn = &turn;
                    entries()
                });
                return Ok(captured);
            }
            let is_recent = (candidates.next()).is_none_or(|it| !point.is_at_or_before(it.end));
            if !is_past || !is_recent || deadline <= Instant::now() {
                let refusal = self.storage.permit(&session).await.err();
                let hint = refusal.map(|it| format!("; later changes may be archived, but {it}"));
                return bad(outside(point, &windows) + &hint.unwrap_or_default());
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
    microseconds(clock::now())
}

pub(super) fn microseconds(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    u64::try_from(since.unwrap_or_default().as_micros()).unwrap_or(u64::MAX)
}

fn failed(error: DepotError) -> VaultError {
    VaultError::Internal(error.to_string())
}
