//! Streams as the schedule's record lists them, and the points that they can recover.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::barrier::random_bytes;
use crate::logical::bad;
use crate::membership::timestamp::Timestamp;
use crate::vault::Result;

pub(super) const FOLDER_SUFFIX: &str = ".changes";
/// A stored [`End::reason`] that has a meaning.
pub(super) const CLOCK_WENT_AHEAD: &str = "the leader's clock jumped ahead";
/// An error names at most this many windows, the newest.
const WINDOWS_SHOWN_MAX: usize = 20;

/// An earlier state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    /// Microseconds since 1970, on the leader's clock.
    Time(u64),
    /// A Raft log index.
    Index(u64),
}

/// The state at `index` holds every write that was acknowledged before `time`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) index: u64,
    /// Microseconds since 1970.
    pub(super) time: u64,
}

/// An unbroken sequence of changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stream {
    pub(crate) folder: String,
    /// `None` for a reader without the cluster's keys.
    pub(super) key: Option<StreamKey>,
    /// The node that began it in a local folder; empty for clouds.
    pub(super) node_id: String,
    /// When it began, in microseconds since 1970.
    pub(crate) opened: u64,
    /// Oldest first.
    pub(crate) bases: Vec<Base>,
    /// `None` while it is open.
    pub(super) end: Option<End>,
    /// The marks that this branch's last leaders wrote to the folder, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) writers: Vec<String>,
    /// It is from before this branch, so the cluster reads it but does not change it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_inherited: bool,
}

/// What a stream's name says: `<file_prefix>-<opened>-<branch><index>.changes`. Before 0.3.0 it
/// had eight random digits in place of the last two.
pub(super) struct Origin<'a> {
    pub(super) opened: u64,
    /// The branch, and the log index at which the stream began.
    pub(super) branch: Option<(&'a str, u64)>,
}

/// Authenticates a stream's files. It is not a barrier key, because a restore can remove those.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StreamKey(pub(super) [u8; 32]);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct End {
    pub(super) position: Position,
    pub(super) reason: String,
}

/// A snapshot from which a stream's changes can be replayed.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, prost::Message)]
pub(crate) struct Base {
    /// The snapshot's file.
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(uint64, tag = "2")]
    pub(crate) index: u64,
    /// No write in the snapshot began later. Microseconds since 1970.
    #[prost(uint64, tag = "3")]
    pub(crate) time: u64,
    /// Of the file, in hexadecimal.
    #[prost(string, tag = "4")]
    pub(crate) sha256: String,
    /// The other folders of the writer's history, adopted ones too. Only the file has them.
    #[prost(string, repeated, tag = "5")]
    #[serde(skip)]
    pub(crate) earlier: Vec<String>,
}

/// The points that one stream, or an unbroken part of it, can recover.
pub(super) struct Window<'a> {
    pub(super) stream: &'a Stream,
    pub(super) start: Position,
    pub(super) end: Position,
    /// The stream goes on, but the next batch is missing.
    pub(super) is_cut_short: bool,
}

impl Point {
    /// From the text of `at` and `index`; `None` if neither is given.
    pub fn parse(at: Option<&str>, index: Option<&str>) -> Result<Option<Self>> {
        let time = at.map(|at| super::moment::parse(at, super::now()));
        match (time, index.map(str::parse)) {
            (None, None) => Ok(None),
            (Some(_), Some(_)) => bad("give either at or index, not both"),
            (Some(None), _) => bad(format!(
                "at must be an age such as 10m, or a time with its zone, as in RFC 3339: \
                 2026-03-01T12:00:00Z{}",
                match at.is_some_and(|at| at.contains('T') && at.contains(' ')) {
                    true => "; in a URL, write + as %2B",
                    false => "",
                }
            )),
            (_, Some(Err(_))) => bad("index must be a non-negative integer"),
            (_, Some(Ok(index))) => Ok(Some(Self::Index(index))),
            (Some(Some(time)), _) => Ok(Some(Self::Time(time))),
        }
    }

