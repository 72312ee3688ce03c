//! The durable Raft log: entries, hard state and resets, in segment files.
//!
//! One thread owns a [`Wal`] and appends; any thread may read through a
//! [`WalReader`]. What [`Wal::append`] returned from is durable; what it was
//! busy with at a crash is there wholly or not at all, one log write at a time,
//! in order.
//!
//! Bytes are described in [`mod@format`], what a crash leaves and what becomes of
//! it in `recovery.rs`, the order of a rotation in `rotate.rs`.
//!
//! Invariants:
//! - no durable byte that counts is ever written again: truncation is a flag on
//!   the batch that replaces, prefixes go by whole files;
//! - acknowledged bytes share no block with a later write;
//! - every block says where it belongs and what was durable before it;
//! - a segment always has room for the SEAL batch that closes it;
//! - the first failed write or sync latches: nothing is written after it, for
//!   a sync that failed once may report success next time (D-004).
//!
//! Sources: the promise is Pebble's sync offset; direct synchronous writes and
//! the distrust of "first invalid means end" are TigerBeetle's; a SEAL that
//! demands its successor closes the missing-tail hole of raft-wal.

mod error;

pub mod format;

pub mod batch;

mod index;

mod segment;

mod rotate;

mod writer;

mod reuse;

mod fronts;

mod append;

mod reader;

mod walk;

mod verdict;

mod recovery;

mod survey;

mod mend;

mod salvage;

mod scrub;

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::codec::crc32;
use crate::disk::{AppendMode, BlockBuffer, Disk, DiskError, LARGE_PAGE_BYTES};
use crate::types::{Entry, HardState, LogIndex, LogWrite, Term};

pub use error::{Damage, LostRange, WalError};
pub use format::Identity;
pub use mend::{Mended, mend};
pub use reader::WalReader;
pub use recovery::{Reading, Verdict};
#[doc(hidden)]
pub use reuse::reusable_bytes;
pub use salvage::{Position, Rehearsal, Salvage, Unsuitable, Wanted, rehearse, salvage};
pub use scrub::{Scrubbed, WalScrub};
pub use survey::{FLAWS_MAX, Outcome, Seen, Survey, owner, survey};
pub use writer::Then;

use batch::{BatchId, vote_order};
use error::Stop;
use format::{BLOCK, Lsn, SEGMENT_BYTES_MIN, SegmentHeader};
use fronts::Fronts;
use index::Index;
use reader::Shared;
use recovery::{Recovered, recover};
use rotate::{Spare, activate, remove_spare};
use segment::{SegmentFile, Tail, list_segments, segment_name};
use writer::{TailIo, Writer};

/// Sizes and habits of a log.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// Length of a segment file in bytes, a multiple of 4096. A log write that
    /// does not fit into one gets a segment of its own size.
    pub segment_bytes: u64,
    /// A log write is split into batches of about this many bytes, at least
    /// one entry each: what a reader reads at once.
    pub batch_bytes_max: u64,
    /// Fill the next segment with zeros on a thread, at the pace at which the
    /// current one fills. Otherwise it is filled when it is needed.
    pub prepare_in_background: bool,
    /// How appends reach the disk.
    pub append: AppendMode,
    /// Where salts are drawn from. Must differ between any two processes that
    /// ever use one directory: the default is random.
    pub salt_seed: u64,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            batch_bytes_max: 1 << 20,
            prepare_in_background: true,
            append: AppendMode::default(),
            // The standard library keys every state from the system's entropy.
            salt_seed: RandomState::new().hash_one("wal salt"),
        }
    }
}

impl WalOptions {
    /// What is gathered for a write lies in one large page: in many small ones it
    /// would be that many pieces for the device. A log that does nothing in the
    /// background is one of many small ones, in tests and tools.
    fn write_memory(&self) -> BlockBuffer {
        match self.prepare_in_background {
            true => BlockBuffer::with_capacity(LARGE_PAGE_BYTES),
            false => BlockBuffer::default(),
        }
    }
}

