//! From a request to a reply: paths to resources, and the one place that
//! decides what happens when this node is not the one to answer.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_server::vault::Diagnostic;
use holdfast_server::vault::{Refusal, note_refusal};
use hyper::{HeaderMap, Method, Request, StatusCode};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::admission::{self, Admission, CHECK_TOKEN, Charge, Memory};
use super::body::{Body, empty, full, within};
use super::complexity::JsonLimits;
use super::drain::Drain;
use super::errors::Spelling;
use super::forward::{ForwardError, Forwarder};
use super::path::{Target, target};
use super::reply::{self, NOT_DONE, Reply, add_common_headers};
use super::request::{Arrival, BufferedCall, Call, flag, namespace, token};
use super::service::VaultService;
use super::spool::Spool;
use super::uncancelled::{Uncancelled, in_current_context};
use super::upload::Uploads;
use super::{
    controls, diagnostics, errors, health, init, leader, logical, metrics, raft, seal, snapshot,
    upload,
};
use crate::physical::PhysicalError;
use crate::vault::{Endpoint, VaultError};

/// What status replies say of this server.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The version whose behaviour clients may expect.
    pub version: String,
    /// Holdfast's own version.
    pub holdfast_version: String,
    /// RFC 3339.
    pub build_date: String,
    /// `raft`.
    pub storage_type: String,
    /// Headers that name this node, in every reply that it makes itself.
    pub headers: HeaderMap,
}

/// Routes requests to resources.
pub struct Router {
    pub(super) vault: Arc<dyn VaultService>,
    pub(super) forwarder: Arc<dyn Forwarder>,
    pub(super) identity: Identity,
    pub(super) spool: Spool,
    pub(super) uploads: Uploads,
    pub(super) memory: Memory,
    /// To send an archive to a node without a cluster, which anybody may: one at a
    /// time, lest strangers fill its disk.
    pub(super) founding: Arc<Semaphore>,
    pub(super) requests: diagnostics::Requests,
    pub(crate) forwarded: Drain,
    pub(crate) process: OnceLock<diagnostics::Process>,
    hold_time_max: Duration,
}

impl Router {
    /// `hold_time_max` bounds how long a request that was certainly not
    /// executed is held back and tried again while the cluster elects. `spool`
    /// takes the archives that are to be restored.
    pub fn new(
        vault: Arc<dyn VaultService>,
        forwarder: Arc<dyn Forwarder>,
        identity: Identity,
        spool: Spool,
        hold_time_max: Duration,
    ) -> Arc<Self> {
        Arc::new(Self {
            vault,
            forwarder,
            identity,
            spool,
            uploads: Uploads::default(),
            memory: Memory::default(),
            founding: Arc::new(Semaphore::new(1)),
            requests: diagnostics::Requests::default(),
            forwarded: Drain::default(),
            process: OnceLock::new(),
            hold_time_max,
        })
    }

    /// Applies `max_unauthenticated_memory`; `None` selects the default.
    pub(crate) fn limit_unauthenticated_memory(&self, bytes: Option<usize>) {
        self.memory.budget.set_limit(bytes);
    }

    /// Answers one request; never fails.
    pub async fn route(&self, request: Request<Body>, arrival: &Arrival) -> Reply {
        let head_only = request.method() == Method::HEAD;
        let mut reply = self.dispatch(request, arrival).await;
        if !arrival.forwarded {
            // Between nodes only.
            reply.headers_mut().remove(NOT_DONE);
        }
        finished(reply, head_only, &self.identity)
    }

    async fn dispatch(&self, request: Request<Body>, arrival: &Arrival) -> Reply {
        match target(request.uri().path()) {
            Target::Api(path) => {
                let limits = request.extensions().get().copied();
                controls::serve(self, Call::new(request, path), arrival, limits).await
            }
            Target::Redirect(path) => {
                let location = match request.uri().query() {
                    Some(query) => format!("{path}?{query}"),
                    None => path,
                };
                let page = matches!(*request.method(), Method::GET | Method::HEAD);
                reply::redirect(&location, page)
            }
            Target::Unprintable => {
                let text = "the path contains a control character".to_owned();
                reply::errors(StatusCode::BAD_REQUEST, &[text])
            }
            Target::Malformed(reason) => {
                reply::errors(StatusCode::BAD_REQUEST, &[reason.to_owned()])
            }
            Target::Unknown => reply::errors(StatusCode::NOT_FOUND, &[]),
        }
    }

    /// Buffers the body, and charges the request to the server's memory bounds.
    pub(super) async fn admit(
        &self,
        call: &mut Call,
        arrival: &Arrival,
        limits: Option<JsonLimits>,
    ) -> Result<Option<Arc<Charge>>, Box<Reply>> {
        let is_buffered = match call.method {
            Method::PUT | Method::POST => !is_streamed(&call.path),
            Method::PATCH => true,
            _ => false,
        };
        let mut admission = Admission::new(self, arrival, call);
        let bytes = match is_buffered {
            true => within(arrival.body_time_max, Box::pin(admission.read()))
                .await
                .map_err(|error| Box::new(errors::unread(&error)))??,
            false => Bytes::new(),
        };
        let charge = admission.finish(&bytes, limits.unwrap_or_default()).await?;
        if is_buffered {
            call.body = full(bytes);
        }
        Ok(charge)
    }

