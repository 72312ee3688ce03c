//! What became of a schedule's snapshots, and which are kept. Times are the
//! clock of whoever led, in milliseconds since 1970.

mod files;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::continuous::{Inventory, Stream};
use crate::clock;
use crate::depot::Presence;
use crate::vault::{object, rfc3339};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The id of the branch that wrote the record.
    cluster_id: String,
    /// What all their URLs begin with.
    place: String,
    /// Start of an attempt that has not ended; whoever made it may be gone.
    begun: Option<u64>,
    /// The last attempt that ended.
    last: Option<Attempt>,
    /// The last one that was stored and verified.
    good: Option<Attempt>,
    consecutive_errors: u32,
    /// Why surplus snapshots were not removed.
    #[serde(default)]
    retention_error: String,
    /// Consecutive failures to remove them. Unlike failed attempts, they cause no early retry.
    #[serde(default)]
    retention_errors: u32,
    /// Consecutive snapshots that are stored but not verified. Only the first causes an early retry.
    #[serde(default, skip_serializing_if = "is_zero")]
    unverified: u32,
    /// Oldest first.
    snapshots: Vec<Snapshot>,
    /// Of archived changes, oldest first. Only the last can be open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    streams: Vec<Stream>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Attempt {
    started: u64,
    ended: u64,
    url: String,
    error: String,
}

/// One that was begun, and perhaps stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(super) name: String,
    /// Whose folder it is in; empty for clouds.
    pub(super) node_id: String,
    /// It is known to be whole.
    pub(super) whole: bool,
    /// It was taken early, for a new stream, and does not count against `retain`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_extra: bool,
    /// It is from before this branch, so retention neither counts nor deletes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_inherited: bool,
    /// The destination lacked it when retention last looked, so it does not count against `retain`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_missing: bool,
    /// The destination took it, but did not give it back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_unverified: bool,
    /// The destination gave an error when retention last looked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_unconfirmed: bool,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// Before the first attempt after a failure; doubled by each further one.
const RETRY_MS: u64 = 60_000;
/// Between two snapshots that replace a lost base.
const LOST_BASE_SECONDS: u64 = 5;
/// Attempts whose end is not known, at most.
const UNFINISHED_MAX: usize = 16;
/// Ended streams without a base, which only the node that has their folder can delete.
const UNUSED_STREAMS_MAX: usize = 64;

impl Record {
    /// When the next snapshot is due.
    pub(super) fn due(&self, interval_seconds: u64, now: u64) -> u64 {
        let interval = interval_seconds.saturating_mul(1000);
        let last = self.last.as_ref().map(|last| last.started);
        let Some(started) = self.begun.max(last) else {
            return now;
        };
        // A clock that was far ahead must not stop the schedule.
        if now.saturating_add(interval) < started {
            return now;
        }
        // An attempt without an end was one too many for somebody.
        let unended = u32::from(self.begun.is_some());
        let errors = self.consecutive_errors.saturating_add(unended);
        let errors = errors.max((self.unverified == 1).into());
        let wait = match errors {
            0 => interval,
            errors => interval.min(RETRY_MS << (errors - 1).min(10)),
        };
        started.saturating_add(wait)
    }

    /// The record as the branch `id` sees it. It inherits the files of an earlier branch of its Raft
    /// cluster, and forgets those of the cluster whose snapshot it was restored from.
    pub(super) fn on_branch(mut self, id: &str) -> Self {
        if self.cluster_id.split('-').next() != id.split('-').next() {
            self.snapshots.clear();
            self.streams.clear();
        } else if self.cluster_id != id {
            self.snapshots.retain(|it| it.whole);
            self.snapshots
                .iter_mut()
                .for_each(|it| it.is_inherited = true);
            self.streams
                .iter_mut()
                .for_each(|it| it.is_inherited = true);
        }
        id.clone_into(&mut self.cluster_id);
        self
    }

    /// Before anything is written, so that nothing is forgotten. What was kept
    /// in another place is not ours any more.
    pub(super) fn begin(&mut self, now: u64, place: &str, next: Snapshot) {
        self.claim(place);
        self.begun = Some(now);
        self.snapshots.push(next);
        let unfinished = self
            .snapshots
            .iter()
            .filter(|snapshot| !snapshot.whole)
            .count();
        if UNFINISHED_MAX < unfinished
            && let Some(oldest) = self.snapshots.iter().position(|snapshot| !snapshot.whole)
        {
            self.snapshots.remove(oldest);
        }
    }

