//! Takes a request whose handler is in `http` through the pipeline's quota,
//! authentication, use counting, ACL and audit steps.

use serde_json::Value;
use zeroize::Zeroizing;

use super::context::RequestContext;
use super::routing::Target;
use super::trail::{Basis, Trail};
use super::{Exchange, Pipeline};
use crate::logical::{Access, Output};
use crate::physical::PhysicalError;
use crate::vault::policies::Operation;
use crate::vault::storage::Session;
use crate::vault::tokens::Visitor;
use crate::vault::{Diagnostic, Endpoint, Method, Request, Response, VaultError, lock};

const UNCOUNTABLE: &str =
    "permission denied: only the active node accepts a limited-use token for this path";

const LAST_USE: &str = "permission denied: the token has one use left, so the subscription would \
                        revoke it and end at once";

/// Why a request never reached the pipeline.
#[derive(Clone, Copy, Debug)]
pub enum Refusal {
    /// Its body needs a valid token.
    Denied(Method),
    /// No logical path serves HEAD.
    Head,
    /// It cannot be parsed, or exceeds a limit. It is not audited.
    Malformed,
}

/// A restore is authorized before and after its upload, but counted and audited once.
#[derive(Default)]
pub(super) struct Progress {
    visitor: Visitor,
    trail: Trail,
    allowed_path: Option<String>,
}

impl Exchange {
    /// The query holds an endpoint's parameters, also for a write, unless it has set a body.
    fn request(&self, method: Method, path: &str, token: Option<&str>) -> Request {
        let parameters = self
            .query
            .iter()
            .map(|(name, text)| (name.clone(), Value::from(text.as_str())));
        Request {
            method,
            path: path.to_owned(),
            query: self.query.clone(),
            body: (method == Method::Update).then(|| {
                self.body
                    .get()
                    .cloned()
                    .unwrap_or_else(|| parameters.collect())
            }),
            token: token.map(|token| Zeroizing::new(token.to_owned())),
            forwarded: false,
            is_private: false,
            may_generate_root: false,
            wrap_ttl: None,
        }
    }

    /// Audits an endpoint's response. If that fails, the response must not be sent.
    #[doc(hidden)]
    pub async fn finish(&self, status: hyper::StatusCode) -> Result<(), VaultError> {
        let Some(progress) = lock(&self.endpoint).take() else {
            return Ok(());
        };
        let result = match status.is_success() || status.is_informational() {
            true => Ok(Output::Decoded(Response::default())),
            false => Err(VaultError::Internal(status.to_string())),
        };
        Box::pin(progress.trail.log_response(&result)).await
    }
}

/// The target at `path`, which always needs a token: the bootstrap route is
/// unauthenticated, but its handler asks for authorization when it is forced.
fn is_subscription(path: &str) -> bool {
    matches!(Diagnostic::find(path), Some((Diagnostic::Subscribe, _)))
}

fn target_of(path: &str) -> Result<Target, VaultError> {
    let mut target = Target::system(path).ok_or(VaultError::UnsupportedPath)?;
    target
        .matched
        .take_if(|matched| !matches!(matched.route.access, Access::Token | Access::Sudo));
    Ok(target)
}

fn is_node_local(path: &str) -> bool {
    Endpoint::is_at(path, Endpoint::is_node_local) || Diagnostic::find(path).is_some()
}

fn method_of(operation: Operation) -> Method {
    match operation {
        Operation::Read => Method::Read,
        Operation::Delete => Method::Delete,
        _ => Method::Update,
    }
}

