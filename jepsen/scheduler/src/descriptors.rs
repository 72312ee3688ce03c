//! Reads, writes and polls. A thread never waits in the kernel: it tries the call without
//! blocking, and tries again when another thread has done something that could concern it.

use std::cell::Cell;
use std::slice::from_raw_parts;

use libc::{c_int, c_void, epoll_event, iovec, nfds_t, pollfd};

use crate::turn::Me;
use crate::world::{MILLISECOND, NEVER, State, world};
use crate::{disk, effects, errno, fail, network};

#[derive(Clone, Copy)]
pub enum Kind {
    Unknown,
    File {
        inode: u64,
    },
    /// An `eventfd`, which only its own process polls.
    Event,
    /// A pipe, or a socket that is not TCP.
    Stream,
    Tcp(network::Socket),
    Other,
}

#[derive(Clone, Copy)]
pub struct Descriptor {
    pub kind: Kind,
    /// The epoll instance that watches it, and what the caller gave that.
    epoll: Option<(c_int, epoll_event)>,
}

const CLOSED: Descriptor = Descriptor {
    kind: Kind::Unknown,
    epoll: None,
};

struct Table {
    descriptors: [Cell<Descriptor>; 4096],
    /// The sockets whose events a partition has hidden.
    starved: Cell<Vec<c_int>>,
}

// Only the thread that has the turn uses it.
unsafe impl Sync for Table {}

static TABLE: Table = Table {
    descriptors: [const { Cell::new(CLOSED) }; 4096],
    starved: Cell::new(Vec::new()),
};

hook! {
    fn read(fd: c_int, buffer: *mut c_void, length: usize) -> isize =
        |me, real| input(me, fd, buffer, || real(fd, buffer, length));

    fn recv(fd: c_int, buffer: *mut c_void, length: usize, flags: c_int) -> isize =
        |me, real| input(me, fd, buffer, || real(fd, buffer, length, flags));

    fn readv(fd: c_int, parts: *const iovec, count: c_int) -> isize =
        |me, real| input(me, fd, (*parts).iov_base, || real(fd, parts, count));

    fn write(fd: c_int, buffer: *const c_void, length: usize) -> isize =
        |me, _| output(me, fd, &[iovec { iov_base: buffer.cast_mut(), iov_len: length }]);

    fn send(fd: c_int, buffer: *const c_void, length: usize, _flags: c_int) -> isize =
        |me, _| output(me, fd, &[iovec { iov_base: buffer.cast_mut(), iov_len: length }]);

    fn writev(fd: c_int, parts: *const iovec, count: c_int) -> isize =
        |me, _| output(me, fd, from_raw_parts(parts, count as usize));

    fn shutdown(fd: c_int, how: c_int) -> c_int = |me, real| {
        notify(me, kind(fd));
        real(fd, how)
    };

    fn close(fd: c_int) -> c_int = |me, real| {
        notify(me, kind(fd));
        descriptor(fd).set(CLOSED);
        real(fd)
    };

    fn eventfd(value: u32, flags: c_int) -> c_int = |_, real| opened(real(value, flags), Kind::Event);

    fn poll(polled: *mut pollfd, count: nfds_t, timeout: c_int) -> c_int =
        |me, real| until_ready(me, timeout, || real(polled, count, 0));

    // The kernel gets the descriptor as its data, so that a partition can tell the events apart.
    fn epoll_ctl(epoll: c_int, operation: c_int, fd: c_int, event: *mut epoll_event) -> c_int = |me, real| {
        let given = event.as_ref().filter(|_| operation != libc::EPOLL_CTL_DEL).map(|it| (epoll, *it));
        descriptor(fd).set(Descriptor { epoll: given, ..descriptor(fd).get() });
        world().wake_pollers(Some(me.process), 0);
        real(epoll, operation, fd, &mut own_event(fd))
    };

    fn epoll_wait(epoll: c_int, events: *mut epoll_event, most: c_int, timeout: c_int) -> c_int =
    |me, real| until_ready(me, timeout, || {
        rearm_healed(me);
        let count = real(epoll, events, most, 0).max(0) as usize;
        let mut kept = 0;
        for position in 0..count {
            if let Some(event) = audible(me, *events.add(position)) {
                events.add(kept).write(event);
                kept += 1;
            }
        }
        kept as c_int
    });
}

fn descriptor(fd: c_int) -> &'static Cell<Descriptor> {
    &TABLE.descriptors[fd.max(0) as usize]
}

/// Records the kind of `fd`, unless that is an error, and returns it.
pub fn opened(fd: c_int, kind: Kind) -> c_int {
    if 0 <= fd {
        descriptor(fd).set(Descriptor {
            kind,
            ..descriptor(fd).get()
        });
    }
    fd
}

pub fn kind(fd: c_int) -> Kind {
    let mut status: libc::stat = unsafe { std::mem::zeroed() };
    if matches!(descriptor(fd).get().kind, Kind::Unknown)
        && unsafe { libc::fstat(fd, &mut status) } == 0
    {
        let kind = match status.st_mode & libc::S_IFMT {
            libc::S_IFREG => Kind::File {
                inode: status.st_ino,
            },
            libc::S_IFIFO | libc::S_IFSOCK => Kind::Stream,
            _ => Kind::Other,
        };
        opened(fd, kind);
    }
    descriptor(fd).get().kind
}

