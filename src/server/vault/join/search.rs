//! Requests a challenge from all targets, including discovered ones, and takes the first valid one.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};
use tokio::task::JoinSet;

use super::Joiner;
use super::answer::{CHALLENGE_PATH, is_answerable};
use super::status::{JoinFailure, Search};
use crate::barrier::UnsealKey;
use crate::discovery::{Host, Origin};
use crate::physical::BoxFuture;
use crate::vault::auto_seal::Seals;
use crate::vault::members::drill::Expectation;
use crate::vault::printable::{printable, shown};
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::{AutoJoinTarget, JoinTarget, VaultError, lock, text_field};

const NO_CHALLENGE: &str = "failed to join raft cluster: failed to get raft challenge";

/// The most hosts of one discovery that are contacted.
const HOSTS_MAX: usize = 16;

/// An unauthenticated client of a leader's API.
pub trait LeaderApi: Send + Sync {
    /// `PUT /v1/<path>` with a JSON body; returns the response's `data`.
    fn put<'a>(
        &'a self,
        target: &'a JoinTarget,
        path: &'a str,
        body: Value,
    ) -> BoxFuture<'a, Result<Map<String, Value>, LeaderApiError>>;

    /// The seal state of a server that is a member or holds a join challenge; `None` for any other
    /// server, or if the request fails.
    fn member<'a>(&'a self, target: &'a JoinTarget) -> BoxFuture<'a, Option<MemberSeal>>;

    /// The `node_id` of a server that is in no cluster; `None` for any other, or on failure.
    fn newcomer<'a>(&'a self, target: &'a JoinTarget) -> BoxFuture<'a, Option<String>>;

    /// The response to `sys/storage/raft/join/status`; `None` if the request fails.
    #[doc(hidden)]
    fn join_status<'a>(&'a self, _target: &'a JoinTarget) -> BoxFuture<'a, Option<Value>> {
        Box::pin(std::future::ready(None))
    }

    /// The cluster addresses (`host:port`) of an unsealed member and of its leader,
    /// if it has one; empty for any other server, or if the request fails.
    fn cluster_addresses<'a>(&'a self, _target: &'a JoinTarget) -> BoxFuture<'a, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// The hosts that an `auto_join` string discovers.
    fn discover<'a>(
        &'a self,
        auto_join: &'a AutoJoinTarget,
    ) -> BoxFuture<'a, Result<Vec<Host>, LeaderApiError>>;
}

/// The seal state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberSeal {
    /// The member is sealed, or still joining.
    Sealed,
    /// The member is unsealed, so its cluster is alive.
    Unsealed,
}

/// Why a request to a leader's API failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LeaderApiError {
    /// Name resolution, the connection or TLS failed, or the request timed out.
    #[error("{reason}")]
    Unreachable {
        /// Which step failed.
        kind: JoinFailure,
        /// What failed, and where.
        reason: String,
    },
    /// The server responded with an error.
    #[error("status {status}: {text}")]
    Refused {
        /// HTTP status.
        status: u16,
        /// The server's error message.
        text: String,
    },
}

/// The kind of a failure, and its message.
pub(crate) type Failure = (JoinFailure, String);

/// The result of one task of a search.
enum Step {
    Found(Result<Vec<JoinTarget>, Failure>),
    /// The target's address, safe to display, and its response.
    Asked(String, Result<Box<Challenge>, Failure>),
}

pub(crate) struct Challenge {
    pub(crate) from: JoinTarget,
    pub(crate) sealed: Vec<u8>,
    pub(crate) seal_config: SealConfig,
    pub(crate) recovery: Option<RecoveryKey>,
}

/// The key of a challenge under an auto seal.
#[derive(Clone)]
pub(crate) struct RecoveryKey {
    /// As the leader stores it.
    pub(crate) wrapped: Vec<u8>,
    pub(crate) key: UnsealKey,
}

impl Joiner {
    // Queries all targets concurrently; the first valid challenge cancels the other requests.
    pub(crate) async fn first_challenge(
        &self,
        targets: &[JoinTarget],
        seals: &Seals,
    ) -> Result<Challenge, VaultError> {
        let search = Search::begin(&self.trace);
        let found = self.ask_all(targets, seals).await;
        drop(search);
        let mut reasons = match found {
            Ok(challenge) => return Ok(challenge),
            Err(reasons) => reasons,
        };
        if reasons.is_empty() {
            reasons.push("found only this node's own address".to_owned());
        }
        let error = format!("{NO_CHALLENGE}: {}", reasons.join("; "));
        tracing::warn!("{error}");
        Err(VaultError::Internal(error))
    }

