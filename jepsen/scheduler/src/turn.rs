//! Chooses the thread that runs next, and passes it the turn.

use std::cell::Cell;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use crate::world::{NEVER, Node, Process, State, Thread, world};

/// Virtual time must pass even while threads only wake each other.
const SWITCH_NANOSECONDS: u64 = 2000;

thread_local! {
    /// `None` outside the scheduler, and inside a hook.
    pub static ME: Cell<Option<Me>> = const { Cell::new(None) };
}

/// The calling thread, which has the turn.
#[derive(Clone, Copy)]
pub struct Me {
    pub thread: usize,
    pub process: usize,
}

impl Me {
    /// Makes the calling thread the one in `slot`, and waits for its first turn.
    pub fn enter(slot: usize) -> Self {
        let thread = &world().threads[slot];
        let me = Self {
            thread: slot,
            process: thread.process.get(),
        };
        thread.tid.store(unsafe { libc::gettid() } as u32, Relaxed);
        me.await_turn();
        me
    }

    pub fn thread(self) -> &'static Thread {
        &world().threads[self.thread]
    }

    pub fn process(self) -> &'static Process {
        &world().processes[self.process]
    }

    pub fn node(self) -> &'static Node {
        &world().nodes[self.process().node.get()]
    }

    /// Lets other threads run. Returns whether `address` was woken before the deadline.
    pub fn block(self, state: State, address: usize, deadline: u64) -> bool {
        let (thread, errno) = (self.thread(), crate::errno());
        thread.state.set(state);
        thread.address.set(address);
        thread.deadline.set(deadline);
        thread.is_woken.set(false);
        let next = choose();
        if next != self.thread {
            pass(next);
            self.await_turn();
        }
        crate::processes::deliver_signal(self);
        crate::fail::<i8>(errno);
        thread.is_woken.get()
    }

    pub fn sleep(self, nanoseconds: u64) {
        self.block(State::Waiting, 0, world().after(nanoseconds));
    }

    pub fn yield_turn(self) {
        self.block(State::Runnable, 0, NEVER);
    }

    fn await_turn(self) {
        let (world, turn) = (world(), &self.thread().turn);
        while turn.swap(0, Acquire) == 0 {
            unsafe { libc::syscall(libc::SYS_futex, turn, libc::FUTEX_WAIT, 0, 0usize) };
        }
        world.running_pid.set(self.process().pid.get() as u64);
        world
            .running_tid
            .set(self.thread().tid.load(Relaxed).into());
        crate::processes::await_death();
    }
}

/// Passes the turn on for a thread or process that has ended.
pub fn leave() {
    pass(choose());
}

fn pass(to: usize) {
    let turn = &world().threads[to].turn;
    turn.store(1, Release);
    unsafe { libc::syscall(libc::SYS_futex, turn, libc::FUTEX_WAKE, 1) };
}

/// Picks one of the runnable threads. If there is none, time advances to the first deadline.
fn choose() -> usize {
    let world = world();
    let is_eligible = |(_, thread): &(usize, &Thread)| match world.fuse.held.get() {
        Some(_) => world.processes[thread.process.get()].node.get() == 0,
        None => !world.processes[thread.process.get()].is_frozen.get(),
    };
    world.now.set(world.after(SWITCH_NANOSECONDS));
    loop {
        let (mut count, mut first) = (0, NEVER);
        for (_, thread) in world.used_threads().filter(is_eligible) {
            if thread.deadline.get() <= world.now.get() {
                thread.state.set(State::Runnable);
            }
            match thread.state.get() {
                State::Runnable => count += 1,
                _ => first = first.min(thread.deadline.get()),
            }
        }
        let runnable = world.used_threads().filter(is_eligible);
        let mut runnable = runnable.filter(|(_, it)| it.state.get() == State::Runnable);
        if 0 < count
            && let Some((next, _)) = runnable.nth(world.random.below(count) as usize)
        {
            world.mix(next as u64);
            world.mix(world.now.get());
            world.switches.set(world.switches.get() + 1);
            return next;
        }
        assert!(first != NEVER, "every thread waits for ever");
        world.now.set(first);
    }
}
