//! Answers a leader's challenge, and waits for the cluster's storage.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};

use super::search::told;
use super::status::JoinFailure;
use super::{HeldJoin, Joiner};
use crate::barrier::{BarrierError, KEYRING_PATH, STORED_ROOT_KEY_PATH, UnsealKey};
use crate::logical::bad;
use crate::membership::challenge::{ANSWER_BYTES, Answer, Claim};
use crate::membership::{MemberKey, PeerKeys};
use crate::physical::{JoinGrant, PeerInfo};
use crate::types::LogIndex;
use crate::vault::auto_seal::{RECOVERY_KEY, Seals};
use crate::vault::members::admission;
use crate::vault::printable::shown;
use crate::vault::storage::PEER_KEYRING;
use crate::vault::tasks::Backoff;
use crate::vault::{Result, VaultError, lock, text_field};

/// Path of the first phase, after `/v1/`.
pub(crate) const CHALLENGE_PATH: &str = "sys/storage/raft/bootstrap/challenge";
/// Path of the second phase, after `/v1/`.
pub(crate) const ANSWER_PATH: &str = "sys/storage/raft/bootstrap/answer";

/// Bounds how long an unreachable leader delays the first share.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
const NO_ANSWER: &str = "failed to send answer to raft leader node";

const OTHER_DATABASE: &str = "this node's database lacks a write that the leader has just made, so it \
    is a copy or an old primary: correct the storage stanza, or remove retry_join and force a \
    bootstrap to test the copy";

pub(crate) const STORAGE_POLL: Duration = Duration::from_millis(50);
/// How long a leaderless joiner waits for newer storage if its key does not open what it has.
const LEADERLESS_MAX: Duration = Duration::from_secs(15);
/// How many failed answers end a join that is automatic or has no `retry`.
const ANSWERS_MAX: usize = 4;

impl Joiner {
    /// Checks that `unseal_key` decrypts the held challenge, and marks the join as in progress.
    pub(crate) fn begin_answering(&self, unseal_key: &UnsealKey) -> Result<Option<HeldJoin>> {
        let mut state = lock(&self.state);
        let Some(held) = state.join.clone() else {
            return Ok(None);
        };
        match open_challenge(unseal_key, &held.challenge) {
            Ok(_) => state.joining = true,
            Err(Unanswered::Unreadable(error)) => {
                return bad(format!("{NO_ANSWER}: error decrypting challenge: {error}"));
            }
            Err(Unanswered::Impostor) => {
                state.join = None;
                let leader = shown(&held.from.leader_api_addr);
                return bad(format!("{NO_ANSWER}: {leader}: {NO_CHALLENGE_THIS}"));
            }
        }
        Ok(Some(held))
    }

    /// Called before the first share, because the cluster may have been rekeyed meanwhile.
    pub(crate) async fn renew_challenge(&self, seals: &Seals) {
        let held = lock(&self.state).join.clone();
        let Some(held) = held.filter(|_| !self.is_joining() && !self.storage.has_joined()) else {
            return;
        };
        let request = self.first_challenge(&held.targets, seals);
        let Ok(Ok(new)) = tokio::time::timeout(RENEWAL_TIMEOUT, request).await else {
            return;
        };
        let mut state = lock(&self.state);
        if !state.joining
            && let Some(join) = state.join.as_mut().filter(|join| join.is(&held))
        {
            (join.from, join.challenge, join.seal_config) = (new.from, new.sealed, new.seal_config);
            join.wrapped_key = new.recovery.map(|it| it.wrapped);
        }
    }

    /// The node has joined and is unsealed.
    pub(crate) fn complete(&self) {
        lock(&self.state).join = None;
    }

    pub(crate) async fn obtain_grant(
        &self,
        seals: &Seals,
        unseal_key: &UnsealKey,
        mut held: HeldJoin,
    ) -> Result<JoinGrant> {
        let mut backoff = Backoff::default();
        let mut refused = 0;
        loop {
            if !self.is_answering(&held) {
                return given_up();
            }
            let reason = match self.answer(unseal_key, &held).await {
                Ok(grant) => return Ok(grant),
                Err(reason) => reason,
            };
            refused += 1;
            // An automatic join starts over, in case the recovery key has changed.
            if (!held.retry || held.is_automatic) && ANSWERS_MAX <= refused {
                return Err(VaultError::Internal(format!("{NO_ANSWER}: {reason}")));
            }
            tracing::warn!(leader = shown(&held.from.leader_api_addr), %reason, "{NO_ANSWER}");
            tokio::time::sleep(backoff.next()).await;
            // A new leader issues a different challenge.
            if let Ok(newer) = self.first_challenge(&held.targets, seals).await {
                held.from = newer.from;
                held.challenge = newer.sealed;
            }
        }
    }

