//! `sys/storage/raft/usage` and its metrics: what fills the state, and who holds the tokens.
//!
//! Token counts come from the expiry ledger. Sizes come from a scan of the whole state, which
//! all askers share and which never runs on an asynchronous thread.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use serde_json::json;
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinHandle;

use crate::logical::{Schema, data};
use crate::physical::measure::Metric;
use crate::physical::{PhysicalError, Reader};
use crate::vault::mounts::MountTable;
use crate::vault::storage::{Session, Storage};
use crate::vault::tokens::{Call, Route, Tokens};
use crate::vault::{Response, Result, lock, object, rfc3339};

/// After a scan, the next one for a request waits this many times as long as it took.
const REST_FACTOR: u32 = 9;
/// A request takes the last scan rather than wait longer for the next to begin.
const REST_WAIT_MAX: Duration = Duration::from_secs(1);
/// The same for scrapes, which never stop coming and never wait.
const SCRAPE_REST_FACTOR: u32 = 99;
const SCRAPE_REST_MIN: Duration = Duration::from_secs(60);
/// How many of the largest mounts or roles have their own series.
const SERIES_MAX: usize = 50;
/// Stands for what belongs to no mount, and for the rest of the series.
const OTHER: &str = "other";

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/usage")
            .on_active()
            .read(
                "raft-read-usage",
                "Read the size of each mount and the number of tokens of each role.",
            )
            .returns(USAGE)
            .run(show),
    ]
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Size {
    entries: u64,
    bytes: u64,
}

struct Scan {
    /// `None` if the state could not be read.
    by_folder: Option<BTreeMap<String, Size>>,
    index: u64,
    begun: SystemTime,
    ended: Instant,
    took: Duration,
}

#[derive(Default)]
struct Scanner {
    /// The scanning thread holds it, so that a cancelled request lets no second scan begin.
    turn: Arc<tokio::sync::Mutex<()>>,
    last: Arc<Mutex<Option<Arc<Scan>>>>,
}

impl Size {
    fn add(&mut self, other: Self) {
        self.entries += other.entries;
        self.bytes += other.bytes;
    }
}

impl Scanner {
    fn last(&self) -> Option<Arc<Scan>> {
        lock(&self.last).clone()
    }

    /// A scan that includes the writes up to `index`, unless that would scan too often.
    async fn including(
        &self,
        index: u64,
        newest: impl FnOnce() -> Arc<dyn Reader>,
    ) -> Option<Arc<Scan>> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        if let Some(last) = self.last() {
            let rest = (last.took * REST_FACTOR).saturating_sub(last.ended.elapsed());
            if index <= last.index || REST_WAIT_MAX < rest {
                return Some(last);
            }
            tokio::time::sleep(rest).await;
        }
        // The newest view also serves every request that is waiting for its turn.
        self.begin(turn, newest()).await.ok()?;
        self.last()
    }

    /// The last scan. Begins the next if it is due.
    fn without_waiting(&self, reader: &Arc<dyn Reader>) -> Option<Arc<Scan>> {
        let (turn, last) = (Arc::clone(&self.turn).try_lock_owned(), self.last());
        let is_due = last.as_ref().is_none_or(|last| {
            let rest = SCRAPE_REST_MIN.max(last.took * SCRAPE_REST_FACTOR);
            last.index < reader.applied_index() && rest < last.ended.elapsed()
        });
        if let (Ok(turn), true) = (turn, is_due) {
            drop(self.begin(turn, Arc::clone(reader)));
        }
        last
    }

    fn begin(&self, turn: OwnedMutexGuard<()>, reader: Arc<dyn Reader>) -> JoinHandle<()> {
        let last = Arc::downgrade(&self.last);
        tokio::task::spawn_blocking(move || {
            let (begun, started) = (SystemTime::now(), Instant::now());
            // A seal or a restore drops the scanner, and a shutdown waits for this thread.
            let by_folder = sizes_by_folder(reader.as_ref(), || 0 < last.strong_count());
            if let Some(last) = last.upgrade() {
                *lock(&last) = Some(Arc::new(Scan {
                    by_folder,
                    index: reader.applied_index(),
                    begun,
                    ended: Instant::now(),
                    took: started.elapsed(),
                }));
            }
            drop(turn);
        })
    }
}

