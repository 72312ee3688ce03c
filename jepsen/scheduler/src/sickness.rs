//! One part of a node hangs or fails, while the rest of its process runs on.

use libc::{c_int, c_uchar, c_void, off_t};

use crate::turn::Me;
use crate::world::{MILLISECOND, Sickness, world};

hook! {
    // The real page cache is not replayable, so the seed decides what it holds.
    fn mincore(_address: *mut c_void, length: usize, pages: *mut c_uchar) -> c_int = |me, _| {
        let is_cached = me.node().sickness.get() != Sickness::HungReads && world().random.below(8) != 0;
        pages.write_bytes(u8::from(is_cached), length.div_ceil(libc::sysconf(libc::_SC_PAGESIZE) as usize));
        0
    };

    fn pread64(fd: c_int, buffer: *mut c_void, length: usize, offset: off_t) -> isize = |me, real| {
        hang(me, Sickness::HungReads, || crate::disk::path_of(fd).ends_with(".tbl"));
        real(fd, buffer, length, offset)
    };
}

/// Call it before a change to the file at `path`. Returns whether that must fail.
pub fn before_change(me: Me, path: impl Fn() -> String) -> bool {
    let is_snapshot = || path().contains("/snapshots");
    hang(me, Sickness::HungDisk, || true);
    hang(me, Sickness::HungCheckpoints, is_snapshot);
    me.node().sickness.get() == Sickness::FailedCheckpoints && is_snapshot()
}

/// Call it when a thread has been woken.
pub fn after_wait(me: Me) {
    hang(me, Sickness::StuckApply, || {
        let mut name = [0u8; 16];
        unsafe { libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr()) };
        name.starts_with(b"apply\0")
    });
}

fn hang(me: Me, sickness: Sickness, is_hit: impl Fn() -> bool) {
    if me.node().sickness.get() == sickness && is_hit() {
        while me.node().sickness.get() == sickness {
            me.sleep(100 * MILLISECOND);
        }
    }
}
