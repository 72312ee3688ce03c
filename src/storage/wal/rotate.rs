//! Rotation: preparing the next segment ahead of need, closing the full one.
//!
//! The order is what makes a crash harmless at any point:
//!
//! 1. take a segment that was purged (`reuse.rs`), or fill a spare with zeros
//!    (or have it allocated, which reads as zeros); write its headers, sync,
//!    rename it to its final name, sync the folder — an empty successor means
//!    nothing;
//! 2. write the SEAL batch to the full segment — now the successor must exist;
//! 3. the next batch starts the successor.
//!
//! A disk may be full when step 1 needs room. For that case a **reserve** is
//! kept: a filled segment under another name, which becomes the spare when no
//! other can be filled. With it a node goes on voting, deleting and purging
//! after its disk is full; it is filled anew when there is room for several.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::disk::{AppendMode, BlockBuffer, Disk, DiskError, DiskResult, File, LARGE_PAGE_BYTES};

use super::error::Stop;
use super::format::{BLOCK, Rest, SegmentHeader};
use super::fronts::Fronts;
use super::reuse::Reusable;
use super::segment::{
    RESERVE_NAME, RESERVE_UNFINISHED_NAME, SPARE_NAME, SegmentFile, segment_name,
};
use super::writer::TailIo;

/// Zeros are written in pieces of this many bytes, past the page cache: larger
/// ones keep the appends between them waiting, and a cached piece waits for a
/// sync that writes them all at once.
const FILL_BYTES: usize = 128 << 10;
/// A spare is all zeros when this part of the segment before it is used.
const ZEROED_AT: (u64, u64) = (7, 8);
/// A reserve is in no hurry: one piece each so often.
const RESERVE_PAUSE: Duration = Duration::from_millis(5);

/// The file the next segment will be made of.
pub(super) struct Spare {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    bytes: u64,
    reusable: Reusable,
    job: Option<Job>,
    reserve_job: Option<JoinHandle<()>>,
    stop: Arc<AtomicBool>,
}

/// A file that can be made a segment.
pub(super) struct Prepared {
    /// Open, for its headers.
    pub file: Box<dyn File>,
    /// Its name until then.
    pub path: PathBuf,
    /// Its length.
    pub bytes: u64,
    /// Whether it holds zeros, or what a former segment left.
    pub rest: Rest,
    /// What is known of that.
    pub fronts: Arc<Fronts>,
}

/// A spare that is being filled.
struct Job {
    thread: JoinHandle<DiskResult<Box<dyn File>>>,
    pace: Arc<Pace>,
    /// Zeros asked for, in bytes, and told to the thread.
    asked: u64,
    told: u64,
}

/// How far a spare is to be zeroed by now.
struct Pace {
    /// In bytes; [`ENOUGH`]: the segment is needed.
    target: AtomicU64,
}

/// No more zeros than there are.
const ENOUGH: u64 = u64::MAX;

/// What to do before the next piece.
#[derive(Clone, Copy)]
enum Next {
    Fill,
    /// What is allocated need not be zeroed.
    Enough,
    /// Nobody wants the file any more.
    Stop,
}

/// A reserve is filled only if that leaves room for so many segments more.
const RESERVE_ROOM: u64 = 4;

