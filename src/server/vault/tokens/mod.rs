//! The token store. Entries use OpenBao's layout, so that tokens survive a migration either way.
//!
//! ```text
//! sys/token/id/<id>              the token
//! sys/token/accessor/<id>        accessor → token
//! sys/token/parent/<id>/<child>  its children
//! sys/expire/id/<path>/<id>      its lease
//! ```
//!
//! `<id>` is `h<HMAC-SHA256(salt, token)>`, so no storage path reveals a token. The format requires
//! salted SHA-1 for accessors and custom token ids; their secrecy rests on the barrier.
//!
//! Every node rejects a token once its `num_uses` is [`REVOKED`]; `revocation` then deletes its
//! entries. Batch tokens are not stored: the token is its own encrypted entry.

mod accessors;
mod acl;
mod batch_token;
mod cache;
pub(super) mod capabilities;
mod creation;
pub(super) mod cubbyhole;
mod expiry;
mod identity;
mod lease;
pub(super) mod lease_paths;
mod ledger;
mod login;
mod lookup;
mod new_token;
mod policies;
pub(super) mod quotas;
mod renewal;
pub(super) mod revival;
mod revocation;
mod roles;
pub(super) mod rollback;
mod secret_leases;
mod secret_revocation;
mod signed_token;
mod tidying;
mod uses;
pub(super) mod wrapping;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use aws_lc_rs::{digest, hmac};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use crate::clock;
use crate::logical::bad;
use crate::physical::measure::Series;
use crate::types::StoredValue;
use crate::vault::controls::Controls;
use crate::vault::events::{Event, Subscriber};
use crate::vault::policies::{Acl, AclMemo, Ask, Operation};
use crate::vault::storage::{Batch, LeaseWatcher, Session, Storage, malformed};
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use crate::vault::{Request, Result, VaultError, object, rfc3339};
pub(super) use cache::present_salt;
use cache::{LeaseMemo, find, find_named};
use expiry::Expiry;
pub(super) use lease::{LEASES, Lifetime};
pub(super) use new_token::NewToken;
use policies::matches as matches_glob;
use revocation::is_due;
use uses::UseLocks;
pub(super) use uses::Visitor;

pub(super) type Call = crate::vault::call::Call<Caller>;
pub(super) type Route = crate::logical::Route<Call>;

const ID_PREFIX: &str = "sys/token/id/";
const ACCESSOR_PREFIX: &str = "sys/token/accessor/";
const PARENT_PREFIX: &str = "sys/token/parent/";

/// The length of a root token: `s.` and random letters and digits.
pub(super) const ROOT_TOKEN_BYTES: usize = 2 + TOKEN_LETTERS;
const TOKEN_LETTERS: usize = 24;

const TYPE_SERVICE: u8 = 1;
const TYPE_BATCH: u8 = 2;
/// The `num_uses` of a revoked token.
const REVOKED: i64 = -1;
/// Longer than any stored token.
const TOKEN_BYTES_MAX: usize = 256;
/// The deepest token hierarchy. Revocation takes one write per level.
const GENERATIONS_MAX: usize = 256;

/// Issues, checks, renews and revokes tokens.
pub(super) struct Tokens {
    storage: Arc<Storage>,
    controls: Arc<Controls>,
    expiry: Arc<Expiry>,
    secrets: Arc<secret_revocation::SecretRevoker>,
    /// Requests that a lease-count quota refused.
    violations: Series,
    use_locks: UseLocks,
    tidy_turn: tokio::sync::Mutex<()>,
}

/// The token store, and the client on whose behalf a handler uses it.
pub(super) struct Caller {
    pub(super) tokens: Arc<Tokens>,
    pub(super) token: Option<Token>,
    /// Empty without a token.
    pub(super) acl: Arc<Acl>,
}

impl Call {
    pub(super) fn tokens(&self) -> &Arc<Tokens> {
        &self.owner.tokens
    }

    pub(super) fn token(&self) -> Result<&Token> {
        let token = self.owner.token.as_ref();
        token.ok_or(VaultError::PermissionDenied)
    }
}

