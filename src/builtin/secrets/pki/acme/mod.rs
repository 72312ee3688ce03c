//! ACME (RFC 8555) with renewal information (RFC 9773), in OpenBao's storage format.
//!
//! All state is in storage, including the used nonces and the queue of validations, so any node can
//! take the next request and a new leader continues the work. No route needs a token except those
//! that configure it, so everything that a client can make the server store has a limit.

mod account;
mod authorization;
mod binding;
mod config;
mod directory;
mod finalize;
pub(crate) mod fuzzing;
mod jws;
mod limits;
mod network;
mod nonce;
mod order;
mod probe;
mod problem;
mod renewal;
mod request;
mod revoke;
mod rollback;
mod routes;
mod sweep;
#[cfg(test)]
mod tests;
mod validation;

pub(super) use config::report;
pub(super) use rollback::keep_accounts;
pub(super) use routes::all as routes;
pub(super) use sweep::{EXPIRY, Rules, Sweep};
pub(super) use validation::VALIDATION;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::{
    NANOSECONDS, certificates, csr, issuers, issuing, names, revocation, role, template, urls,
};
use problem::{Kind, Outcome};

fn to_base64url(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn from_base64url(text: &str, field: &str) -> Outcome<Vec<u8>> {
    let decoded = URL_SAFE_NO_PAD.decode(text);
    decoded
        .or_else(|_| Kind::Malformed.because(format!("{field} is not base64url without padding")))
}

fn new_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Whether `text` can be an id, and so a part of a storage key.
fn is_id(text: &str) -> bool {
    text.len() == 36 && uuid::Uuid::try_parse(text).is_ok()
}

/// RFC 3339 in whole seconds, which all clients can read.
fn seconds_text(time: std::time::SystemTime) -> String {
    let whole = std::time::Duration::from_secs(crate::stored::unix_seconds(time));
    crate::stored::time_text(std::time::UNIX_EPOCH + whole)
}