/// Wakes whatever polls the other end.
fn notify(me: Me, kind: Kind) {
    match kind {
        Kind::Event => world().wake_pollers(Some(me.process), 0),
        Kind::Stream => world().wake_pollers(None, 0),
        Kind::Tcp(socket) => socket.notify_peer(),
        _ => {}
    }
}

fn until_ready(me: Me, milliseconds: c_int, attempt: impl Fn() -> c_int) -> c_int {
    let deadline = u64::try_from(milliseconds).map_or(NEVER, |it| world().after(it * MILLISECOND));
    loop {
        match attempt() {
            0 if milliseconds == 0 => me.yield_turn(),
            0 if world().now.get() < deadline => {
                me.block(State::Polling, 0, deadline);
                continue;
            }
            count => return count,
        }
        return 0;
    }
}

/// Waits until a call on `fd` will not block.
pub unsafe fn await_ready(me: Me, fd: c_int, events: i16) {
    if libc::fcntl(fd, libc::F_GETFL) & libc::O_NONBLOCK == 0 {
        until_ready(me, -1, || {
            libc::poll(
                &mut pollfd {
                    fd,
                    events,
                    revents: 0,
                },
                1,
                0,
            )
        });
    }
}

unsafe fn input(me: Me, fd: c_int, buffer: *const c_void, read: impl Fn() -> isize) -> isize {
    match kind(fd) {
        Kind::Stream => {
            await_ready(me, fd, libc::POLLIN);
            notify(me, Kind::Stream);
            read()
        }
        Kind::Tcp(socket) if socket.is_cut(me) => {
            starve(fd);
            fail(libc::EAGAIN)
        }
        Kind::Tcp(socket) => {
            let count = read();
            socket.note_received(me, fd, from_raw_parts(buffer.cast(), count.max(0) as usize));
            count
        }
        _ => read(),
    }
}

unsafe fn output(me: Me, fd: c_int, parts: &[iovec]) -> isize {
    let bytes = |part: &iovec| from_raw_parts(part.iov_base.cast::<u8>(), part.iov_len);
    let (kind, first) = (
        kind(fd),
        parts
            .iter()
            .find(|it| 0 < it.iov_len)
            .map_or(&[][..], bytes),
    );
    if fd == libc::STDERR_FILENO && me.process().node.get() != 0 {
        effects::record_output(me, parts.iter().flat_map(bytes));
    }
    match kind {
        Kind::File { .. } if libc::STDERR_FILENO < fd => {
            let (length, offset) = (
                parts.iter().map(|it| it.iov_len).sum::<usize>(),
                libc::lseek(fd, 0, libc::SEEK_CUR),
            );
            if let Err(code) = disk::change(me, "write", fd, offset + length as i64) {
                return fail(code);
            }
        }
        Kind::Stream => {
            await_ready(me, fd, libc::POLLOUT);
            notify(me, kind);
            // A pipe that is ready takes this much.
            return libc::write(fd, first.as_ptr().cast(), first.len().min(libc::PIPE_BUF));
        }
        Kind::Tcp(socket) => socket.before_send(me, fd),
        _ => {}
    }
    first
        .iter()
        .take(256)
        .for_each(|byte| world().mix((*byte).into()));
    let count = libc::writev(fd, parts.as_ptr(), parts.len() as c_int);
    let is_short = count < parts.iter().map(|it| it.iov_len as isize).sum();
    if is_short && (0 <= count || errno() == libc::EAGAIN) {
        me.process().is_congested.set(true);
    }
    notify(me, kind);
    count
}

fn own_event(fd: c_int) -> epoll_event {
    let events = descriptor(fd).get().epoll.map_or(0, |(_, it)| it.events);
    epoll_event {
        events,
        u64: fd as u64,
    }
}

/// The caller's form of an event, unless a partition hides it.
fn audible(me: Me, event: epoll_event) -> Option<epoll_event> {
    let fd = event.u64 as c_int;
    if let Kind::Tcp(mut socket) = kind(fd) {
        if socket.is_cut(me) {
            starve(fd);
            return None;
        }
        socket.has_ended |= event.events & (libc::EPOLLRDHUP | libc::EPOLLHUP) as u32 != 0;
        opened(fd, Kind::Tcp(socket));
    }
    let (_, given) = descriptor(fd).get().epoll?;
    Some(epoll_event {
        u64: given.u64,
        ..event
    })
}

fn starve(fd: c_int) {
    let mut starved = TABLE.starved.take();
    starved.retain(|it| *it != fd);
    starved.push(fd);
    TABLE.starved.set(starved);
}

/// Makes the kernel report again what a partition has hidden.
unsafe fn rearm_healed(me: Me) {
    let mut starved = TABLE.starved.take();
    for fd in starved.extract_if(
        ..,
        |fd| !matches!(kind(*fd), Kind::Tcp(it) if it.is_cut(me)),
    ) {
        if let Some((epoll, _)) = descriptor(fd).get().epoll {
            libc::epoll_ctl(epoll, libc::EPOLL_CTL_MOD, fd, &mut own_event(fd));
        }
    }
    TABLE.starved.set(starved);
}