/// Blocks for as long as it takes to read the state. `None` unless Raft holds the entries and
/// can read them.
fn sizes_by_folder(
    reader: &dyn Reader,
    is_wanted: impl Fn() -> bool,
) -> Option<BTreeMap<String, Size>> {
    let mut sizes = BTreeMap::<String, Size>::new();
    for entry in reader.sizes()?.take_while(|_| is_wanted()) {
        let (key, value_bytes) = entry.ok()?;
        let (folder, bytes) = (folder_of(&key), (key.len() + value_bytes) as u64);
        let size = Size { entries: 1, bytes };
        match sizes.get_mut(folder) {
            Some(total) => total.add(size),
            None => drop(sizes.insert(folder.to_owned(), size)),
        }
    }
    Some(sizes)
}

/// The data prefix of the mount that `key` belongs to, or else its first segment.
fn folder_of(key: &str) -> &str {
    if key.starts_with("sys/token/") || key.starts_with("sys/expire/") {
        return "sys/token/";
    }
    let is_mounted = key.starts_with("logical/") || key.starts_with("auth/");
    let end = key.match_indices('/').nth(usize::from(is_mounted));
    end.map_or("", |(slash, _)| &key[..=slash])
}

/// Sizes by mount path, the largest first.
fn by_mount(scan: &Scan, table: &MountTable) -> Vec<(String, Size)> {
    let mounts = table.all().map(|mount| &mount.entry);
    let paths: BTreeMap<_, _> = mounts.map(|it| (it.data_prefix(), it.api_path())).collect();
    let mut sizes = BTreeMap::<String, Size>::new();
    for (folder, size) in scan.by_folder.iter().flatten() {
        let path = match folder.as_str() {
            "sys/" | "core/" => folder,
            _ => paths.get(folder).map_or(OTHER, String::as_str),
        };
        sizes.entry(path.to_owned()).or_default().add(*size);
    }
    let mut sizes = Vec::from_iter(sizes);
    sizes.sort_by_key(|(_, size)| Reverse(size.bytes));
    sizes
}

/// Token counts by mount path and role, the largest first.
async fn by_role(
    tokens: &Tokens,
    session: &Session,
    table: &MountTable,
) -> Result<Vec<((String, String), u64)>> {
    let mut counts = BTreeMap::<_, u64>::new();
    for (issuer, count) in tokens.by_issuer(session).await? {
        let (path, role) = &*issuer;
        let mount = match table.route(path) {
            Some((mount, _)) if mount.entry.table.is_auth() => mount.entry.api_path(),
            _ => format!("{path}/"),
        };
        *counts.entry((mount, role.clone())).or_default() += count;
        tokio::task::consume_budget().await;
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| Reverse(*count));
    Ok(counts)
}

async fn show(call: Call) -> Result<Response> {
    let (session, table) = (&call.session, MountTable::read(&call.session).await?);
    let tokens = by_role(call.tokens(), session, &table).await?.into_iter();
    let tokens =
        tokens.map(|((mount, role), count)| json!({"mount": mount, "role": role, "count": count}));
    let (index, newest) = (session.reader.applied_index(), || {
        call.storage.backend().local()
    });
    let scan = match call.storage.log() {
        Ok(_) => session.cache::<Scanner>().including(index, newest).await,
        Err(_) => None,
    };
    if scan.as_ref().is_some_and(|scan| scan.by_folder.is_none()) {
        let reason = "this node failed to read stored data: see sys/health".into();
        return Err(PhysicalError::Unavailable { reason }.into());
    }
    let mounts = scan.iter().flat_map(|scan| by_mount(scan, &table));
    let mounts = mounts
        .map(|(mount, size)| json!({"mount": mount, "entries": size.entries, "bytes": size.bytes}));
    Ok(data(object(json!({
        "mounts": Vec::from_iter(mounts),
        "measured_at": scan.map(|scan| rfc3339(scan.begun)),
        "tokens": Vec::from_iter(tokens),
    }))))
}

/// Of the active node. What is not known yet is left out.
pub(crate) async fn metrics(storage: &Storage, tokens: &Tokens, session: &Session) -> Vec<Metric> {
    let Ok(table) = MountTable::read(session).await else {
        return Vec::new();
    };
    let mut metrics = Vec::new();
    let roles = by_role(tokens, session, &table).await.unwrap_or_default();
    let other = (OTHER.to_owned(), String::new());
    for ((mount, role), count) in largest(roles, other, |sum, count| *sum += count) {
        let about = "Tokens that this auth mount issued for this role.";
        let gauge = Metric::gauge("holdfast.usage.tokens", about, count as f64);
        metrics.push(gauge.of("mount", &mount).of("role", &role));
    }
    let scanner = storage.log().is_ok().then(|| session.cache::<Scanner>());
    let scan = scanner.and_then(|scanner| scanner.without_waiting(&session.reader));
    let mounts = scan.map(|scan| by_mount(&scan, &table)).unwrap_or_default();
    for (mount, size) in largest(mounts, OTHER.to_owned(), Size::add) {
        let gauges = [
            Metric::gauge(
                "holdfast.usage.entries",
                "Storage entries of this mount.",
                size.entries as f64,
            ),
            Metric::gauge(
                "holdfast.usage.bytes",
                "Bytes of keys and values of this mount.",
                size.bytes as f64,
            ),
        ];
        metrics.extend(gauges.map(|gauge| gauge.of("mount", &mount)));
    }
    metrics
}