impl Pipeline {
    /// As [`Self::authorize_endpoint`] with this node's own view, which it returns. While the
    /// database is down, it admits a token by its last such request.
    pub(crate) async fn authorize_locally(
        &self,
        context: &RequestContext,
        token: Option<&str>,
        (operation, path): (Operation, &str),
    ) -> Result<Option<Session>, VaultError> {
        let error = match self.storage.local_session().await {
            Ok(session) => {
                let paths = [path];
                let admitted = self.authorize_endpoint(context, &session, token, operation, &paths);
                return admitted.await.map(|()| Some(session));
            }
            Err(error @ VaultError::Physical(PhysicalError::Unavailable { .. })) => error,
            Err(error) => return Err(error),
        };
        let exchange = context.exchange.clone().unwrap_or_default();
        let (request, target) = (
            exchange.request(method_of(operation), path, token),
            target_of(path)?,
        );
        let (Some(grant), Some(controls)) =
            (self.grants.find(&request), self.owners.controls.last())
        else {
            return Err(error);
        };
        let basis = Basis::Grant(&grant, &context.client);
        let mut progress = Box::<Progress>::default();
        let admitted = async {
            let trail = &mut progress.trail;
            trail
                .charge(controls, context, basis, &target, &request)
                .await?;
            let verdict = grant.check(&context.client, &target, &request);
            let (visitor, denial) = (Visitor::default(), verdict.as_ref().err());
            trail
                .log_request(basis, &target, &request, &visitor, denial)
                .await?;
            verdict
        };
        let admitted = Box::pin(admitted).await;
        *lock(&exchange.endpoint) = Some(progress);
        admitted.map(|()| None)
    }

    async fn update_grant(&self, session: &Session, asked: (&Target, &Request), visitor: &Visitor) {
        if self.storage.backend().log().is_none() {
            self.grants
                .update(session, asked, visitor.token.as_ref())
                .await;
        }
        // The node may have sealed meanwhile.
        if self.storage.is_sealed() {
            self.grants.clear();
        }
    }

    /// Admits a request to an [`Endpoint`]. A request to one of `paths` needs access to that path;
    /// an upload needs any of them.
    pub(crate) async fn authorize_endpoint(
        &self,
        context: &RequestContext,
        session: &Session,
        token: Option<&str>,
        operation: Operation,
        paths: &[&str],
    ) -> Result<(), VaultError> {
        let exchange = context.exchange.clone().unwrap_or_default();
        let session = &session.clone().for_client(&context.client);
        let sent = match exchange.path.as_str() {
            "" => paths[0],
            path => path,
        };
        self.refuse_stream_while_forming(sent).await?;
        let paths = match paths.contains(&exchange.path.as_str()) {
            true => std::slice::from_ref(&sent),
            false => paths,
        };
        let method = method_of(operation);
        let mut progress = lock(&exchange.endpoint).take().unwrap_or_default();
        let admitted = async {
            let Progress {
                visitor,
                trail,
                allowed_path,
            } = &mut *progress;
            if visitor.is_counted && allowed_path.as_deref().is_some_and(|path| paths == [path]) {
                // This request may have spent the last use, which revokes the token.
                return Ok(());
            }
            let (request, target) = (exchange.request(method, sent, token), target_of(sent)?);
            self.require_audit(session, &request).await?;
            trail
                .admit(&self.owners.controls, context, session, &target, &request)
                .await?;
            let is_spent = is_subscription(sent) && self.has_one_use(session, token).await;
            let mut verdict = Err(match is_spent {
                true => VaultError::Forbidden(LAST_USE),
                false => VaultError::NotAllowed,
            });
            for &path in paths {
                if matches!(verdict, Err(VaultError::NotAllowed)) {
                    let asked = exchange.request(method, path, token);
                    verdict = self
                        .authorize(session, &target_of(path)?, &asked, visitor)
                        .await
                        .map(|_| path);
                }
            }
            if matches!(verdict, Err(VaultError::Standby)) && is_node_local(sent) {
                verdict = Err(VaultError::Forbidden(UNCOUNTABLE));
            }
            self.update_grant(session, (&target, &request), visitor)
                .await;
            let (basis, denial) = (Basis::View(session), verdict.as_ref().err());
            trail
                .log_request(basis, &target, &request, visitor, denial)
                .await?;
            *allowed_path = Some(verdict?.to_owned());
            Ok(())
        };
        let admitted = Box::pin(admitted).await;
        *lock(&exchange.endpoint) = Some(progress);
        admitted
    }

    async fn refuse_stream_while_forming(&self, path: &str) -> Result<(), VaultError> {
        let is_stream = || is_subscription(path) || Endpoint::is_at(path, Endpoint::is_streamed);
        match self.owners.members.is_forming() && is_stream() {
            true => self.owners.members.refuse_while_forming(path).await,
            false => Ok(()),
        }
    }

