//! The HTTP API: a minimal router on hyper, one file a resource, one table
//! from error to status (`errors`).
//!
//! It parses, bounds and formats; the vault decides. It must never put a
//! token or a body into a log line, execute a request twice that may have been
//! executed, or forward one that was forwarded already.

mod admission;
mod body;
mod budget;
mod complexity;
mod controls;
pub(crate) mod diagnostics;
mod drain;
mod entrance;
mod errors;
mod events;
mod fields;
pub mod forward;
#[cfg(test)]
mod forward_tests;
mod health;
mod init;
pub mod json;
mod leader;
mod logical;
mod metrics;
mod options;
mod path;
mod patience;
mod pool;
mod proxy;
mod raft;
mod repeats;
mod reply;
mod request;
#[cfg(test)]
mod route_tests;
mod router;
mod seal;
pub mod server;
mod service;
mod slots;
mod snapshot;
mod spool;
pub mod tls;
mod uncancelled;
mod unix;
mod upload;
pub(crate) mod urlencoded;
mod watched;

pub use body::{Body, BodyError};
pub(crate) use complexity::JsonLimits;
pub use entrance::{Before, Entrance};
pub use metrics::MetricsAccess;
pub(crate) use options::ListenerOptions;
pub(crate) use proxy::{ForwardedFor, ProxyProtocol};
pub use reply::{Reply, rfc3339};
pub use request::Arrival;
pub use router::{Identity, Router};
pub use service::{ArchiveWriter, Token, VaultService};
pub use spool::Spool;
pub(crate) use unix::SocketFile;
pub(crate) use urlencoded::boolean as boolean_word;

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tls_tests;
