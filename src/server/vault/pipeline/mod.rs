//! The steps that every logical request takes, in order: check the seal, forward to the
//! active node, match the route and canonicalize its name, apply the quota, authenticate,
//! authorize, audit the request, run the handler and commit, then page, wrap and audit the
//! response.
//!
//! An attempt sees one linearizable view, or a tentative one that is confirmed later.
//! After a conflict the whole attempt is repeated, authorization included, but a token's use
//! is counted once. A commit with an unknown outcome is never repeated.

mod authorization;
mod context;
mod description;
mod diagnostic_routes;
mod documentation;
mod endpoint;
mod endpoint_routes;
mod explanation;
mod host;
mod locked_users;
mod lockout;
mod login;
mod outage;
mod recovery;
mod routes;
mod routing;
mod trail;

use std::mem::replace;
use std::sync::Arc;

use serde_json::Value;

use crate::logical::{Access, Context, Credential, Handler, Output, Page, Reply, bad, is_scan};
use crate::physical::PhysicalError;
use crate::vault::backup::Backups;
use crate::vault::controls::Controls;
use crate::vault::events::{Event, Subscriber};
use crate::vault::members::Members;
use crate::vault::mounts::{Scheduler, StoredMount};
use crate::vault::replication::Replication;
use crate::vault::seal::Seal;
use crate::vault::storage::{ATTEMPTS_MAX, Session, Storage};
use crate::vault::system::audit_check;
use crate::vault::tasks::{Tasks, Wake, When};
use crate::vault::tokens::quotas::{EXCEEDED, is_counting};
use crate::vault::tokens::{Tokens, Visitor};
use crate::vault::{Method, Request, Response, Result, VaultError, invites_retry};
use authorization::Permit;
pub use authorization::REQUIRES_TOKEN;
pub use context::{Exchange, RequestContext};
pub use diagnostic_routes::Diagnostic;
pub use endpoint::Refusal;
pub use endpoint_routes::Endpoint;
use login::Logins;
use recovery::{is_about_snapshot, serve_from_snapshot};
use routing::Target;
use trail::{Basis, Trail};

type Call = crate::vault::call::Call<Dispatch>;
type Route = crate::logical::Route<Call>;

/// Takes each request through its steps, and lends the owners to the route handlers.
pub(super) struct Pipeline {
    storage: Arc<Storage>,
    owners: Owners,
    logins: Logins,
    grants: outage::Grants,
    periodic: Arc<Scheduler>,
}

/// The owners that have routes.
pub(super) struct Owners {
    pub(super) controls: Arc<Controls>,
    pub(super) tokens: Arc<Tokens>,
    pub(super) members: Arc<Members>,
    pub(super) seal: Arc<Seal>,
    pub(super) replication: Arc<Replication>,
    pub(super) backups: Arc<Backups>,
}

/// What the pipeline has found out about an attempt.
struct Dispatch {
    pipeline: Arc<Pipeline>,
    target: Target,
    permit: Permit,
}

impl Call {
    fn mount(&self) -> Result<&Arc<StoredMount>> {
        let mount = self.owner.target.mount.as_ref();
        mount.ok_or(VaultError::UnsupportedPath)
    }
}

impl Subscriber for Pipeline {
    fn on_event(&self, event: Event) {
        if matches!(event, Event::Sealed | Event::StateReplaced) {
            self.logins.forget_failures();
        }
        if matches!(event, Event::Sealed) {
            self.grants.clear();
        }
    }
}

