//! What a log means after a crash, and what is done about it.
//!
//! Reading stops at the first block `p` that begins no valid batch. Every batch
//! header carries a promise: everything below its synced LSN was durable before
//! it was written. If the greatest promise anywhere behind `p` is past `p`, then
//! `p` was durable. The decision table is in `verdict.rs`.
//!
//! A torn segment is never appended to: a SEAL batch is written at `p`, over
//! what was torn, and the log goes on in a new segment. Bytes behind a SEAL are
//! never read again. Cutting so is idempotent, whenever it is interrupted; but a
//! SEAL that is torn itself may bring the zeros that the torn write lacked. Then that
//! write counts, as if it had arrived whole: nobody was told that it was cut.
//!
//! The log begins with the newest segment that begins with a whole RESET write:
//! older ones are not looked into, and removed.
//!
//! Damage leaves every file untouched. Only the last acknowledged batch can be
//! damaged and taken for torn, until a later promise covers it: hence MARK.

use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::thread;

use crate::disk::{Disk, DiskError};
use crate::types::{Entry, HardState, LogIndex, Term};

use super::batch::{BatchId, ClosedBatch};
use super::error::{Damage, LostRange, WalError};
use super::format::{HeaderFault, Identity, Lsn, SealRow, SegmentHeader, VERSION, seal_bytes};
use super::segment::{list_segments, segment_name};
use super::verdict::{Decision, End, Finding, Log, Next, decide};
use super::walk::{Batches, Keep, OpenSegment, Pieces, Remains, SegmentEnd, Walk};

/// How the log was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It ends where the last write ended.
    Clean,
    /// The last write was never acknowledged and is incomplete: it was cut.
    TornTail {
        /// Sequence number of the segment.
        segment: u64,
        /// Byte offset of the cut.
        offset: u64,
        /// The entries cut, if the torn write still names them.
        discarded: Option<(LogIndex, LogIndex)>,
    },
}

/// A log while it is read: what was found so far, in order and whole.
pub struct Reading<'a> {
    /// Whose log it is.
    pub identity: Identity,
    /// Position and term before the first entry.
    pub base: (LogIndex, Term),
    /// Every entry so far, consecutive. Later parts of the log may replace those
    /// that are not committed.
    pub entries: &'a [Entry],
    /// Entries up to here are committed, whatever the rest of the log says.
    pub commit_index: LogIndex,
}

impl<'a> Reading<'a> {
    fn new(header: &SegmentHeader, walk: &'a Walk) -> Self {
        Self {
            identity: header.identity,
            base: walk.index.base(),
            entries: &walk.entries,
            commit_index: walk.hard_state.commit_index,
        }
    }
}

/// Everything recovery found out, before it changes anything.
pub(super) struct Recovered {
    pub walk: Walk,
    pub verdict: Verdict,
    /// Headers of all segments that count, ascending; the last one's file.
    pub headers: Vec<SegmentHeader>,
    pub tail: OpenSegment,
    pub tail_offset: u64,
    /// An empty segment after the tail, prepared and never begun.
    pub unused: Option<u64>,
    /// Segments before the beginning, oldest first.
    pub worthless: Vec<u64>,
}

/// The segments that are the log, and those before its beginning.
pub(super) struct LogSegments {
    pub segments: Segments,
    pub worthless: Vec<u64>,
}

/// Opens every segment of a log and finds where it begins.
///
/// # Errors
/// No log, a foreign or newer one, or the disk's.
pub(super) fn log_segments(
    disk: &dyn Disk,
    dir: &Path,
    expected: Option<Identity>,
) -> Result<LogSegments, WalError> {
    let mut segments = open_segments(disk, dir)?;
    check_identity(&segments, expected)?;
    let begins = |(_, segment): &(u64, Result<OpenSegment, HeaderFault>)| {
        segment.as_ref().is_ok_and(OpenSegment::is_beginning)
    };
    let first = segments.iter().rposition(begins).unwrap_or(0);
    let before: Vec<u64> = segments.drain(..first).map(|(it, _)| it).collect();
    let present = list_segments(disk, dir)?;
    Ok(LogSegments {
        segments,
        worthless: present
            .into_iter()
            .filter(|it| before.contains(it))
            .collect(),
    })
}

