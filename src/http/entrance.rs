//! Who answers a listener: the router once storage is open. Until then only how
//! far that is, in the answers that tell how a node is.
//!
//! Reading a large state takes minutes. A probe that hears nothing for so long
//! ends the process, and an operator does not know whether to wait.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::{Method, Request, StatusCode};
use serde::Serialize;
use serde_json::json;
use tokio::sync::watch;

use super::body::Body;
use super::metrics::refuse_beside_metrics;
use super::path::{Target, target};
use super::reply::{self, Reply, bare};
use super::request::{Arrival, Call};
use super::router::{Identity, Router, finished, wrong_method};
use super::{health, seal};
use crate::node::{OpeningBoard, OpeningPhase};
use crate::vault::{Endpoint, Health, SealStatus, VaultError};

/// Before the router, and in its place while there is none.
pub struct Entrance {
    state: watch::Sender<State>,
}

#[derive(Clone)]
enum State {
    /// With the configured seal type.
    Opening(Arc<Before>, &'static str),
    Open(Arc<Router>),
}

/// What can be told of a node whose storage is not open.
pub struct Before {
    /// As the router will have it.
    pub identity: Identity,
    /// Whether there seems to be a cluster's storage.
    pub initialized: bool,
    /// How far it is.
    pub board: Arc<OpeningBoard>,
    /// How long other requests wait for storage before they are refused.
    pub hold_time_max: Duration,
    /// Since when it is being opened.
    pub begun: Instant,
}

/// What is added to an answer.
#[derive(Serialize)]
struct WhileOpening<T> {
    #[serde(flatten)]
    answer: T,
    opening: Opening,
}

#[derive(Clone, Copy, Serialize)]
struct Opening {
    phase: &'static str,
    entries_done: u64,
    entries_total: u64,
    seconds: u64,
}

impl Entrance {
    /// To a router that is there.
    #[must_use]
    pub fn of(router: Arc<Router>) -> Arc<Self> {
        Self::in_state(State::Open(router))
    }

    /// To one that is still to come.
    #[must_use]
    pub fn before(before: Before) -> Arc<Self> {
        Self::before_with_seal(before, seal::SHAMIR)
    }

    pub(crate) fn before_with_seal(before: Before, seal_type: &'static str) -> Arc<Self> {
        Self::in_state(State::Opening(Arc::new(before), seal_type))
    }

    fn in_state(state: State) -> Arc<Self> {
        Arc::new(Self {
            state: watch::Sender::new(state),
        })
    }

    /// From now on, `router` answers.
    pub fn open(&self, router: Arc<Router>) {
        self.state.send_replace(State::Open(router));
    }

    /// Answers one request; never fails.
    pub async fn route(&self, request: Request<Body>, arrival: &Arrival) -> Reply {
        if let Some(refusal) = refuse_beside_metrics(arrival, request.uri().path()) {
            return refusal;
        }
        let present = self.state.borrow().clone();
        match present {
            State::Open(router) => router.route(request, arrival).await,
            State::Opening(before, seal_type) => {
                Box::pin(self.route_while_opening(request, arrival, &before, seal_type)).await
            }
        }
    }

    async fn route_while_opening(
        &self,
        request: Request<Body>,
        arrival: &Arrival,
        before: &Before,
        seal_type: &str,
    ) -> Reply {
        let head_only = request.method() == Method::HEAD;
        let told = match target(request.uri().path()) {
            Target::Api(path) if Endpoint::is_at(&path, Endpoint::is_status) => Some(path),
            _ => None,
        };
        let time_max = match &told {
            // What is told is partly a guess: nobody shall hear it of a start that
            // is over at once.
            Some(_) => before.hold_time_max / 6,
            None => before.hold_time_max,
        };
        if let Some(router) = self.opened_within(time_max).await {
            return router.route(request, arrival).await;
        }
        let reply = match told {
            Some(path) => before.tell(&Call::new(request, path), seal_type),
            None => before.refusal(),
        };
        finished(reply, head_only, &before.identity)
    }

    async fn opened_within(&self, time_max: Duration) -> Option<Arc<Router>> {
        let mut state = self.state.subscribe();
        let opened = state.wait_for(|state| matches!(state, State::Open(_)));
        let opened = tokio::time::timeout(time_max, opened).await.ok()?.ok()?;
        match &*opened {
            State::Open(router) => Some(Arc::clone(router)),
            State::Opening(..) => None,
        }
    }
}

impl Before {
    fn opening(&self) -> Opening {
        let progress = self.board.newest();
        Opening {
            phase: match progress.phase {
                OpeningPhase::Starting => "starting",
                OpeningPhase::ReadingLog => "reading_log",
                OpeningPhase::LoadingSnapshot => "loading_snapshot",
                OpeningPhase::ReplayingLog => "replaying_log",
            },
            entries_done: progress.done,
            entries_total: progress.total,
            seconds: self.begun.elapsed().as_secs(),
        }
    }

