//! TCP on 127.0.0.1, over abstract Unix sockets, because the kernel delivers those at once. A run
//! reaches no other address. Its sockets must not block, except to accept.

use std::io::Write;

use libc::{c_int, c_void, sockaddr, sockaddr_in, sockaddr_un, socklen_t};

use crate::descriptors::{Kind, await_ready, kind, opened};
use crate::turn::Me;
use crate::world::world;
use crate::{effects, fail};

/// Ports that the scheduler assigns start here.
const EPHEMERAL: u16 = 32_768;

#[derive(Clone, Copy, Default)]
pub struct Socket {
    port: u16,
    peer_port: u16,
    /// The process at the other end.
    peer: Option<usize>,
    /// Its owner has seen the end of the stream, and would poll it without pause.
    pub has_ended: bool,
    /// Its last request was a `GET`, whose response is no effect.
    is_reading: bool,
}

hook! {
    fn socket(family: c_int, kind: c_int, protocol: c_int) -> c_int = |_, real| match family {
        libc::AF_INET if kind & 0xf == libc::SOCK_STREAM => {
            opened(real(libc::AF_UNIX, kind, 0), Kind::Tcp(Socket::default()))
        }
        libc::AF_UNIX => real(family, kind, protocol),
        _ => fail(libc::EAFNOSUPPORT),
    };

    fn bind(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int = |_, real| {
        let Kind::Tcp(socket) = kind(fd) else {
            return real(fd, address, length);
        };
        let port = Some(port_of(address)).filter(|it| *it != 0).unwrap_or_else(next_port);
        opened(fd, Kind::Tcp(Socket { port, ..socket }));
        real(fd, (&name(port) as *const sockaddr_un).cast(), size_of::<sockaddr_un>() as _)
    };

    fn connect(fd: c_int, address: *const sockaddr, length: socklen_t) -> c_int = |_, real| {
        if !matches!(kind(fd), Kind::Tcp(_)) {
            return real(fd, address, length);
        } else if (*address.cast::<sockaddr_in>()).sin_addr.s_addr.to_ne_bytes()[0] != 127 {
            return fail(libc::ENETUNREACH);
        }
        let peer_port = port_of(address);
        if real(fd, (&name(peer_port) as *const sockaddr_un).cast(), size_of::<sockaddr_un>() as _) < 0 {
            return fail(libc::ECONNREFUSED);
        }
        connected(fd, next_port(), peer_port).notify_peer();
        0
    };

    fn accept4(fd: c_int, address: *mut sockaddr, length: *mut socklen_t, flags: c_int) -> c_int = |me, real| {
        let Kind::Tcp(listener) = kind(fd) else {
            return real(fd, address, length, flags);
        };
        await_ready(me, fd, libc::POLLIN);
        let accepted = real(fd, std::ptr::null_mut(), std::ptr::null_mut(), flags);
        if 0 <= accepted {
            report(connected(accepted, listener.port, next_port()).peer_port, address, length);
        }
        accepted
    };

    fn getsockname(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int = |_, real| match kind(fd) {
        Kind::Tcp(socket) => report(socket.port, address, length),
        _ => real(fd, address, length),
    };

    fn getpeername(fd: c_int, address: *mut sockaddr, length: *mut socklen_t) -> c_int = |_, real| match kind(fd) {
        Kind::Tcp(socket) => report(socket.peer_port, address, length),
        _ => real(fd, address, length),
    };

    fn setsockopt(fd: c_int, level: c_int, option: c_int, value: *const c_void, length: socklen_t) -> c_int =
    |_, real| match level {
        libc::SOL_SOCKET => real(fd, level, option, value, length),
        _ => 0,
    };
}

impl Socket {
    /// Whether what the peer has sent must wait, as in the sender's queue during a partition.
    pub fn is_cut(self, me: Me) -> bool {
        let node = self.peer.map(|it| world().processes[it].node.get());
        !self.has_ended && node.is_some_and(|node| me.node().deaf_to.get() >> node & 1 == 1)
    }

    /// The peer sees a message after a random delay, unless something else wakes it first.
    pub fn notify_peer(self) {
        let world = world();
        if self.peer.is_some() {
            world.wake_pollers(
                self.peer,
                world.after(world.random.below(world.tuning.network.get())),
            );
        }
    }

    pub fn note_received(self, me: Me, fd: c_int, bytes: &[u8]) {
        let is_write = [&b"PUT "[..], b"POST ", b"DELETE "]
            .iter()
            .any(|it| bytes.starts_with(it));
        if is_write {
            effects::note_work(me);
        }
        if is_write || bytes.starts_with(b"GET ") {
            opened(
                fd,
                Kind::Tcp(Socket {
                    is_reading: !is_write,
                    ..self
                }),
            );
        }
        if self
            .peer
            .is_some_and(|it| world().processes[it].is_congested.get())
        {
            self.notify_peer();
        }
    }

    pub unsafe fn before_send(self, me: Me, fd: c_int) {
        let (world, until) = (world(), me.process().busy_until.get());
        if let Some(peer) = self
            .peer
            .map(|it| &world.processes[it])
            .filter(|_| world.now.get() < until && !self.is_reading)
        {
            peer.busy_until.set(peer.busy_until.get().max(until));
            if effects::effect(me, || format!("send to node {}", peer.node.get())) {
                libc::shutdown(fd, libc::SHUT_RDWR);
            }
        }
    }
}

fn next_port() -> u16 {
    let last = &world().last_port;
    last.set((last.get() + 1) % EPHEMERAL);
    EPHEMERAL + last.get()
}

unsafe fn port_of(address: *const sockaddr) -> u16 {
    u16::from_be((*address.cast::<sockaddr_in>()).sin_port)
}

/// The driver's real process id keeps concurrent runs apart.
fn name(port: u16) -> sockaddr_un {
    let mut path = [0; 108];
    let _ = write!(
        &mut path[1..],
        "holdfast-replay/{}/{port}",
        world().processes[0].pid.get()
    );
    sockaddr_un {
        sun_family: libc::AF_UNIX as _,
        sun_path: path.map(|it| it as _),
    }
}

unsafe fn connected(fd: c_int, port: u16, peer_port: u16) -> Socket {
    let (mut peer, mut length) = (
        std::mem::zeroed::<libc::ucred>(),
        size_of::<libc::ucred>() as _,
    );
    libc::getsockopt(
        fd,
        libc::SOL_SOCKET,
        libc::SO_PEERCRED,
        (&raw mut peer).cast(),
        &mut length,
    );
    let socket = Socket {
        port,
        peer_port,
        peer: world().process_of(peer.pid),
        ..Socket::default()
    };
    opened(fd, Kind::Tcp(socket));
    socket
}

unsafe fn report(port: u16, address: *mut sockaddr, length: *mut socklen_t) -> c_int {
    if let Some(address) = address.cast::<sockaddr_in>().as_mut() {
        (address.sin_family, address.sin_port) = (libc::AF_INET as _, port.to_be());
        address.sin_addr.s_addr = libc::INADDR_LOOPBACK.to_be();
        *length = size_of::<sockaddr_in>() as _;
    }
    0
}
