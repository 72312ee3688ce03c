//! Threads, futexes and sleeps.

use std::sync::OnceLock;

use libc::{c_int, c_long, c_void, pthread_attr_t, pthread_t, timespec};

use crate::fail;
use crate::turn::{ME, Me, leave};
use crate::world::{NEVER, SECOND, State, world};

/// glibc calls the destructors of thread-specific data in up to this many rounds.
const DESTRUCTOR_ROUNDS: usize = 4;

type Start = extern "C" fn(*mut c_void) -> *mut c_void;

hook! {
    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long =
    |me, real| match number {
        libc::SYS_futex => futex(me, a, b as c_int, c as u32, (d as *const timespec).as_ref()),
        libc::SYS_getrandom => crate::environment::fill(me, a as *mut c_void, b) as c_long,
        _ => real(number, a, b, c, d, e, f),
    };

    fn pthread_create(handle: *mut pthread_t, attributes: *const pthread_attr_t, start: Start, argument: *mut c_void) -> c_int =
    |me, real| {
        let slot = world().add_thread(me.process);
        let result = real(handle, attributes, begin, Box::into_raw(Box::new((slot, start, argument))).cast());
        assert!(result == 0, "failed to create a thread");
        world().threads[slot].handle.set(*handle);
        0
    };

    fn pthread_join(handle: pthread_t, result: *mut *mut c_void) -> c_int = |me, real| {
        let mut threads = world().used_threads();
        let joined = threads.find(|(_, it)| (it.process.get(), it.handle.get()) == (me.process, handle));
        if let Some((_, thread)) = joined {
            me.block(State::Waiting, thread as *const _ as usize, NEVER);
        }
        real(handle, result)
    };

    fn clock_nanosleep(_clock: c_int, flags: c_int, time: *const timespec, _left: *mut timespec) -> c_int =
    |me, _| {
        let start = if flags == libc::TIMER_ABSTIME { world().now.get() } else { 0 };
        me.sleep(nanoseconds(&*time).saturating_sub(start));
        0
    };

    fn nanosleep(time: *const timespec, _left: *mut timespec) -> c_int = |me, _| {
        me.sleep(nanoseconds(&*time));
        0
    };

    fn sched_yield() -> c_int = |me, _| {
        me.yield_turn();
        0
    };
}

fn nanoseconds(time: &timespec) -> u64 {
    (time.tv_sec as u64)
        .saturating_mul(SECOND)
        .saturating_add(time.tv_nsec as u64)
}

unsafe fn futex(
    me: Me,
    address: usize,
    operation: c_int,
    value: u32,
    timeout: Option<&timespec>,
) -> c_long {
    let (world, operation) = (world(), operation & libc::FUTEX_CMD_MASK);
    if operation == libc::FUTEX_WAKE {
        let count = world.wake(me.process, address, value as usize);
        if 0 < count && world.random.below(4) == 0 {
            me.yield_turn();
        }
        return count as c_long;
    } else if (address as *const u32).read_volatile() != value {
        return fail(libc::EAGAIN);
    }
    let deadline = match (timeout.map(nanoseconds), operation) {
        (None, _) => NEVER,
        (Some(duration), libc::FUTEX_WAIT) => world.after(duration),
        (Some(instant), _) => instant,
    };
    let is_woken = me.block(State::Waiting, address, deadline);
    crate::sickness::after_wait(me);
    match is_woken {
        true => 0,
        false => fail(libc::ETIMEDOUT),
    }
}

extern "C" fn begin(boxed: *mut c_void) -> *mut c_void {
    let (slot, start, argument) = unsafe { *boxed.cast::<(usize, Start, *mut c_void)>() };
    let me = Me::enter(slot);
    unsafe {
        drop(Box::from_raw(boxed.cast::<(usize, Start, *mut c_void)>()));
        libc::pthread_setspecific(ending(), std::ptr::without_provenance(1));
    }
    ME.set(Some(me));
    start(argument)
}

fn ending() -> libc::pthread_key_t {
    static KEY: OnceLock<libc::pthread_key_t> = OnceLock::new();
    *KEY.get_or_init(|| {
        let mut key = 0;
        unsafe { libc::pthread_key_create(&mut key, Some(end)) };
        key
    })
}

/// Waits for the last round, so that the other destructors of the thread run in its turn.
unsafe extern "C" fn end(round: *mut c_void) {
    if round.addr() < DESTRUCTOR_ROUNDS {
        libc::pthread_setspecific(ending(), round.wrapping_byte_add(1));
    } else if let Some(me) = ME.take() {
        world().wake(me.process, me.thread() as *const _ as usize, usize::MAX);
        me.thread().state.set(State::Free);
        leave();
    }
}
