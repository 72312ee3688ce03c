//! What a backend's handler can reach.

use std::any::Any;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::fairness::Source;
use super::{
    Event, EventType, Fields, Method, NameCodec, Page, Params, Request, Response, VaultError,
    is_scan, malformed, page_response,
};

/// One mount's entries, under keys relative to the mount.
///
/// Reads come from one linearizable view and do not see the request's own writes. Writes
/// are committed as one transaction if the handler succeeds. After a conflict the handler
/// runs again, so it must have no other effects.
#[async_trait::async_trait]
pub trait Storage: Send + Sync {
    /// The entry's plaintext.
    async fn get(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError>;
    /// Like `get`, and the transaction conflicts if the entry changes. The log carries
    /// the expected value, so use it only for read-modify-write.
    async fn get_for_update(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError>;
    /// What `parse` makes of the entry. The server reuses the result until the entry changes, so
    /// use it for the few entries that most requests read, each with one parser.
    async fn get_parsed(&self, key: &str, parse: Parse) -> Result<Option<Parsed>, VaultError> {
        let parsed = |bytes: Zeroizing<Vec<u8>>| parse(&bytes).ok_or_else(|| malformed(key));
        self.get(key).await?.map(parsed).transpose()
    }
    /// The sorted names directly below `prefix`; those of folders end in `/`.
    async fn list(&self, prefix: &str) -> Result<Vec<String>, VaultError>;
    /// One page of `list`, at the cost of that page.
    async fn list_page(&self, prefix: &str, page: &Page) -> Result<Vec<String>, VaultError> {
        Ok(page.take(self.list(prefix).await?))
    }
    /// One page of the decoded names below `prefix`, in their own order.
    async fn list_decoded(
        &self,
        prefix: &str,
        codec: NameCodec,
        page: &Page,
    ) -> Result<Vec<String>, VaultError> {
        let names = codec.sorted(&self.list(prefix).await?);
        Ok(page.take(names.ok_or_else(|| malformed(prefix))?))
    }
    /// The mount's `backend_aware_uuid`, which some storage formats use as a folder.
    fn backend_uuid(&self) -> &str;
    /// Creates or replaces an entry.
    fn put(&self, key: &str, value: &[u8]);
    /// Deletes an entry if it exists.
    fn delete(&self, key: &str);
    /// Lets full storage accept these writes although they grow it a little. Only for writes
    /// that mark something as deleted, which a client cannot repeat.
    fn begin_removal(&self) {}
    /// Sends `event` to subscribers if the writes are committed. A transaction has at most one.
    fn publish(&self, _event: Event<'_>) {}
    /// Whether `key` has a value that is lost to corruption. It can still be deleted or replaced.
    async fn has_lost(&self, _key: &str) -> bool {
        false
    }
    /// The stored form of a password policy, which all mounts share.
    async fn password_policy(&self, name: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError>;
    /// Fails, with the reason, on a cluster that must change nothing in other systems: a copy in
    /// drill mode, or a DR primary that another has superseded.
    async fn permit(&self) -> Result<Permit, VaultError>;
    /// As [`Self::permit`], to test a configuration. Self-initialization allows only this.
    async fn permit_to_configure(&self) -> Result<Permit, VaultError> {
        self.permit().await
    }
    /// Fails, naming `feature`, while a cluster member lacks the feature level. Call it on the
    /// active node, in the write that turns the feature on.
    fn require_level(&self, level: u32, feature: &str) -> Result<(), VaultError>;
}

/// The storage folder of [`Storage::password_policy`].
pub const PASSWORD_POLICIES: &str = "sys/password_policy/";

/// The result of [`Storage::permit`]. A function that acts on another system takes one.
#[derive(Clone, Copy, Debug)]
pub struct Permit;

/// A result of [`Storage::get_parsed`].
pub type Parsed = Arc<dyn Any + Send + Sync>;

/// Parses an entry; `None` if it is malformed.
pub type Parse = fn(&[u8]) -> Option<Parsed>;

/// A mount's effective lease durations.
#[derive(Clone, Copy, Debug)]
pub struct LeaseLimits {
    /// The duration of a lease that asks for none.
    pub default_seconds: u64,
    /// The longest lease.
    pub max_seconds: u64,
}

/// A client's certificates in DER, its own first. TLS has proved that the client holds the key of
/// the first, and nothing else.
pub type ClientChain = Arc<[Vec<u8>]>;

/// What the server tells a handler besides the request.
pub struct Environment {
    /// The mount's lease durations.
    pub leases: LeaseLimits,
    /// When the attempt started.
    pub now: SystemTime,
    /// The client's address, if it is known.
    pub client_address: Option<IpAddr>,
    /// See [`Context::client_chain`].
    pub client_chain: Option<ClientChain>,
    /// The part of a list that the client asked for and may see.
    pub page: Page,
    /// The login is repeated in order to renew its token.
    pub is_renewal: bool,
    /// This node can commit writes.
    pub is_active: bool,
    /// Present on a route with [`Route::with_caller`](super::Route::with_caller).
    pub caller: Option<Box<dyn Caller>>,
}

/// What a backend may know about the client's token.
pub trait Caller: Send + Sync {
    /// The token's display name.
    fn display_name(&self) -> &str;
    /// Whether the token belongs to an entity.
    fn has_entity(&self) -> bool;
    /// Fills in the `{{identity.…}}` templates of `text`; `None` if one does not apply.
    fn expand(&self, text: &str) -> Option<String>;
}

/// See [`Context::shared_body`].
pub struct SharedBody(Arc<Request>);

impl SharedBody {
    /// `None` if the request has no body.
    pub fn get(&self) -> Option<&Map<String, Value>> {
        self.0.body.as_ref()
    }
}

/// One authorized request to a backend. It does not expose the client's token.
pub struct Context {
    request: Arc<Request>,
    params: Params,
    storage: Arc<dyn Storage>,
    environment: Environment,
}

impl Context {
    /// Called by the server for each attempt at a request.
    pub fn new(
        request: Arc<Request>,
        params: Params,
        storage: Arc<dyn Storage>,
        environment: Environment,
    ) -> Self {
        Self {
            request,
            params,
            storage,
            environment,
        }
    }

    /// The canonical value of a parameter in the route's pattern.
    pub fn param(&self, name: &str) -> &str {
        self.params.get(name)
    }

    /// The whole path as the client sent it. Act on [`Self::param`] instead.
    pub fn raw_path(&self) -> &str {
        &self.request.path
    }

    /// The request body, unless it is absent or empty.
    pub fn body(&self) -> Option<&Map<String, Value>> {
        self.request.body.as_ref().filter(|body| !body.is_empty())
    }

    /// The same without a copy, for work that outlives this context.
    pub fn shared_body(&self) -> SharedBody {
        SharedBody(Arc::clone(&self.request))
    }

    /// The body's fields, converted as Vault converts them.
    pub fn fields(&self) -> Fields<'_> {
        Fields::of(self.body())
    }

    /// The mount's storage.
    pub fn storage(&self) -> &dyn Storage {
        &*self.storage
    }

    /// See [`Storage::publish`].
    pub fn publish(&self, kind: &'static EventType, name: &str, values: &str) {
        self.storage.publish(Event {
            kind,
            name,
            values,
            time: self.now(),
        });
    }

    /// The mount's lease durations.
    pub fn leases(&self) -> LeaseLimits {
        self.environment.leases
    }

    /// When the attempt started.
    pub fn now(&self) -> SystemTime {
        self.environment.now
    }

    /// The client's address. A rule that needs it must deny when it is unknown.
    pub fn client_address(&self) -> Option<IpAddr> {
        self.environment.client_address
    }

    /// What the client presented to the node that took its connection.
    pub fn client_chain(&self) -> Option<&ClientChain> {
        self.environment.client_chain.as_ref()
    }

    /// Called by the server before the handler runs.
    pub fn set_caller(&mut self, caller: Box<dyn Caller>) {
        self.environment.caller = Some(caller);
    }

    /// See [`Caller::display_name`].
    pub fn display_name(&self) -> &str {
        let caller = self.environment.caller.as_ref();
        caller.map_or("", |caller| caller.display_name())
    }

    /// See [`Caller::has_entity`].
    pub fn has_entity(&self) -> bool {
        let caller = self.environment.caller.as_ref();
        caller.is_some_and(|caller| caller.has_entity())
    }

    /// See [`Caller::expand`].
    pub fn expand_identity(&self, text: &str) -> Option<String> {
        self.environment.caller.as_ref()?.expand(text)
    }

    /// Who is charged for costly work.
    pub fn source(&self) -> Source {
        self.client_address().into()
    }

    /// Makes a standby forward the request, before it does work that only the active node can store.
    pub fn require_active(&self) -> Result<(), VaultError> {
        match (self.environment.is_active, self.request.forwarded) {
            (true, _) => Ok(()),
            (false, false) => Err(VaultError::Standby),
            (false, true) => Err(VaultError::NoActiveNode),
        }
    }

    /// The request's method.
    pub fn method(&self) -> Method {
        self.request.method
    }

    /// Whether the server repeats a login in order to renew its token.
    pub fn is_renewal(&self) -> bool {
        self.environment.is_renewal
    }

    /// The requested page of a LIST or SCAN. `folder` lists one folder, given its path
    /// relative to the requested one.
    pub async fn list<F>(
        &self,
        folder: impl Fn(String, Page) -> F,
    ) -> Result<Vec<String>, VaultError>
    where
        F: Future<Output = Result<Vec<String>, VaultError>>,
    {
        match is_scan(&self.request) {
            true => self.environment.page.scan(folder).await,
            false => folder(String::new(), self.environment.page.clone()).await,
        }
    }

    /// Responds to a LIST or SCAN with the requested page of the keys below `prefix`.
    pub async fn list_stored(&self, prefix: &str) -> Result<Response, VaultError> {
        let storage = self.storage();
        let folder = |folder, page| async move {
            storage.list_page(&format!("{prefix}{folder}"), &page).await
        };
        page_response(storage, prefix, self.list(folder).await?).await
    }

    /// As [`Self::list_stored`], with what `describe` makes of each entry as its `key_info`.
    pub async fn list_with_info(
        &self,
        prefix: &str,
        describe: impl Fn(&[u8]) -> Result<Map<String, Value>, VaultError>,
    ) -> Result<Response, VaultError> {
        let (mut response, mut info) = (self.list_stored(prefix).await?, Map::new());
        let fields = response.data.get_or_insert_default();
        let names = fields.get("keys").and_then(Value::as_array).cloned();
        for name in names.unwrap_or_default() {
            let name = name.as_str().unwrap_or_default();
            if let Some(entry) = self.storage.get(&[prefix, name].concat()).await? {
                info.insert(name.to_owned(), describe(&entry)?.into());
            }
        }
        fields.insert("key_info".to_owned(), info.into());
        Ok(response)
    }

    /// The value of a query parameter.
    pub fn query(&self, name: &str) -> Option<&str> {
        self.request.query.get(name).map(String::as_str)
    }
}