    fn claim(&mut self, place: &str) {
        if self.place != place {
            place.clone_into(&mut self.place);
            self.snapshots.clear();
            self.streams.clear();
        }
    }

    /// The streams in `place`.
    pub(super) fn streams(&self, place: &str) -> &[Stream] {
        if self.place == place {
            &self.streams
        } else {
            &[]
        }
    }

    pub(super) fn place(&self) -> &str {
        &self.place
    }

    pub(super) fn stream_mut(&mut self, folder: &str) -> Option<&mut Stream> {
        self.streams.iter_mut().find(|it| it.folder == folder)
    }

    pub(super) fn add_stream(&mut self, place: &str, stream: &Stream) {
        self.claim(place);
        let is_unused = |stream: &Stream| stream.bases.is_empty();
        if UNUSED_STREAMS_MAX <= self.streams.iter().filter(|it| is_unused(it)).count()
            && let Some(oldest) = self.streams.iter().position(is_unused)
        {
            self.streams.remove(oldest);
        }
        self.streams.push(stream.clone());
    }

    /// When a snapshot is due for the open stream in `folder`, unless `has_base` holds for it.
    pub(super) fn base_due(
        &self,
        folder: &str,
        now: u64,
        has_base: impl Fn(&Stream) -> bool,
    ) -> Option<u64> {
        let stream = self.streams.last().filter(|it| it.folder == folder)?;
        let started = self.begun.max(self.last.as_ref().map(|last| last.started));
        // Another snapshot would be as unreadable as the last.
        let is_futile = 0 < self.unverified && !stream.bases.is_empty();
        (stream.is_open() && !has_base(stream) && !is_futile).then(|| match started {
            Some(started) if started <= stream.opened / 1000 => now,
            _ if self.consecutive_errors == 0 && !stream.bases.is_empty() => {
                self.due(LOST_BASE_SECONDS, now)
            }
            _ => self.due(RETRY_MS / 1000, now),
        })
    }

    /// Whether the last attempt seems to lie in the future, so the clock has gone back.
    pub(super) fn is_ahead_of(&self, now: u64) -> bool {
        self.last.as_ref().is_some_and(|last| now < last.started)
    }

    /// The attempt ended.
    pub(super) fn end(&mut self, now: u64, name: &str, outcome: &Result<(), String>) {
        let started = self.begun.take().unwrap_or(now);
        let position = self
            .snapshots
            .iter()
            .position(|snapshot| snapshot.name == name);
        let attempt = |url: String, error: String| Attempt {
            started,
            ended: now,
            url,
            error,
        };
        match outcome {
            Ok(()) => {
                let mut url = String::new();
                if let Some(position) = position {
                    self.snapshots[position].whole = true;
                    url = format!("{}{name}", self.place);
                }
                (self.consecutive_errors, self.unverified) = (0, 0);
                self.good = Some(attempt(url.clone(), String::new()));
                self.last = Some(attempt(url, String::new()));
            }
            Err(error) => {
                self.consecutive_errors = self.consecutive_errors.saturating_add(1);
                self.last = Some(attempt(String::new(), error.clone()));
            }
        }
    }

    /// The attempt stored its snapshot, but could not verify it for `reason`.
    pub(super) fn end_unverified(&mut self, now: u64, name: &str, reason: &str) {
        let (good, count) = (self.good.take(), self.unverified);
        self.end(now, name, &Ok(()));
        (self.good, self.unverified) = (good, count.saturating_add(1));
        if let Some(last) = &mut self.last {
            last.error = format!("the snapshot is stored, but not verified: {reason}");
        }
        for snapshot in self.snapshots.iter_mut().filter(|it| it.name == name) {
            snapshot.is_unverified = true;
        }
    }

    /// Of any node, because the folder may be shared.
    pub(super) fn unfinished_names(&self) -> Vec<&str> {
        let left = self.snapshots.iter().filter(|it| !it.whole);
        left.map(|it| &*it.name).collect()
    }

    /// Those that were begun by this node and never got their names.
    pub(super) fn unfinished(&self, node_id: &str) -> Vec<Snapshot> {
        let snapshots = self.snapshots.iter();
        let left = snapshots.filter(|snapshot| !snapshot.whole && snapshot.node_id == node_id);
        left.cloned().collect()
    }

