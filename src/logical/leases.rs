//! Secrets that the server revokes when their lease or their token ends.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::Value;

use super::{BoxFuture, Response, Step, Storage, VaultError};

/// The server revokes a secret whose creation it has not confirmed after this time. The steps of
/// [`Leased::create`] must have no effect later than that.
pub const CREATION_TIME_MAX: Duration = Duration::from_secs(60);

/// A response with a lease. The server stores the lease together with the handler's writes.
pub struct Leased {
    /// What the client gets.
    pub response: Response,
    /// How long the secret lives.
    pub terms: LeaseTerms,
    /// Whether clients may extend the lease.
    pub is_renewable: bool,
    /// Stored in the lease for the [`LeaseHooks`], and never shown to clients.
    pub internal_data: Value,
    /// Creates the secret in another system, given its expiry. It runs once the lease is
    /// committed, so no crash leaves a secret without a lease.
    pub create: Option<Effect>,
}

/// Makes the step that tells another system when a secret expires.
pub type Effect = Box<dyn FnOnce(SystemTime) -> Step + Send>;

/// In seconds; 0 leaves a value to the mount.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaseTerms {
    /// Until the next renewal.
    pub ttl: u64,
    /// The limit for all renewals.
    pub max_ttl: u64,
}

/// What the server calls with a lease's `internal_data`.
pub struct LeaseHooks {
    /// Ends the secret. The server repeats it until it succeeds, so it must tolerate a secret
    /// that is gone or was never created.
    pub revoke: fn(Value) -> Step,
    /// Returns the current terms, and what extends the secret.
    pub renew: Option<RenewLease>,
}

/// See [`LeaseHooks::renew`].
pub type RenewLease =
    fn(Arc<dyn Storage>, Value) -> BoxFuture<Result<(LeaseTerms, Effect), VaultError>>;

impl std::fmt::Debug for Leased {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Leased")
    }
}
