//! The steps that every logical request takes, in order: check the seal, forward to the
//! active node, match the route and canonicalize its name, apply the quota, authenticate,
//! authorize, audit the request, run the handler and commit, then page, wrap and audit the
//! response.
//!
//! An attempt sees one linearizable view, or a [`Tentative`] one that is confirmed later.
//! After a conflict the whole attempt is repeated, authorization included, but a token's use
//! is counted once. A commit with an unknown outcome is never repeated.

mod authorization;
mod contention;
mod endpoint;
mod exchange;
mod host;
mod listing;
pub(super) mod locked_users;
mod lockout;
mod login;
mod routing;
mod tentative;
mod trail;

use std::sync::Arc;

use super::backup::loaded_snapshot::{is_about_snapshot, serve_from_snapshot};
use super::mounts::StoredMount;
use super::policies::Acl;
use super::storage::Session;
use super::system;
use super::tokens::{Token, Visitor, is_for_others};
use super::{Method, Request, Response, Vault, VaultError};
use crate::logical::{
    self, Access, Context, Credential, Fields, Handler, Page, Params, Reply, bad, is_scan,
};
use crate::physical::PhysicalError;
use authorization::Permit;
pub(super) use contention::WriteQueues;
pub use exchange::Exchange;
pub(super) use host::{MountStorage, hosted};
pub(super) use listing::FolderCache;
pub(super) use lockout::locks_of;
pub(super) use login::Logins;
pub(super) use routing::{Target, routes_of};
pub(super) use tentative::Tentative;
use trail::Trail;

/// A queued writer needs two attempts; this bounds what unrelated changes can cause.
pub(super) const ATTEMPTS_MAX: usize = 100;

/// A route of the server itself, or a backend's route behind [`hosted`].
pub(super) type Route = logical::Route<Call>;

/// One authorized attempt at a request. Only the pipeline constructs it.
pub(super) struct Call {
    pub(super) vault: Arc<Vault>,
    pub(super) session: Arc<Session>,
    pub(super) request: Arc<Request>,
    target: Target,
    params: Params,
    page: Page,
    permit: Permit,
    /// Replaces the route's handler after [`Reply::Suspend`].
    resumed: Option<Handler<Context>>,
}

impl Call {
    /// The canonical value of a parameter in the route's pattern.
    pub(super) fn param(&self, name: &str) -> &str {
        self.params.get(name)
    }

    pub(super) fn fields(&self) -> Fields<'_> {
        Fields::of(self.request.body.as_ref())
    }

    pub(super) fn token(&self) -> Result<&Token, VaultError> {
        self.permit
            .token
            .as_ref()
            .ok_or(VaultError::PermissionDenied)
    }

    /// The caller's ACL; empty without a token.
    pub(super) fn acl(&self) -> &Acl {
        &self.permit.acl
    }

    pub(super) fn target(&self) -> &Target {
        &self.target
    }

    fn mount(&self) -> Result<&Arc<StoredMount>, VaultError> {
        self.target
            .mount
            .as_ref()
            .ok_or(VaultError::UnsupportedPath)
    }
}

impl Vault {
    /// Serves one logical request.
    ///
    /// # Errors
    /// See [`VaultError`]. `Standby` asks the caller to forward; a request
    /// that was forwarded already gets `NoActiveNode` instead.
    pub async fn handle(&self, request: Request) -> Result<Response, VaultError> {
        if self.unsealed.load().is_none() {
            return Box::pin(self.founding_status(&request))
                .await
                .ok_or(VaultError::Sealed);
        }
        let is_read = matches!(request.method, Method::Read | Method::List | Method::Help);
        if !is_read || request.wrap_ttl.is_some() || is_about_snapshot(&request) {
            self.refuse_on_standby(&request)?;
        }
        let (request, mut trail) = (Arc::new(request), Trail::default());
        let result = contention::scope(self.serve(Arc::clone(&request), &mut trail)).await;
        if let Err(error @ VaultError::BadRequest(_)) = &result
            && !trail.is_admitted()
        {
            Box::pin(self.audit_refusal(&request, error)).await;
        }
        trail.log_response(&result).await.and(result)
    }

