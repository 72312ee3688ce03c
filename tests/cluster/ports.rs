//! Ports for the servers that tests start.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};

/// Below the ports of the harness, of the client tests and of the kernel's own choice.
const FIRST: u32 = 10_000;
const COUNT: u32 = 2_000;

/// A loopback address that stays free while its server is down, unlike one bound with port 0.
pub fn free_address() -> SocketAddr {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let next = |_| {
        let step = std::process::id() * 31 + TAKEN.fetch_add(1, Ordering::Relaxed);
        SocketAddr::from((Ipv4Addr::LOCALHOST, (FIRST + step % COUNT) as u16))
    };
    (0..COUNT)
        .map(next)
        .find(|address| TcpListener::bind(address).is_ok())
        .expect("a free port")
}
