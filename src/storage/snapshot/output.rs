//! The file below a snapshot that is being written: bytes go out past the page
//! cache, are made durable window by window, and what the disk then gives back
//! is compared with them, so that no byte is believed that was not read.

use std::panic::resume_unwind;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use crate::disk::{BLOCK_BYTES, BlockBuffer, Disk, DiskError, File, LARGE_PAGE_BYTES};
use crate::sync::queue::{Receiver, Sender, channel};

use super::SnapshotError;
use super::format::digest;
use super::pace::{LogWrites, Pace};
use super::temporary::TemporaryFile;

/// Writes buffers one behind the other, here or on threads beside.
pub struct Output {
    path: PathBuf,
    /// `None` once it failed.
    place: Option<Place>,
}

enum Place {
    Here {
        writing: Box<Writing>,
        checking: Checking,
    },
    Beside(Beside),
}

/// One thread writes, one reads back. Chunks go there, their memory comes back;
/// when that ends, so have the threads.
struct Beside {
    chunks: Sender<BlockBuffer>,
    memory: Receiver<BlockBuffer>,
    writer: JoinHandle<Result<TemporaryFile, SnapshotError>>,
    checker: JoinHandle<Result<u64, SnapshotError>>,
}

/// A window: what is written and may not be durable yet.
struct Writing {
    file: TemporaryFile,
    pieces: Vec<Piece>,
    bytes: usize,
    pace: Pace,
}

/// What was written at once, as it is known again.
struct Piece {
    bytes: usize,
    digest: u128,
}

/// The same file, read.
struct Checking {
    file: Box<dyn File>,
    path: PathBuf,
    /// From where on it was not read back.
    verified: u64,
    read: BlockBuffer,
    pace: Pace,
}

impl Output {
    /// Writes where it is called.
    ///
    /// # Errors
    /// The disk failed.
    pub fn here(disk: &Arc<dyn Disk>, file: TemporaryFile) -> Result<Self, SnapshotError> {
        let path = file.path().to_owned();
        let place = Some(Place::Here {
            checking: Checking::of(disk, &file, BlockBuffer::default(), Pace::unhindered())?,
            writing: Box::new(Writing::to(file, Pace::unhindered())),
        });
        Ok(Self { path, place })
    }

    /// Writes and reads back on threads of its own, at a pace that leaves the
    /// disk to the log.
    ///
    /// # Errors
    /// The disk failed, or there is no thread to be had.
    pub fn beside(
        disk: &Arc<dyn Disk>,
        file: TemporaryFile,
        log_writes: &LogWrites,
    ) -> Result<Self, SnapshotError> {
        let path = file.path().to_owned();
        let no_thread =
            |error| SnapshotError::Disk(DiskError::new("start a thread to write", &path, error));
        let large = BlockBuffer::with_capacity(BUFFER_BYTES);
        let pace = || Pace::beside(Arc::clone(log_writes));
        let mut checking = Checking::of(disk, &file, large, pace())?;
        let mut writing = Writing::to(file, pace());
        let (chunks, to_write) = channel::<BlockBuffer>();
        let (windows, to_check) = channel();
        let (checked, may_go_on) = channel();
        for _ in 0..WINDOWS_UNCHECKED {
            let _ = checked.send(());
        }
        let (given_back, memory) = channel();
        for _ in 0..BUFFERS {
            let _ = given_back.send(BlockBuffer::with_capacity(BUFFER_BYTES));
        }
        let write = move || {
            while let Some(mut chunk) = to_write.recv() {
                let window = writing.write(chunk.as_slice())?;
                chunk.clear(usize::MAX);
                let _ = given_back.send(chunk);
                let Some(window) = window else { continue };
                if may_go_on.recv().is_none() || windows.send(window).is_err() {
                    // Reading back failed, and says so.
                    return Ok(writing.file);
                }
            }
            let _ = windows.send(writing.end()?);
            Ok(writing.file)
        };
        let check = move || {
            while let Some(window) = to_check.recv() {
                checking.check(&window)?;
                let _ = checked.send(());
            }
            Ok(checking.verified)
        };
        let thread = || thread::Builder::new().name("snapshot-disk".into());
        let checker = thread().spawn(check).map_err(no_thread)?;
        let writer = thread().spawn(write).map_err(no_thread)?;
        let place = Some(Place::Beside(Beside {
            chunks,
            memory,
            writer,
            checker,
        }));
        Ok(Self { path, place })
    }

    /// Takes bytes to write behind those before, and gives memory for the next.
    /// Only the last ones may be no whole blocks.
    ///
    /// # Errors
    /// The disk failed, or does not hold what was written; ever after,
    /// [`SnapshotError::Poisoned`].
    pub fn write(&mut self, chunk: BlockBuffer) -> Result<BlockBuffer, SnapshotError> {
        let mut place = self.take()?;
        let memory = place.write(chunk)?;
        match memory {
            Some(memory) => {
                self.place = Some(place);
                Ok(memory)
            }
            // The threads ended without being told to: one of them failed.
            None => match place.finish() {
                Ok(_) => self.take().map(|_| BlockBuffer::default()),
                Err(error) => Err(error),
            },
        }
    }

    /// Everything is durable, and read back.
    ///
    /// # Errors
    /// As of [`Output::write`].
    pub fn finish(mut self) -> Result<TemporaryFile, SnapshotError> {
        let file = self.take()?.finish()?;
        Ok(file)
    }

