//! The interface between the server and its secrets engines and auth methods.
//!
//! A [`Backend`] declares each [`Route`] once. The server derives dispatch, ACL input,
//! forwarding, help and OpenAPI from that declaration. A handler gets a [`Context`] with
//! its own mount's storage, and never sees the barrier, Raft or another mount.

mod backend;
pub mod cidrs;
mod context;
mod declared;
mod encoded;
mod error;
mod events;
mod external;
pub mod fairness;
pub mod fields;
pub mod glob;
mod leases;
mod listing;
mod message;
pub mod openapi;
mod pattern;
mod route;
mod schema;
mod steps;
pub mod testing;
mod upgrade;

pub use backend::{
    AuthMethod, Backend, Class, Gauge, Gauges, Grant, Issued, LoginRole, REPORTED_FOLDERS, Renew,
    Report, SecretsEngine,
};
pub use context::{
    Caller, ClientChain, Context, Environment, LeaseLimits, PASSWORD_POLICIES, Parse, Parsed,
    Permit, SharedBody, Storage,
};
pub use declared::{Declared, Remarks};
pub use encoded::{Encoded, Foreign, Output, Raw};
pub use error::{VaultError, bad, malformed};
pub use events::{Event, EventType};
pub use external::{COMPARED_FOLDERS, Compare, Consequence, Databases, External, Rollback};
pub use fields::Fields;
pub use leases::{CREATION_TIME_MAX, Effect, LeaseHooks, LeaseTerms, Leased, RenewLease};
pub use listing::{NameCodec, Page, is_scan, page_response};
pub use message::*;
pub use pattern::{Name, Params, is_generic_name};
pub use route::{
    Access, BoxFuture, Credential, Deferred, Handler, Matched, Operation, Reply, Route, Secondary,
    Suspended, find_route,
};
pub use schema::{Body, Schema};
pub use steps::{NextSteps, Periodic, Step};
pub use upgrade::{Upgrade, UpgradeHook};

pub use holdfast_base::clock;
pub use holdfast_formats::duration::GoDuration;

#[cfg(doctest)]
#[doc = include_str!("../../docs/internals/backends.md")]
struct BackendGuide;