/// Reads the log in a folder and judges it. Writes nothing.
///
/// # Errors
/// No log, a foreign or newer one, a damaged one, or the disk's.
pub(super) fn recover(
    disk: &dyn Disk,
    dir: &Path,
    expected: Option<Identity>,
    see: &mut dyn FnMut(Reading<'_>) -> usize,
) -> Result<Recovered, WalError> {
    read_log(disk, dir, expected, Keep::Entries, see)
}

/// Only the judgement: in memory for one batch, however long the log.
///
/// # Errors
/// See [`recover`].
pub(super) fn judge_log(
    disk: &dyn Disk,
    dir: &Path,
    expected: Option<Identity>,
) -> Result<Verdict, WalError> {
    let recovered = read_log(disk, dir, expected, Keep::Shape, &mut |_| 0);
    recovered.map(|recovered| recovered.verdict)
}

fn read_log(
    disk: &dyn Disk,
    dir: &Path,
    expected: Option<Identity>,
    keep: Keep,
    see: &mut dyn FnMut(Reading<'_>) -> usize,
) -> Result<Recovered, WalError> {
    let LogSegments {
        mut segments,
        worthless,
    } = log_segments(disk, dir, expected)?;
    let Some(Ok(oldest)) = segments.first().map(|(_, segment)| segment) else {
        return Err(damage_of_header(&segments, 0, None));
    };
    let mut walk = Walk::new(&oldest.header, keep);
    let mut headers: Vec<SegmentHeader> = Vec::new();
    let (end, remains) = read_segments(&segments, &mut walk, &mut headers, see)?;
    let verdict = judge(&segments, end, remains, &mut walk)?;
    let (position, offset) = end;
    let unused = segments.get(position + 1).map(|(sequence, _)| *sequence);
    let (_, Ok(tail)) = segments.swap_remove(position) else {
        unreachable!("this segment was just read");
    };
    Ok(Recovered {
        walk,
        verdict,
        headers,
        tail,
        tail_offset: offset,
        unused,
        worthless,
    })
}

/// A segment's position in a list of them, and an offset in it.
type Place = (usize, u64);

/// Walks the segments up to the one that does not end with a SEAL batch: where
/// it ends, and what lies behind, if that was looked at too.
fn read_segments(
    segments: &Segments,
    walk: &mut Walk,
    headers: &mut Vec<SegmentHeader>,
    see: &mut dyn FnMut(Reading<'_>) -> usize,
) -> Result<(Place, Option<Remains>), WalError> {
    let keep = walk.keep();
    let mut intake = Intake {
        segments,
        walk,
        headers,
        see,
    };
    intake.begin()?;
    let bytes = readable(segments).map(|it| u64::from(it.header.segment_bytes));
    let is_large = BESIDE_BYTES_MIN <= bytes.sum();
    thread::scope(|scope| {
        // Read there, taken in here.
        let mut readers = Vec::new();
        for turn in (0..READERS).take_while(|_| is_large) {
            let (sender, coming) = sync_channel(PIECES_AHEAD);
            let read = move || read_ahead(segments, turn, keep, |piece| sender.send(piece).is_ok());
            let thread = thread::Builder::new().name("wal-recovery".into());
            let thread = thread.spawn_scoped(scope, read);
            readers.extend(thread.ok().map(|thread| (coming, thread)));
        }
        if readers.len() < READERS {
            // Without the threads it is read here.
            let pieces = readable(segments).flat_map(|it| Pieces::of(it, keep));
            return Ok((intake.take_all(pieces)?.expect(SEALED), None));
        }
        let (coming, threads): (Vec<_>, Vec<_>) = readers.into_iter().unzip();
        let mut turns = (0..READERS).cycle().peekable();
        let end = intake.take_all(std::iter::from_fn(|| {
            let piece: Batches = coming[*turns.peek()?].recv().ok()?;
            if piece.is_end() {
                turns.next();
            }
            Some(piece)
        }));
        // Whatever else is read is not wanted.
        drop(coming);
        let remains: Vec<_> = threads
            .into_iter()
            .filter_map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .collect();
        let end = end?.expect(SEALED);
        let remains = remains.into_iter().find(|(place, _)| *place == end);
        Ok((end, remains.map(|(_, remains)| remains)))
    })
}

const SEALED: &str = "the last segment is not sealed with a successor";

/// Hands over what lies in the segments whose turn it is, while it is wanted, up
/// to the first that is broken; then looks at what lies behind that place.
fn read_ahead(
    segments: &Segments,
    turn: usize,
    keep: Keep,
    mut hand: impl FnMut(Batches) -> bool,
) -> Option<(Place, Remains)> {
    let all = readable(segments).enumerate();
    for (position, segment) in all.skip(turn).step_by(READERS) {
        let mut pieces = Pieces::of(segment, keep);
        if !pieces.by_ref().all(&mut hand) {
            return None;
        }
        if let Some((offset, remains)) = pieces.remains() {
            return Some(((position, offset), remains));
        }
    }
    None
}

/// Threads that read, a segment each in turn: the device is busy with what one
/// asked for while another checks what it got.
const READERS: usize = 2;
/// How far each may be ahead.
const PIECES_AHEAD: usize = 2;
/// Logs of fewer bytes are read sooner than a thread begins.
const BESIDE_BYTES_MIN: u64 = 1 << 20;

/// What was read of the log, taken in piece by piece.
struct Intake<'a> {
    segments: &'a Segments,
    walk: &'a mut Walk,
    /// Of the segments up to the one being read.
    headers: &'a mut Vec<SegmentHeader>,
    see: &'a mut dyn FnMut(Reading<'_>) -> usize,
}

impl Intake<'_> {
    /// The next segment begins.
    fn begin(&mut self) -> Result<(), WalError> {
        let position = self.headers.len();
        let (_, Ok(segment)) = &self.segments[position] else {
            return Err(damage_of_header(self.segments, position, Some(self.walk)));
        };
        check_place(self.headers.last(), &segment.header)?;
        self.headers.push(segment.header);
        self.walk.begin(&segment.header);
        Ok(())
    }

    /// Takes pieces until the log ends, or there are no more.
    fn take_all(
        &mut self,
        pieces: impl Iterator<Item = Batches>,
    ) -> Result<Option<Place>, WalError> {
        for piece in pieces {
            let position = self.headers.len() - 1;
            let header = self.headers[position];
            let end = self.walk.accept(piece).map_err(|contradiction| {
                damage(
                    header.sequence,
                    contradiction.offset,
                    contradiction.what,
                    None,
                )
            })?;
            // While the next one is read.
            let unwanted = (self.see)(Reading::new(&header, self.walk));
            self.walk.entries.drain(..unwanted);
            match end {
                None => {}
                Some(SegmentEnd::Sealed) => {
                    check_successor(self.segments, position, header.sequence)?;
                    self.begin()?;
                }
                Some(SegmentEnd::Broken { offset }) => return Ok(Some((position, offset))),
            }
        }
        Ok(None)
    }
}