impl Pipeline {
    pub(super) fn new(storage: &Arc<Storage>, owners: Owners) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            owners,
            logins: Logins::default(),
            grants: outage::Grants::default(),
            periodic: Scheduler::new(storage),
        })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        if self.storage.backend().log().is_none() {
            let task = (
                "outage grants",
                When::Unsealed,
                Wake::Every(outage::REFRESH_INTERVAL),
            );
            tasks.spawn(task, self, |pipeline, ()| {
                Box::pin(outage::refresh(pipeline))
            });
        }
        self.periodic.start(tasks);
    }

    /// What a restore into an uninitialized node needs. Like that restore, it takes no token.
    async fn handle_sealed(&self, request: &Request) -> Result<Response> {
        if audit_check::is_asked(request) {
            self.owners.seal.needs_no_cluster().await?;
            return audit_check::checked(&self.storage, request).await;
        }
        let status = self.owners.backups.founding_status(request).await;
        status.ok_or(VaultError::Sealed)
    }

    pub(super) async fn handle(
        self: &Arc<Self>,
        request: Request,
        mut context: RequestContext,
    ) -> Result<Output> {
        if self.storage.is_sealed() {
            return Box::pin(self.handle_sealed(&request))
                .await
                .map(Output::Decoded);
        }
        if let Some(exchange) = context
            .exchange
            .as_ref()
            .filter(|_| self.storage.is_staging())
        {
            // A rate limit that self-initialization sets must not stop its own requests.
            exchange.quota_headers.get_or_init(Vec::new);
        }
        if self.owners.members.is_forming() {
            Box::pin(self.owners.members.refuse_while_forming(&request.path)).await?;
        }
        let is_read = matches!(request.method, Method::Read | Method::List | Method::Help);
        let is_special = request.wrap_ttl.is_some() || is_about_snapshot(&request);
        if (!is_read || is_special)
            && let Err(refusal) = self.storage.refuse_on_standby(&request)
            && (is_special || !Box::pin(self.is_for_any_node(&request)).await)
        {
            return Err(refusal);
        }
        let (request, mut trail) = (Arc::new(request), Trail::default());
        context.client.turn = (!is_read).then(Arc::default);
        let result = self.serve(&request, &context, &mut trail).await;
        context.client.turn.as_deref().inspect(|turn| turn.leave());
        if let Err(error @ VaultError::BadRequest(_)) = &result
            && !trail.is_admitted()
        {
            Box::pin(self.trace_refusal(&context, &request, Trail::default(), Some(error))).await;
        }
        let result = trail.log_response(&result).await.and(result);
        if let (Err(VaultError::TooMany(EXCEEDED)), Some(exchange)) = (&result, &context.exchange) {
            // Vault's text, which the released error type cannot hold.
            let path = &request.path;
            let text = format!("1 error occurred:\n\t* request path {path:?}: {EXCEEDED}\n\n");
            exchange.quota_error.get_or_init(|| text);
        }
        result
    }

    async fn serve(
        self: &Arc<Self>,
        request: &Arc<Request>,
        context: &RequestContext,
        trail: &mut Trail,
    ) -> Result<Output> {
        let (mut visitor, mut login_turn, mut has_waited) = (Visitor::default(), None, false);
        let mut suspended: Option<(Option<Arc<StoredMount>>, u64, Handler<Context>)> = None;
        let leave_turn = || context.client.turn.iter().for_each(|turn| turn.leave());
        for _ in 0..ATTEMPTS_MAX {
            if let Some(turn) = &context.client.turn {
                turn.wait().await;
            }
            let resolved = self.resolve(request).await;
            let (session, target) = resolved.map_err(|error| visitor.failure(error))?;
            let session = session.for_client(&context.client);
            trail
                .admit_or_forward(&self.owners.controls, context, (&session, &target), request)
                .await?;
            let access = target.access(request.method);
            visitor.needs_token = target.prefers_token() && context.has_header(REQUIRES_TOKEN);
            if matches!(access, Access::Login(Credential::Password(_))) && login_turn.is_none() {
                // The view may be stale after the wait.
                drop(session);
                login_turn = Some(self.logins.admit(context.client.address.into()).await);
                continue;
            }
            let (mount, epoch) = (target.mount.clone(), session.reader.restore_epoch());
            // Another mount may have taken the path during the wait, or a restore its data.
            suspended.take_if(|(on, then, _)| uuid_of(on) != uuid_of(&mount) || *then != epoch);
            let resumed = suspended.as_ref().map(|(.., handler)| Arc::clone(handler));
            let (tentative, remarks) = (session.tentative.clone(), target.remarks(request));
            let is_cacheable = target.is_cacheable(&session, request);
            let mut reply = self
                .attempt(session, target, request, &mut visitor, trail, resumed)
                .await;
            if let Some(view) = tentative {
                reply = view.confirm(&self.storage, reply).await;
            }
            if reply.as_ref().is_err_and(is_counting) {
                login_turn = None;
                leave_turn();
                reply = self.await_count(&mount, &mut has_waited).await;
            }
            let output = match reply.map_err(|error| visitor.failure(error))? {
                Reply::Response(response) => Output::Decoded(response),
                Reply::Encoded(encoded) if request.wrap_ttl.is_none() => {
                    mark_cacheable(context, is_cacheable, &encoded);
                    return remarks.add_to(Output::Encoded(encoded));
                }
                Reply::Encoded(encoded) => Output::Encoded(encoded),
                Reply::Raw(raw) => Output::Raw(raw),
                Reply::Foreign(foreign) => context.pass_headers(*foreign),
                Reply::Defer(work) => {
                    leave_turn();
                    work.0.await?
                }
                Reply::Suspend(work) => {
                    leave_turn();
                    suspended = Some((mount, epoch, work.0.await?));
                    continue;
                }
                _ => continue,
            };
            let output = remarks.add_to(output)?;
            return self.page_and_wrap(request, access, &visitor, output).await;
        }
        Err(PhysicalError::Busy.into())
    }

    async fn await_count(
        &self,
        mount: &Option<Arc<StoredMount>>,
        has_waited: &mut bool,
    ) -> Result<Reply> {
        // The mount's own leases may be enough. A global quota needs all of them.
        let path = mount.as_ref().filter(|_| !replace(has_waited, true));
        let path = path.map(|mount| mount.entry.api_path()).unwrap_or_default();
        let counted = Box::pin(self.owners.tokens.await_count(&path)).await;
        counted.map(|()| Reply::Retry)
    }

    async fn page_and_wrap(
        &self,
        request: &Request,
        access: Access,
        visitor: &Visitor,
        mut output: Output,
    ) -> Result<Output> {
        if let (Method::List, Output::Decoded(response)) = (request.method, &mut output) {
            take_page(response, &Page::of(request, visitor.page_max)?);
        }
        match request
            .wrap_ttl
            .filter(|_| access != Access::Unauthenticated)
        {
            Some(ttl) => {
                let wrapped = Box::pin(self.owners.tokens.wrap(request, visitor, output, ttl));
                let wrapped = wrapped.await.map(Output::Decoded);
                wrapped.map_err(|error| reply_lost(request, error))
            }
            None => Ok(output),
        }
    }

    async fn attempt(
        self: &Arc<Self>,
        session: Session,
        target: Target,
        request: &Arc<Request>,
        visitor: &mut Visitor,
        trail: &mut Trail,
        resumed: Option<Handler<Context>>,
    ) -> Result<Reply> {
        let mut permit = self.authorize(&session, &target, request, visitor).await;
        if let (Err(_), Some(view)) = (&permit, &session.tentative) {
            // The audit log must not record a denial that the current policies would not make.
            permit = view.confirm(&self.storage, permit).await;
        }
        trail
            .log_request(
                Basis::View(&session),
                &target,
                request,
                visitor,
                permit.as_ref().err(),
            )
            .await?;
        let permit = permit?;
        if request.method == Method::Help {
            return documentation::help(&self.storage, &target, &request.path).map(Reply::from);
        }
        let is_from_snapshot = is_about_snapshot(request);
        if is_from_snapshot && !target.is_recoverable() {
            return bad("a loaded snapshot serves only KV secrets, in version 2 below data/");
        }
        let (route, params) = target.route(&request.path)?;
        if is_scan(request) && !route.is_scannable {
            return Err(VaultError::UnsupportedOperation);
        }
        route.declared.refuse_unsupported(request)?;
        let call = Call {
            page: match request.method {
                Method::List => Page::of(request, visitor.page_max)?,
                _ => Page::ALL,
            },
            owner: Dispatch {
                pipeline: Arc::clone(self),
                target,
                permit,
            },
            storage: Arc::clone(&self.storage),
            session: Arc::new(session),
            request: Arc::clone(request),
            params,
            resumed,
        };
        match is_from_snapshot {
            true => Box::pin(serve_from_snapshot(call, route)).await,
            false => route.handler(request.method)?(call).await,
        }
    }
}