    async fn answer(&self, unseal_key: &UnsealKey, held: &HeldJoin) -> Result<JoinGrant, String> {
        let answer = match open_challenge(unseal_key, &held.challenge) {
            Ok(answer) => answer,
            Err(Unanswered::Unreadable(error)) => {
                return Err(format!("error decrypting challenge: {error}"));
            }
            Err(Unanswered::Impostor) => return Err(NO_CHALLENGE_THIS.to_owned()),
        };
        let claim = Claim {
            server_id: &self.backend.node_id(),
            cluster_address: &self.options.cluster_address,
            incarnation: self.backend.membership().map_or(0, |it| it.incarnation()),
            non_voter: held.non_voter,
        };
        // Send a proof, because the recipient could use the answer itself to join (D-020).
        let body = json!({
            "proof": BASE64.encode(claim.proof(&answer)),
            "cluster_addr": claim.cluster_address,
            "incarnation": claim.incarnation,
            "non_voter": claim.non_voter,
            "server_id": claim.server_id,
        });
        let granted = match self.send_answer(held, body).await {
            Ok(reply) => self.accept(unseal_key, &reply, claim.incarnation).await,
            Err(failure) => Err(failure),
        };
        let failure = granted.as_ref().err().cloned();
        lock(&self.trace).note(&shown(&held.from.leader_api_addr), failure);
        granted.map_err(|(_, reason)| reason)
    }

    /// In HA-only mode the node first checks that it sees a write that the leader makes now. An
    /// older leader ignores that request, and admits the node at once.
    async fn send_answer(
        &self,
        held: &HeldJoin,
        body: Value,
    ) -> Result<Map<String, Value>, (JoinFailure, String)> {
        let send = async |body| {
            let reply = self.leader_api.put(&held.from, ANSWER_PATH, body).await;
            reply.map_err(|error| told((JoinFailure::of(&error), error.to_string())))
        };
        if let Some(history) = self.backend.history() {
            let mut first = body.clone();
            first["wants_stamp"] = true.into();
            let reply = send(first).await?;
            let Some(stamp) = reply.get("stamp").and_then(Value::as_str) else {
                return Ok(reply);
            };
            let failed = |text: String| (JoinFailure::Protocol, text);
            if !(history.has_stamp(stamp).await).map_err(|it| failed(it.to_string()))? {
                return Err(failed(OTHER_DATABASE.to_owned()));
            }
        }
        send(body).await
    }

    /// Opens the leader's reply, and adopts its cluster's tables and fork.
    async fn accept(
        &self,
        unseal_key: &UnsealKey,
        reply: &Map<String, Value>,
        incarnation: u64,
    ) -> Result<JoinGrant, (JoinFailure, String)> {
        let failed = |text: String| (JoinFailure::Protocol, text);
        let unexpected = || failed("unexpected response to the challenge answer".to_owned());
        let grant = grant(unseal_key, reply, incarnation).ok_or_else(unexpected)?;
        if reply.get("tables") == Some(&Value::Bool(true))
            && let Some(log) = self.backend.log()
        {
            let enabled = log.enable_tables().await;
            enabled.map_err(|error| failed(error.to_string()))?;
        }
        if let Some(membership) = self.backend.membership() {
            let fork = reply.get("fork").and_then(Value::as_u64).unwrap_or(0);
            let kept = membership.keep_fork(u32::try_from(fork).map_err(|_| unexpected())?);
            kept.await.map_err(|error| failed(error.to_string()))?;
        }
        Ok(grant)
    }