    pub(super) fn is_at_or_before(self, position: Position) -> bool {
        match self {
            Self::Time(time) => time <= position.time,
            Self::Index(index) => index <= position.index,
        }
    }

    pub(super) fn is_before(self, position: Position) -> bool {
        match self {
            Self::Time(time) => time < position.time,
            Self::Index(index) => index < position.index,
        }
    }
}

impl Stream {
    pub(super) fn new(
        (file_prefix, branch): (&str, &str),
        node_id: String,
        start: Position,
    ) -> Self {
        let Position { index, time } = start;
        Self {
            folder: format!("{file_prefix}-{time:016}-{branch}{index:016x}{FOLDER_SUFFIX}"),
            key: Some(StreamKey(*random_bytes())),
            node_id,
            opened: time,
            ..Self::default()
        }
    }

    /// `None` unless a schedule with `file_prefix` could have made `folder`.
    pub(super) fn origin<'a>(folder: &'a str, file_prefix: &str) -> Option<Origin<'a>> {
        let id = folder
            .strip_prefix(file_prefix)?
            .strip_suffix(FOLDER_SUFFIX)?;
        let (opened, rest) = id.strip_prefix('-')?.split_once('-')?;
        let index = |(branch, index)| Some((branch, u64::from_str_radix(index, 16).ok()?));
        // The prefix "a" must not match the streams of "a-b".
        (!rest.contains('-')).then_some(Origin {
            opened: opened.parse().ok()?,
            branch: rest.split_at_checked(8).and_then(index),
        })
    }

    pub(crate) fn is_of(folder: &str, file_prefix: &str) -> bool {
        Self::origin(folder, file_prefix).is_some()
    }

    /// The other cluster's mark no longer counts.
    pub(crate) fn adopt(&mut self) {
        self.is_inherited = false;
        self.writers.clear();
    }

    pub(crate) fn is_open(&self) -> bool {
        self.end.is_none()
    }

    /// Whether the times after its start are no longer those of earlier streams. They stay theirs
    /// if the clock then jumped over them.
    pub(super) fn supersedes_times(&self) -> bool {
        (self.end.as_ref()).is_none_or(|end| end.reason != CLOCK_WENT_AHEAD)
    }

    /// `head` is how far an open stream is archived, if that is known.
    pub(super) fn window(&self, head: Option<Position>) -> Option<Window<'_>> {
        let (first, last) = (self.bases.first()?, self.bases.last()?);
        let end = self.end.as_ref().map(|end| end.position).or(head);
        let (start, end) = (first.position(), end.unwrap_or(last.position()));
        // A base can be newer than the last batch, if the stream broke right after it.
        (start.index <= end.index && start.time <= end.time).then_some(Window {
            stream: self,
            start,
            end,
            is_cut_short: false,
        })
    }

    /// A window of one point for each base that the stream broke too early to reach. A new leader
    /// reports such a point before it has looked for the last batch, so the point must stay.
    fn stranded(&self) -> impl Iterator<Item = Window<'_>> {
        let end = (self.end.as_ref()).filter(|_| self.key.is_some() && self.supersedes_times());
        let end = end.map(|it| it.position);
        let is_later = move |it: &Position| {
            end.is_some_and(|end| end != *it && end.index <= it.index && end.time <= it.time)
        };
        let points = self.bases.iter().map(Base::position).filter(is_later);
        points.map(|point| Window {
            stream: self,
            start: point,
            end: point,
            is_cut_short: false,
        })
    }
}

impl Base {
    pub(super) fn position(&self) -> Position {
        Position {
            index: self.index,
            time: self.time,
        }
    }
}