/// No event tells a cache that a version has expired. Its metadata ends the data of `secret`.
fn mark_cacheable(context: &RequestContext, is_cacheable: bool, secret: &crate::logical::Encoded) {
    const EXPIRES: &[u8] = br#""deletion_time":"2"#;
    let end = &secret.data[secret.data.len().saturating_sub(128)..];
    if let Some(exchange) = context.exchange.as_ref().filter(|_| is_cacheable)
        && !end.windows(EXPIRES.len()).any(|it| it == EXPIRES)
    {
        exchange.mount_type.get_or_init(|| "kv");
    }
}

fn uuid_of(mount: &Option<Arc<StoredMount>>) -> Option<&str> {
    mount.as_ref().map(|mount| mount.entry.uuid())
}

/// Of a request that was carried out, and whose reply could not be kept: whoever gets
/// this must not try it again as if nothing had happened.
fn reply_lost(request: &Request, error: VaultError) -> VaultError {
    let is_read = [Method::Read, Method::List].contains(&request.method);
    match !is_read && invites_retry(&error) {
        true => VaultError::Internal(format!(
            "the operation succeeded, but its response was lost: {error}"
        )),
        false => error,
    }
}

/// Cuts a list response down to `page`, for the handlers that return every name.
fn take_page(response: &mut Response, page: &Page) {
    let Some(data) = response.data.as_mut() else {
        return;
    };
    let mut dropped = Vec::new();
    // Policies are listed under two names.
    for field in ["keys", "policies"] {
        if let Some(Value::Array(names)) = data.get_mut(field) {
            if !page.from.is_empty() {
                let is_before =
                    |name: &mut Value| name.as_str().is_some_and(|name| *name < *page.from);
                dropped.extend(names.extract_if(.., is_before));
            }
            dropped.extend(names.drain(page.limit.min(names.len())..));
        }
    }
    if let Some(Value::Object(details)) = data.get_mut("key_info") {
        for name in dropped.iter().filter_map(Value::as_str) {
            details.remove(name);
        }
    }
}