    fn take(&mut self) -> Result<Place, SnapshotError> {
        let poisoned = || SnapshotError::Poisoned {
            path: self.path.clone(),
        };
        self.place.take().ok_or_else(poisoned)
    }
}

/// A file that is given up is removed before its writer is gone.
impl Drop for Output {
    fn drop(&mut self) {
        if let Some(Place::Beside(beside)) = self.place.take() {
            drop(beside.chunks);
            let _ = beside.writer.join();
            let _ = beside.checker.join();
        }
    }
}

impl Place {
    /// Memory for what follows; `None` if nobody writes any more.
    fn write(&mut self, mut chunk: BlockBuffer) -> Result<Option<BlockBuffer>, SnapshotError> {
        match self {
            Self::Here { writing, checking } => {
                if let Some(window) = writing.write(chunk.as_slice())? {
                    checking.check(&window)?;
                }
                chunk.clear(usize::MAX);
                Ok(Some(chunk))
            }
            Self::Beside(beside) => match beside.chunks.send(chunk) {
                Ok(()) => Ok(beside.memory.recv()),
                Err(_) => Ok(None),
            },
        }
    }

    fn finish(self) -> Result<TemporaryFile, SnapshotError> {
        let (file, verified) = match self {
            Self::Here {
                mut writing,
                mut checking,
            } => {
                checking.check(&writing.end()?)?;
                (writing.file, checking.verified)
            }
            Self::Beside(beside) => {
                drop(beside.chunks);
                let written = beside.writer.join();
                let checked = beside.checker.join();
                let verified = checked.unwrap_or_else(|panic| resume_unwind(panic))?;
                let file = written.unwrap_or_else(|panic| resume_unwind(panic))?;
                (file, verified)
            }
        };
        assert_eq!(verified, file.length());
        Ok(file)
    }
}

impl Writing {
    fn to(file: TemporaryFile, pace: Pace) -> Self {
        Self {
            file,
            pieces: Vec::new(),
            bytes: 0,
            pace,
        }
    }

    /// A window that is full is durable, and given out.
    fn write(&mut self, chunk: &[u8]) -> Result<Option<Vec<Piece>>, SnapshotError> {
        let mut left = chunk;
        while !left.is_empty() {
            let (piece, later) = left.split_at(left.len().min(self.pace.piece_bytes()));
            left = later;
            let (blocks, rest) = piece.split_at(piece.len() / BLOCK_BYTES * BLOCK_BYTES);
            self.pace.keep(|| {
                self.file.append_blocks(blocks)?;
                self.file.append(rest)
            })?;
            self.pieces.push(Piece {
                bytes: piece.len(),
                digest: digest(piece),
            });
        }
        self.bytes += chunk.len();
        match WINDOW_BYTES <= self.bytes {
            true => self.sync().map(Some),
            false => Ok(None),
        }
    }

    fn sync(&mut self) -> Result<Vec<Piece>, SnapshotError> {
        self.pace.keep(|| self.file.sync())?;
        self.bytes = 0;
        Ok(std::mem::take(&mut self.pieces))
    }

    /// The last window.
    fn end(&mut self) -> Result<Vec<Piece>, SnapshotError> {
        self.file.end()?;
        Ok(std::mem::take(&mut self.pieces))
    }
}

impl Checking {
    /// `read` is the memory to read into.
    fn of(
        disk: &Arc<dyn Disk>,
        file: &TemporaryFile,
        read: BlockBuffer,
        pace: Pace,
    ) -> Result<Self, SnapshotError> {
        Ok(Self {
            file: disk.open(file.path()).map_err(SnapshotError::Disk)?,
            path: file.path().to_owned(),
            verified: 0,
            read,
            pace,
        })
    }

    /// Reads what follows from the disk and compares.
    fn check(&mut self, window: &[Piece]) -> Result<(), SnapshotError> {
        self.file.drop_cache().map_err(SnapshotError::Disk)?;
        for piece in window {
            // It grows with the pieces, so that a small snapshot touches little memory.
            self.read.resize(self.read.len().max(piece.bytes));
            let found = &mut self.read.as_mut_slice()[..piece.bytes];
            let read = self
                .pace
                .keep(|| match piece.bytes.is_multiple_of(BLOCK_BYTES) {
                    true => self.file.read_blocks(self.verified, found),
                    false => self.file.read_at(self.verified, found),
                });
            read.map_err(|source| SnapshotError::Unreadable {
                path: self.path.clone(),
                offset: self.verified,
                source,
            })?;
            if digest(found) != piece.digest {
                return Err(SnapshotError::Damaged {
                    path: self.path.clone(),
                    offset: self.verified,
                    reason: "data read back from disk differs from what was written",
                });
            }
            self.verified += piece.bytes as u64;
        }
        Ok(())
    }
}

/// What a buffer is filled with: one large page, so that the device takes a write
/// from it whole. From small pages it takes twice as long.
pub(super) const BUFFER_BYTES: usize = LARGE_PAGE_BYTES;
/// Buffers that are filled or written at any time.
const BUFFERS: usize = 6;
/// Written from one sync to the next. The device makes them durable at once, and
/// the log's appends wait as long: of larger ones no snapshot is sooner done.
const WINDOW_BYTES: usize = 2 << 20;
/// Windows that wait to be read back. Whoever gives up a snapshot, or has no room
/// for it, waits for them.
const WINDOWS_UNCHECKED: usize = 16;

#[cfg(test)]
mod tests;