impl Spare {
    /// Prepares spares of `bytes` bytes in a folder; none yet.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path, bytes: u64) -> Self {
        Self {
            reusable: Reusable::new(Arc::clone(&disk), dir, bytes),
            disk,
            dir: dir.to_path_buf(),
            bytes,
            job: None,
            reserve_job: None,
            stop: Arc::new(AtomicBool::new(false)),
        }
    }

    /// Takes over the purged segments that were kept before this start.
    pub fn find_reusable(&mut self) -> DiskResult<()> {
        self.reusable.find()
    }

    /// Deletes the purged segments that were kept.
    pub fn remove_reusable(&mut self) -> DiskResult<()> {
        while let Some((path, _)) = self.reusable.take() {
            self.disk.remove(&path)?;
        }
        Ok(())
    }

    /// Prepares files of `bytes` from now on, if that is longer and the disk has space.
    pub fn grow(&mut self, bytes: u64) -> DiskResult<()> {
        if bytes <= self.bytes || self.disk.free_bytes(&self.dir)? / RESERVE_ROOM < bytes {
            return Ok(());
        }
        *self = Self::new(Arc::clone(&self.disk), &self.dir, bytes);
        // Deletes the purged segments of the old length.
        self.find_reusable()
    }

    /// Keeps a purged segment for later; whether it did. The folder must be
    /// synced before anything else is done here.
    pub fn reuse(&mut self, segment: Option<Arc<SegmentFile>>) -> DiskResult<bool> {
        segment.map_or(Ok(false), |segment| self.reusable.keep(segment))
    }

    /// Unless a purged segment can be written again: has the spare zeroed as
    /// fast as the current segment is filled, into which so many bytes were just
    /// written, up to `used` of `whole`. On a thread of its own, in small
    /// pieces, so that appends meet one piece at most and never a whole segment
    /// of zeros. It rests while a purged segment is there.
    pub fn keep_pace(&mut self, written_bytes: u64, used: u64, whole: u64) {
        if self.reusable.is_some() {
            if used - written_bytes == BLOCK {
                self.replenish();
            }
            return;
        }
        if self.job.is_none() {
            // More than this write after the log was opened.
            self.job = self.begin(used - written_bytes);
        }
        let Some(job) = &mut self.job else { return };
        job.asked += written_bytes * ZEROED_AT.1 / ZEROED_AT.0;
        if job.told + FILL_BYTES as u64 <= job.asked {
            job.tell(job.asked);
            if used > whole / 2 {
                self.replenish();
            }
        }
    }

    /// Without a thread the spare is made when it is needed.
    fn begin(&self, asked: u64) -> Option<Job> {
        let (disk, dir, bytes) = (Arc::clone(&self.disk), self.dir.clone(), self.bytes);
        let pace = Arc::new(Pace {
            target: AtomicU64::new(0),
        });
        let (stop, told) = (Arc::clone(&self.stop), Arc::clone(&pace));
        let next = move |offset: u64| loop {
            let target = told.target.load(Ordering::Acquire);
            if stop.load(Ordering::Relaxed) {
                return Next::Stop;
            } else if target == ENOUGH {
                return Next::Enough;
            } else if offset < target {
                return Next::Fill;
            }
            thread::park();
        };
        let thread = thread::Builder::new().name("wal-spare".into());
        let thread = thread.spawn(move || fill(&*disk, &dir, SPARE_NAME, bytes, next));
        thread.ok().map(|thread| Job {
            thread,
            pace,
            asked,
            told: 0,
        })
    }

    /// A file of at least `bytes` for the next segment: the one prepared, or one
    /// that was purged, or one that is only allocated now.
    pub fn take(&mut self, bytes: u64) -> Result<Prepared, Stop> {
        if bytes <= self.bytes
            && let Some((path, fronts)) = self.reusable.take()
        {
            // A spare that is being zeroed waits for the next time.
            return Ok(Prepared {
                file: self.disk.open(&path)?,
                path,
                bytes: self.bytes,
                rest: Rest::Named,
                fronts,
            });
        }
        if let Some(mut job) = self.job.take() {
            job.tell(ENOUGH);
            if let Ok(Ok(file)) = job.thread.join()
                && bytes <= self.bytes
            {
                return Ok(self.prepared(file, self.bytes));
            }
        }
        // A spare that failed in the background (a full disk, say) is tried
        // again: nothing was ever acknowledged in that file.
        self.make(bytes.max(self.bytes), bytes, Next::Enough)
    }

    /// A file of zeros, all of them written, for a log that has no other. Blocks
    /// meanwhile.
    pub fn take_zeros(&mut self, bytes: u64) -> Result<Prepared, Stop> {
        assert!(self.job.is_none(), "two would write the same file");
        self.make(bytes, bytes, Next::Fill)
    }

    fn make(&self, bytes: u64, bytes_least: u64, zeros: Next) -> Result<Prepared, Stop> {
        match self.fill_spare(bytes, zeros) {
            Ok(file) => Ok(self.prepared(file, bytes)),
            Err(error) if error.is_full() => {
                // What was filled of it is room that others need.
                remove_spare(&*self.disk, &self.dir)?;
                let reserve = self.take_reserve(bytes_least)?;
                reserve.ok_or(Stop::Full { done: 0, error })
            }
            Err(error) => Err(error.into()),
        }
    }

    fn fill_spare(&self, bytes: u64, zeros: Next) -> DiskResult<Box<dyn File>> {
        // Not by trial: the last free bytes are others' too.
        if self.disk.free_bytes(&self.dir)? < bytes {
            let error = std::io::ErrorKind::StorageFull.into();
            return Err(DiskError::new("fill", &self.dir.join(SPARE_NAME), error));
        }
        fill(&*self.disk, &self.dir, SPARE_NAME, bytes, |_| zeros)
    }

    fn prepared(&self, file: Box<dyn File>, bytes: u64) -> Prepared {
        Prepared {
            file,
            path: self.dir.join(SPARE_NAME),
            bytes,
            rest: Rest::Zeros,
            fronts: Fronts::of_zeros(bytes),
        }
    }

    /// Makes the reserve the spare, if it is there and large enough.
    fn take_reserve(&self, bytes: u64) -> DiskResult<Option<Prepared>> {
        let reserve = self.dir.join(RESERVE_NAME);
        if !self.disk.exists(&reserve)? {
            return Ok(None);
        }
        let file = self.disk.open(&reserve)?;
        let length = file.length()?;
        if length < bytes || length > u64::from(u32::MAX) / 2 || !length.is_multiple_of(BLOCK) {
            return Ok(None);
        }
        self.disk.rename(&reserve, &self.dir.join(SPARE_NAME))?;
        tracing::warn!("the disk is full: the log is using its reserved space");
        Ok(Some(self.prepared(file, length)))
    }

    /// Begins to fill the reserve on a thread of its own, unless there is one
    /// or no room for it.
    pub fn replenish(&mut self) {
        if self
            .reserve_job
            .as_ref()
            .is_some_and(|job| !job.is_finished())
        {
            return;
        }
        let reserve = self.dir.join(RESERVE_NAME);
        let is_short = || {
            let length = self.disk.open(&reserve).and_then(|file| file.length());
            length.is_ok_and(|length| length < self.bytes)
        };
        let is_there = self.disk.exists(&reserve).unwrap_or(true) && !is_short();
        let free = self.disk.free_bytes(&self.dir).unwrap_or(0);
        if is_there || free / RESERVE_ROOM < self.bytes {
            return;
        }
        let (disk, dir, bytes) = (Arc::clone(&self.disk), self.dir.clone(), self.bytes);
        let stop = Arc::clone(&self.stop);
        let next = move |_| {
            thread::park_timeout(RESERVE_PAUSE);
            match stop.load(Ordering::Relaxed) {
                true => Next::Stop,
                false => Next::Fill,
            }
        };
        let job = thread::Builder::new().name("wal-reserve".into());
        // Without a thread, or without room after all, it is tried again.
        self.reserve_job = job
            .spawn(move || {
                let unfinished = dir.join(RESERVE_UNFINISHED_NAME);
                let filled = fill(&*disk, &dir, RESERVE_UNFINISHED_NAME, bytes, next)
                    .and_then(|_| disk.rename(&unfinished, &dir.join(RESERVE_NAME)));
                if filled.is_err() {
                    let _ = disk.remove(&unfinished);
                }
            })
            .ok();
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(job) = self.job.take() {
            job.thread.thread().unpark();
            // The file it made is removed when the log is opened next.
            let _ = job.thread.join();
        }
        if let Some(job) = self.reserve_job.take() {
            job.thread().unpark();
            let _ = job.join();
        }
    }
}

