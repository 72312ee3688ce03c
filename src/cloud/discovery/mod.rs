//! Finding the leader to join: where members may be, and how to ask them.
//!
//! Each target that fails says why (name, TCP, TLS, HTTP), for an operator to
//! read.
//!
//! Absent here: when to ask whom, and what is done with an answer (`vault`
//! opens the challenge and joins).

pub mod auto_join;
pub mod client;
pub(crate) mod credentials;
mod pod;
pub mod target;

pub use crate::outbound::{Stream, dial};
#[doc(hidden)]
pub use crate::outbound::{chain, exchange, read_body, send};
pub use auto_join::{AskedBy, AutoJoin, AutoJoinError, Environment, FindError, Host};
pub use client::{ClientError, LeaderClient};
#[doc(hidden)]
pub use pod::label_pod;
pub use target::{JoinStanza, JoinTarget, Origin, TargetError};

#[cfg(test)]
mod tests;
