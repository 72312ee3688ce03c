//! Real files, with virtual latency, times and capacity. Nothing is synced, because no fault
//! here loses the page cache.

use std::ffi::CStr;
use std::fs;
use std::path::Path;

use libc::{c_char, c_int, c_uint, c_void, iovec, mode_t, off_t};

use crate::descriptors::{Kind, kind};
use crate::effects::{effect, note_work};
use crate::environment::{EPOCH, wall_clock};
use crate::fail;
use crate::sickness::before_change;
use crate::turn::Me;
use crate::world::{FileTimes, MILLISECOND, SECOND, world};

const AMPLE_BYTES: u64 = 64 << 30;
/// As in real time. A server sizes its WAL segments, and so its reserve, by this.
const VOLUME_BYTES: u64 = 128 << 20;
const FILL_BYTES: usize = 32 << 10;
const BLOCK_BYTES: u64 = 4096;

type Name = *const c_char;

hook! {
    fn pwrite64(fd: c_int, buffer: *const c_void, length: usize, offset: off_t) -> isize = |me, real| {
        // Servers fill new files with megabytes of zeros, which a hole provides at no cost.
        let bytes = std::slice::from_raw_parts(buffer.cast::<u8>(), length);
        let is_inside = || offset + length as off_t <= size_of_file(fd) as off_t;
        if FILL_BYTES <= length && bytes[0] == 0 && bytes[1..] == bytes[..length - 1] && is_inside() {
            let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
            if libc::fallocate(fd, mode, offset, length as off_t) == 0 {
                return length as isize;
            }
        }
        wait_for_disk(me);
        change(me, "write", fd, offset + length as off_t).map_or_else(fail, |()| real(fd, buffer, length, offset))
    };

    // rustix looks this one up at run time.
    fn pwritev64v2(fd: c_int, parts: *const iovec, count: c_int, offset: off_t, _flags: c_int) -> isize = |me, real| {
        let length: usize = (0..count as usize).map(|it| (*parts.add(it)).iov_len).sum();
        wait_for_disk(me);
        change(me, "write", fd, offset + length as off_t).map_or_else(fail, |()| real(fd, parts, count, offset, 0))
    };

    fn fsync(fd: c_int) -> c_int = |me, _| sync(me, fd);

    fn fdatasync(fd: c_int) -> c_int = |me, _| sync(me, fd);

    fn ftruncate64(fd: c_int, length: off_t) -> c_int =
        |me, real| change(me, "truncate", fd, length).map_or_else(fail, |()| real(fd, length));

    // A volume's capacity counts the sizes of its files, so they can be sparse.
    fn fallocate64(fd: c_int, mode: c_int, offset: off_t, length: off_t) -> c_int = |me, real| {
        change(me, "allocate", fd, offset + length).map_or_else(fail, |()| match mode {
            0 => libc::ftruncate(fd, (offset + length).max(size_of_file(fd) as off_t)),
            _ => real(fd, mode, offset, length),
        })
    };

    fn open64(path: Name, flags: c_int, mode: mode_t) -> c_int = |me, real| {
        let open = || real(path, flags & !(libc::O_SYNC | libc::O_DIRECT), mode);
        match flags & libc::O_CREAT != 0 && libc::access(path, libc::F_OK) != 0 {
            true => create(me, path, open),
            false => open(),
        }
    };

    fn mkdir(path: Name, mode: mode_t) -> c_int = |me, real| create(me, path, || real(path, mode));

    fn rename(from: Name, to: Name) -> c_int = |me, real| relink(me, "rename to", to, || real(from, to));

    fn linkat(from_folder: c_int, from: Name, folder: c_int, to: Name, flags: c_int) -> c_int =
        |me, real| relink(me, "link", to, || real(from_folder, from, folder, to, flags));

    fn unlink(path: Name) -> c_int = |me, real| relink(me, "remove", path, || real(path));

    fn unlinkat(folder: c_int, path: Name, flags: c_int) -> c_int =
        |me, real| relink(me, "remove", path, || real(folder, path, flags));

    fn statx(folder: c_int, path: Name, flags: c_int, mask: c_uint, status: *mut libc::statx) -> c_int = |_, real| {
        let result = real(folder, path, flags, mask, status);
        if let Some(status) = status.as_mut().filter(|_| result == 0) {
            let times = times_of(status.stx_ino);
            status.stx_mask |= libc::STATX_BTIME;
            for (stamp, time) in [(&mut status.stx_btime, &times.created), (&mut status.stx_mtime, &times.modified)] {
                let time = time.get().max(EPOCH);
                (stamp.tv_sec, stamp.tv_nsec) = ((time / SECOND) as _, (time % SECOND) as _);
            }
        }
        result
    };

    fn statvfs64(path: Name, space: *mut libc::statvfs64) -> c_int = |me, real| {
        let is_on_volume = CStr::from_ptr(path).to_string_lossy().starts_with(&volume());
        report_space(real(path, space), &mut *space, free_bytes(me).filter(|_| is_on_volume))
    };

    fn fstatvfs64(fd: c_int, space: *mut libc::statvfs64) -> c_int = |me, real| {
        let is_on_volume = path_of(fd).starts_with(&volume());
        report_space(real(fd, space), &mut *space, free_bytes(me).filter(|_| is_on_volume))
    };
}

