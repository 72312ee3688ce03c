//! The recoverable window and its lag, for the schedule's status, the metrics and `sys/health`.

use std::time::Duration;

use serde_json::{Value, json};

use super::inventory::Inventory;
use super::stream::{Stream, Window, time_text};
use super::{Archiving, now};
use crate::physical::Problem;
use crate::physical::measure::Metric;
use crate::vault::backup::auto_snapshots::Schedules;

/// A failure that lasts this long becomes a warning, in microseconds.
const LAG_MAX: u64 = 10_000_000;
const STALLED_AFTER: Duration = Duration::from_secs(3);
const STALLED: &str = "the destination is slow to respond; will retry";
const FAILING: &str = "the archive of changes is behind, so recent writes cannot be recovered to \
                       a point in time: read the snapshot schedule's status for the cause";

impl Archiving {
    /// The windows whose files `inventory` has.
    fn recoverable<'a>(&self, streams: &'a [Stream], inventory: &Inventory) -> Vec<Window<'a>> {
        let windows = self.windows(streams);
        windows
            .iter()
            .flat_map(|it| inventory.parts_of(it))
            .collect()
    }

    /// `refusal` says why the cluster archives nothing.
    pub(crate) fn status(
        &self,
        streams: &[Stream],
        inventory: &Inventory,
        refusal: Option<String>,
    ) -> Value {
        let (windows, progress) = (self.recoverable(streams, inventory), self.progress());
        let progress = progress.unwrap_or_default();
        let window = |it: &Window<'_>| {
            json!({
                "start": time_text(it.start.time),
                "end": time_text(it.end.time),
                "start_index": it.start.index,
                "end_index": it.end.index,
            })
        };
        let gap = |(number, before): (usize, &Window<'_>)| {
            let next = windows.get(number + 1);
            Some(json!({
                "start": time_text(before.end.time),
                "end": next.map_or_else(String::new, |next| time_text(next.start.time)),
                "reason": gap_after(before)?,
            }))
        };
        let is_stalled = progress
            .round_begun
            .is_some_and(|it| STALLED_AFTER < it.elapsed());
        let error = (refusal.or(Some(progress.error).filter(|it| !it.is_empty())))
            .or(is_stalled.then(|| STALLED.to_owned()))
            .or((progress.unverified).map(|it| format!("changes are archived unverified: {it}")))
            .or(inventory.error.clone());
        json!({
            "windows": Vec::from_iter(windows.iter().map(window)),
            "gaps": Vec::from_iter(windows.iter().enumerate().filter_map(gap)),
            "lag_seconds": self.lag().map(seconds),
            "error": error.unwrap_or_default(),
            "stream": streams.last().map_or("", |it| &it.folder),
        })
    }

    /// Empty on a standby.
    pub(crate) fn metrics(&self, name: &str, streams: &[Stream]) -> Vec<Metric> {
        let Some(lag) = self.lag() else {
            return Vec::new();
        };
        let windows = self.recoverable(streams, &self.inventories.last(name));
        let ended = windows.iter().filter_map(gap_after);
        let mut metrics = vec![
            Metric::gauge(
                "holdfast.autosnapshots.continuous.lag_seconds",
                "Age of the newest recoverable point.",
                seconds(lag),
            ),
            Metric::gauge(
                "holdfast.autosnapshots.continuous.gaps",
                "Gaps in the recoverable window.",
                ended.count() as f64,
            ),
        ];
        if let Some((first, last)) = windows.first().zip(windows.last()) {
            metrics.extend([
                Metric::gauge(
                    "holdfast.autosnapshots.continuous.window_start",
                    "Unix time of the oldest recoverable point, in seconds.",
                    seconds(first.start.time),
                ),
                Metric::gauge(
                    "holdfast.autosnapshots.continuous.window_end",
                    "Unix time of the newest recoverable point, in seconds.",
                    seconds(last.end.time),
                ),
            ]);
        }
        metrics
    }

    fn lag(&self) -> Option<u64> {
        Some(now().saturating_sub(self.progress()?.caught_up))
    }
}

impl Schedules {
    pub(in crate::vault::backup) fn lag_problem(&self) -> Option<Problem> {
        // Without a quorum nothing is archived either, and another warning says why.
        let is_late = LAG_MAX <= self.archiving.lag()? && self.storage.is_active();
        is_late.then(|| Problem::warning(FAILING))
    }
}

fn seconds(microseconds: u64) -> f64 {
    (microseconds / 1000) as f64 / 1000.0
}

/// Why the changes after `window` cannot be recovered; `None` if it has the newest.
fn gap_after<'a>(window: &Window<'a>) -> Option<&'a str> {
    match &window.stream.end {
        Some(end) if end.position.index <= window.end.index => Some(&end.reason),
        None if !window.is_cut_short => None,
        _ => Some("the destination has lost files"),
    }
}
