//! What the server needs to know of a secrets engine or auth method.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use serde_json::Value;

use super::{
    BoxFuture, ClientChain, Compare, Context, External, Fields, LeaseHooks, Periodic, Route,
    Storage, Upgrade, VaultError,
};

/// One type of mount.
pub struct Backend {
    /// The mount's `type`, followed by its aliases.
    pub types: &'static [&'static str],
    /// The values of the mount option `version` that select this backend; `""` if unset.
    pub versions: &'static [&'static str],
    /// The feature level that every member needs before it can be mounted.
    pub level: u32,
    /// Where it is mounted.
    pub class: Class,
    /// Its routes, relative to the mount. The first that matches serves a request.
    pub routes: fn() -> Vec<Route<Context>>,
}

/// Whether a backend is mounted under `sys/mounts` or `sys/auth`.
pub enum Class {
    /// A secrets engine.
    Secrets(SecretsEngine),
    /// An auth method.
    Auth(AuthMethod),
}

/// What the server calls in a secrets engine besides its routes.
pub struct SecretsEngine {
    /// Present if its storage must be prepared or converted.
    pub upgrade: Option<Upgrade>,
    /// Its background work. Each item has its own rounds, so none waits for another.
    pub periodic: &'static [Periodic],
    /// Present if its secrets have leases.
    pub leases: Option<LeaseHooks>,
    /// Present if another server may have stored something that it does not serve.
    pub report: Option<Report>,
    /// Present if clients or other systems depend on what it has stored since a snapshot.
    pub external: Option<External>,
    /// Present if it has something to monitor.
    pub gauges: Option<Gauges>,
    /// Present if its storage keys hide the paths. Returns each lost entry's key, and its API path.
    pub lost: Option<Report>,
    /// What it publishes. When the server recovers an entry by copying it, it publishes the first.
    pub events: &'static [&'static super::EventType],
}

/// Returns each unsupported item's path within the mount, and what that means. A dry run of a
/// restore shows it only the entries below [`REPORTED_FOLDERS`].
pub type Report = fn(Arc<dyn Storage>) -> BoxFuture<Result<Vec<(String, String)>, VaultError>>;

/// Returns the gauges of one mount.
pub type Gauges = fn(Arc<dyn Storage>) -> BoxFuture<Result<Vec<Gauge>, VaultError>>;

/// One value for `sys/metrics`. The server adds the label `mount`.
pub struct Gauge {
    /// Such as `holdfast.pki.crl.next_update_time`.
    pub name: &'static str,
    /// Its help text.
    pub about: &'static str,
    /// A further label, and its value.
    pub label: Option<(&'static str, String)>,
    /// Its present value.
    pub value: f64,
}

/// See [`Report`].
pub const REPORTED_FOLDERS: [&str; 7] = [
    "cel",
    "cert",
    "config",
    "policy",
    "role",
    "roles",
    "static-role",
];

impl SecretsEngine {
    /// An engine that has only routes.
    pub const PLAIN: Self = Self {
        upgrade: None,
        periodic: &[],
        leases: None,
        report: None,
        external: None,
        gauges: None,
        lost: None,
        events: &[],
    };
}

impl Backend {
    /// Its background work.
    pub fn periodic(&self) -> &'static [Periodic] {
        match &self.class {
            Class::Secrets(engine) => engine.periodic,
            Class::Auth(method) => method.periodic,
        }
    }

    /// `None` for an auth method.
    pub fn engine(&self) -> Option<&SecretsEngine> {
        match &self.class {
            Class::Secrets(engine) => Some(engine),
            Class::Auth(_) => None,
        }
    }

    /// See [`SecretsEngine::report`].
    pub fn report(&self) -> Option<Report> {
        match &self.class {
            Class::Secrets(engine) => engine.report,
            Class::Auth(method) => method.report,
        }
    }
}

/// What the server calls in an auth method besides its routes.
pub struct AuthMethod {
    /// Called before one of its tokens is renewed.
    pub renew: Renew,
    /// Its background work, such as the removal of expired entries.
    pub periodic: &'static [Periodic],
    /// Present if the method has roles, to which quotas can apply.
    pub login_role: Option<LoginRole>,
    /// See [`SecretsEngine::report`].
    pub report: Option<Report>,
    /// Finds the credentials that have ended since a snapshot. It sees all of the mount's entries.
    pub rollback: Compare,
}

/// Returns the role that a login's body or certificates ask for, or `""`. The credentials are unchecked.
pub type LoginRole =
    for<'a> fn(
        &'a dyn Storage,
        Fields<'a>,
        Option<&'a ClientChain>,
    ) -> Pin<Box<dyn Future<Output = Result<String, VaultError>> + Send + 'a>>;

/// Returns the current `ttl`, `max_ttl` and `period` of a token, or refuses its renewal.
pub type Renew = fn(Arc<dyn Storage>, Issued) -> BoxFuture<Result<Grant, VaultError>>;

/// What a token has kept of its [`Grant`].
pub struct Issued {
    /// Its policies, including `default`.
    pub policies: Vec<String>,
    /// See [`Grant::metadata`].
    pub metadata: BTreeMap<String, String>,
    /// See [`Grant::internal_data`].
    pub internal_data: Value,
    /// What the client that asks for the renewal has presented.
    pub client_chain: Option<ClientChain>,
}

/// The token that an auth method asks the server to issue. Durations are in
/// nanoseconds, and 0 leaves a value to the mount.
#[derive(Debug, Default)]
pub struct Grant {
    /// The name that logged in, which is also its entity alias.
    pub name: String,
    /// The metadata of that alias, which policy templates can read.
    pub alias_metadata: BTreeMap<String, String>,
    /// The alias's `custom_metadata`, from Vault's `alias_metadata` field of a role.
    pub alias_custom_metadata: BTreeMap<String, String>,
    /// Follows the mount's path in the token's display name.
    pub display_name: String,
    /// The token's metadata.
    pub metadata: BTreeMap<String, String>,
    /// Stored in the lease for [`Renew`], and never shown to clients.
    pub internal_data: Value,
    /// The external groups that the client belongs to.
    pub group_aliases: Vec<String>,
    /// The policies besides `default`.
    pub policies: Vec<String>,
    /// Omits the `default` policy.
    pub is_without_default: bool,
    /// The initial TTL.
    pub ttl: i64,
    /// The limit for renewals, unless the token is periodic.
    pub max_ttl: i64,
    /// The limit for all renewals.
    pub explicit_max_ttl: i64,
    /// The TTL after each renewal of a periodic token.
    pub period: i64,
    /// The number of requests that the token can make.
    pub num_uses: i64,
    /// The addresses that may log in and use the token.
    pub bound_cidrs: Vec<String>,
    /// `bound_cidrs` do not restrict the login, so that one host can log in for another.
    pub allows_any_login_address: bool,
    /// The token works only from the address that logs in.
    pub binds_client: bool,
    /// The stored `token_type`; the mount may override it.
    pub token_type: u8,
}