    // Waits for storage to arrive; `false` if the join was canceled. With shared storage only the
    // Raft log must arrive. The log may begin with storage under other shares, from before a rekey
    // or a restore. If nothing newer arrives, the unseal reports the wrong key.
    pub(crate) async fn storage_arrives(&self, held: &HeldJoin, unseal_key: &UnsealKey) -> bool {
        let mut led = Instant::now();
        while self.is_answering(held) {
            // Read before the view, so that the view is at least as new.
            let status = self.backend.status();
            let silence = status.leader_silence.map(Duration::from_millis);
            if silence.is_some_and(|silence| silence < LEADERLESS_MAX) {
                led = Instant::now();
            }
            let has_all =
                status.lag.is_some_and(|lag| lag.entries == 0) || LEADERLESS_MAX <= led.elapsed();
            let local = self.backend.local();
            let mut is_there = self.backend.is_member();
            for path in [KEYRING_PATH, PEER_KEYRING] {
                is_there = is_there && local.value(path).await.is_ok_and(|v| v.is_some());
            }
            let root_key = local.value(STORED_ROOT_KEY_PATH).await.ok().flatten();
            let wrapped = local.value(RECOVERY_KEY).await.ok().flatten();
            let is_current = wrapped.is_some() && wrapped.as_deref() == held.wrapped_key.as_deref();
            let opens =
                |stored: &_| has_all || is_current || unseal_key.open_root_key(stored).is_ok();
            if is_there && root_key.as_deref().is_some_and(opens) {
                return true;
            }
            tokio::time::sleep(STORAGE_POLL).await;
        }
        false
    }

    // False after a seal, a shutdown or the start of another join.
    pub(crate) fn is_answering(&self, held: &HeldJoin) -> bool {
        let state = lock(&self.state);
        state.joining && state.join.as_ref().is_some_and(|join| join.is(held))
    }

    // Leaves a newer join untouched.
    pub(crate) fn end_join(&self, held: &HeldJoin) {
        let mut state = lock(&self.state);
        if state.join.as_ref().is_none_or(|join| join.is(held)) {
            state.joining = false;
            // No operator supplies shares, so the next attempt asks the current leader.
            if self.storage.is_ha_only() || held.is_automatic {
                state.join = None;
            }
        }
    }
}

impl HeldJoin {
    fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.identity, &other.identity)
    }
}

const NO_CHALLENGE_THIS: &str =
    "the server sent data that is encrypted with this cluster's key but is not a join challenge";

enum Unanswered {
    /// The key is not the leader's, or the challenge is corrupt.
    Unreadable(BarrierError),
    /// The ciphertext is other data that the unseal key protects.
    Impostor,
}

/// Decrypts a challenge. The same key protects stored root keys, keyrings and checksums, so only a
/// plaintext of an answer's length is accepted (D-020).
fn open_challenge(unseal_key: &UnsealKey, sealed: &[u8]) -> Result<Answer, Unanswered> {
    let opened = unseal_key.open(sealed).map_err(Unanswered::Unreadable)?;
    let answer = <[u8; ANSWER_BYTES]>::try_from(opened.as_slice());
    answer.map(Answer::from).map_err(|_| Unanswered::Impostor)
}

pub(super) fn is_answerable(key: &UnsealKey, challenge: &[u8]) -> bool {
    open_challenge(key, challenge).is_ok()
}

pub(crate) fn given_up<T>() -> Result<T> {
    Err(VaultError::Internal(format!("{NO_ANSWER}: join canceled")))
}

// The keyring is encrypted with the unseal key, so an eavesdropper learns nothing (D-010).
fn grant(
    unseal_key: &UnsealKey,
    reply: &Map<String, Value>,
    incarnation: u64,
) -> Option<JoinGrant> {
    let id = hex::decode(text_field(reply, "cluster_id")).ok()?;
    let sealed = BASE64
        .decode(text_field(reply, "tls_keyring_sealed"))
        .ok()?;
    let tls_keyring = PeerKeys {
        keyring: unseal_key.open(&sealed).ok()?,
        as_of: LogIndex(0),
        member_key: Some(MemberKey::derived_from(unseal_key.as_bytes())),
        succession: Vec::new(),
    };
    let peer = |peer: &Value| {
        let fields = peer.as_object()?;
        Some(PeerInfo {
            node_id: text_field(fields, "id").to_owned(),
            cluster_address: text_field(fields, "address").to_owned(),
            api_address: text_field(fields, "api_address").to_owned(),
        })
    };
    let peers: Option<Vec<PeerInfo>> = reply.get("peers")?.as_array()?.iter().map(peer).collect();
    Some(JoinGrant {
        cluster_id: id.try_into().ok()?,
        peers: peers?,
        tls_keyring,
        member_since: member_since(unseal_key, reply, incarnation).unwrap_or(0),
    })
}

fn member_since(
    unseal_key: &UnsealKey,
    reply: &Map<String, Value>,
    incarnation: u64,
) -> Option<u64> {
    let sealed = BASE64.decode(text_field(reply, "member_since_sealed"));
    let told = unseal_key.open(&sealed.ok()?).ok()?;
    let (index, _) = told.split_first_chunk()?;
    let index = u64::from_be_bytes(*index);
    (told[..] == admission::member_since(index, incarnation)).then_some(index)
}