/// The segments up to the first whose header is damaged.
fn readable(segments: &Segments) -> impl Iterator<Item = &OpenSegment> {
    segments
        .iter()
        .map_while(|(_, segment)| segment.as_ref().ok())
}

pub(super) type Segments = Vec<(u64, Result<OpenSegment, HeaderFault>)>;

/// Every segment from the oldest to the newest; a missing one in between
/// counts as damaged.
fn open_segments(disk: &dyn Disk, dir: &Path) -> Result<Segments, WalError> {
    let present = match disk.list(dir) {
        Ok(_) => list_segments(disk, dir)?,
        Err(error) if error.source.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    if present.is_empty() {
        return Err(WalError::Missing(dir.to_path_buf()));
    }
    // Names may have been seen that are not durable yet.
    disk.sync_dir(dir)?;
    let mut segments = Segments::new();
    for sequence in present {
        if let Some((previous, _)) = segments.last()
            && previous + 1 < sequence
        {
            segments.push((previous + 1, Err(HeaderFault::Damaged)));
        }
        segments.push((sequence, OpenSegment::open(disk, dir, sequence)?));
    }
    Ok(segments)
}

fn check_identity(segments: &Segments, expected: Option<Identity>) -> Result<(), WalError> {
    let mut expected = expected;
    for (sequence, segment) in segments {
        match segment {
            Ok(segment) => {
                let found = segment.header.identity;
                let expected = *expected.get_or_insert(found);
                if found != expected {
                    return Err(WalError::Foreign {
                        segment: *sequence,
                        expected,
                        found,
                    });
                }
            }
            Err(HeaderFault::Version(found)) => {
                return Err(WalError::Version {
                    segment: *sequence,
                    found: *found,
                    known: VERSION,
                });
            }
            Err(HeaderFault::Damaged) => {}
        }
    }
    Ok(())
}

fn check_place(previous: Option<&SegmentHeader>, header: &SegmentHeader) -> Result<(), WalError> {
    match previous {
        Some(previous) if previous.lsn(u64::from(previous.segment_bytes)) != header.base_lsn => {
            let what = "a segment that does not follow the one before";
            Err(damage(header.sequence, 0, what, None))
        }
        _ => Ok(()),
    }
}

/// A segment that was closed must have one after it.
fn check_successor(segments: &Segments, position: usize, sequence: u64) -> Result<(), WalError> {
    let finding = Finding {
        end: End::Sealed,
        next: match position + 1 < segments.len() {
            true => Next::Used,
            false => Next::None,
        },
        is_promised: true,
        is_blank: false,
        log: Log::Whole,
    };
    match decide(&finding) {
        Decision::Damaged(what) => Err(damage(sequence + 1, 0, what, None)),
        _ => Ok(()),
    }
}

/// Judges the segment that is broken at `offset`, by what lies behind.
fn judge(
    segments: &Segments,
    (position, offset): Place,
    remains: Option<Remains>,
    walk: &mut Walk,
) -> Result<Verdict, WalError> {
    let (sequence, Ok(segment)) = &segments[position] else {
        unreachable!("only a readable segment is judged");
    };
    let mut remains = remains.unwrap_or_else(|| walk.remains(segment, offset));
    let next = look_behind(&segments[position + 1..], &mut remains, walk);
    walk.note_vote(&remains.highest);
    let log = log_up_to(walk, &segment.header, offset);
    let finding = Finding {
        end: End::Broken,
        next,
        is_promised: remains.promise > segment.header.lsn(offset),
        is_blank: remains.is_blank,
        log,
    };
    match decide(&finding) {
        Decision::Clean => Ok(Verdict::Clean),
        Decision::Torn => {
            look_again(*sequence, segment, offset, walk.last)?;
            Ok(Verdict::TornTail {
                segment: *sequence,
                offset,
                discarded: remains
                    .broken
                    .filter(|header| header.first_index <= header.last_index)
                    .map(|header| (header.first_index, header.last_index)),
            })
        }
        Decision::Damaged(what) => {
            let named = lost_range(walk.index.last(), &remains);
            let lost = match log {
                Log::Short => named.or_else(|| Some(lost_commits(walk))),
                _ => named,
            };
            Err(damage(*sequence, offset, what, lost))
        }
        Decision::ReadOn => unreachable!("only a closed segment is left behind"),
    }
}

/// Before anything is cut: a write that could not be read for a moment, for want of
/// memory or because the device is about to fail, is no write that was cut short.
fn look_again(
    sequence: u64,
    segment: &OpenSegment,
    offset: u64,
    chain: Option<BatchId>,
) -> Result<(), WalError> {
    match segment.file.read_at(offset, &mut [0]) {
        Err(error) if error.is_passing() => return Err(error.into()),
        _ => {}
    }
    if !segment.has_write_at(offset, chain) {
        return Ok(());
    }
    let told = "a previously unreadable write is now readable; restart the server";
    let name = PathBuf::from(segment_name(sequence));
    Err(DiskError::new("read", &name, std::io::Error::other(told)).into())
}

/// What the segments after a broken one are, and what they say about it.
fn look_behind(
    later: &[(u64, Result<OpenSegment, HeaderFault>)],
    remains: &mut Remains,
    walk: &mut Walk,
) -> Next {
    let mut next = match later.len() {
        0 => Next::None,
        1 => Next::Empty,
        _ => Next::Used,
    };
    for (_, segment) in later {
        let Ok(segment) = segment else {
            next = Next::Unreadable;
            continue;
        };
        walk.note_vote(&segment.header.hard_state);
        let holds = remains.add_later(segment);
        if holds && next == Next::Empty {
            next = Next::Used;
        }
    }
    next
}

/// What acknowledged entries the broken batch and those after it held: by its
/// own record headers or header, by the SEAL table, or by what its successor
/// says came before.
fn lost_range(end: (LogIndex, Term), remains: &Remains) -> Option<LostRange> {
    let successor_lsn = remains.successor.map_or(Lsn(u64::MAX), |header| header.lsn);
    if let (Some(range), Some(header)) = (&remains.unreadable, remains.broken) {
        return Some(LostRange {
            first: *range.start(),
            last: *range.end(),
            first_term: header.term,
            last_term: header.term,
        });
    }
    let own = remains
        .broken
        .map(|header| ClosedBatch::new(&header, 0).row);
    let named = remains.rows.iter().filter(|row| row.lsn < successor_lsn);
    let rows: Vec<&SealRow> = own
        .iter()
        .chain(named)
        .filter(|row| row.first_index <= row.last_index)
        .collect();
    if let (Some(first), Some(last)) = (
        rows.iter().min_by_key(|row| row.first_index),
        rows.iter().max_by_key(|row| row.last_index),
    ) {
        return Some(LostRange {
            first: first.first_index,
            last: last.last_index,
            first_term: first.term,
            last_term: last.term,
        });
    }
    let successor = remains.successor?;
    let first = end.0.next();
    (first <= successor.prev_index).then_some(LostRange {
        first,
        last: successor.prev_index,
        first_term: end.1,
        last_term: successor.prev_term,
    })
}

/// What the log is if it ends at `offset` of the segment read last.
fn log_up_to(walk: &Walk, tail: &SegmentHeader, offset: u64) -> Log {
    let batch_count = walk.rows.len() as u64;
    if walk.hard_state.commit_index > walk.index.last().0 {
        Log::Short
    } else if offset + seal_bytes(batch_count) > tail.area_end() {
        Log::NoRoom
    } else if walk.last.is_none() {
        // A prefix is dropped only once what remains says where it begins.
        Log::Headless
    } else {
        Log::Whole
    }
}

/// The entries that the commit index says there were.
fn lost_commits(walk: &Walk) -> LostRange {
    let (last_index, last_term) = walk.index.last();
    LostRange {
        first: last_index.next(),
        last: walk.hard_state.commit_index,
        first_term: last_term,
        last_term: walk.hard_state.term,
    }
}

fn damage_of_header(segments: &Segments, position: usize, walk: Option<&Walk>) -> WalError {
    let successor = segments[position + 1..].iter().find_map(|(_, later)| {
        let later = later.as_ref().ok()?;
        let remains = Remains::of(later);
        remains.broken.or(remains.successor)
    });
    let remains = Remains {
        promise: Lsn(0),
        is_blank: false,
        broken: None,
        unreadable: None,
        successor,
        rows: Vec::new(),
        highest: HardState::default(),
    };
    let end = walk.map_or_else(Default::default, |walk| walk.index.last());
    let what = "a missing or unreadable segment header";
    damage(segments[position].0, 0, what, lost_range(end, &remains))
}

fn damage(segment: u64, offset: u64, what: &'static str, lost: Option<LostRange>) -> WalError {
    WalError::Damaged(Damage {
        segment,
        offset,
        what,
        lost,
    })
}