    async fn ask_all(
        &self,
        targets: &[JoinTarget],
        seals: &Seals,
    ) -> Result<Challenge, Vec<String>> {
        let mut asked = JoinSet::new();
        let mut reasons = Vec::new();
        let mut seen = BTreeSet::new();
        for target in targets {
            self.ask(seals, &mut asked, &mut seen, target.clone());
        }
        while let Some(outcome) = asked.join_next().await {
            match outcome {
                Ok(Step::Found(found)) => {
                    let failure = found.as_ref().err().cloned();
                    reasons.extend(failure.iter().map(|(_, reason)| reason.clone()));
                    lock(&self.trace).note("auto_join", failure);
                    for target in found.unwrap_or_default() {
                        self.ask(seals, &mut asked, &mut seen, target);
                    }
                }
                Ok(Step::Asked(address, Ok(challenge))) => {
                    lock(&self.trace).note(&address, None);
                    return Ok(*challenge);
                }
                Ok(Step::Asked(address, Err(failure))) => {
                    lock(&self.trace).note(&address, Some(failure.clone()));
                    reasons.push(match address.is_empty() {
                        true => failure.1,
                        false => format!("{address}: {}", failure.1),
                    });
                }
                Err(error) => reasons.push(error.to_string()),
            }
        }
        Err(reasons)
    }

    // Spawns a task, so that a slow target delays no other. Skips duplicates and this node, because
    // all nodes may share one configuration.
    fn ask(
        &self,
        seals: &Seals,
        asked: &mut JoinSet<Step>,
        seen: &mut BTreeSet<Origin>,
        target: JoinTarget,
    ) {
        if let Some(origin) = Origin::parse(&target.leader_api_addr) {
            let is_self = Origin::parse(&self.options.api_address).as_ref() == Some(&origin);
            if is_self || !seen.insert(origin) {
                return;
            }
        }
        let api = Arc::clone(&self.leader_api);
        if target.auto_join.is_some() {
            asked.spawn(async move { Step::Found(found(api, target).await.map_err(told)) });
        } else {
            let (node_id, seals) = (self.backend.node_id(), seals.clone());
            let mode = Expectation::of(&self.storage);
            asked.spawn(async move {
                let address = shown(&target.leader_api_addr);
                let challenge = challenge(api, target, node_id, seals, mode).await;
                Step::Asked(address, challenge.map(Box::new).map_err(told))
            });
        }
    }
}

// Makes a remote server's message safe for a log or a response.
pub(crate) fn told((kind, reason): Failure) -> Failure {
    (kind, printable(&reason))
}

/// Expands `auto_join` into one target per host. Each round runs discovery again.
pub(crate) async fn found(
    api: Arc<dyn LeaderApi>,
    target: JoinTarget,
) -> Result<Vec<JoinTarget>, Failure> {
    let Some(auto_join) = &target.auto_join else {
        return Ok(vec![target]);
    };
    if !target.leader_api_addr.is_empty() {
        let reason = "cannot provide both leader address and auto-join metadata";
        return Err((JoinFailure::Target, reason.to_owned()));
    }
    let hosts = api.discover(auto_join).await;
    let hosts = hosts.map_err(|error| (JoinFailure::of(&error), error.to_string()))?;
    let hosts = hosts.iter().take(HOSTS_MAX);
    let targets = hosts.map(|host| JoinTarget {
        leader_api_addr: auto_join.url(host),
        auto_join: None,
        ..target.clone()
    });
    Ok(targets.collect())
}

async fn challenge(
    api: Arc<dyn LeaderApi>,
    target: JoinTarget,
    server_id: String,
    seals: Seals,
    mode: Expectation,
) -> Result<Challenge, (JoinFailure, String)> {
    let failed = |kind: JoinFailure, reason: &str| (kind, reason.to_owned());
    if target.leader_api_addr.is_empty() {
        let reason = "must provide leader address or auto-join metadata";
        return Err(failed(JoinFailure::Target, reason));
    }
    let body = json!({"server_id": server_id});
    let reply = api.put(&target, CHALLENGE_PATH, body).await;
    let reply = reply.map_err(|error| (JoinFailure::of(&error), error.to_string()))?;
    let config = reply.get("seal_config").cloned().unwrap_or(Value::Null);
    let config: Option<SealConfig> = serde_json::from_value(config).ok();
    let sealed = BASE64.decode(text_field(&reply, "challenge")).ok();
    let (Some(seal_config), Some(sealed)) = (config, sealed) else {
        let reason = "unexpected reply to the challenge";
        return Err(failed(JoinFailure::Protocol, reason));
    };
    mode.check(&reply)
        .map_err(|reason| failed(JoinFailure::Refused, reason))?;
    if seal_config.kind != seals.kind() {
        let reason = format!(
            "mismatching seal types between raft leader ({}) and follower ({})",
            seal_config.kind,
            seals.kind()
        );
        return Err((JoinFailure::WrongSeal, reason));
    }
    if !seal_config.is_sound() {
        return Err(failed(
            JoinFailure::WrongSeal,
            "unusable seal configuration",
        ));
    }
    let mut recovery = None;
    if let Some(seal) = &seals.current {
        let wrapped = BASE64
            .decode(text_field(&reply, "wrapped_key"))
            .unwrap_or_default();
        let key = seal.open(&wrapped).await;
        let key = key.map_err(|error| (JoinFailure::WrongSeal, error.to_string()))?;
        let key = UnsealKey::from_slice(&key)
            .ok()
            .filter(|key| is_answerable(key, &sealed));
        let key = key.ok_or_else(|| failed(JoinFailure::Protocol, "invalid challenge"))?;
        recovery = Some(RecoveryKey { wrapped, key });
    }
    Ok(Challenge {
        recovery,
        from: target,
        sealed,
        seal_config,
    })
}