impl Job {
    /// Raises the target.
    fn tell(&mut self, target: u64) {
        self.told = target;
        self.pace.target.store(target, Ordering::Release);
        self.thread.thread().unpark();
    }
}

/// Removes what is left of a spare.
pub(super) fn remove_spare(disk: &dyn Disk, dir: &Path) -> DiskResult<()> {
    remove(disk, &dir.join(SPARE_NAME))
}

fn remove(disk: &dyn Disk, path: &Path) -> DiskResult<()> {
    match disk.exists(path)? {
        true => disk.remove(path),
        false => Ok(()),
    }
}

/// Creates a file of zeros, durable up to where `next` says that it is enough.
/// It is asked before each piece, with how far zeroing has come, and may wait.
fn fill(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
    bytes: u64,
    next: impl Fn(u64) -> Next,
) -> DiskResult<Box<dyn File>> {
    let path = dir.join(name);
    remove(disk, &path)?;
    let mut file = disk.create(&path)?;
    let is_allocated = file.allocate(bytes)?;
    // Each piece lies in one large page. Where the storage below gives out room
    // as it is written, pieces of small pages were seen to lie badly ever after:
    // a megabyte took half as long again.
    let zeros = BlockBuffer::zeroed(LARGE_PAGE_BYTES.min(bytes as usize));
    let mut offset = 0;
    while offset < bytes {
        match next(offset) {
            // The rest is made durable with the headers.
            Next::Enough if is_allocated => return Ok(file),
            Next::Fill | Next::Enough => {}
            Next::Stop => {
                let error = std::io::ErrorKind::Interrupted.into();
                return Err(DiskError::new("fill", &path, error));
            }
        }
        let length =
            usize::try_from(bytes - offset).map_or(FILL_BYTES, |left| left.min(FILL_BYTES));
        file.write_blocks(offset, &zeros.as_slice()[..length])?;
        offset += length as u64;
    }
    file.sync()?;
    file.drop_cache()?;
    Ok(file)
}

/// Gives a spare its headers and its final name, durably.
pub(super) fn activate(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    prepared: Prepared,
    header: SegmentHeader,
    mode: AppendMode,
) -> DiskResult<(TailIo, Arc<SegmentFile>)> {
    let Prepared {
        mut file,
        path,
        fronts,
        ..
    } = prepared;
    // A block of zeros says that nothing was begun.
    let mut blocks = vec![0; 2 * BLOCK as usize];
    let encoded = header.encode();
    assert!(SegmentHeader::decode(&encoded) == Ok(header));
    blocks[..encoded.len()].copy_from_slice(&encoded);
    file.write_at(0, &blocks)?;
    file.write_at(header.area_end(), &blocks[..BLOCK as usize])?;
    fronts.note(0, &blocks);
    fronts.note(header.area_end(), &blocks[..BLOCK as usize]);
    file.sync()?;
    file.drop_cache()?;
    drop(file);
    let named = dir.join(segment_name(header.sequence));
    disk.rename(&path, &named)?;
    disk.sync_dir(dir)?;
    let segment = SegmentFile::active(Arc::clone(disk), dir, header, fronts)?;
    let io = TailIo::new(disk.segment_io(&named, mode)?);
    Ok((io, Arc::new(segment)))
}
