//! The one declaration of a path: its access, names, operations and documentation.

use std::pin::Pin;
use std::sync::Arc;

use super::pattern::capture;
use super::{
    Body, Context, Declared, Encoded, Foreign, Grant, Leased, Method, Name, Output, Params, Raw,
    Response, Schema, Step, Storage, VaultError,
};

/// A future that owns its data.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Serves one operation, given a context of type `C`.
pub type Handler<C> = Arc<dyn Fn(C) -> BoxFuture<Result<Reply, VaultError>> + Send + Sync>;

/// Computes the key of an entry from other entries.
pub type Locate = fn(Arc<dyn Storage>, Params) -> BoxFuture<Result<String, VaultError>>;

/// Copies a secret. The second context reads a loaded snapshot and has the source's name.
pub type Recover = fn(Context, Context) -> BoxFuture<Result<Response, VaultError>>;

/// What a client must present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// A token whose policies allow the request.
    Token,
    /// The same, with the `sudo` capability.
    Sudo,
    /// Any valid token. The handler shows only what its policies reach.
    AnyToken,
    /// The same, or no token at all.
    OptionalToken,
    /// A wrapping token. If a second token presents it, its policies must allow that.
    WrappingToken,
    /// Credentials that the handler checks.
    Login(Credential),
    /// Nothing. The response is never wrapped.
    Unauthenticated,
}

/// What a login presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The password of the name in this path parameter. The server applies user lockout,
    /// and limits concurrent logins because hashing is slow.
    Password(&'static str),
    /// The secret of the name in this body field. The server applies user lockout.
    Secret(&'static str),
    /// A token signed by another system, which cannot be guessed.
    Signed,
}

/// Whether a DR secondary serves a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secondary {
    /// It refuses every request.
    Disabled,
    /// It serves the route. An operation token takes the place of the client's token.
    Served,
    /// The same, but only POST and PUT.
    WriteOnly,
    /// It serves the route without a token, and tells the handler if the client has a valid one.
    PreferringToken,
}

/// Work outside the server, which yields the handler that continues the request.
pub struct Suspended(pub BoxFuture<Result<Handler<Context>, VaultError>>);

impl std::fmt::Debug for Suspended {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Suspended")
    }
}

/// Work that needs no storage, and yields the response.
pub struct Deferred(pub BoxFuture<Result<Output, VaultError>>);

impl std::fmt::Debug for Deferred {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Deferred")
    }
}

/// A handler's result.
#[derive(Debug)]
pub enum Reply {
    /// The response for the client.
    Response(Response),
    /// The same, for a read whose data is already JSON. The server commits nothing.
    Encoded(Encoded),
    /// The credentials are valid; the server issues the token.
    Login(Box<Grant>),
    /// The credentials are wrong, which counts towards a lockout.
    InvalidCredentials {
        /// Whether the name exists. The client cannot tell.
        is_known: bool,
        /// The error for the client.
        message: &'static str,
    },
    /// The server discards the writes, releases its view, waits, and then continues on
    /// a newer view.
    Suspend(Suspended),
    /// The server discards the writes, releases its view, and sends what the work yields.
    Defer(Deferred),
    /// A response that is not JSON.
    Raw(Raw),
    /// The same with headers. The server commits also if its status is an error.
    Foreign(Box<Foreign>),
    /// A secret with a lease.
    Leased(Box<Leased>),
    /// The server commits, runs the step and those after it, and then sends the response.
    Steps(Step, Box<Response>),
    /// The server commits, sends this response and starts the mount's periodic work.
    Tidy(Response),
    /// Storage changed; the server runs the request again on a newer view.
    Retry,
}

impl From<Response> for Reply {
    fn from(response: Response) -> Self {
        Self::Response(response)
    }
}

