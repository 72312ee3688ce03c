//! Clocks, randomness, and what else a process learns about its machine.

use libc::{c_int, c_uint, c_void, clockid_t, cpu_set_t, pid_t, time_t, timespec};

use crate::turn::Me;
use crate::world::{SECOND, world};

/// The wall clock at the virtual time 0: January 2027.
pub const EPOCH: u64 = 1_800_000_000 * SECOND;
const CPUS: usize = 2;

hook! {
    fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int = |me, _| {
        let now = match clock {
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => wall_clock(me),
            _ => world().now.get(),
        };
        ((*time).tv_sec, (*time).tv_nsec) = ((now / SECOND) as time_t, (now % SECOND) as _);
        0
    };

    fn time(result: *mut time_t) -> time_t = |me, _| {
        let now = (wall_clock(me) / SECOND) as time_t;
        result.as_mut().into_iter().for_each(|it| *it = now);
        now
    };

    fn getrandom(buffer: *mut c_void, length: usize, _flags: c_uint) -> isize =
        |me, _| fill(me, buffer, length);

    fn getpid() -> pid_t = |me, _| 1000 + me.process as pid_t;

    // A run is pinned to one CPU, where a server would start only one worker.
    fn sched_getaffinity(_pid: pid_t, size: usize, set: *mut cpu_set_t) -> c_int = |_, _| {
        set.cast::<u8>().write_bytes(0, size);
        (0..CPUS).for_each(|cpu| libc::CPU_SET(cpu, &mut *set));
        0
    };
}

pub fn wall_clock(me: Me) -> u64 {
    world()
        .after(EPOCH)
        .saturating_add_signed(me.node().clock_offset.get())
}

pub unsafe fn fill(me: Me, buffer: *mut c_void, length: usize) -> isize {
    for offset in 0..length {
        buffer
            .cast::<u8>()
            .add(offset)
            .write(me.process().entropy.next() as u8);
    }
    length as isize
}
