//! The network address of the client whose request the current task serves.
//!
//! It is task-local because [`Request`](super::Request) and the methods that take
//! only a token are released interfaces that cannot gain a field or an argument.
//! Outside a scope the address is unknown, and address-bound tokens are denied.

use std::net::IpAddr;

tokio::task_local! {
    static CLIENT_ADDRESS: Option<IpAddr>;
}

/// Runs `work` for the client at `address`. Spawned tasks do not inherit it.
pub fn with_client_address<F: Future>(
    address: Option<IpAddr>,
    work: F,
) -> impl Future<Output = F::Output> {
    CLIENT_ADDRESS.scope(address.map(|address| address.to_canonical()), work)
}

/// The client's address, after the PROXY protocol and `X-Forwarded-For`.
pub fn client_address() -> Option<IpAddr> {
    CLIENT_ADDRESS.try_with(|address| *address).ok().flatten()
}
