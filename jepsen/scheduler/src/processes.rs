//! The start, the signals and the end of processes.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use libc::{c_char, c_int, c_void, pid_t};

use crate::turn::{ME, Me, leave};
use crate::world::{NEVER, SECOND, State, WORLD, World, world};

#[used]
#[unsafe(link_section = ".init_array")]
static START: unsafe extern "C" fn() = start;

type Strings = *const *mut c_char;

hook! {
    // Rust starts its children with this, unless a `Command` has `pre_exec` or another `PATH`.
    fn posix_spawnp(pid: *mut pid_t, file: *const c_char, actions: *const c_void, attributes: *const c_void, arguments: Strings, variables: Strings) -> c_int =
    |_, real| {
        let (world, process) = (world(), world().process_count.get());
        let slot = world.add_thread(process);
        world.spawning.store(slot as u32, Release);
        let result = real(pid, file, actions, attributes, arguments, variables);
        if result != 0 {
            world.threads[slot].state.set(State::Free);
            return result;
        }
        while world.spawning.load(Acquire) != 0 {
            libc::syscall(libc::SYS_futex, &world.spawning, libc::FUTEX_WAIT, slot, 0usize);
        }
        0
    };

    fn kill(pid: pid_t, signal: c_int) -> c_int = |_, real| {
        let world = world();
        let Some(number) = world.process_of(pid) else {
            return crate::fail(libc::ESRCH);
        };
        let process = &world.processes[number];
        match signal {
            _ if !process.is_alive.get() => {}
            libc::SIGSTOP | libc::SIGCONT => process.is_frozen.set(signal == libc::SIGSTOP),
            libc::SIGKILL => {
                real(pid, signal);
                bury(number);
                await_death();
            }
            _ => {
                process.pending_signal.set(signal);
                world.wake_pollers(Some(number), 0);
            }
        }
        0
    };

    fn waitpid(pid: pid_t, status: *mut c_int, options: c_int) -> pid_t = |me, real| {
        let is_alive = || world().process_of(pid).is_some_and(|it| world().processes[it].is_alive.get());
        while is_alive() && options & libc::WNOHANG == 0 {
            me.block(State::Polling, 0, NEVER);
        }
        real(pid, status, options)
    };

    fn abort() -> () = |me, real| {
        end(me);
        real()
    };

    fn _exit(code: c_int) -> () = |me, real| {
        end(me);
        real(code)
    };
}

/// Joins the world in `SCHEDULER_FILE`. The first process is the driver, and creates it.
unsafe extern "C" fn start() {
    let Some(path) = std::env::var_os("SCHEDULER_FILE") else {
        return;
    };
    let number = |name| std::env::var(name).map_or(0, |it| it.parse::<u64>().expect(name));
    let file = File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("open SCHEDULER_FILE");
    file.set_len(size_of::<World>() as u64)
        .expect("extend SCHEDULER_FILE");
    let (access, descriptor) = (libc::PROT_READ | libc::PROT_WRITE, file.as_raw_fd());
    let null = std::ptr::null_mut();
    let mapped = libc::mmap(
        null,
        size_of::<World>(),
        access,
        libc::MAP_SHARED,
        descriptor,
        0,
    );
    assert!(mapped != libc::MAP_FAILED, "failed to map SCHEDULER_FILE");
    WORLD.store(mapped.cast(), Relaxed);
    drop(file);
    libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
    libc::prctl(libc::PR_SET_PTRACER, libc::PR_SET_PTRACER_ANY);

    let world = world();
    if world.process_count.get() == 0 {
        world.random.0.set(number("SCHEDULER_SEED"));
        world.now.set(1000 * SECOND);
        world.threads[world.add_thread(0)].turn.store(1, Relaxed);
        // Its handler would run out of turn.
        let mut signals = std::mem::zeroed();
        libc::sigaddset(&mut signals, libc::SIGCHLD);
        libc::sigprocmask(libc::SIG_BLOCK, &signals, null.cast());
        // Some hash tables take their seed from addresses. A container may forbid this.
        libc::personality(libc::ADDR_NO_RANDOMIZE as _);
    }
    // The parent has the turn, and waits.
    let process = &world.processes[world.process_count.replace(world.process_count.get() + 1)];
    process.pid.set(libc::getpid());
    process.node.set(number("SCHEDULER_NODE") as usize);
    process.is_alive.set(true);
    process.entropy.0.set(world.random.next());
    libc::atexit(exit);
    let slot = world.spawning.swap(0, Release);
    libc::syscall(libc::SYS_futex, &world.spawning, libc::FUTEX_WAKE, 1);
    ME.set(Some(Me::enter(slot as usize)));
}

extern "C" fn exit() {
    ME.take().into_iter().for_each(end);
}

/// The driver keeps the turn, and its children die with it.
fn end(me: Me) {
    if me.process != 0 {
        bury(me.process);
        leave();
    }
}

fn bury(number: usize) {
    let (world, process) = (world(), &world().processes[number]);
    for (_, thread) in world
        .used_threads()
        .filter(|(_, it)| it.process.get() == number)
    {
        thread.state.set(State::Free);
    }
    process.is_alive.set(false);
    world.dying.set(process.pid.get());
    world.wake_pollers(None, 0);
}

/// Waits in real time until the kernel has closed the descriptors of a process that has ended.
pub fn await_death() {
    let pid = world().dying.take();
    if pid != 0 {
        unsafe {
            let fd = libc::syscall(libc::SYS_pidfd_open, pid, 0) as c_int;
            assert!(
                0 <= fd,
                "the scheduler needs pidfd_open, which Linux has since 5.3"
            );
            let (events, revents) = (libc::POLLIN, 0);
            while libc::poll(
                &mut libc::pollfd {
                    fd,
                    events,
                    revents,
                },
                1,
                -1,
            ) < 0
            {}
            libc::close(fd);
        }
    }
}

/// A real signal would run its handler out of turn, so the next thread that runs raises it.
pub fn deliver_signal(me: Me) {
    let signal = me.process().pending_signal.take();
    if signal != 0 {
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(signal, std::ptr::null(), &mut action);
            if action.sa_sigaction == libc::SIG_DFL {
                end(me);
            }
            libc::raise(signal);
        }
        world().wake_pollers(Some(me.process), 0);
    }
}