    /// Counts a request that never reaches the pipeline against its quota, and audits it if
    /// OpenBao would.
    pub(super) async fn refuse(
        &self,
        method: &Method,
        headers: &HeaderMap,
        reply: Box<Reply>,
    ) -> Reply {
        let refusal = match (reply.status(), method) {
            (StatusCode::TOO_MANY_REQUESTS, _) => return *reply,
            (StatusCode::FORBIDDEN, &Method::PATCH) => Refusal::Denied(crate::vault::Method::Patch),
            (StatusCode::FORBIDDEN, _) => Refusal::Denied(crate::vault::Method::Update),
            (_, &Method::HEAD) => Refusal::Head,
            (status, _) if status.is_client_error() => Refusal::Malformed,
            _ => return *reply,
        };
        if let Some(vault) = self.vault.as_vault() {
            let token = token(headers);
            Box::pin(note_refusal(
                vault,
                refusal,
                token.as_deref().map(String::as_str),
            ))
            .await;
        }
        *reply
    }

    pub(super) async fn api(&self, call: Call, arrival: &Arrival) -> Reply {
        if namespace(&call.headers).is_some()
            && let Some(refusal) = refuse_namespace(&call.path)
        {
            return refusal;
        }
        if let Some((kind, params)) = Diagnostic::find(&call.path)
            && !logical::asks_for_help(&call)
        {
            let served = diagnostics::serve(self, kind, params.get("id"), call, arrival);
            return futures_util::FutureExt::boxed(served).await;
        }
        let found = Endpoint::find(&call.path).filter(|_| !logical::asks_for_help(&call));
        let Some((endpoint, params)) = found else {
            return logical::serve(self, call, arrival).await;
        };
        // Boxed, so that every logical request does not have to move this large future.
        Box::pin(self.endpoint(endpoint, params.get("id"), call, arrival)).await
    }

    async fn endpoint(&self, endpoint: Endpoint, id: &str, call: Call, arrival: &Arrival) -> Reply {
        match endpoint {
            Endpoint::Health if arrival.forwarded && call.headers.contains_key(CHECK_TOKEN) => {
                admission::check_token(self, &call.headers, arrival).await
            }
            Endpoint::Health => health::serve(self, call).await,
            Endpoint::SealStatus => seal::status(self, call).await,
            Endpoint::Leader => leader::serve(self, call).await,
            Endpoint::Metrics => metrics::serve(self, call, arrival).await,
            Endpoint::Init => init::serve(self, call, arrival).await,
            Endpoint::Unseal => seal::unseal(self, call, arrival).await,
            Endpoint::Seal => seal::seal(self, call, arrival).await,
            Endpoint::StepDown => seal::step_down(self, call, arrival).await,
            Endpoint::Join => raft::join(self, call, arrival).await,
            Endpoint::Bootstrap => raft::bootstrap(self, call, arrival).await,
            Endpoint::JoinStatus => raft::join_status(self, call).await,
            Endpoint::Snapshot => snapshot::serve(self, call, arrival, false).await,
            Endpoint::SnapshotForce => snapshot::serve(self, call, arrival, true).await,
            Endpoint::SnapshotLoad => snapshot::load(self, call, arrival).await,
            Endpoint::SnapshotUpload => upload::serve(self, call, arrival, id).await,
        }
    }

    /// Makes `attempt` until it is answered here or by the active node, or
    /// time is up. Only what certainly was not executed is tried again.
    pub(super) async fn answer<F>(
        &self,
        call: &BufferedCall,
        arrival: &Arrival,
        spelling: Spelling,
        mut attempt: impl FnMut() -> F,
    ) -> Reply
    where
        F: Future<Output = Result<Reply, VaultError>>,
    {
        let deadline = Instant::now() + self.hold_time_max;
        let mut pause = RETRY_PAUSE_MIN;
        loop {
            let error = match attempt().await {
                Ok(reply) => return reply,
                Err(error) => error,
            };
            let doer = other_doer(&error);
            // When this node seals, the standby that has asked it can ask the next leader.
            if arrival.forwarded && (doer.is_some() || matches!(error, VaultError::Sealed)) {
                return not_done(errors::reply(&error, spelling));
            }
            let Some(doer) = doer else {
                return errors::reply(&error, spelling);
            };
            if doer == Doer::ActiveNode {
                if flag(&call.headers, "x-vault-no-request-forwarding") {
                    return Box::pin(self.redirect_to_active(&call.uri)).await;
                }
                if let Some(reply) = Box::pin(self.forward(call)).await {
                    return reply;
                }
            }
            if Instant::now() + pause >= deadline {
                return errors::reply(&error, spelling);
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_PAUSE_MAX);
        }
    }