impl Subscriber for Tokens {
    fn on_event(&self, event: Event) {
        if !matches!(event, Event::Unsealed | Event::BecameActive) {
            self.expiry.begin_anew();
        }
    }
}

/// A stored token. Some fields are declared only so that they are written back unchanged.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct TokenEntry {
    #[serde(rename = "type")]
    kind: u8,
    id: Zeroized,
    #[serde(default)]
    pub(super) accessor: String,
    #[serde(default)]
    parent: Zeroized,
    #[serde(default)]
    pub(super) policies: Option<Vec<String>>,
    #[serde(default)]
    inline_policy: String,
    #[serde(default)]
    path: String,
    #[serde(default)]
    pub(super) meta: Option<BTreeMap<String, String>>,
    #[serde(default)]
    internal_meta: Option<BTreeMap<String, String>>,
    #[serde(default)]
    pub(super) display_name: String,
    #[serde(default)]
    pub(super) num_uses: i64,
    pub(super) creation_time: i64,
    /// Nanoseconds.
    #[serde(default)]
    pub(super) ttl: i64,
    /// Nanoseconds.
    #[serde(default)]
    explicit_max_ttl: i64,
    #[serde(default)]
    role: String,
    /// Nanoseconds.
    #[serde(default)]
    period: i64,
    #[serde(default)]
    pub(super) entity_id: String,
    #[serde(default)]
    pub(super) no_identity_policies: bool,
    #[serde(default)]
    bound_cidrs: Option<Vec<String>>,
    #[serde(default)]
    namespace_id: String,
    #[serde(default)]
    cubbyhole_id: String,
    #[serde(skip)]
    pub(super) acl: AclMemo,
    /// See [`Self::engine_acl`].
    #[serde(skip)]
    engine_acl: AclMemo,
    #[serde(skip)]
    lease: LeaseMemo,
}

/// Text that is wiped when dropped.
#[derive(Clone, Default)]
struct Zeroized(Zeroizing<String>);

impl Zeroized {
    fn of(text: &str) -> Self {
        Self(Zeroizing::new(text.to_owned()))
    }

    fn as_str(&self) -> &str {
        &self.0
    }
}

impl Serialize for Zeroized {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Zeroized {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|text| Self(Zeroizing::new(text)))
    }
}

/// A token in one read view.
#[derive(Clone)]
pub(super) struct Token {
    pub(super) entry: Arc<TokenEntry>,
    /// The hashed id in its storage keys; empty for a batch token.
    pub(super) name: Arc<str>,
    /// The stored entry, for preconditions; `None` for a batch token.
    stored: Option<StoredValue>,
}

impl TokenEntry {
    pub(super) fn policies(&self) -> &[String] {
        self.policies.as_deref().unwrap_or_default()
    }

    pub(super) fn is_root(&self) -> bool {
        let mut policies = self.policies.iter().flatten();
        policies.any(|policy| policy == "root")
    }

    pub(super) fn is_batch(&self) -> bool {
        self.kind == TYPE_BATCH
    }

    /// Whether the token has a use limit.
    pub(crate) fn is_limited(&self) -> bool {
        self.num_uses != 0
    }

    pub(crate) fn has_one_use(&self) -> bool {
        self.num_uses == 1
    }

    /// Whether the token never expires, and so needs no lease.
    fn is_everlasting(&self) -> bool {
        self.ttl == 0 && self.policies.as_deref() == Some(&["root".to_owned()])
    }