    async fn has_one_use(&self, session: &Session, token: Option<&str>) -> bool {
        let token = self.owners.tokens.presented(session, token).await;
        token.is_ok_and(|it| it.entry.has_one_use())
    }

    /// Fails on a node that lacks the audit device which the cluster requires.
    async fn require_audit(&self, session: &Session, request: &Request) -> Result<(), VaultError> {
        if Endpoint::is_at(&request.path, Endpoint::is_node_local) {
            return Ok(());
        }
        let controls = &self.owners.controls;
        match controls.require_audit(&*controls.of(session).await?, request) {
            // The active node would describe itself instead of this node.
            Err(VaultError::Standby) if Diagnostic::find(&request.path).is_some() => {
                Err(VaultError::Forbidden(
                    "the cluster audits its requests, and this node has no audit device",
                ))
            }
            required => required,
        }
    }

    /// Checks that the token of a streaming read is still valid and allowed, without counting or
    /// auditing the request again.
    pub(crate) async fn reauthorize(
        &self,
        context: &RequestContext,
        token: Option<&str>,
    ) -> Result<(), VaultError> {
        let exchange = context.exchange.clone().unwrap_or_default();
        let request = exchange.request(Method::Read, &exchange.path, token);
        let target = target_of(&exchange.path)?;
        let session = &match (
            self.storage.local_session().await,
            self.grants.find(&request),
        ) {
            (Err(VaultError::Physical(PhysicalError::Unavailable { .. })), Some(grant)) => {
                return grant.check(&context.client, &target, &request);
            }
            (session, _) => session?.for_client(&context.client),
        };
        // A secondary's operation token is no ordinary token, and `authorize` checks it.
        let token = self.owners.tokens.presented(session, token).await.ok();
        let mut visitor = Visitor {
            is_counted: token.is_some(),
            token,
            ..Visitor::default()
        };
        let permit = self.authorize(session, &target, &request, &mut visitor);
        permit.await.map(drop)
    }

    /// Applies the quota and audit steps to a request that the HTTP layer has refused.
    pub(crate) async fn note_refusal(
        &self,
        context: &RequestContext,
        refusal: Refusal,
        token: Option<&str>,
    ) {
        let Some(exchange) = &context.exchange else {
            return;
        };
        let (method, error, trail) = match refusal {
            Refusal::Denied(method) => {
                (method, Some(VaultError::PermissionDenied), Trail::default())
            }
            Refusal::Head => (
                Method::Read,
                Some(VaultError::UnsupportedOperation),
                Trail::of_head(),
            ),
            // These are never limited.
            Refusal::Malformed if Endpoint::is_at(&exchange.path, Endpoint::precedes_tokens) => {
                return;
            }
            Refusal::Malformed => (Method::Update, None, Trail::default()),
        };
        let request = exchange.request(method, &exchange.path, token);
        self.trace_refusal(context, &request, trail, error.as_ref())
            .await;
    }

    /// Counts the request, and audits it if `error` is given. It has failed already, so a
    /// failure here changes nothing.
    pub(super) async fn trace_refusal(
        &self,
        context: &RequestContext,
        request: &Request,
        mut trail: Trail,
        error: Option<&VaultError>,
    ) {
        // An anonymous client must not cause database queries unless a control needs them.
        if self.storage.backend().log().is_none() && !self.owners.controls.apply() {
            return;
        }
        let logged = async {
            let session = self.storage.local_session().await?;
            let session = session.for_client(&context.client);
            let target = Target::find(&session, &request.path).await?;
            trail
                .admit(&self.owners.controls, context, &session, &target, request)
                .await?;
            if error.is_some() {
                trail
                    .log_request(
                        Basis::View(&session),
                        &target,
                        request,
                        &Visitor::default(),
                        error,
                    )
                    .await?;
            }
            trail
                .log_response(&Ok(Output::Decoded(Response::default())))
                .await
        };
        if let Err(error) = Box::pin(logged).await {
            tracing::debug!(%error, "did not audit a refused request");
        }
    }
}
