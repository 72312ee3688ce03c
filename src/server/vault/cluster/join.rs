//! A joiner's side of the join protocol.
//!
//! 1. Every target is asked for a challenge at once; the first good one is
//!    held. It brings the leader's seal configuration, so that this node asks
//!    for the right number of shares.
//! 2. Unseal shares gather. At the threshold they decrypt the challenge.
//! 3. The answer admits this node and brings peers and the peer keyring; raft
//!    starts, storage arrives, and it opens with the key already at hand.
//!
//! With an auto seal the key service decrypts the challenge, and step 2 is skipped.
//!
//! The challenge is only asked for again when its answer was refused (the
//! leader changed): never while shares are missing.
//!
//! A member that was removed joins again in the same way, if it is told to.
//! Its data is set aside when the shares are there, not before: only who has
//! them can make a node begin anew.

pub(in crate::vault) mod rediscovery;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use crate::barrier::{BarrierError, KEYRING_PATH, STORED_ROOT_KEY_PATH, UnsealKey, random_bytes};
use crate::discovery::AskedBy;
use crate::logical::bad;
use crate::membership::challenge::{ANSWER_BYTES, Answer, Claim};
use crate::membership::{MemberKey, PeerKeys};
use crate::physical::{JoinGrant, PeerInfo, RaftRole};
use crate::types::LogIndex;
use crate::vault::auto_seal::RECOVERY_KEY;
use crate::vault::cluster::join_leader;
use crate::vault::cluster::join_search::{Challenge, told};
use crate::vault::cluster::join_status::{JoinFailure, shown};
use crate::vault::lifecycle::active::SERVING_WITHIN;
use crate::vault::lifecycle::seal_state::SealConfig;
use crate::vault::storage::PEER_KEYRING;
use crate::vault::{
    AutoJoinTarget, JoinBody, JoinTarget, PemFiles, Vault, VaultError, lock, text_field,
};

/// Path of the first phase, after `/v1/`.
pub(in crate::vault) const CHALLENGE_PATH: &str = "sys/storage/raft/bootstrap/challenge";
/// Path of the second phase, after `/v1/`.
pub(in crate::vault) const ANSWER_PATH: &str = "sys/storage/raft/bootstrap/answer";

const NO_ANSWER: &str = "failed to send answer to raft leader node";

const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
pub(in crate::vault) const STORAGE_POLL: Duration = Duration::from_millis(50);
/// Storage that the shares do not open is given so long to be replaced by newer
/// storage while there is no leader.
const LEADERLESS_MAX: Duration = Duration::from_secs(15);
/// Without `retry`, an answer refused this often is given up.
const ANSWERS_MAX: usize = 4;
/// Requests to join that may search at once: anybody may send them.
pub(in crate::vault) const JOINS_MAX: usize = 8;
/// The longest address, name or discovery text of a request, in bytes.
const TEXT_BYTES_MAX: usize = 2 << 10;
/// The longest certificate or key of a request, in bytes.
const PEM_BYTES_MAX: usize = 64 << 10;

/// A challenge waiting for shares.
#[derive(Clone)]
pub(in crate::vault) struct HeldJoin {
    pub(in crate::vault) seal_config: SealConfig,
    targets: Arc<[JoinTarget]>,
    from: JoinTarget,
    challenge: Vec<u8>,
    /// Under an auto seal, the recovery key as the leader stores it.
    wrapped_key: Option<Vec<u8>>,
    /// No operator supplies shares.
    is_automatic: bool,
    pub(in crate::vault) non_voter: bool,
    retry: bool,
    /// Tells this one from those held before and after.
    identity: Arc<()>,
}