/// From so many bytes of entries on it is worth while to [append behind][behind]:
/// the device is busy with them for several times as long as waking a thread takes.
///
/// [behind]: Wal::append_behind
pub const BEHIND_BYTES_MIN: usize = 512 << 10;

/// The log of one node, as its owner thread holds it.
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    identity: Identity,
    options: WalOptions,
    /// What the log says after everything begun.
    hard_state: HardState,
    last: (LogIndex, Term),
    snapshot: Option<(LogIndex, Term)>,
    /// The hard state's (term, vote) is not yet in two blocks.
    vote_is_new: bool,
    /// A later promise covers the last batch with content.
    is_promised: bool,
    /// Closed segments, oldest first, with the greatest index in each.
    closed: VecDeque<(u64, LogIndex)>,
    /// The segment being written, as it is after everything begun.
    tail: Tail,
    writer: Writer,
    tail_last_index: LogIndex,
    spare: Spare,
    /// The index last given to [`Self::retire`], and the segment that it began.
    retired: (LogIndex, u64),
    shared: Arc<Shared>,
    poison: Option<Arc<DiskError>>,
}

/// What a log held when it was opened.
#[derive(Clone, Debug)]
pub struct Opened {
    /// Newest durable hard state.
    pub hard_state: HardState,
    /// The last snapshot the log was reset to, if it ever was.
    pub snapshot: Option<(LogIndex, Term)>,
    /// Position and term before the first entry present (or that would be).
    pub base: (LogIndex, Term),
    /// Every entry present, consecutive.
    pub entries: Vec<Entry>,
    /// How the log was found.
    pub verdict: Verdict,
}