/// Keeps the first [`SERIES_MAX`] of `rows`, and adds up the rest under `other`.
fn largest<K: Ord + Clone, V: Default>(
    rows: Vec<(K, V)>,
    other: K,
    add: impl Fn(&mut V, V),
) -> BTreeMap<K, V> {
    let mut kept = BTreeMap::new();
    for (position, (key, value)) in rows.into_iter().enumerate() {
        let key = if position < SERIES_MAX {
            key
        } else {
            other.clone()
        };
        add(kept.entry(key).or_default(), value);
    }
    kept
}

const USAGE: Schema = Schema::new(
    "StorageUsage",
    "mounts       [MountUsage]!  The largest first. Empty unless Raft holds the data.
     measured_at  time?!         When the scan of the mounts began.
     tokens       [TokenUsage]!  Current counts, the largest first.",
)
.with(&[MOUNT_USAGE, TOKEN_USAGE]);
const MOUNT_USAGE: Schema = Schema::new(
    "MountUsage",
    "mount    string!   A mount's path, core/ or other.
     entries  integer!  How many entries it holds.
     bytes    integer!  The size of its keys and encrypted values.",
);
const TOKEN_USAGE: Schema = Schema::new(
    "TokenUsage",
    "mount  string!   An auth mount's path, or sys/wrapping/.
     role   string!   The role that issued them, if any.
     count  integer!  How many tokens exist.",
);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;
    use crate::physical::{BoxFuture, Scanned};
    use crate::types::StoredValue;

    /// A state that changes all the time, and whose scans wait for the test.
    #[derive(Default)]
    struct State {
        index: AtomicU64,
        scans: AtomicU64,
        gate: tokio::sync::Mutex<()>,
    }

    impl Reader for State {
        fn value<'a>(
            &'a self,
            _: &'a str,
        ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>> {
            unreachable!()
        }

        fn list<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
            unreachable!()
        }

        fn restore_epoch(&self) -> u64 {
            0
        }

        fn applied_index(&self) -> u64 {
            self.index.fetch_add(1, Ordering::Relaxed)
        }

        fn sizes(&self) -> Option<Scanned<(String, usize)>> {
            self.scans.fetch_add(1, Ordering::Relaxed);
            // Panics on an asynchronous thread.
            drop(self.gate.blocking_lock());
            let keys = [
                "logical/a/b/c",
                "logical/a/d",
                "logical/x",
                "sys/expire/id/e",
            ];
            Some(Box::new(
                keys.map(|key| Ok((key.to_owned(), 2))).into_iter(),
            ))
        }
    }

    #[tokio::test]
    async fn requests_and_scrapes_share_a_scan_that_outlives_its_request() {
        let (scanner, state) = (Scanner::default(), Arc::new(State::default()));
        let reader: Arc<dyn Reader> = state.clone();
        let ask = || scanner.including(reader.applied_index(), || reader.clone());
        let closed = state.gate.lock().await;
        assert!(ask().now_or_never().is_none());
        let waiting = join_all(Vec::from_iter((0..20).map(|_| ask())));
        assert!((0..20).all(|_| scanner.without_waiting(&reader).is_none()));
        drop(closed);
        for scan in waiting.await {
            let size = |entries, bytes| Size { entries, bytes };
            let expected = [
                ("", size(1, 11)),
                ("logical/a/", size(2, 28)),
                ("sys/token/", size(1, 17)),
            ];
            let expected = expected.map(|(folder, size)| (folder.to_owned(), size));
            assert_eq!(scan.unwrap().by_folder, Some(expected.into()));
        }
        assert!(scanner.without_waiting(&reader).is_some());
        drop(scanner.turn.lock().await);
        assert_eq!(state.scans.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn series_are_bounded_and_add_up() {
        let rows = (1..=1000).map(|number| (number, 1)).collect();
        let series = largest(rows, 0, |sum: &mut usize, count| *sum += count);
        assert_eq!(
            (series.len(), series[&0]),
            (SERIES_MAX + 1, 1000 - SERIES_MAX)
        );
    }
}