impl Vault {
    /// `POST sys/storage/raft/join`. Whether the first phase is done: the node
    /// is a member when its shares have been given too. With `retry` it goes
    /// on in the background and the answer is `false`.
    ///
    /// # Errors
    /// `BadRequest` for a field over its limit, and when the challenge of
    /// another leader is held; `Internal` with every target's reason.
    pub async fn join(self: &Arc<Self>, body: JoinBody) -> Result<bool, VaultError> {
        let role = self.backend.raft_role();
        match role {
            RaftRole::Storage => {}
            RaftRole::Election => self.check_join_by_storage(&body)?,
            RaftRole::None => {
                return Err(VaultError::Internal("raft backend not in use".to_owned()));
            }
        }
        let target = match body.target() {
            Ok(target) => target,
            Err(reason) => return bad(reason),
        };
        if body.leader_client_cert.is_empty() != body.leader_client_key.is_empty() {
            return bad("invalid certificate parameters");
        }
        if self.has_joined() {
            return Ok(true);
        }
        let targets = vec![target];
        if body.retry {
            let task = self.spawn_retry_join(targets, body.non_voter, true);
            // Anybody may ask: one such task at a time, the newest.
            let earlier = lock(&self.join_trace).requested.replace(task);
            if let Some(earlier) = earlier {
                earlier.abort();
            }
            return Ok(false);
        }
        let Ok(_permit) = self.joins.try_acquire() else {
            return Err(VaultError::TooMany("too many concurrent join requests"));
        };
        lock(&self.join_trace).non_voter = body.non_voter;
        if role == RaftRole::Election {
            self.join_by_storage(&targets, body.non_voter).await?;
        } else {
            self.hold_challenge(targets.into(), body.non_voter, false)
                .await?;
        }
        Ok(true)
    }

    /// Joins by any of `targets`, however long it takes, in the background. A
    /// removed member does not come back by itself. `init` founds no cluster
    /// beside theirs.
    pub async fn start_retry_join(self: &Arc<Self>, targets: Vec<JoinTarget>, non_voter: bool) {
        if !targets.is_empty() {
            lock(&self.join_stanzas).clone_from(&targets);
            tokio::spawn(rediscovery::watch(Arc::downgrade(self)));
            self.spawn_retry_join(targets, non_voter, false);
        }
    }

    /// Whose challenge is held, by a node that is in no cluster.
    pub(in crate::vault) fn awaited_leader(&self) -> Option<String> {
        let state = lock(&self.seal_state);
        let held = state.join.as_ref().filter(|_| !self.has_joined())?;
        Some(shown(&held.from.leader_api_addr))
    }

    /// Whether there is nothing left to join.
    pub(in crate::vault) fn has_joined(&self) -> bool {
        self.backend.is_member() && !self.is_removed()
    }

    fn spawn_retry_join(
        self: &Arc<Self>,
        targets: Vec<JoinTarget>,
        non_voter: bool,
        again: bool,
    ) -> tokio::task::AbortHandle {
        {
            let mut trace = lock(&self.join_trace);
            (trace.retrying, trace.non_voter) = (true, non_voter);
        }
        let this = Arc::downgrade(self);
        tokio::spawn(retry_join(this, targets.into(), non_voter, again)).abort_handle()
    }

    /// One round of a join that goes on; whether the pauses begin anew after it.
    async fn try_to_join(&self, targets: &Arc<[JoinTarget]>, non_voter: bool) -> bool {
        if self.backend.raft_role() == RaftRole::Election {
            // Sealed, it cannot read who leads.
            if self.unsealed.load().is_none() {
                return true;
            }
            let joined = self.join_by_storage(targets, non_voter).await;
            if let Err(error) = &joined {
                tracing::warn!(%error, "failed to join the raft cluster of this storage");
            }
            return joined.is_ok();
        }
        let is_held = {
            let state = lock(&self.seal_state);
            state.joining || state.join.is_some()
        };
        let targets = Arc::clone(targets);
        // Reasons are in the log already.
        is_held || self.hold_challenge(targets, non_voter, true).await.is_ok()
    }

    pub(in crate::vault) async fn hold_challenge(
        &self,
        targets: Arc<[JoinTarget]>,
        non_voter: bool,
        retry: bool,
    ) -> Result<(), VaultError> {
        let challenge = self.first_challenge(&targets).await?;
        match self
            .keep_challenge(challenge, targets, non_voter, retry)
            .await?
        {
            Some(key) => self.finish_join(key).await,
            None => Ok(()),
        }
    }