impl Reply {
    /// Runs `work` without a view, and then `resume`, which must check that the result applies to
    /// its own view.
    pub fn suspend<T, F, R>(
        work: impl Future<Output = Result<T, VaultError>> + Send + 'static,
        resume: impl Fn(Context, Arc<T>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        T: Send + Sync + 'static,
        F: Future<Output = Result<R, VaultError>> + Send + 'static,
        R: Into<Self>,
    {
        Self::Suspend(Suspended(Box::pin(async move {
            let result = Arc::new(work.await?);
            let handler: Handler<Context> = Arc::new(move |cx| {
                let reply = resume(cx, Arc::clone(&result));
                Box::pin(async { reply.await.map(Into::into) })
            });
            Ok(handler)
        })))
    }

    /// See [`Reply::Defer`].
    pub fn defer(
        work: impl Future<Output = Result<Response, VaultError>> + Send + 'static,
    ) -> Self {
        Self::Defer(Deferred(Box::pin(async {
            work.await.map(Output::Decoded)
        })))
    }
}

impl From<Raw> for Reply {
    fn from(raw: Raw) -> Self {
        Self::Raw(raw)
    }
}

impl From<Grant> for Reply {
    fn from(grant: Grant) -> Self {
        Self::Login(Box::new(grant))
    }
}

impl From<()> for Reply {
    fn from((): ()) -> Self {
        Self::Response(Response::default())
    }
}

impl From<Option<Response>> for Reply {
    fn from(response: Option<Response>) -> Self {
        response.map_or(Self::Retry, Self::Response)
    }
}

/// The documentation of one method of a route.
#[derive(Clone)]
pub struct Operation {
    /// The method.
    pub method: Method,
    /// The OpenAPI `operationId`; empty leaves the operation out of the document.
    pub id: &'static str,
    pub(super) summary: &'static str,
    pub(super) query: &'static str,
    pub(super) takes: Body,
    pub(super) responses: Vec<(u16, Body)>,
    pub(super) head_id: Option<&'static str>,
}

/// A path and its operations. Build it with [`Route::new`]; the methods from
/// [`Route::takes`] on apply to the operation added last.
pub struct Route<C> {
    /// `{name}` matches one segment, and `{*name}` any text.
    pub pattern: &'static str,
    /// See [`Route::access`].
    pub access: Access,
    /// See [`Route::on_active`].
    pub reads_on_active: bool,
    /// See [`Route::on_any_node`].
    pub updates_on_any_node: bool,
    /// See [`Route::about_this_node`].
    pub is_about_node: bool,
    /// See [`Route::with_caller`].
    pub needs_caller: bool,
    /// See [`Route::on_secondary`].
    pub secondary: Secondary,
    /// See [`Route::stored_at`].
    pub storage_key: Option<fn(&Params) -> String>,
    /// See [`Route::recoverable`].
    pub is_recoverable: bool,
    /// See [`Route::located_by`].
    pub locate: Option<Locate>,
    /// See [`Route::recovered_by`].
    pub recover: Option<Recover>,
    /// See [`Route::scannable`].
    pub is_scannable: bool,
    /// In the order of declaration.
    pub operations: Vec<Operation>,
    /// What [`Route::takes`] and [`Route::query`] have declared.
    pub declared: Declared,
    handlers: Vec<(Method, Handler<C>)>,
    name: Name,
    tolerates_slash: bool,
}

/// A route with what it captured from a path.
pub struct Matched<'r, C> {
    /// The first route that matches.
    pub route: &'r Route<C>,
    /// Canonical values; `None` if the route rejects the name.
    pub params: Option<Params>,
    /// The path with the canonical name.
    pub canonical: Arc<str>,
    /// The path that OpenBao's ACL checks; `None` if OpenBao has no route for it.
    pub reference: Option<Arc<str>>,
    /// It matched only through [`Route::tolerate_slash`].
    pub has_extra_slash: bool,
}

/// Finds the route for `path`, which is relative to the routes' mount.
pub fn find_route<'r, C>(routes: &'r [Route<C>], path: &str) -> Option<Matched<'r, C>> {
    routes.iter().find_map(|route| route.matched(path))
}

impl<C> Route<C> {
    /// A route that needs a token and has no operations yet.
    pub fn new(pattern: &'static str) -> Self {
        Self {
            pattern,
            access: Access::Token,
            reads_on_active: false,
            needs_caller: false,
            updates_on_any_node: false,
            is_about_node: false,
            secondary: Secondary::Disabled,
            storage_key: None,
            is_recoverable: false,
            locate: None,
            recover: None,
            is_scannable: false,
            operations: Vec::new(),
            declared: Declared::default(),
            handlers: Vec::new(),
            name: Name::VERBATIM,
            tolerates_slash: false,
        }
    }