    /// As a sealed node, or one without a cluster.
    fn tell(&self, call: &Call, seal_type: &str) -> Reply {
        let endpoint = Endpoint::find(&call.path).map(|(endpoint, _)| endpoint);
        if endpoint == Some(Endpoint::Health) {
            let health = Health {
                initialized: self.initialized,
                sealed: true,
                standby: true,
                ..Health::default()
            };
            let version = &self.identity.version;
            return match health::answer(call, health, Vec::new(), "unknown", version) {
                Ok((status, answer)) => self.bare(status, answer),
                Err(refusal) => *refusal,
            };
        }
        if call.method != Method::GET {
            return wrong_method();
        }
        match endpoint {
            Some(Endpoint::SealStatus) => {
                let status = SealStatus {
                    kind: seal_type.to_owned(),
                    initialized: self.initialized,
                    sealed: true,
                    ..SealStatus::default()
                };
                self.bare(StatusCode::OK, seal::body(status, &self.identity))
            }
            Some(Endpoint::Leader) => {
                let answer = json!({"errors": [VaultError::Sealed.to_string()]});
                self.bare(StatusCode::SERVICE_UNAVAILABLE, answer)
            }
            _ => {
                let phase = match self.initialized {
                    true => "joined",
                    false => "not_joining",
                };
                let answer =
                    json!({"phase": phase, "retry": false, "non_voter": false, "targets": []});
                self.bare(StatusCode::OK, answer)
            }
        }
    }

    fn bare(&self, status: StatusCode, answer: impl Serialize) -> Reply {
        let opening = self.opening();
        bare(status, &WhileOpening { answer, opening })
    }

    fn refusal(&self) -> Reply {
        let opening = self.opening();
        let counted = match opening.entries_total {
            0 => String::new(),
            total => format!(", {} of {total} entries", opening.entries_done),
        };
        let phase = opening.phase.replace('_', " ");
        let text = format!(
            "storage is being opened ({phase}{counted}): try again later; sys/health reports \
             progress"
        );
        reply::errors(StatusCode::SERVICE_UNAVAILABLE, &[text])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::fake::{FakeVault, Nowhere, Role, ask, listen_at, router};
    use crate::http::server::Limits;

    fn before(initialized: bool, hold_time_max: Duration) -> Arc<Entrance> {
        let router = router(&FakeVault::playing(Role::Active), Nowhere);
        Entrance::before(Before {
            identity: router.identity.clone(),
            initialized,
            board: Arc::default(),
            hold_time_max,
            begun: Instant::now(),
        })
    }

    #[tokio::test]
    async fn state_and_progress_are_told_and_the_rest_refused() {
        for (initialized, health) in [(true, 503), (false, 501)] {
            let entrance = before(initialized, Duration::ZERO);
            let server = listen_at(entrance, Limits::default()).await;
            for (line, status) in [
                ("GET /v1/sys/health", health),
                ("GET /v1/sys/health?sealedcode=299&uninitcode=299", 299),
                ("GET /v1/sys/seal-status", 200),
                ("GET /v1/sys/leader", 503),
                ("GET /v1/sys/storage/raft/join/status", 200),
            ] {
                let told = ask(server.address, line, "", b"").await;
                assert_eq!(told.status, status, "{line}");
                assert_eq!(told.json()["opening"]["phase"], "starting", "{line}");
                assert_eq!(told.header("cache-control"), Some("no-store"));
            }
            let seal = ask(server.address, "GET /v1/sys/seal-status", "", b"").await;
            let seal = seal.json();
            assert_eq!(
                (&seal["sealed"], &seal["initialized"]),
                (&json!(true), &json!(initialized))
            );
            let head = ask(server.address, "HEAD /v1/sys/health", "", b"").await;
            assert_eq!((head.status, head.body.as_str()), (health, ""));
            for line in ["PUT /v1/sys/unseal", "GET /v1/kv/a", "PUT /v1/sys/init"] {
                let refused = ask(server.address, line, "", b"{}").await;
                assert_eq!(refused.status, 503, "{line}");
                assert!(refused.body.contains("storage is being opened (starting)"));
            }
            let refused = ask(server.address, "PUT /v1/sys/leader", "", b"").await;
            assert_eq!(refused.status, 405);
        }
    }

    #[tokio::test]
    async fn request_that_waited_is_answered_once_storage_is_open() {
        let entrance = before(true, Duration::from_secs(20));
        let server = listen_at(Arc::clone(&entrance), Limits::default()).await;
        let address = server.address;
        let held = tokio::spawn(async move { ask(address, "GET /v1/kv1/a", "", b"").await });
        let told = tokio::spawn(async move { ask(address, "GET /v1/sys/health", "", b"").await });
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!held.is_finished() && !told.is_finished());
        entrance.open(router(&FakeVault::playing(Role::Active), Nowhere));
        assert_eq!(held.await.unwrap().status, 200);
        let health = told.await.unwrap();
        assert_eq!(health.status, 200);
        assert!(health.json().get("opening").is_none());
    }
}