    /// Returns the key if the caller must finish the join without an operator.
    async fn keep_challenge(
        &self,
        challenge: Challenge,
        targets: Arc<[JoinTarget]>,
        non_voter: bool,
        retry: bool,
    ) -> Result<Option<UnsealKey>, VaultError> {
        let _guard = self.lifecycle.lock().await;
        if self.has_joined() {
            return Ok(None);
        }
        lock(&self.restore_trace).refuse_if_under_way()?;
        // Requests to join are unauthenticated: a node that holds data, such as a removed
        // member, still needs key shares.
        let is_empty = self.backend.local().value(KEYRING_PATH).await?.is_none();
        let (wrapped_key, key) = challenge.recovery.map(|it| (it.wrapped, it.key)).unzip();
        let key = key.filter(|_| is_empty && !self.is_removed());
        let mut state = lock(&self.seal_state);
        if state.joining {
            return Ok(None);
        }
        if let Some(held) = &state.join
            && held.from != challenge.from
            && held.targets != targets
        {
            // Anybody may ask this node to join: whoever did first is not
            // pushed aside by somebody else.
            let leader = shown(&held.from.leader_api_addr);
            return bad(format!(
                "failed to join raft cluster: this node already holds a challenge from {leader}: \
                 provide the unseal keys, or restart it to join another cluster"
            ));
        }
        tracing::info!(
            leader = shown(&challenge.from.leader_api_addr),
            "received a join challenge"
        );
        state.join = Some(HeldJoin {
            seal_config: challenge.seal_config,
            targets,
            from: challenge.from,
            challenge: challenge.sealed,
            wrapped_key,
            is_automatic: key.is_some(),
            non_voter,
            retry,
            identity: Arc::default(),
        });
        state.joining = key.is_some();
        Ok(key)
    }

    /// The shares are complete: from here on joining needs nobody. Waits for
    /// it, but not forever.
    pub(in crate::vault) async fn finish_join(
        &self,
        unseal_key: UnsealKey,
    ) -> Result<(), VaultError> {
        let held = lock(&self.seal_state).join.clone();
        let Some(held) = held else { return Ok(()) };
        match open_challenge(&unseal_key, &held.challenge) {
            Ok(_) => {}
            Err(Unanswered::Unreadable(error)) => {
                return bad(format!("{NO_ANSWER}: error decrypting challenge: {error}"));
            }
            Err(Unanswered::Impostor) => {
                let mut state = lock(&self.seal_state);
                if state.join.as_ref().is_some_and(|join| join.is(&held)) {
                    state.join = None;
                }
                let leader = shown(&held.from.leader_api_addr);
                return bad(format!("{NO_ANSWER}: {leader}: {NO_CHALLENGE_THIS}"));
            }
        }
        {
            let mut state = lock(&self.seal_state);
            (state.joining, state.join) = (true, Some(held.clone()));
        }
        let this = self.this.clone();
        let joining = tokio::spawn(async move {
            let Some(vault) = this.upgrade() else {
                return Ok(());
            };
            let joined = vault.complete_join(&unseal_key, held.clone()).await;
            vault.end_join(&held);
            if let Err(error) = &joined {
                tracing::warn!(%error, "failed to join raft cluster");
            }
            joined
        });
        match tokio::time::timeout(SERVING_WITHIN, joining).await {
            Ok(Ok(joined)) => joined,
            Ok(Err(error)) => Err(VaultError::Internal(error.to_string())),
            // It goes on; the status tells.
            Err(_) => Ok(()),
        }
    }

    async fn complete_join(
        &self,
        unseal_key: &UnsealKey,
        held: HeldJoin,
    ) -> Result<(), VaultError> {
        if self.is_removed() {
            let _guard = self.lifecycle.lock().await;
            if !self.is_joining(&held) {
                return given_up();
            }
            self.check_own_shares(unseal_key).await?;
            self.backend.begin_anew().await?;
        }
        let grant = self.obtain_grant(unseal_key, held.clone()).await?;
        {
            let _guard = self.lifecycle.lock().await;
            if !self.is_joining(&held) {
                return given_up();
            }
            self.backend.start_joined(grant).await?;
        }
        if !self.storage_arrives(&held, unseal_key).await {
            return Ok(());
        }
        let _guard = self.lifecycle.lock().await;
        let opened = self.open_joined(unseal_key.clone()).await;
        if opened.is_err() && held.is_automatic {
            // Auto-unseal starts Raft again when the key service is back.
            self.backend.stop().await;
        }
        opened?;
        lock(&self.seal_state).join = None;
        tracing::info!("joined the raft cluster");
        Ok(())
    }