    /// Why Holdfast cannot enforce this token's restrictions, if it cannot.
    pub(super) fn unenforceable(&self) -> Option<&'static str> {
        if !["", "root"].contains(&self.namespace_id.as_str()) {
            return Some("permission denied: Holdfast does not support tokens of a namespace");
        }
        let inline = "permission denied: Holdfast does not support tokens with an inline policy";
        (!self.inline_policy.is_empty()).then_some(inline)
    }

    pub(crate) fn cidrs(&self) -> &[String] {
        self.bound_cidrs.as_deref().unwrap_or_default()
    }

    fn parse(json: &[u8]) -> Result<Self> {
        serde_json::from_slice(json).map_err(|_| malformed(ID_PREFIX))
    }

    fn to_json(&self) -> Zeroizing<Vec<u8>> {
        zeroized_json(self)
    }

    fn lookup(&self, lifetime: Option<&Lifetime>, now: SystemTime) -> Map<String, Value> {
        let kind = if self.is_batch() { "batch" } else { "service" };
        let mut shown = object(json!({
            "accessor": self.accessor,
            "creation_time": self.creation_time,
            "creation_ttl": seconds(self.ttl),
            "display_name": self.display_name,
            "entity_id": self.entity_id,
            "expire_time": null,
            "explicit_max_ttl": seconds(self.explicit_max_ttl),
            "id": self.id.as_str(),
            "meta": self.meta,
            // Clients read it as a count.
            "num_uses": self.num_uses.max(0),
            "orphan": self.parent.as_str().is_empty(),
            "path": self.path,
            "policies": self.policies,
            "ttl": 0,
            "type": kind,
        }));
        if !self.role.is_empty() {
            shown.insert("role".to_owned(), json!(self.role));
        }
        if !self.cidrs().is_empty() {
            shown.insert("bound_cidrs".to_owned(), json!(self.cidrs()));
        }
        if self.period != 0 {
            shown.insert("period".to_owned(), json!(seconds(self.period)));
        }
        if let Some(lifetime) = lifetime {
            shown.extend(lifetime.shown(now));
        }
        shown
    }
}

impl Token {
    fn id_path(&self) -> String {
        id_path(&self.name)
    }

    /// The name of the token's cubbyhole in the mount with this UUID.
    pub(super) fn cubbyhole(&self, mount: &str) -> String {
        match self.entry.cubbyhole_id.as_str() {
            // For a custom token id, OpenBao's format salts the name again.
            "" => salted(mount, &self.name),
            name => name.to_owned(),
        }
    }

    /// Makes `batch` conflict with any revocation or change of the token.
    pub(super) fn fence(&self, batch: &mut Batch<'_>) {
        batch.expect(&self.id_path(), self.stored.as_deref());
    }

    fn lease_id(&self) -> String {
        format!("{}/{}", self.entry.path, self.name)
    }
}

/// The routes of `auth/token/`.
pub(super) fn routes() -> Vec<Route> {
    [
        lookup::routes(),
        creation::routes(),
        renewal::routes(),
        revocation::routes(),
        roles::routes(),
    ]
    .into_iter()
    .flatten()
    .map(|route| route.around(identity::showing_policies))
    .collect()
}

pub(super) fn id_path(name: &str) -> String {
    format!("{ID_PREFIX}{name}")
}

/// Serializes a value that holds secrets into a buffer that is wiped when dropped.
fn zeroized_json(value: &impl Serialize) -> Zeroizing<Vec<u8>> {
    // Growing would leave the smaller buffers unwiped.
    const ROOM: usize = 4 << 10;
    let mut json = Zeroizing::new(Vec::with_capacity(ROOM));
    serde_json::to_writer(&mut *json, value).expect("plain fields always encode");
    json
}

const fn seconds(nanoseconds: i64) -> i64 {
    nanoseconds / 1_000_000_000
}

fn unix_seconds(time: SystemTime) -> i64 {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_secs().cast_signed()
}

/// The hashed id that names a token's entries.
fn name_of(salt: &str, token: &str) -> String {
    if !token.contains('.') {
        return salted(salt, token);
    }
    let key = hmac::Key::new(hmac::HMAC_SHA256, salt.as_bytes());
    let tag = hmac::sign(&key, token.as_bytes());
    super::hex_after("h", tag.as_ref())
}

/// The salted SHA-1 that names accessors and custom token ids.
fn salted(salt: &str, text: &str) -> String {
    let salted = Zeroizing::new(format!("{salt}{text}"));
    let digest = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, salted.as_bytes());
    hex::encode(digest.as_ref())
}

