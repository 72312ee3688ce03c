//! The recoverable window and its lag, for the schedule's status, the metrics and `sys/health`.

use serde_json::{Value, json};

use super::stream::{Stream, Window, time_text};
use super::{Archiving, now};
use crate::physical::Problem;
use crate::physical::measure::Metric;
use crate::vault::backup::Backups;

/// A failure that lasts this long becomes a warning, in microseconds.
const LAG_MAX: u64 = 10_000_000;
const FAILING: &str = "the archive of changes is behind, so recent writes cannot be recovered to \
                       a point in time: read the snapshot schedule's status for the cause";

impl Archiving {
    pub(crate) fn status(&self, streams: &[Stream]) -> Value {
        let (windows, progress) = (self.windows(streams), self.progress());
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
                "reason": before.stream.end.as_ref()?.reason,
            }))
        };
        json!({
            "windows": Vec::from_iter(windows.iter().map(window)),
            "gaps": Vec::from_iter(windows.iter().enumerate().filter_map(gap)),
            "lag_seconds": self.lag().map(seconds),
            "error": progress.map(|progress| progress.error).unwrap_or_default(),
        })
    }

    /// Empty on a standby.
    pub(crate) fn metrics(&self, streams: &[Stream]) -> Vec<Metric> {
        let Some(lag) = self.lag() else {
            return Vec::new();
        };
        let windows = self.windows(streams);
        let ended = windows.iter().filter(|it| !it.stream.is_open());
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

impl Backups {
    pub(crate) fn problem(&self) -> Option<Problem> {
        // Without a quorum nothing is archived either, and another warning says why.
        let is_late = LAG_MAX <= self.archiving.lag()? && self.storage.is_active();
        is_late.then(|| Problem::warning(FAILING))
    }
}

fn seconds(microseconds: u64) -> f64 {
    (microseconds / 1000) as f64 / 1000.0
}