    // Anybody can make up a leader and its shares: what this node holds is set
    // aside only for who could read it.
    async fn check_own_shares(&self, unseal_key: &UnsealKey) -> Result<(), VaultError> {
        let local = self.backend.local();
        let stored = local.value(STORED_ROOT_KEY_PATH).await?;
        let opens = match self.seals().unwrap_recovery_key(local.as_ref()).await? {
            Some(key) => key.matches(unseal_key.as_bytes()),
            None => stored.is_none_or(|stored| unseal_key.open_root_key(&stored).is_ok()),
        };
        if opens {
            return Ok(());
        }
        bad(
            "this node was removed from a cluster that had different unseal keys at the time: to \
             join with these keys, start it with an empty data directory",
        )
    }

    async fn obtain_grant(
        &self,
        unseal_key: &UnsealKey,
        mut held: HeldJoin,
    ) -> Result<JoinGrant, VaultError> {
        let mut backoff = Backoff::default();
        let mut refused = 0;
        loop {
            if !self.is_joining(&held) {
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
            // Another leader has another challenge.
            if let Ok(newer) = self.first_challenge(&held.targets).await {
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
            incarnation: self.backend.incarnation(),
            non_voter: held.non_voter,
        };
        // Not the answer itself: whoever asked could join with it (D-020).
        let body = json!({
            "proof": BASE64.encode(claim.proof(&answer)),
            "cluster_addr": claim.cluster_address,
            "incarnation": claim.incarnation,
            "non_voter": claim.non_voter,
            "server_id": claim.server_id,
        });
        let reply = self.parts.leader_api.put(&held.from, ANSWER_PATH, body);
        let granted = match reply.await {
            Ok(reply) => grant(unseal_key, &reply, claim.incarnation).ok_or_else(|| {
                let text = "unexpected response to the challenge answer".to_owned();
                (JoinFailure::Protocol, text)
            }),
            Err(error) => Err(told((JoinFailure::of(&error), error.to_string()))),
        };
        let failure = granted.as_ref().err().cloned();
        lock(&self.join_trace).note(&shown(&held.from.leader_api_addr), failure);
        granted.map_err(|(_, reason)| reason)
    }

    // Not sealed or shut down meanwhile. Shared storage is there at once: then it
    // is raft's log that has to arrive. That may begin with storage of other shares:
    // from before they were replaced, or another cluster's was restored. If nobody
    // sends more, those who brought the shares are told.
    async fn storage_arrives(&self, held: &HeldJoin, unseal_key: &UnsealKey) -> bool {
        let mut led = Instant::now();
        while self.is_joining(held) {
            // Asked before the picture is taken, which is then as new.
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
}

impl Vault {
    // Not sealed, shut down, or begun anew.
    fn is_joining(&self, held: &HeldJoin) -> bool {
        let state = lock(&self.seal_state);
        state.joining && state.join.as_ref().is_some_and(|join| join.is(held))
    }

    // A join begun since goes on.
    fn end_join(&self, held: &HeldJoin) {
        let mut state = lock(&self.seal_state);
        if state.join.as_ref().is_none_or(|join| join.is(held)) {
            state.joining = false;
            // Nobody brings shares for it: the next try asks whoever leads then.
            if self.backend.raft_role() == RaftRole::Election || held.is_automatic {
                state.join = None;
            }
        }
    }

    /// Stops answering a leader that gives nothing. The challenge stays held,
    /// the unseal key is forgotten. A node that takes part by now goes on.
    pub(in crate::vault) async fn give_up_answering(&self) {
        let _guard = self.lifecycle.lock().await;
        if self.forget_successor().await {
            return;
        }
        let mut state = lock(&self.seal_state);
        if state.joining && self.backend.cluster_id().is_none() {
            (state.joining, state.progress) = (false, None);
            state.join.take_if(|join| join.is_automatic);
            // What is under way must not take a later join for its own.
            if let Some(join) = &mut state.join {
                join.identity = Arc::default();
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

/// Why a challenge is not answered.
enum Unanswered {
    /// Other shares than the leader's, or damaged.
    Unreadable(BarrierError),
    /// Something else that the unseal key protects.
    Impostor,
}

/// What answers a challenge. Stored root keys, key rings and checksums are
/// sealed with the same key: only what has an answer's length goes out (D-020).
fn open_challenge(unseal_key: &UnsealKey, sealed: &[u8]) -> Result<Answer, Unanswered> {
    let opened = unseal_key.open(sealed).map_err(Unanswered::Unreadable)?;
    let answer = <[u8; ANSWER_BYTES]>::try_from(opened.as_slice());
    answer.map(Answer::from).map_err(|_| Unanswered::Impostor)
}

pub(super) fn is_answerable(key: &UnsealKey, challenge: &[u8]) -> bool {
    open_challenge(key, challenge).is_ok()
}

fn given_up<T>() -> Result<T, VaultError> {
    Err(VaultError::Internal(format!("{NO_ANSWER}: join canceled")))
}

impl JoinBody {
    fn check_lengths(&self) -> Result<(), String> {
        for (field, text, max) in [
            ("leader_api_addr", &self.leader_api_addr, TEXT_BYTES_MAX),
            (
                "leader_tls_servername",
                &self.leader_tls_servername,
                TEXT_BYTES_MAX,
            ),
            ("auto_join", &self.auto_join, TEXT_BYTES_MAX),
            ("auto_join_scheme", &self.auto_join_scheme, TEXT_BYTES_MAX),
            ("leader_ca_cert", &self.leader_ca_cert, PEM_BYTES_MAX),
            (
                "leader_client_cert",
                &self.leader_client_cert,
                PEM_BYTES_MAX,
            ),
            ("leader_client_key", &*self.leader_client_key, PEM_BYTES_MAX),
        ] {
            if max < text.len() {
                return Err(format!("{field} exceeds {max} bytes"));
            }
        }
        Ok(())
    }

    pub(in crate::vault) fn target(&self) -> Result<JoinTarget, String> {
        self.check_lengths()?;
        let (scheme, port) = (self.auto_join_scheme.as_str(), self.auto_join_port);
        let auto_join =
            AutoJoinTarget::new(self.auto_join.clone(), AskedBy::Anybody, scheme, port)?;
        Ok(JoinTarget {
            auto_join: Some(auto_join).filter(|auto_join| !auto_join.text.is_empty()),
            leader_api_addr: self.leader_api_addr.clone(),
            leader_ca_cert: self.leader_ca_cert.clone(),
            leader_client_cert: self.leader_client_cert.clone(),
            leader_client_key: self.leader_client_key.clone(),
            leader_tls_servername: self.leader_tls_servername.clone(),
            // A stranger names no file of this machine.
            files: PemFiles::default(),
        })
    }
}

/// `again`: also after this node was removed.
async fn retry_join(vault: Weak<Vault>, targets: Arc<[JoinTarget]>, non_voter: bool, again: bool) {
    let mut backoff = Backoff::default();
    loop {
        {
            let Some(vault) = vault.upgrade() else { return };
            if vault.has_joined() || (vault.is_removed() && !again) {
                lock(&vault.join_trace).retrying = false;
                return;
            }
            if vault.try_to_join(&targets, non_voter).await {
                backoff = Backoff::default();
            }
        }
        tokio::time::sleep(backoff.next()).await;
    }
}

// The keyring comes sealed: whoever listens to the API learns nothing (D-010).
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
    (told[..] == join_leader::member_since(index, incarnation)).then_some(index)
}

/// Waits that double, each off by up to a quarter so that nodes started
/// together do not ask together.
pub(in crate::vault) struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(BACKOFF_MIN)
    }
}

impl Backoff {
    pub(in crate::vault) fn next(&mut self) -> Duration {
        let wait = self.0;
        self.0 = BACKOFF_MAX.min(wait * 2);
        let random: Zeroizing<[u8; 1]> = random_bytes();
        // 768..=1278 thousand-and-twenty-fourths.
        wait * (768 + u32::from(random[0]) * 2) / 1024
    }
}
