//! Finding the leader to join: where members may be, and the HTTP client that
//! asks them.
//!
//! Each target that fails says why (name, TCP, TLS, HTTP), for an operator to
//! read.
//!
//! Absent here: when to ask whom, and what is done with an answer (`vault`
//! opens the challenge and joins).

pub mod auto_join;
pub(crate) mod aws;
mod body;
pub mod client;
mod exchange;
mod pod;
mod proxy;
mod self_signed;
pub mod target;
mod tls;
mod transport;

pub use auto_join::{AskedBy, AutoJoin, AutoJoinError, Environment, FindError, Host};
#[doc(hidden)]
pub use body::read as read_body;
pub use client::{ClientError, LeaderClient};
pub use exchange::{Stream, dial};
#[doc(hidden)]
pub use exchange::{exchange, send};
#[doc(hidden)]
pub use pod::label_pod;
pub use target::{JoinStanza, JoinTarget, Origin, TargetError};
pub(crate) use transport::Transport;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An error and its causes on one line.
#[doc(hidden)]
pub fn chain(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", chain(cause)),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests;