    async fn serve(
        &self,
        request: Arc<Request>,
        trail: &mut Trail,
    ) -> Result<Response, VaultError> {
        let (mut visitor, mut login_turn) = (Visitor::default(), None);
        let mut suspended: Option<(Option<String>, Handler<Context>)> = None;
        for _ in 0..ATTEMPTS_MAX {
            self.write_queues.wait_for_turn().await;
            let (session, target) = self
                .resolve(&request)
                .await
                .map_err(|error| visitor.failure(error))?;
            trail.admit(self, &session, &target, &request).await?;
            let access = target.access(request.method);
            if matches!(access, Access::Login(Credential::Password(_))) && login_turn.is_none() {
                // The view may be stale after the wait.
                drop(session);
                login_turn = Some(self.logins.admit().await?);
                continue;
            }
            let mount = target
                .mount
                .as_ref()
                .map(|mount| mount.entry.uuid().to_owned());
            // Another mount may have taken the path during the wait.
            suspended.take_if(|(on, _)| *on != mount);
            let resumed = suspended.as_ref().map(|(_, handler)| Arc::clone(handler));
            let tentative = session.tentative.clone();
            let mut reply = self
                .attempt(session, target, &request, &mut visitor, trail, resumed)
                .await;
            if let Some(view) = tentative {
                reply = view.confirm(self, reply).await;
            }
            let mut response = match reply.map_err(|error| visitor.failure(error))? {
                Reply::Response(response) => response,
                Reply::Suspend(work) => {
                    contention::leave_queue();
                    suspended = Some((mount, work.0.await?));
                    continue;
                }
                _ => continue,
            };
            if request.method == Method::List {
                listing::take_page(&mut response, &Page::of(&request, visitor.page_max)?);
            }
            return match request
                .wrap_ttl
                .filter(|_| access != Access::Unauthenticated)
            {
                Some(ttl) => {
                    let wrapped = Box::pin(self.wrap(&request, &visitor, response, ttl)).await;
                    wrapped.map_err(|error| reply_lost(&request, error))
                }
                None => Ok(response),
            };
        }
        Err(PhysicalError::Busy.into())
    }

    async fn attempt(
        &self,
        session: Session,
        target: Target,
        request: &Arc<Request>,
        visitor: &mut Visitor,
        trail: &mut Trail,
        resumed: Option<Handler<Context>>,
    ) -> Result<Reply, VaultError> {
        let mut permit = self.authorize(&session, &target, request, visitor).await;
        if let (Err(_), Some(view)) = (&permit, &session.tentative) {
            // The audit log must not record a denial that the current policies would not make.
            permit = view.confirm(self, permit).await;
        }
        trail
            .log_request(&session, &target, request, visitor, permit.as_ref().err())
            .await?;
        let permit = permit?;
        if request.method == Method::Help {
            return system::help(self, &target, &request.path).map(Reply::from);
        }
        let is_from_snapshot = is_about_snapshot(request);
        if is_from_snapshot && !target.is_recoverable() {
            return bad("a loaded snapshot serves only KV secrets");
        }
        let (route, params) = target.route(&request.path)?;
        if is_scan(request) && !route.is_scannable {
            return Err(VaultError::UnsupportedOperation);
        }
        let call = Call {
            page: match request.method {
                Method::List => Page::of(request, visitor.page_max)?,
                _ => Page::ALL,
            },
            vault: self.this.upgrade().ok_or(VaultError::Sealed)?,
            session: Arc::new(session),
            request: Arc::clone(request),
            target,
            params,
            permit,
            resumed,
        };
        match is_from_snapshot {
            true => Box::pin(serve_from_snapshot(call, route)).await,
            false => route.handler(request.method)?(call).await,
        }
    }

    pub(super) fn refuse_on_standby(&self, request: &Request) -> Result<(), VaultError> {
        match (self.is_active(), request.forwarded) {
            (true, _) => Ok(()),
            (false, false) => Err(VaultError::Standby),
            (false, true) => Err(VaultError::NoActiveNode),
        }
    }
}

/// Of a request that was carried out, and whose reply could not be kept: whoever gets
/// this must not try it again as if nothing had happened.
fn reply_lost(request: &Request, error: VaultError) -> VaultError {
    let is_read = [Method::Read, Method::List].contains(&request.method);
    match !is_read && is_for_others(&error) {
        true => VaultError::Internal(format!(
            "the operation succeeded, but its response was lost: {error}"
        )),
        false => error,
    }
}
