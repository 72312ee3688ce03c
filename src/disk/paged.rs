//! Reads an immutable file through a memory map.
//!
//! A load from a map cannot return an error: the kernel raises SIGBUS. The first read of each
//! page therefore uses a system call, which reports a bad sector to the caller. If a page fails
//! later, a signal handler names the file and ends the process, as for other disk errors.
//!
//! Reads copy through raw pointers, so a caller verifies the same bytes that it then uses.
//!
//! A thread that must not wait for the device reads within [`without_waiting`].

use std::cell::{Cell, RefCell};
use std::ffi::c_int;
use std::mem;
use std::path::{Path, PathBuf};
use std::ptr::{self, NonNull};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering, compiler_fence};

use memmap2::{Advice, MmapRaw};

use super::{BLOCK_BYTES, DiskError, DiskResult, File};

/// Longer reads use a system call, which reads ahead.
const MAPPED_READ_BYTES_MAX: usize = 4 * BLOCK_BYTES;
/// The server's exit code for a failed disk.
const EXIT_STORAGE_FAILED: c_int = 3;

/// A read-only file with its map.
pub(super) struct PagedFile {
    file: Box<dyn File>,
    map: MmapRaw,
    /// One bit for each block that a system call has read.
    was_read: Vec<AtomicU64>,
    /// What the signal handler prints.
    message: String,
    path: PathBuf,
}

thread_local! {
    /// The message of the file that this thread is copying from.
    static COPYING: Cell<Option<NonNull<str>>> = const { Cell::new(None) };
    /// Set within [`without_waiting`]: whether a read has needed the device.
    static HAS_MISSED: Cell<Option<bool>> = const { Cell::new(None) };
    /// Set within [`observing_reads`].
    static OBSERVER: RefCell<Option<Box<dyn Fn()>>> = const { RefCell::new(None) };
}

/// Runs `read`, and calls `observer` before each of its reads of a mapped file. That tells a long
/// scan from one that is stuck.
pub fn observing_reads<T>(observer: impl Fn() + 'static, read: impl FnOnce() -> T) -> T {
    /// Ends the scope after a panic too.
    struct Scope(Option<Box<dyn Fn()>>);
    impl Drop for Scope {
        fn drop(&mut self) {
            OBSERVER.set(self.0.take());
        }
    }
    let _outer = Scope(OBSERVER.replace(Some(Box::new(observer))));
    read()
}

/// Runs `read`, in which the files of [`Disk::open_mapped`](crate::Disk::open_mapped) yield only
/// what the page cache holds. Returns `None` if it needed anything else.
pub fn without_waiting<T>(read: impl FnOnce() -> T) -> Option<T> {
    /// Ends the scope after a panic too.
    struct Scope(Option<bool>);
    impl Drop for Scope {
        fn drop(&mut self) {
            HAS_MISSED.set(self.0);
        }
    }
    let _outer = Scope(HAS_MISSED.replace(Some(false)));
    let value = read();
    (HAS_MISSED.get() == Some(false)).then_some(value)
}

/// The handler to restore for a SIGBUS that has another cause.
static PREVIOUS_HANDLER: OnceLock<libc::sigaction> = OnceLock::new();

impl PagedFile {
    pub(super) fn new(file: Box<dyn File>, map: MmapRaw, path: &Path) -> Self {
        PREVIOUS_HANDLER.get_or_init(install_handler);
        // `mlockall` would otherwise pin every page that is ever read. A sandbox that denies this
        // call denies that one too.
        let _ = map.unlock();
        let _ = map.advise(Advice::Random);
        let words = map.len().div_ceil(64 * BLOCK_BYTES);
        let name = path.display();
        Self {
            file,
            was_read: (0..words).map(|_| AtomicU64::new(0)).collect(),
            map,
            message: format!("storage failed, stopping: failed to read a mapped page of {name}\n"),
            path: path.to_owned(),
        }
    }

    /// Whether the page cache holds these bytes. If the system does not say, they count as absent.
    fn is_cached(&self, start: usize, end: usize) -> bool {
        // SAFETY: the call has no preconditions.
        let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
        let (mut pages, end) = ([0u8; 64], end.min(self.map.len()));
        let step = pages.len() * page_bytes;
        let mut starts = (start - start % page_bytes..end).step_by(step);
        starts.all(|first| {
            let bytes = step.min(end - first);
            // SAFETY: the range is within the map and begins at a page, and `pages` has a byte for
            // each of its pages. The call touches none of them.
            let result = unsafe {
                let address = self.map.as_mut_ptr().add(first);
                libc::mincore(address.cast(), bytes, pages.as_mut_ptr().cast())
            };
            let pages = &pages[..bytes.div_ceil(page_bytes)];
            result == 0 && pages.iter().all(|page| page & 1 == 1)
        })
    }

    fn copy(&self, start: usize, buffer: &mut [u8]) {
        assert!(start + buffer.len() <= self.map.len());
        COPYING.set(Some(NonNull::from(self.message.as_str())));
        compiler_fence(Ordering::SeqCst);
        // SAFETY: the range is within the map, which `self` keeps alive. `buffer` cannot overlap
        // it, because no reference into the map is ever made.
        unsafe {
            let source = self.map.as_ptr().add(start);
            ptr::copy_nonoverlapping(source, buffer.as_mut_ptr(), buffer.len());
        }
        compiler_fence(Ordering::SeqCst);
        COPYING.set(None);
    }
}