    /// These are gone.
    pub(super) fn forget(&mut self, gone: &[String], retention_error: &str) {
        self.snapshots
            .retain(|snapshot| !gone.contains(&snapshot.name));
        self.streams.retain(|it| !gone.contains(&it.folder));
        retention_error.clone_into(&mut self.retention_error);
        self.retention_errors = match retention_error {
            "" => 0,
            _ => self.retention_errors.saturating_add(1),
        };
    }

    /// Of the last snapshot that was stored and verified.
    pub(super) fn newest_url(&self) -> Option<&str> {
        let url = self.good.as_ref().map(|good| good.url.as_str());
        url.filter(|url| !url.is_empty())
    }

    pub(super) fn consecutive_errors(&self) -> u32 {
        self.consecutive_errors
            .saturating_add(self.retention_errors)
            .saturating_add(self.unverified)
    }

    /// Seconds since 1970.
    pub(super) fn last_success(&self) -> Option<u64> {
        self.good.as_ref().map(|good| good.ended / 1000)
    }

    /// As the status tells it.
    pub(super) fn shown(
        &self,
        interval_seconds: u64,
        (inventory, keeper): (&Inventory, &str),
    ) -> Map<String, Value> {
        let time = |at: Option<u64>| at.map_or_else(String::new, |at| rfc3339(system_time(at)));
        let (last, good) = (self.last.as_ref(), self.good.as_ref());
        let whole = self.snapshots.iter().filter(|snapshot| snapshot.whole);
        let is_lost = |it: &Snapshot| inventory.snapshots.get(&it.name) == Some(&Presence::Missing);
        // Another node's folder may not be this one.
        let visible = BTreeSet::from_iter(
            whole
                .clone()
                .filter(|it| !is_lost(it))
                .map(|it| &it.node_id),
        );
        let is_here = |it: &Snapshot| it.node_id == keeper || visible.contains(&it.node_id);
        let (lost, present): (Vec<_>, Vec<_>) = whole.partition(|it| is_lost(it) && is_here(it));
        let shown = |snapshot: &Snapshot| {
            let mut shown = json!({"url": format!("{}{}", self.place, snapshot.name)});
            if !snapshot.node_id.is_empty() {
                shown["node_id"] = snapshot.node_id.clone().into();
            }
            if snapshot.is_unverified {
                shown["unverified"] = true.into();
            }
            if snapshot.is_inherited {
                shown["inherited"] = true.into();
            }
            shown
        };
        object(json!({
            "consecutive_errors": self.consecutive_errors(),
            "last_snapshot_start": time(last.map(|last| last.started)),
            "last_snapshot_end": time(last.map(|last| last.ended)),
            "last_snapshot_error": last.map_or("", |last| &last.error),
            "last_snapshot_url": last.map_or("", |last| &last.url),
            "next_snapshot_start": time(Some(self.due(interval_seconds, milliseconds(clock::now())))),
            "snapshot_start": time(good.map(|good| good.started)),
            "snapshot_url": good.map_or("", |good| &good.url),
            "in_progress": self.begun.is_some(),
            "retention_error": self.retention_error,
            "snapshots": Vec::from_iter(present.into_iter().map(shown)),
            "missing_snapshots": Vec::from_iter(lost.into_iter().map(shown)),
            "destination_error": inventory.error.clone().unwrap_or_default(),
        }))
    }
}

/// When a schedule with `file_prefix` took the snapshot `name`, in microseconds since 1970.
pub(super) fn snapshot_time(name: &str, file_prefix: &str) -> Option<u64> {
    let digits = name
        .strip_prefix(file_prefix)?
        .strip_prefix('-')?
        .strip_suffix(".snap")?;
    let is_time = digits.len() == 19 && digits.bytes().all(|it| it.is_ascii_digit());
    digits
        .parse::<u64>()
        .ok()
        .filter(|_| is_time)
        .map(|it| it / 1000)
}