/// The effect of changing the file `fd`, which then has at least `length` bytes.
pub fn change(me: Me, verb: &str, fd: c_int, length: off_t) -> Result<(), c_int> {
    begin(me, verb, || path_of(fd))?;
    if me.node().capacity.get() != 0 && path_of(fd).starts_with(&volume()) {
        let growth = (length as u64).saturating_sub(size_of_file(fd).next_multiple_of(BLOCK_BYTES));
        if free_bytes(me).is_some_and(|(free, _)| free < growth) {
            return Err(libc::ENOSPC);
        }
    }
    if let Kind::File { inode } = kind(fd) {
        times_of(inode).modified.set(wall_clock(me));
    }
    Ok(())
}

fn begin(me: Me, verb: &str, path: impl Fn() -> String) -> Result<(), c_int> {
    note_work(me);
    effect(me, || {
        format!("{verb} {}", path().rsplit('/').next().unwrap_or_default())
    });
    note_work(me);
    match before_change(me, path) || me.node().is_disk_failing.get() {
        true => Err(libc::EIO),
        false => Ok(()),
    }
}

fn wait_for_disk(me: Me) {
    let latency = world().random.below(world().tuning.disk.get());
    me.sleep(MILLISECOND / 10 + latency + me.node().disk_delay.get());
}

fn sync(me: Me, fd: c_int) -> c_int {
    wait_for_disk(me);
    begin(me, "sync", || path_of(fd)).map_or_else(fail, |()| 0)
}

unsafe fn relink(me: Me, verb: &str, path: Name, call: impl Fn() -> c_int) -> c_int {
    let name = || CStr::from_ptr(path).to_string_lossy().into_owned();
    begin(me, verb, name).map_or_else(fail, |()| call())
}

unsafe fn create(me: Me, path: Name, call: impl Fn() -> c_int) -> c_int {
    let (result, mut status) = (relink(me, "create", path, call), std::mem::zeroed());
    if 0 <= result && libc::stat(path, &mut status) == 0 {
        let times = times_of(status.st_ino);
        times.created.set(wall_clock(me));
        times.modified.set(wall_clock(me));
    }
    result
}

fn times_of(inode: u64) -> &'static FileTimes {
    let files = &world().files;
    let mut slots = (inode as usize..)
        .take(files.len())
        .map(|it| &files[it % files.len()]);
    let times = slots
        .find(|it| [0, inode].contains(&it.inode.get()))
        .expect("too many files");
    times.inode.set(inode);
    times
}

fn size_of_file(fd: c_int) -> u64 {
    let mut status: libc::stat = unsafe { std::mem::zeroed() };
    unsafe { libc::fstat(fd, &mut status) };
    status.st_size as u64
}

pub fn path_of(fd: c_int) -> String {
    let path = fs::read_link(format!("/proc/self/fd/{fd}")).unwrap_or_default();
    path.to_string_lossy().into_owned()
}

/// The folder to which the node's capacity applies.
fn volume() -> String {
    std::env::var("SCHEDULER_VOLUME").unwrap_or_default()
}

/// With the size of the node's volume, which never fills unless it has a capacity.
fn free_bytes(me: Me) -> Option<(u64, u64)> {
    let free = match me.node().capacity.get() {
        0 => VOLUME_BYTES / 4 * 3,
        capacity => capacity.saturating_sub(used_bytes(volume().as_ref())),
    };
    (!volume().is_empty()).then_some((free, VOLUME_BYTES))
}

pub fn used_bytes(folder: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => used_bytes(&entry.path()),
        metadata => metadata.map_or(0, |it| it.len().next_multiple_of(BLOCK_BYTES)),
    };
    fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(size)
        .sum()
}

fn report_space(result: c_int, space: &mut libc::statvfs64, bytes: Option<(u64, u64)>) -> c_int {
    let (free, capacity) = bytes.unwrap_or((AMPLE_BYTES, AMPLE_BYTES));
    (space.f_bsize, space.f_frsize, space.f_blocks) =
        (BLOCK_BYTES, BLOCK_BYTES, capacity / BLOCK_BYTES);
    (space.f_bfree, space.f_bavail) = (free / BLOCK_BYTES, free / BLOCK_BYTES);
    result
}