impl Wal {
    /// Makes an empty log in a folder, which is made if need be. Blocks while
    /// the first segment is filled with zeros.
    ///
    /// # Errors
    /// [`WalError::Exists`], or the disk's; an interrupted creation can be
    /// repeated.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        identity: Identity,
        options: WalOptions,
    ) -> Result<Self, WalError> {
        check_options(&options);
        disk.create_dir_all(dir)?;
        if !list_segments(&*disk, dir)?.is_empty() {
            return Err(WalError::Exists(dir.to_path_buf()));
        }
        let mut spare = Spare::new(Arc::clone(&disk), dir, options.segment_bytes);
        let file = spare.take_zeros(options.segment_bytes)?;
        let base_lsn = Lsn(file.bytes);
        let header = SegmentHeader {
            identity,
            sequence: 1,
            salt: salt(options.salt_seed, 1, base_lsn),
            base_lsn,
            segment_bytes: u32::try_from(file.bytes).expect("options were checked"),
            rest: file.rest,
            hard_state: HardState::default(),
            snapshot: None,
        };
        let (io, segment) = activate(&disk, dir, file, header, options.append)?;
        let tail = Tail {
            io,
            header,
            offset: BLOCK,
            last: BatchId::default(),
            rows: Vec::new(),
            segment,
        };
        Ok(Self {
            dir: dir.to_path_buf(),
            identity,
            options,
            hard_state: HardState::default(),
            last: (LogIndex(0), Term(0)),
            snapshot: None,
            vote_is_new: false,
            is_promised: true,
            closed: VecDeque::new(),
            tail,
            writer: Writer::default(),
            tail_last_index: LogIndex(0),
            spare,
            shared: Shared::new(Index::default(), BTreeMap::new()),
            retired: (LogIndex(0), 0),
            poison: None,
            disk,
        })
    }

    /// Opens the log in a folder, cutting a torn tail. The caller holds the
    /// directory's lock. Blocks while the whole log is read.
    ///
    /// # Errors
    /// [`WalError::Missing`] without a log; [`WalError::Foreign`] if it is not
    /// `expected`'s (`None`: anybody's, but all segments alike);
    /// [`WalError::Damaged`] or [`WalError::Version`], every file untouched.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        expected: Option<Identity>,
        options: WalOptions,
    ) -> Result<(Self, Opened), WalError> {
        Self::open_seen(disk, dir, expected, options, &mut |_| {})
    }

    /// The same, and `see` is shown what was found so far, while what is behind it
    /// is read: who needs the entries need not wait for all.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub fn open_seen(
        disk: Arc<dyn Disk>,
        dir: &Path,
        expected: Option<Identity>,
        options: WalOptions,
        see: &mut dyn FnMut(Reading<'_>),
    ) -> Result<(Self, Opened), WalError> {
        Self::open_trimmed(disk, dir, expected, options, &mut |read| {
            see(read);
            0
        })
    }

    /// As [`Self::open_seen`], but `see` returns how many of the oldest entries to drop from
    /// memory. Later readings and [`Opened::entries`] lack them; the log on disk keeps them.
    #[doc(hidden)]
    pub fn open_trimmed(
        disk: Arc<dyn Disk>,
        dir: &Path,
        expected: Option<Identity>,
        options: WalOptions,
        see: &mut dyn FnMut(Reading<'_>) -> usize,
    ) -> Result<(Self, Opened), WalError> {
        check_options(&options);
        let recovered = recover(&*disk, dir, expected, see)?;
        let verdict = recovered.verdict;
        let unused = recovered.unused;
        let worthless = recovered.worthless.clone();
        let (mut wal, opened) = Self::resume(disk, dir, options, recovered)?;
        wal.repair(verdict, unused, &worthless)?;
        Ok((wal, opened))
    }

    /// The log as recovery read it, before anything is changed.
    fn resume(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: WalOptions,
        recovered: Recovered,
    ) -> Result<(Self, Opened), WalError> {
        let Recovered {
            walk,
            verdict,
            headers,
            tail,
            tail_offset,
            ..
        } = recovered;
        let hard_state = HardState {
            commit_index: walk.hard_state.commit_index,
            ..walk.highest
        };
        let mut segments: BTreeMap<u64, Arc<SegmentFile>> = headers
            .iter()
            .map(|header| {
                let segment = SegmentFile::closed(Arc::clone(&disk), dir, *header);
                (header.sequence, Arc::new(segment))
            })
            .collect();
        let fronts = Fronts::unknown(u64::from(tail.header.segment_bytes));
        let segment = SegmentFile::active(Arc::clone(&disk), dir, tail.header, fronts)?;
        let segment = Arc::new(segment);
        let io = TailIo::new(disk.segment_io(segment.path(), options.append)?);
        segments.insert(tail.header.sequence, Arc::clone(&segment));
        let opened = Opened {
            hard_state,
            snapshot: walk.snapshot,
            base: walk.index.base(),
            entries: walk.entries,
            verdict,
        };
        let mut closed: VecDeque<(u64, LogIndex)> = walk.last_indexes.into();
        let (_, tail_last_index) = closed.pop_back().expect("the tail was read");
        let wal = Self {
            dir: dir.to_path_buf(),
            identity: tail.header.identity,
            options,
            hard_state,
            last: walk.index.last(),
            snapshot: walk.snapshot,
            vote_is_new: vote_order(&hard_state) != vote_order(&walk.hard_state),
            is_promised: walk.ends_with_mark,
            closed,
            tail: Tail {
                io,
                header: tail.header,
                offset: tail_offset,
                last: walk.last.expect("recovery found what to continue"),
                rows: walk.rows,
                segment,
            },
            writer: Writer::default(),
            tail_last_index,
            spare: Spare::new(Arc::clone(&disk), dir, options.segment_bytes),
            shared: Shared::new(walk.index, segments),
            retired: (LogIndex(0), 0),
            poison: None,
            disk,
        };
        Ok((wal, opened))
    }

    /// What opening changes on the disk. Interrupted anywhere, opening again
    /// finds the same log.
    fn repair(
        &mut self,
        verdict: Verdict,
        unused: Option<u64>,
        worthless: &[u64],
    ) -> Result<(), WalError> {
        remove_spare(&*self.disk, &self.dir)?;
        self.spare.find_reusable()?;
        for &sequence in worthless {
            self.disk.remove(&self.dir.join(segment_name(sequence)))?;
            self.disk.sync_dir(&self.dir)?;
        }
        if let Some(sequence) = unused {
            // Prepared for a rotation that was not made: the next one starts
            // from a fresh file.
            self.disk.remove(&self.dir.join(segment_name(sequence)))?;
            self.disk.sync_dir(&self.dir)?;
        }
        match verdict {
            Verdict::TornTail { .. } => self.abandon_tail()?,
            Verdict::Clean if self.vote_is_new => self.write_hard_state()?,
            Verdict::Clean => {}
        }
        Ok(())
    }

    /// Whose log it is.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// How appends reach the disk, in words: the mode asked for may have been
    /// refused.
    #[must_use]
    pub fn append_way(&self) -> &'static str {
        self.tail.io.way()
    }

    /// Makes writes durable, in order, each wholly or not at all; together in
    /// one synchronous write where they fit into one segment.
    ///
    /// Panics if a write contradicts the log (a gap, a lower term, cutting
    /// committed entries): that is a broken program.
    ///
    /// # Errors
    /// [`WalError::TooLarge`], nothing written; [`WalError::NoRoom`], saying
    /// how many are written; otherwise [`WalError::Poisoned`], now and ever
    /// after.
    pub fn append(&mut self, writes: &[LogWrite]) -> Result<(), WalError> {
        self.check_poison()?;
        self.append_writes(writes, None)
    }

    /// The same, but returns when the device is busy with them, so that the next
    /// can be assembled meanwhile. `then` is called, mostly on another thread, before
    /// that of any later write. It is not called where this returns an error other than
    /// [`WalError::Poisoned`].
    ///
    /// # Errors
    /// See [`Self::append`].
    pub fn append_behind(&mut self, writes: &[LogWrite], then: Then) -> Result<(), WalError> {
        self.check_poison()?;
        self.append_writes(writes, Some(then))
    }

    /// Waits until everything begun is durable.
    ///
    /// # Errors
    /// [`WalError::Poisoned`].
    pub fn settle(&mut self) -> Result<(), WalError> {
        self.check_poison()?;
        let result = self.writer.settle().map_err(Stop::from);
        self.latch(result)
    }

    /// Whether something was appended behind and may not be durable yet.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.writer.is_busy()
    }

    /// Whether it does in the background what can be done there.
    #[must_use]
    pub fn has_background(&self) -> bool {
        self.options.prepare_in_background
    }

    /// A reader of this log.
    #[must_use]
    pub fn reader(&self) -> WalReader {
        WalReader::new(Arc::clone(&self.shared))
    }

    /// Drops closed segments that hold nothing after `through`, oldest first,
    /// and those that a reset made worthless. The hard state stays.
    ///
    /// # Errors
    /// [`WalError::Poisoned`]: a half-made removal is not continued blindly.
    /// [`WalError::NoRoom`]: it may be tried again.
    pub fn purge(&mut self, through: LogIndex) -> Result<(), WalError> {
        self.check_poison()?;
        let result = self.purge_segments(through);
        self.latch(result)
    }

    fn purge_segments(&mut self, through: LogIndex) -> Result<(), Stop> {
        self.writer.settle()?;
        let reset_sequence = self.oldest_live_segment();
        while let Some(&(sequence, last_index)) = self.closed.front() {
            if last_index > through && sequence >= reset_sequence {
                break;
            }
            if self.tail.rows.is_empty() {
                // The survivor must say where the log begins.
                self.write_mark()?;
            }
            let segment = {
                let mut published = self.shared.published();
                published.index.drop_before(sequence + 1);
                published.segments.remove(&sequence)
            };
            let path = match &segment {
                Some(segment) => segment.path().to_path_buf(),
                None => self.dir.join(segment_name(sequence)),
            };
            // Storing through a map would read a block before it is overwritten.
            let is_mapped = self.options.append == AppendMode::Mapped;
            if is_mapped || sequence < self.retired.1 || !self.spare.reuse(segment)? {
                self.disk.remove(&path)?;
            }
            // One at a time: the survivors must be consecutive whatever a
            // crash makes of removals that are not durable.
            self.disk.sync_dir(&self.dir)?;
            self.closed.pop_front();
        }
        Ok(())
    }

    /// Makes sure that purging deletes every byte written up to `index`: begins a segment in a new
    /// file, and reuses no earlier one. Returns how far the log must still be purged for that.
    ///
    /// # Errors
    /// As [`Self::purge`].
    #[doc(hidden)]
    pub fn retire(&mut self, index: LogIndex) -> Result<Option<LogIndex>, WalError> {
        self.check_poison()?;
        if self.retired.0 < index {
            let result = self.spare.remove_reusable().map_err(Stop::from);
            let result = result.and_then(|()| self.abandon_tail());
            self.latch(result)?;
            self.retired = (index, self.tail.header.sequence);
        }
        let earlier = self.closed.iter().filter(|it| it.0 < self.retired.1);
        Ok(earlier.map(|(_, last_index)| *last_index).max())
    }

    /// The segment of the first live entry; the tail if there are none.
    fn oldest_live_segment(&self) -> u64 {
        let published = self.shared.published();
        let first = published.index.base().0.next();
        let extent = published.index.extents_from(first).next();
        extent.map_or(self.tail.header.sequence, |extent| extent.segment)
    }

    /// Makes it certain that the last write is durable, should its bytes decay:
    /// nothing if that is so already. For quiet moments and for shutdown.
    ///
    /// # Errors
    /// [`WalError::Poisoned`], or [`WalError::NoRoom`].
    pub fn mark_idle(&mut self) -> Result<(), WalError> {
        self.check_poison()?;
        if self.is_promised {
            return Ok(());
        }
        let result = self.write_mark();
        self.latch(result)
    }

    fn check_poison(&self) -> Result<(), WalError> {
        match &self.poison {
            Some(error) => Err(WalError::Poisoned(Arc::clone(error))),
            None => Ok(()),
        }
    }

    fn latch(&mut self, result: Result<(), Stop>) -> Result<(), WalError> {
        match result {
            Ok(()) => Ok(()),
            Err(Stop::Failed(error)) => {
                self.poison = Some(error);
                self.check_poison()
            }
            // Nothing was begun on the log itself: it is as good as before.
            Err(stop @ Stop::Full { .. }) => Err(stop.into()),
        }
    }

    /// Fills the reserve anew on a thread of its own, if it was used and there
    /// is room again. For quiet moments.
    pub fn replenish(&mut self) {
        if self.options.prepare_in_background && self.poison.is_none() {
            self.spare.replenish();
        }
    }
}

fn check_options(options: &WalOptions) {
    assert!(options.segment_bytes.is_multiple_of(BLOCK));
    assert!(options.segment_bytes >= SEGMENT_BYTES_MIN);
    assert!(options.segment_bytes <= u64::from(u32::MAX) / 2);
    assert!(options.batch_bytes_max > 0);
}

fn salt(seed: u64, sequence: u64, base_lsn: Lsn) -> u64 {
    let mut bytes = [0; 24];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    bytes[8..16].copy_from_slice(&sequence.to_le_bytes());
    bytes[16..].copy_from_slice(&base_lsn.0.to_le_bytes());
    seed ^ (u64::from(crc32(1, &bytes)) << 32 | u64::from(crc32(2, &bytes)))
}