pub(super) fn milliseconds(time: SystemTime) -> u64 {
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn system_time(milliseconds: u64) -> SystemTime {
    let since = Duration::from_millis(milliseconds);
    SystemTime::UNIX_EPOCH
        .checked_add(since)
        .unwrap_or(SystemTime::UNIX_EPOCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;
    const NOW: u64 = 1_700_000_000_000;

    fn snapshot(name: &str, node_id: &str) -> Snapshot {
        Snapshot {
            name: name.into(),
            node_id: node_id.into(),
            ..Snapshot::default()
        }
    }

    fn taken(record: &mut Record, name: &str, node_id: &str, outcome: Result<(), String>) {
        record.begin(NOW, "s3://", snapshot(name, node_id));
        record.end(NOW + 5, name, &outcome);
    }

    fn names(snapshots: &[Snapshot]) -> Vec<&str> {
        snapshots
            .iter()
            .map(|snapshot| snapshot.name.as_str())
            .collect()
    }

    #[test]
    fn the_first_is_due_at_once_the_next_after_the_interval() {
        let mut record = Record::default();
        assert_eq!(record.due(HOUR, NOW), NOW);
        taken(&mut record, "a", "", Ok(()));
        assert_eq!(record.due(HOUR, NOW + 10), NOW + HOUR * 1000);
    }

    #[test]
    fn failures_are_tried_again_ever_more_slowly_but_not_after_the_interval() {
        let mut record = Record::default();
        for minutes in [1, 2, 4, 8, 16, 32, 60, 60] {
            taken(&mut record, "a", "", Err("no".into()));
            assert_eq!(record.due(HOUR, NOW) - NOW, minutes * 60_000);
        }
        assert_eq!(record.due(2, NOW) - NOW, 2000);
        taken(&mut record, "a", "", Ok(()));
        assert_eq!(record.due(HOUR, NOW) - NOW, HOUR * 1000);
    }

    #[test]
    fn an_attempt_whose_leader_was_lost_is_made_again_soon() {
        let mut record = Record::default();
        taken(&mut record, "a", "", Ok(()));
        record.begin(NOW + 1000, "s3://", snapshot("b", ""));
        assert_eq!(record.due(HOUR, NOW + 2000), NOW + 61_000);
    }

    #[test]
    fn a_clock_that_was_years_ahead_does_not_stop_the_schedule() {
        let mut record = Record::default();
        taken(&mut record, "a", "", Ok(()));
        let earlier = NOW - 365 * 24 * HOUR * 1000;
        assert_eq!(record.due(HOUR, earlier), earlier);
        // A little ahead costs a little delay.
        assert_eq!(record.due(HOUR, NOW - 5000), NOW + HOUR * 1000);
    }

    #[test]
    fn only_so_many_extra_snapshots_are_exempt_from_retention() {
        let mut record = Record::default();
        taken(&mut record, "scheduled", "", Ok(()));
        for number in 0..=files::EXTRA_MAX {
            assert!(record.surplus(1, "").is_empty());
            taken(&mut record, &number.to_string(), "", Ok(()));
            record.snapshots.last_mut().unwrap().is_extra = true;
        }
        assert_eq!(names(&record.surplus(1, "")), ["scheduled"]);
    }

    #[test]
    fn surplus_are_those_before_the_newest_whole_ones_of_the_same_node() {
        let mut record = Record::default();
        taken(&mut record, "a", "n1", Ok(()));
        taken(&mut record, "b", "n2", Ok(()));
        taken(&mut record, "c", "n1", Err("no".into()));
        taken(&mut record, "d", "n1", Ok(()));
        taken(&mut record, "e", "n1", Err("no".into()));
        assert_eq!(names(&record.surplus(1, "n1")), ["c", "a"]);
        assert_eq!(names(&record.surplus(2, "n1")), [""; 0]);
        assert_eq!(names(&record.surplus(1, "n2")), [""; 0]);
        record.forget(&["a".into(), "c".into()], "");
        assert_eq!(names(&record.surplus(1, "n1")), [""; 0]);
        assert_eq!(names(&record.unfinished("n1")), ["e"]);
    }

    #[test]
    fn full_folder_keeps_an_unrecorded_snapshot_while_retain_has_room() {
        let mut record = Record::default();
        for name in ["older", "unrecorded"] {
            record.begin(NOW, "s3://", snapshot(name, ""));
        }
        let found =
            ["older", "unrecorded"].map(|it| (it.to_owned(), crate::depot::Presence::Readable));
        let found = found.into();
        assert_eq!(names(&record.leftovers(1, ("", &found))), [""; 0]);
        taken(&mut record, "good", "", Ok(()));
        taken(&mut record, "failed", "", Err("not enough space".into()));
        assert_eq!(
            names(&record.leftovers(2, ("", &found))),
            ["failed", "older"]
        );
        assert_eq!(
            names(&record.leftovers(1, ("", &found))),
            ["failed", "unrecorded", "older"]
        );
    }

    #[test]
    fn attempts_without_an_end_are_bounded_and_whole_ones_stay() {
        let mut record = Record::default();
        taken(&mut record, "whole", "", Ok(()));
        for number in 0..100 {
            record.begin(NOW, "s3://", snapshot(&number.to_string(), ""));
        }
        assert_eq!(record.snapshots.len(), 1 + UNFINISHED_MAX);
        assert!(record.snapshots[0].whole);
    }

    #[test]
    fn what_is_in_another_place_is_forgotten() {
        let mut record = Record::default();
        taken(&mut record, "a", "", Ok(()));
        record.begin(NOW, "file:///x/", snapshot("b", ""));
        assert_eq!(names(&record.snapshots), ["b"]);
    }

    // A snapshot of the production cluster, restored for a test with its
    // schedule, must not begin to delete the production cluster's snapshots.
    #[test]
    fn a_copy_of_the_cluster_does_not_take_its_snapshots_for_its_own() {
        let mut record = Record::default();
        taken(&mut record, "a", "", Ok(()));
        taken(&mut record, "b", "", Ok(()));
        record = record.on_branch("copy");
        record.begin(NOW, "s3://", snapshot("x", ""));
        record.end(NOW, "x", &Ok(()));
        assert_eq!(names(&record.surplus(1, "")), [""; 0]);
        assert_eq!(names(&record.snapshots), ["x"]);
    }

    #[test]
    fn branch_deletes_only_what_it_wrote_until_it_adopts() {
        let mut record = Record::default().on_branch("c");
        taken(&mut record, "s-1", "", Ok(()));
        record = record.on_branch("c-1");
        taken(&mut record, "s-3", "", Ok(()));
        taken(&mut record, "s-4", "", Ok(()));
        assert_eq!(names(&record.surplus(1, "")), ["s-3"]);
        record.adopt(("s3://", ""), &["s-1".into(), "s-2".into()], &[]);
        assert_eq!(names(&record.surplus(1, "")), ["s-3", "s-2", "s-1"]);
    }

    #[test]
    fn retention_follows_the_files() {
        let mut record = Record::default();
        for (name, node_id) in [
            ("a", "n1"),
            ("b", "n1"),
            ("c", "n2"),
            ("d", "n2"),
            ("e", "n3"),
        ] {
            taken(&mut record, name, node_id, Ok(()));
        }
        let (here, gone) = (&Presence::Readable, &Presence::Missing);
        let found = [
            ("a", here),
            ("b", here),
            ("c", gone),
            ("d", here),
            ("e", gone),
        ];
        record.follow(
            (
                "n2",
                &found.map(|(name, it)| (name.to_owned(), it.clone())).into(),
            ),
            2,
        );
        assert_eq!(names(&record.surplus(2, "n2")), ["a"]);
        assert_eq!(names(&record.surplus(0, "n3")), ["e"]);
    }

    #[test]
    fn doubtful_snapshots_displace_only_each_other() {
        let mut record = Record::default();
        for name in ["a", "b", "c", "d"] {
            taken(&mut record, name, "", Ok(()));
        }
        let unclear = [("d".to_owned(), Presence::Unknown(String::new()))];
        record.follow(("", &unclear.into()), 2);
        assert_eq!(names(&record.surplus(2, "")), ["a"]);
        for (name, wait) in [("e", RETRY_MS), ("f", HOUR * 1000), ("g", HOUR * 1000)] {
            record.begin(NOW, "s3://", snapshot(name, ""));
            record.end_unverified(NOW, name, "denied");
            assert_eq!(record.due(HOUR, NOW), NOW + wait);
        }
        assert_eq!(names(&record.surplus(2, "")), ["e", "a"]);
        assert_eq!(record.newest_url(), Some("s3://d"));
    }

    #[test]
    fn status_tells_the_last_attempt_and_the_last_good_one() {
        let mut record = Record::default();
        taken(&mut record, "a", "n1", Ok(()));
        taken(&mut record, "b", "n1", Err("disk full".into()));
        let shown = record.shown(HOUR, (&Inventory::default(), "n1"));
        assert_eq!(shown["last_snapshot_error"], "disk full");
        assert_eq!(shown["last_snapshot_url"], "");
        assert_eq!(shown["snapshot_url"], "s3://a");
        assert_eq!(shown["snapshot_start"], "2023-11-14T22:13:20Z");
        assert_eq!(shown["consecutive_errors"], 1);
        assert_eq!(
            shown["snapshots"],
            json!([{"url": "s3://a", "node_id": "n1"}])
        );
    }
}