/// Adds a new root token to `batch`, and returns it.
pub(super) fn put_root_token(batch: &mut Batch<'_>, salt: &str) -> Zeroizing<String> {
    let entry = TokenEntry {
        policies: Some(vec!["root".to_owned()]),
        path: "auth/token/root".to_owned(),
        display_name: "root".to_owned(),
        ..TokenEntry::service(SystemTime::now())
    };
    entry.put(batch, salt);
    entry.id.0
}

impl Tokens {
    pub(super) fn new(storage: &Arc<Storage>, controls: &Arc<Controls>) -> Arc<Self> {
        let expiry = Arc::default();
        Arc::new(Self {
            secrets: secret_revocation::SecretRevoker::new(storage, &expiry),
            storage: Arc::clone(storage),
            controls: Arc::clone(controls),
            expiry,
            violations: Series::default(),
            use_locks: UseLocks::default(),
            tidy_turn: tokio::sync::Mutex::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let wake = Wake::OnSignal(Arc::clone(&self.expiry.wanted), TICK);
        let task = ("token expiry", When::ServingClients, wake);
        tasks.spawn(task, self, |tokens, ()| Box::pin(tokens.end_what_is_due()));
    }

    pub(super) fn lease_watcher(&self) -> Arc<dyn LeaseWatcher> {
        self.expiry.clone()
    }

    /// The token that the current client presents, if that client may use it now.
    pub(super) async fn presented(&self, session: &Session, token: Option<&str>) -> Result<Token> {
        let found = self.live_token(session, token.unwrap_or_default()).await?;
        let found = found.ok_or(VaultError::PermissionDenied)?;
        if let Some(reason) = found.entry.unenforceable() {
            return Err(VaultError::Forbidden(reason));
        }
        crate::logical::cidrs::check(session.client.address, found.entry.cidrs())?;
        Ok(found)
    }

    /// Whether the token has the sudo capability on the request's path.
    async fn has_sudo(&self, session: &Session, token: &Token, request: &Request) -> Result<bool> {
        let acl = token.entry.acl(session).await?;
        let ask = Ask::new(Operation::Update, &request.path);
        Ok(acl.is_root() || acl.judge(&ask).has_sudo)
    }

    /// The token, if it may be used now.
    pub(super) async fn live_token(&self, session: &Session, token: &str) -> Result<Option<Token>> {
        let Some(found) = find(session, token).await? else {
            return Ok(None);
        };
        if !self.is_live(session, &found).await? {
            return Ok(None);
        }
        let parent = found.entry.parent.as_str();
        if found.entry.is_batch() && !parent.is_empty() {
            // A batch token has no entry to revoke, so it is valid only while its parent is.
            let parent = find(session, parent).await?;
            let Some(parent) = parent.filter(|parent| !parent.entry.is_batch()) else {
                return Ok(None);
            };
            return Ok(self.is_live(session, &parent).await?.then_some(found));
        }
        Ok(Some(found))
    }

    async fn is_live(&self, session: &Session, token: &Token) -> Result<bool> {
        let entry = &token.entry;
        if entry.num_uses < 0 {
            return Ok(false);
        }
        if entry.is_everlasting() {
            return Ok(true);
        }
        let lifetime = lease::lifetime(session, token).await?;
        let now = clock::now();
        Ok(lifetime.is_some_and(|lifetime| lifetime.lasts(now)))
    }
}

impl Token {
    /// When this token expires, or the parent of a batch token if that is earlier.
    pub(crate) async fn expiry(&self, session: &Session) -> Result<Option<std::time::SystemTime>> {
        let parent = self.entry.parent.as_str();
        let parent = match self.entry.is_batch() && !parent.is_empty() {
            true => find(session, parent).await?,
            false => None,
        };
        let mut ends = Vec::new();
        for token in parent
            .iter()
            .chain([self])
            .filter(|it| !it.entry.is_everlasting())
        {
            let lifetime = lease::lifetime(session, token).await?;
            ends.push(
                lifetime
                    .and_then(|it| it.expires)
                    .ok_or(VaultError::PermissionDenied)?,
            );
        }
        Ok(ends.into_iter().min())
    }
}

#[cfg(test)]
mod tests;