impl Window<'_> {
    pub(super) fn contains(&self, point: Point) -> bool {
        !point.is_before(self.start) && point.is_at_or_before(self.end)
    }

    /// Whether it ends with a base, because a new leader has not looked for the last batch yet.
    pub(super) fn may_be_ahead_of_batches(&self) -> bool {
        self.stream.is_open() && self.stream.bases.last().map(Base::position) == Some(self.end)
    }

    /// The bases that are not after `point`, newest first.
    pub(super) fn bases_for(&self, point: Point) -> Vec<Base> {
        let fits = |base: &&Base| base.index <= self.end.index && !point.is_before(base.position());
        self.stream
            .bases
            .iter()
            .rev()
            .filter(fits)
            .cloned()
            .collect()
    }
}

/// `head` is the open stream's folder, and how far it is archived.
pub(super) fn windows<'a>(
    streams: &'a [Stream],
    head: Option<&(String, Position)>,
) -> Vec<Window<'a>> {
    let mut windows = Vec::new();
    for (number, stream) in streams.iter().enumerate() {
        let head = head.filter(|(folder, _)| *folder == stream.folder);
        let later = (streams[number + 1..].iter()).filter(|it| it.supersedes_times());
        let openings = later.map(|it| it.opened);
        if let Some(mut window) = stream.window(head.map(|(_, position)| *position)) {
            let inside = openings.clone().filter(|&it| window.start.time < it);
            window.end.time = inside.fold(window.end.time, u64::min);
            windows.push(window);
        }
        let is_own = |point: &Window<'_>| openings.clone().all(|it| point.start.time < it);
        windows.extend(stream.stranded().filter(is_own));
    }
    windows
}

/// The error for a point that no window contains.
pub(super) fn outside(point: Point, windows: &[Window<'_>]) -> String {
    let newest = &windows[windows.len().saturating_sub(WINDOWS_SHOWN_MAX)..];
    let shown: Vec<String> = newest.iter().map(Window::to_string).collect();
    match shown.len() {
        0 => format!("{point} cannot be recovered: there is no recoverable window yet"),
        _ => format!(
            "{point} is outside the recoverable window: {}",
            shown.join(", and ")
        ),
    }
}

/// RFC 3339.
pub(super) fn time_text(microseconds: u64) -> String {
    let timestamp = Timestamp {
        seconds: (microseconds / 1_000_000) as i64,
        nanoseconds: (microseconds % 1_000_000) as u32 * 1000,
    };
    timestamp.to_string()
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Time(time) => f.write_str(&time_text(time)),
            Self::Index(index) => write!(f, "index {index}"),
        }
    }
}

impl fmt::Display for Window<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, to) = (time_text(self.start.time), time_text(self.end.time));
        let (first, last) = (self.start.index, self.end.index);
        write!(f, "{from} to {to} (index {first} to {last})")
    }
}

impl fmt::Debug for StreamKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StreamKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_in_the_times_of_a_later_stream_is_no_window() {
        let at = |index| Position { index, time: index };
        let mut first = Stream::new(("a", "b"), String::new(), at(1));
        first.bases = vec![Base {
            index: 7,
            time: 7,
            ..Base::default()
        }];
        first.end = Some(End {
            position: at(5),
            reason: "a restart".into(),
        });
        for (opened, count) in [(6, 0), (7, 0), (8, 1)] {
            let streams = [
                first.clone(),
                Stream::new(("a", "b"), String::new(), at(opened)),
            ];
            assert_eq!(windows(&streams, None).len(), count, "opened at {opened}");
        }
    }

    #[test]
    fn later_stream_takes_over_the_times_that_it_passed() {
        let stream = |(opened, time, reason): (u64, u64, &str)| Stream {
            opened,
            bases: vec![Base {
                time: opened,
                ..Base::default()
            }],
            end: Some(End {
                position: Position { index: 0, time },
                reason: reason.to_owned(),
            }),
            ..Stream::default()
        };
        for (reason, first_end) in [("an outage", 20), (CLOCK_WENT_AHEAD, 50)] {
            let streams = [
                (10, 90, "the clock went back"),
                (20, 30, reason),
                (50, 60, ""),
            ]
            .map(stream);
            let ends = Vec::from_iter(windows(&streams, None).iter().map(|it| it.end.time));
            assert_eq!(ends, [first_end, 30, 60]);
        }
    }
}
