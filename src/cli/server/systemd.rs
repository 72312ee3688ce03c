//! State notifications for systemd. Without `NOTIFY_SOCKET` they do nothing.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use sd_notify::NotifyState;

/// Storage is open, or a reload has finished. The server may still be sealed.
pub(super) fn ready() {
    notify(&[NotifyState::Ready]);
}

/// `Type=notify-reload` uses the timestamp to match this message to its SIGHUP.
pub(super) fn reloading() {
    let mut states = vec![NotifyState::Reloading];
    states.extend(NotifyState::monotonic_usec_now());
    notify(&states);
}

pub(super) fn stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())
        && let Err(error) = send(&socket, states)
    {
        tracing::warn!(%error, "failed to notify systemd through NOTIFY_SOCKET");
    }
}

/// `sd_notify::notify` would take an abstract socket's `@name` for a path.
fn send(socket: &OsStr, states: &[NotifyState<'_>]) -> io::Result<usize> {
    let address = match socket.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let message: String = states.iter().map(|state| format!("{state}\n")).collect();
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address)
}
