//! Finds the process that holds a TCP connection on loopback.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use socket2::{Socket, Type};

/// The local and the remote port.
type Ports = (u16, u16);

const LOOPBACK: [u8; 4] = Ipv4Addr::LOCALHOST.octets();

/// The endpoint whose process holds the socket.
pub(super) fn owner(ports: Ports, pids: &BTreeMap<usize, u32>) -> Option<usize> {
    // A kernel without `tcp_diag` responds as if the socket were gone.
    static HAS_LOOKUP: AtomicBool = AtomicBool::new(false);
    let inode = match look_up(ports).inspect(|_| HAS_LOOKUP.store(true, Relaxed)) {
        None if !HAS_LOOKUP.load(Relaxed) => scan(ports)?,
        inode => inode?,
    };
    let socket = format!("socket:[{inode}]");
    pids.iter().find_map(|(&endpoint, pid)| {
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let mut targets = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
        targets
            .any(|target| target.as_os_str() == &*socket)
            .then_some(endpoint)
    })
}

/// The socket's inode, in constant time. sock_diag(7) has the layouts.
fn look_up((local, remote): Ports) -> Option<u32> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_SOCK_DIAG: i32 = 4;
    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    const NLM_F_REQUEST: [u8; 2] = 1_u16.to_ne_bytes();
    const IPV4_TCP: [u8; 2] = [2, 6];
    const NO_COOKIE: [u8; 8] = [0xff; 8];
    let (mut request, mut response) = ([0; 72], [0; 88]);
    for (offset, field) in [
        (0, &72_u32.to_ne_bytes()[..]),
        (4, &SOCK_DIAG_BY_FAMILY),
        (6, &NLM_F_REQUEST),
        (16, &IPV4_TCP),
        (24, &local.to_be_bytes()),
        (26, &remote.to_be_bytes()),
        (28, &LOOPBACK),
        (44, &LOOPBACK),
        (64, &NO_COOKIE),
    ] {
        request[offset..][..field.len()].copy_from_slice(field);
    }
    let protocol = Some(NETLINK_SOCK_DIAG.into());
    let mut kernel = Socket::new(AF_NETLINK.into(), Type::DGRAM, protocol).ok()?;
    kernel.send(&request).ok()?;
    let is_whole = kernel.read(&mut response).ok()? == response.len();
    let inode = u32::from_ne_bytes(*response.last_chunk()?);
    (is_whole && response[4..6] == SOCK_DIAG_BY_FAMILY).then_some(inode)
}

/// The same from the table of all sockets, which is too slow for many clusters at once.
fn scan((local, remote): Ports) -> Option<u32> {
    const INODE_COLUMN: usize = 9;
    let loopback = u32::from_ne_bytes(LOOPBACK);
    let established = format!(":{local:04X} {loopback:08X}:{remote:04X} 01");
    let table = BufReader::new(File::open("/proc/net/tcp").ok()?);
    let mut rows = table.lines().map_while(Result::ok);
    let row = rows.find(|row| row.contains(&established))?;
    row.split_whitespace().nth(INODE_COLUMN)?.parse().ok()
}