    /// The active node's reply; `None` if it was certainly not executed.
    async fn forward(&self, call: &BufferedCall) -> Option<Reply> {
        let request = match call.to_forward() {
            Ok(request) => request,
            Err(error) => {
                return Some(reply::errors(StatusCode::BAD_REQUEST, &[error.to_string()]));
            }
        };
        match self.forwarder.forward(request).await {
            Ok(reply) if reply.headers().contains_key(NOT_DONE) => None,
            Ok(reply) => Some(reply),
            Err(ForwardError::NotSent { reason }) => {
                tracing::debug!(%reason, "failed to forward request");
                None
            }
            Err(ForwardError::Lost { .. }) if is_read(&call.method) || has_nonce(call) => None,
            Err(error) => Some(reply::errors(
                StatusCode::INTERNAL_SERVER_ERROR,
                &[error.to_string()],
            )),
        }
    }

    /// Waits, no longer than requests are held, until the active node can be
    /// reached: before a body that cannot be sent twice.
    pub(super) async fn connect_to_active(&self) -> Result<(), ForwardError> {
        let deadline = Instant::now() + self.hold_time_max;
        loop {
            match self.forwarder.connect().await {
                Err(_) if Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_PAUSE_MAX).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// 307 to the same path at the active node's API address.
    pub(super) async fn redirect_to_active(&self, uri: &hyper::Uri) -> Reply {
        let address = match self.vault.leader().await {
            Ok(leader) => leader.leader_address,
            Err(error) => return errors::reply(&error, Spelling::Bare),
        };
        if address.is_empty() {
            return errors::reply(&VaultError::NoActiveNode, Spelling::Bare);
        }
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        reply::redirect(&format!("{}{path}", address.trim_end_matches('/')), false)
    }
}

/// With what every reply has. `head_only`: without its body.
pub(super) fn finished(mut reply: Reply, head_only: bool, identity: &Identity) -> Reply {
    if head_only {
        *reply.body_mut() = empty();
    }
    for (name, value) in &identity.headers {
        // A forwarded request was answered by another node: it says so.
        reply
            .headers_mut()
            .entry(name)
            .or_insert_with(|| value.clone());
    }
    add_common_headers(&mut reply);
    reply
}

/// Runs a vault request to its end even if the client goes away: a reply that
/// nobody reads is cheaper than a change done by half.
pub(super) fn to_its_end<T: Send + 'static>(
    request: impl Future<Output = Result<T, VaultError>> + Send + 'static,
) -> Uncancelled<T> {
    Uncancelled::new(Box::pin(in_current_context(request)))
}

/// Marks a forwarded request's reply: not executed, try elsewhere.
pub(super) fn not_done(mut reply: Reply) -> Reply {
    let value = hyper::header::HeaderValue::from_static("true");
    reply.headers_mut().insert(NOT_DONE, value);
    reply
}

/// 405 with no texts.
pub(super) fn wrong_method() -> Reply {
    reply::errors(StatusCode::METHOD_NOT_ALLOWED, &[])
}

/// Whether a path streams snapshots instead of buffering its bodies.
pub(super) fn is_streamed(path: &str) -> bool {
    Endpoint::is_at(path, Endpoint::is_streamed)
}

const RETRY_PAUSE_MIN: Duration = Duration::from_millis(25);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Doer {
    ActiveNode,
    /// This node, a little later.
    Later,
}

/// Who may still execute what certainly was not executed here.
fn other_doer(error: &VaultError) -> Option<Doer> {
    match error {
        VaultError::Standby
        | VaultError::NoActiveNode
        | VaultError::Physical(PhysicalError::NotLeader) => Some(Doer::ActiveNode),
        VaultError::Physical(PhysicalError::Unavailable { .. }) => Some(Doer::Later),
        _ => None,
    }
}

fn is_read(method: &Method) -> bool {
    matches!(*method, Method::GET | Method::HEAD) || matches!(method.as_str(), "LIST" | "SCAN")
}

/// An ACME request takes effect at most once. If it has done so, the client gets `badNonce`, after
/// which clients try again by themselves.
fn has_nonce(call: &BufferedCall) -> bool {
    let media_type = call.headers.get(hyper::header::CONTENT_TYPE);
    call.uri.path().contains("/acme/")
        && media_type.is_some_and(|it| it == "application/jose+json")
        && token(&call.headers).is_none()
}

/// There is only the root namespace. `None`: the path does not care.
fn refuse_namespace(path: &str) -> Option<Reply> {
    use Endpoint::{Health, Init, Leader, Seal, SealStatus, StepDown, Unseal};
    let endpoint = Endpoint::find(path).map(|(endpoint, _)| endpoint);
    let is_root_only = matches!(endpoint, Some(Health | Init | Unseal | Seal | StepDown));
    match endpoint {
        Some(SealStatus | Leader) => None,
        _ if is_root_only || path.starts_with("sys/storage/") => Some(reply::errors(
            StatusCode::BAD_REQUEST,
            &["operation unavailable in namespaces".into()],
        )),
        _ => Some(reply::errors(
            StatusCode::NOT_FOUND,
            &["namespace not found".into()],
        )),
    }
}