    /// Sets what a client must present.
    pub fn access(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Validates and normalizes the first parameter.
    pub fn name(self, name: Name) -> Self {
        Self { name, ..self }
    }

    /// The positions of the name's segments in a path below `prefix`, if the name ignores case.
    pub fn caseless_segments(&self, prefix: &str) -> Option<(usize, usize)> {
        let (before, name) = (self.pattern.split_once('{')).filter(|_| self.name.ignores_case)?;
        let first = prefix.matches('/').count() + before.matches('/').count();
        Some((
            first,
            if name.starts_with('*') {
                usize::MAX
            } else {
                first
            },
        ))
    }

    /// Forwards reads to the active node too. Writes are forwarded by default.
    pub fn on_active(mut self) -> Self {
        self.reads_on_active = true;
        self
    }

    /// Lets a standby serve POST and PUT. It forwards the request if the handler writes after all.
    pub fn on_any_node(mut self) -> Self {
        self.updates_on_any_node = true;
        self
    }

    /// Keeps a sick standby from forwarding the request, because another node would answer for itself.
    pub fn about_this_node(mut self) -> Self {
        self.is_about_node = true;
        self
    }

    /// Gives the handler [`Context::display_name`] and [`Context::expand_identity`].
    pub fn with_caller(mut self) -> Self {
        self.needs_caller = true;
        self
    }

    /// Opens a `sys/` route on DR secondaries.
    pub fn on_secondary(self, secondary: Secondary) -> Self {
        Self { secondary, ..self }
    }

    /// Names the entry whose existence decides whether a write needs `create` or `update`.
    /// Without it, every write needs `update`.
    pub fn stored_at(mut self, key: fn(&Params) -> String) -> Self {
        self.storage_key = Some(key);
        self
    }

    /// Lets clients read from a loaded snapshot, and copy the `stored_at` entry out of it.
    pub fn recoverable(mut self) -> Self {
        self.is_recoverable = true;
        self
    }

    /// Like [`Route::stored_at`], for a key that depends on storage.
    pub fn located_by(mut self, locate: Locate) -> Self {
        self.locate = Some(locate);
        self
    }

    /// Like [`Route::recoverable`], for a secret that is more than one entry.
    pub fn recovered_by(mut self, recover: Recover) -> Self {
        self.recover = Some(recover);
        self.recoverable()
    }

    /// The list handler also serves SCAN, through [`Context::list`].
    pub fn scannable(mut self) -> Self {
        self.is_scannable = true;
        self
    }

    /// Also matches with trailing slashes, where no policy has to be checked.
    pub fn tolerate_slash(mut self) -> Self {
        self.tolerates_slash = true;
        self
    }

    /// Adds GET.
    pub fn read(self, id: &'static str, summary: &'static str) -> Self {
        self.operation(Method::Read, id, summary)
    }

    /// Adds LIST.
    pub fn list(self, id: &'static str, summary: &'static str) -> Self {
        self.operation(Method::List, id, summary)
    }

    /// Adds POST and PUT.
    pub fn write(self, id: &'static str, summary: &'static str) -> Self {
        self.operation(Method::Update, id, summary)
    }

    /// Adds PATCH.
    pub fn patch(self, id: &'static str, summary: &'static str) -> Self {
        self.operation(Method::Patch, id, summary)
    }

    /// Adds DELETE.
    pub fn delete(self, id: &'static str, summary: &'static str) -> Self {
        self.operation(Method::Delete, id, summary)
    }

    /// Declares the JSON request body.
    pub fn takes(mut self, schema: Schema) -> Self {
        self.declared.add_body(&schema);
        self.last(|operation| operation.takes = Body::Json(schema))
    }

    /// Documents an archive as the request body.
    pub fn takes_archive(self) -> Self {
        self.last(|operation| operation.takes = Body::Archive)
    }

    /// Declares query parameters, in the notation of [`Schema`].
    pub fn query(mut self, fields: &'static str) -> Self {
        self.declared.add_query(fields);
        self.last(|operation| operation.query = fields)
    }

    /// Documents a 200 response. Without one, a list returns keys and others return 204.
    pub fn returns(self, schema: Schema) -> Self {
        self.responds(200, Body::Data(schema))
    }

    /// Documents a response that is either 200 or 204.
    pub fn may_return(self, schema: Schema) -> Self {
        self.returns(schema).responds(204, Body::Empty)
    }

    /// Documents any other response. Common errors are added automatically.
    pub fn responds(self, status: u16, body: Body) -> Self {
        self.last(|operation| operation.responses.push((status, body)))
    }

    /// Documents that HEAD returns the same statuses.
    pub fn also_head(self, id: &'static str) -> Self {
        self.last(|operation| operation.head_id = Some(id))
    }

    /// Sets the handler, in place of any earlier one for the method.
    pub fn run<F, R>(mut self, handler: impl Fn(C) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<R, VaultError>> + Send + 'static,
        R: Into<Reply>,
    {
        let method = self.operations.last().expect(NO_OPERATION).method;
        let handler: Handler<C> = Arc::new(move |context| {
            let reply = handler(context);
            Box::pin(async { reply.await.map(Into::into) })
        });
        self.handlers.push((method, handler));
        self
    }

    /// Serves another method with the same handler.
    pub fn also(mut self, method: Method) -> Self {
        let handler = Arc::clone(&self.handlers.last().expect(NO_OPERATION).1);
        self.handlers.push((method, handler));
        self
    }

    /// The handler of `method`.
    pub fn handler(&self, method: Method) -> Result<&Handler<C>, VaultError> {
        let found = self.handlers.iter().rfind(|(served, _)| *served == method);
        found
            .map(|(_, handler)| handler)
            .ok_or(VaultError::UnsupportedOperation)
    }

    /// Runs `outer` in place of each handler, which it may call in turn.
    pub fn around<D, F>(self, outer: fn(D, Handler<C>) -> F) -> Route<D>
    where
        C: 'static,
        D: 'static,
        F: Future<Output = Result<Reply, VaultError>> + Send + 'static,
    {
        let wrap = |(method, inner): (Method, Handler<C>)| -> (Method, Handler<D>) {
            (
                method,
                Arc::new(move |context| Box::pin(outer(context, Arc::clone(&inner)))),
            )
        };
        Route {
            handlers: self.handlers.into_iter().map(wrap).collect(),
            pattern: self.pattern,
            access: self.access,
            reads_on_active: self.reads_on_active,
            needs_caller: self.needs_caller,
            updates_on_any_node: self.updates_on_any_node,
            is_about_node: self.is_about_node,
            secondary: self.secondary,
            storage_key: self.storage_key,
            is_recoverable: self.is_recoverable,
            locate: self.locate,
            recover: self.recover,
            is_scannable: self.is_scannable,
            operations: self.operations,
            declared: self.declared,
            name: self.name,
            tolerates_slash: self.tolerates_slash,
        }
    }

    /// Matches `path`. The path of a list ends in a slash that the pattern need not have.
    pub fn matched(&self, path: &str) -> Option<Matched<'_, C>> {
        let folder = path
            .strip_suffix('/')
            .filter(|_| self.handler(Method::List).is_ok());
        let exact = capture(self.pattern, path).or_else(|| capture(self.pattern, folder?));
        let has_extra_slash = exact.is_none();
        let trimmed = self.tolerates_slash.then(|| path.trim_end_matches('/'));
        let mut params = exact.or_else(|| capture(self.pattern, trimmed?))?;
        let sent = Arc::<str>::from(path);
        let (mut canonical, mut reference) = (Some(Arc::clone(&sent)), Some(Arc::clone(&sent)));
        if let Some((_, value)) = params.first_mut() {
            let (before, rest) = path.split_at(self.pattern.find('{')?);
            let after = &rest[value.len()..];
            let respelled = |name: &str| match name == value {
                true => Arc::clone(&sent),
                false => [before, name, after].concat().into(),
            };
            let name = (self.name.canonical)(value);
            reference = (self.name.reference)(value).as_deref().map(respelled);
            canonical = name.as_deref().map(respelled);
            *value = name.unwrap_or_default();
        }
        Some(Matched {
            route: self,
            params: canonical.is_some().then(|| Params(params.into())),
            canonical: canonical.unwrap_or(sent),
            reference,
            has_extra_slash,
        })
    }

    fn operation(mut self, method: Method, id: &'static str, summary: &'static str) -> Self {
        self.operations.push(Operation {
            method,
            id,
            summary,
            query: "",
            takes: Body::Empty,
            responses: Vec::new(),
            head_id: None,
        });
        self
    }

    fn last(mut self, change: impl FnOnce(&mut Operation)) -> Self {
        change(self.operations.last_mut().expect(NO_OPERATION));
        self
    }
}

const NO_OPERATION: &str = "a route adds an operation before it describes or serves one";