impl File for PagedFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> DiskResult<()> {
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let end = start.saturating_add(buffer.len());
        if HAS_MISSED.get().is_none() {
            OBSERVER.with_borrow(|it| it.iter().for_each(|observer| observer()));
        } else if !self.is_cached(start, end) {
            HAS_MISSED.set(Some(true));
            let error = rustix::io::Errno::AGAIN.into();
            return Err(DiskError::new("read", &self.path, error));
        }
        if MAPPED_READ_BYTES_MAX < buffer.len() || self.map.len() < end {
            return self.file.read_at(offset, buffer);
        }
        let blocks = start / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES);
        let bits = blocks.map(|block| (&self.was_read[block / 64], 1 << (block % 64)));
        let mut known = bits.clone();
        if known.all(|(word, bit)| word.load(Ordering::Relaxed) & bit != 0) {
            self.copy(start, buffer);
            return Ok(());
        }
        self.file.read_at(offset, buffer)?;
        for (word, bit) in bits {
            word.fetch_or(bit, Ordering::Relaxed);
        }
        Ok(())
    }

    fn read_blocks(&self, offset: u64, blocks: &mut [u8]) -> DiskResult<()> {
        self.file.read_blocks(offset, blocks)
    }

    fn length(&self) -> DiskResult<u64> {
        self.file.length()
    }

    fn drop_cache(&self) -> DiskResult<()> {
        self.file.drop_cache()
    }

    // The descriptor is read-only, so the system refuses the writes.
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> DiskResult<()> {
        self.file.write_at(offset, bytes)
    }

    fn write_blocks(&mut self, offset: u64, blocks: &[u8]) -> DiskResult<()> {
        self.file.write_at(offset, blocks)
    }

    fn set_length(&mut self, length: u64) -> DiskResult<()> {
        self.file.set_length(length)
    }

    fn sync(&mut self) -> DiskResult<()> {
        self.file.sync()
    }
}

/// Returns the previous handler.
fn install_handler() -> libc::sigaction {
    // SAFETY: all zeros is a valid `sigaction`, and the handler calls only async-signal-safe
    // functions.
    unsafe {
        let (mut action, mut previous): (libc::sigaction, _) = (mem::zeroed(), mem::zeroed());
        action.sa_sigaction = on_bus_error as extern "C" fn(c_int) as libc::sighandler_t;
        action.sa_flags = libc::SA_ONSTACK;
        libc::sigaction(libc::SIGBUS, &action, &mut previous);
        previous
    }
}

extern "C" fn on_bus_error(signal: c_int) {
    // SAFETY: `COPYING` is set only while its `PagedFile` is borrowed on this thread. `write`,
    // `_exit` and `sigaction` are async-signal-safe.
    unsafe {
        if let Some(message) = COPYING.get() {
            let message = message.as_ref();
            libc::write(libc::STDERR_FILENO, message.as_ptr().cast(), message.len());
            libc::_exit(EXIT_STORAGE_FAILED);
        }
        // The faulting instruction runs again, under the previous handler.
        if let Some(previous) = PREVIOUS_HANDLER.get() {
            libc::sigaction(signal, previous, ptr::null_mut());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::{env, fs};

    use super::*;
    use crate::{Disk, RealDisk};

    /// Maps a file of three blocks, reads the second, and then cuts the file to one.
    fn truncated(path: &Path) -> Box<dyn File> {
        let content: Vec<u8> = (0..3 * BLOCK_BYTES).map(|at| (at % 251) as u8).collect();
        fs::write(path, &content).unwrap();
        let mut file = RealDisk::new().open_mapped(path).unwrap();
        assert!(file.write_at(0, &[1]).is_err());
        for _ in 0..2 {
            let mut read = [0; 100];
            file.read_at(BLOCK_BYTES as u64 + 7, &mut read).unwrap();
            assert_eq!(read, content[BLOCK_BYTES + 7..][..100]);
        }
        let writer = fs::File::options().write(true).open(path).unwrap();
        writer.set_len(BLOCK_BYTES as u64).unwrap();
        file
    }

    #[test]
    fn first_read_of_a_lost_page_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let file = truncated(&folder.path().join("table"));
        for offset in [2 * BLOCK_BYTES as u64, 3 * BLOCK_BYTES as u64, u64::MAX] {
            assert!(file.read_at(offset, &mut [0; 8]).is_err());
        }
    }

    #[test]
    fn read_without_waiting_yields_only_cached_pages() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("table");
        // A hole is in no cache, on any file system.
        let mut writer = RealDisk::new().create(&path).unwrap();
        writer.set_length(64 << 20).unwrap();
        writer.write_at(0, &[7]).unwrap();
        let file = RealDisk::new().open_mapped(&path).unwrap();
        let read = |offset| {
            let mut byte = [1];
            file.read_at(offset, &mut byte).ok().map(|()| byte[0])
        };
        assert_eq!(without_waiting(|| read(0)), Some(Some(7)));
        assert_eq!(without_waiting(|| read(48 << 20)), None);
        assert_eq!(read(48 << 20), Some(0));
    }

    #[test]
    fn fault_on_a_mapped_page_ends_the_process_with_a_message() {
        if let Some(path) = env::var_os("PAGED_FILE") {
            let file = truncated(Path::new(&path));
            let read = file.read_at(BLOCK_BYTES as u64, &mut [0; 8]);
            panic!("the process survived: {read:?}");
        }
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("table");
        let mut child = Command::new(env::current_exe().unwrap());
        let ended = child.arg("fault_on_a_mapped_page").env("PAGED_FILE", &path);
        let ended = ended.output().unwrap();
        assert_eq!(ended.status.code(), Some(EXIT_STORAGE_FAILED));
        let expected = format!("failed to read a mapped page of {}", path.display());
        assert!(String::from_utf8_lossy(&ended.stderr).contains(&expected));
    }
}
