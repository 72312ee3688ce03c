//! The state that all processes share, in a mapped file. All zeros is a valid initial value.

use std::cell::Cell;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering::Relaxed};

pub const NEVER: u64 = u64::MAX;
pub const MILLISECOND: u64 = 1_000_000;
pub const SECOND: u64 = 1000 * MILLISECOND;
pub const NODES: usize = 32;

pub static WORLD: AtomicPtr<World> = AtomicPtr::new(std::ptr::null_mut());

pub fn world() -> &'static World {
    unsafe { &*WORLD.load(Relaxed) }
}

#[repr(C)]
pub struct World {
    // The watchdog reads these five from the file.
    pub switches: Cell<u64>,
    pub hash: Cell<u64>,
    pub running_pid: Cell<u64>,
    pub running_tid: Cell<u64>,
    /// Nanoseconds of virtual time.
    pub now: Cell<u64>,

    pub random: Random,
    pub tuning: Tuning,
    pub fuse: Fuse,
    /// The thread whose process is being executed.
    pub spawning: AtomicU32,
    /// A process that has given up the turn for good, but may still hold its sockets and locks.
    pub dying: Cell<i32>,
    pub last_port: Cell<u16>,
    pub thread_count: Cell<usize>,
    pub process_count: Cell<usize>,
    pub nodes: [Node; NODES],
    pub threads: [Thread; 2048],
    pub processes: [Process; 8192],
    pub files: [FileTimes; 1 << 16],
}

/// SplitMix64.
pub struct Random(pub Cell<u64>);

pub struct Tuning {
    /// The longest write or sync, and the longest delay of a message.
    pub disk: Cell<u64>,
    pub network: Cell<u64>,
    /// Computation takes no virtual time, so a thread stalls before one effect in this many.
    pub stalls: Cell<u64>,
    pub is_tracing: Cell<bool>,
}

/// Stops a thread before a chosen effect, and lets only the driver run until it has reacted.
pub struct Fuse {
    pub effects: Cell<u64>,
    /// The number of that effect; 0 if there is none.
    pub target: Cell<u64>,
    /// The number of effects when it was armed.
    pub origin: Cell<u64>,
    pub is_armed: Cell<bool>,
    pub held: Cell<Option<usize>>,
    pub resets: Cell<bool>,
    pub description: Cell<[u8; 128]>,
}

/// A machine, which outlives its processes. The driver and its tools run on node 0.
pub struct Node {
    pub clock_offset: Cell<i64>,
    pub disk_delay: Cell<u64>,
    pub is_disk_failing: Cell<bool>,
    pub sickness: Cell<Sickness>,
    /// How many bytes its volume holds; 0 is ample.
    pub capacity: Cell<u64>,
    /// A bit for each node whose messages do not arrive.
    pub deaf_to: Cell<u32>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Sickness {
    None = 0,
    /// Every change to a file waits.
    HungDisk,
    /// No page of a table is cached, and reading one waits.
    HungReads,
    HungCheckpoints,
    FailedCheckpoints,
    StuckApply,
}

#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum State {
    Free = 0,
    Runnable,
    /// Until its `address` is woken, or its deadline.
    Waiting,
    /// Until one of its process's descriptors may be ready, or its deadline.
    Polling,
}

pub struct Thread {
    /// The futex on which it awaits its turn.
    pub turn: AtomicU32,
    pub state: Cell<State>,
    pub is_woken: Cell<bool>,
    pub process: Cell<usize>,
    pub address: Cell<usize>,
    pub deadline: Cell<u64>,
    pub handle: Cell<libc::pthread_t>,
    pub tid: AtomicU32,
}

pub struct Process {
    pub pid: Cell<i32>,
    pub node: Cell<usize>,
    pub is_alive: Cell<bool>,
    pub is_frozen: Cell<bool>,
    /// One of its writes has found a buffer full.
    pub is_congested: Cell<bool>,
    pub pending_signal: Cell<i32>,
    /// Until then its sends are effects. Later ones only keep an idle cluster alive.
    pub busy_until: Cell<u64>,
    pub entropy: Random,
}

/// The virtual times of a file.
pub struct FileTimes {
    pub inode: Cell<u64>,
    pub created: Cell<u64>,
    pub modified: Cell<u64>,
}

impl Random {
    pub fn next(&self) -> u64 {
        self.0.set(self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
        let z = self.0.get();
        let z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    /// Returns 0 for a `bound` of 0.
    pub fn below(&self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }
}

impl World {
    /// Adds `value` to the hash by which two runs are compared.
    pub fn mix(&self, value: u64) {
        let hash = (self.hash.get() ^ value).wrapping_mul(0x100_0000_01b3);
        self.hash.set(hash ^ hash >> 29);
    }

    pub fn after(&self, nanoseconds: u64) -> u64 {
        self.now.get().saturating_add(nanoseconds)
    }

    pub fn used_threads(&self) -> impl Iterator<Item = (usize, &Thread)> {
        let threads = self.threads[..self.thread_count.get()].iter().enumerate();
        threads.filter(|(_, it)| it.state.get() != State::Free)
    }

    pub fn add_thread(&self, process: usize) -> usize {
        let is_free = |it: &Thread| it.state.get() == State::Free;
        let slot = self
            .threads
            .iter()
            .position(is_free)
            .expect("too many threads");
        self.thread_count.set(self.thread_count.get().max(slot + 1));
        let thread = &self.threads[slot];
        thread.turn.store(0, Relaxed);
        thread.tid.store(0, Relaxed);
        thread.handle.set(0);
        thread.process.set(process);
        thread.state.set(State::Runnable);
        slot
    }

    pub fn process_of(&self, pid: i32) -> Option<usize> {
        let processes = &self.processes[..self.process_count.get()];
        processes.iter().rposition(|it| it.pid.get() == pid)
    }

    /// Makes the threads of `process`, or of all, look at their descriptors by `deadline`.
    pub fn wake_pollers(&self, process: Option<usize>, deadline: u64) {
        for (_, thread) in self.used_threads() {
            let is_meant = process.is_none_or(|it| it == thread.process.get());
            if is_meant && thread.state.get() == State::Polling {
                thread.deadline.set(thread.deadline.get().min(deadline));
            }
        }
    }

    /// Returns how many threads of `process` waited for `address` and now run, at most `most`.
    pub fn wake(&self, process: usize, address: usize, most: usize) -> usize {
        let waiters = self.used_threads().filter(|(_, it)| {
            (it.state.get(), it.process.get(), it.address.get())
                == (State::Waiting, process, address)
        });
        let woken = waiters.take(most).inspect(|(_, thread)| {
            thread.state.set(State::Runnable);
            thread.is_woken.set(true);
        });
        woken.count()
    }
}
