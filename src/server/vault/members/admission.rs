//! The active node's side of the join protocol: two unauthenticated routes. A joiner that can
//! decrypt the challenge holds the unseal key, and is admitted.

use std::collections::HashMap;
use std::time::Instant;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value, json};

use super::{Members, Route, drill, lineage};
use crate::logical::fairness::Source;
use crate::logical::{Access, Body, Schema, Secondary, bad, data};
use crate::membership::challenge::{Claim, SERVER_ID_BYTES_MAX};
use crate::membership::{ChallengeKey, Keyring};
use crate::physical::{JoinRequest, ServerInfo};
use crate::vault::auto_seal::RECOVERY_KEY;
use crate::vault::storage::seal_config::{SealConfig, read_seal_config};
use crate::vault::storage::{PEER_KEYRING, Unsealed};
use crate::vault::{Request, Response, Result, VaultError, lock, object, text_field};

/// Longer than any answer in base64.
const ANSWER_TEXT_MAX: usize = 1024;
const ADDRESS_BYTES_MAX: usize = 512;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/bootstrap/challenge")
            .on_secondary(Secondary::Served)
            .access(Access::Unauthenticated)
            .write(
                "raft-create-challenge",
                "Issue a challenge to a joining node.",
            )
            .takes(CHALLENGE_REQUEST)
            .returns(CHALLENGE)
            .responds(429, Body::ERRORS)
            .run(async |call| {
                call.owner
                    .raft_challenge(&call.request, call.session.client.address.into())
                    .await
            }),
        Route::new("storage/raft/bootstrap/answer")
            .on_secondary(Secondary::Served)
            .access(Access::Unauthenticated)
            .write(
                "raft-answer-challenge",
                "Admit a node that answers its challenge.",
            )
            .takes(ANSWER_REQUEST)
            .returns(ADMISSION)
            .run(async |call| call.owner.raft_answer(&call.request).await),
    ]
}

impl Members {
    /// It depends on the unseal key, so a rekey or another cluster's restore voids earlier answers.
    fn challenge_key(&self, keys: &Unsealed) -> ChallengeKey {
        let seed = hmac::Key::new(hmac::HMAC_SHA256, &*self.challenge_seed);
        let tag = hmac::sign(&seed, keys.unseal_key.as_bytes());
        ChallengeKey::new(tag.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    // Stateless: the leader derives the answer again when the joiner returns it.
    async fn raft_challenge(&self, request: &Request, source: Source) -> Result<Response> {
        let nothing = Map::new();
        let body = request.body.as_ref().unwrap_or(&nothing);
        let server_id = text_field(body, "server_id");
        if server_id.is_empty() {
            return bad("no server id provided");
        }
        if SERVER_ID_BYTES_MAX < server_id.len() {
            return bad("server id exceeds max length");
        }
        if !lock(&self.challenge_rates).allows(source, Instant::now()) {
            return Err(VaultError::TooMany("too many raft challenges in flight"));
        }
        let session = self.storage.session().await?;
        let answer = self.challenge_key(&session.unsealed).answer(server_id);
        let challenge = session.unsealed.unseal_key.seal(answer.as_slice());
        let config = read_seal_config(&session).await?;
        let mut response = object(json!({
            "challenge": BASE64.encode(challenge),
            "seal_config": config_json(&config),
        }));
        if drill::is_drill(&self.storage) {
            response.insert("drill".to_owned(), true.into());
        }
        // The joiner calls the key service, so no unauthenticated request makes this node call it.
        if config.is_auto()
            && let Some(blob) = session.stored(RECOVERY_KEY).await?
        {
            response.insert("wrapped_key".to_owned(), BASE64.encode(&*blob).into());
        }
        Ok(data(response))
    }

    async fn raft_answer(&self, request: &Request) -> Result<Response> {
        let nothing = Map::new();
        let body = request.body.as_ref().unwrap_or(&nothing);
        let may_be_plain = request.is_private || self.options.plain_keyring_over_http;
        let keys = self.storage.keys().ok_or(VaultError::Sealed)?;
        let joiner = proven(body, &self.challenge_key(&keys))?;
        drop(keys);
        if body.get("wants_stamp") == Some(&Value::Bool(true))
            && let Some(history) = self.backend.history()
        {
            return Ok(data(object(json!({"stamp": history.write_stamp().await?}))));
        }
        let (name, incarnation) = (joiner.node_id.clone(), joiner.incarnation);
        // Before the admission, so that every member has an anchor on its disk.
        if let Err(error) = lineage::maintain(&self.storage, &self.storage.session().await?).await {
            tracing::debug!(%error, "failed to store the lineage; will retry");
        }
        drill::store_mode(&self.storage).await?;
        tracing::info!(
            node_id = joiner.node_id,
            address = joiner.cluster_address,
            "peer is joining"
        );
        self.storage.membership()?.admit(joiner).await?;
        let cluster_id = self.backend.cluster_id().ok_or_else(|| {
            VaultError::Internal("could not find the raft cluster's id".to_owned())
        })?;
        let (membership_index, servers) = self.storage.membership()?.committed_servers().await?;
        if !servers.iter().any(|server| server.node_id == name) {
            let text = format!("{name:?} was removed while joining: retry the join");
            return Err(VaultError::Internal(text));
        }
        // Read after the admission, from which point a rotation waits for the joiner.
        let session = self.storage.session().await?;
        let keyring = session.value(PEER_KEYRING).await?.unwrap_or_default();
        let unseal_key = &session.unsealed.unseal_key;
        let sealed = unseal_key.seal(&keyring);
        let since = unseal_key.seal(&member_since(membership_index, incarnation));
        let mut answer = object(json!({
            "cluster_id": hex::encode(cluster_id),
        "fork": self.storage.fork(),
            "member_since_sealed": BASE64.encode(since),
            // The joiner learns the members' feature levels only after its first snapshot.
            "tables": self.backend.log().is_some_and(|it| it.has_enabled_tables()),
            "peers": servers.iter().map(peer_json).collect::<Vec<_>>(),
            "tls_keyring_sealed": BASE64.encode(sealed),
        }));
        // Vault and OpenBao send the keyring in plaintext. Do so only on a private connection, and
        // only for the answer itself (D-020): a relay could add an `answer` field to a proof.
        if may_be_plain
            && !body.contains_key("proof")
            && let Ok(keyring) = Keyring::parse(&keyring)
        {
            answer.insert("tls_keyring".to_owned(), keyring.to_value());
        }
        Ok(data(answer))
    }
}

fn proven(body: &Map<String, Value>, key: &ChallengeKey) -> Result<JoinRequest> {
    let server_id = text_field(body, "server_id");
    if server_id.is_empty() {
        return bad("no server_id provided");
    }
    let has_proof = body.contains_key("proof");
    let answer = text_field(body, if has_proof { "proof" } else { "answer" });
    if answer.is_empty() {
        return bad("no answer provided");
    }
    let cluster_addr = text_field(body, "cluster_addr");
    if cluster_addr.is_empty() {
        return bad("no cluster_addr provided");
    }
    if ANSWER_TEXT_MAX < answer.len() {
        return bad("answer is too long");
    }
    if ADDRESS_BYTES_MAX < cluster_addr.len() || SERVER_ID_BYTES_MAX < server_id.len() {
        return bad("server_id or cluster_addr exceeds max length");
    }
    let Ok(answer) = BASE64.decode(answer) else {
        return bad("could not base64 decode answer");
    };
    let incarnation = body.get("incarnation").and_then(Value::as_u64);
    let claim = Claim {
        server_id,
        cluster_address: cluster_addr,
        incarnation: incarnation.unwrap_or_default(),
        non_voter: body.get("non_voter") == Some(&Value::Bool(true)),
    };
    let is_accepted = match has_proof {
        true => key.accepts_proof(&claim, &answer),
        false => key.accepts(server_id, &answer),
    };
    if !is_accepted {
        return bad("invalid answer given");
    }
    let Some(incarnation) = incarnation else {
        return bad("no incarnation provided: the joining node is not a Holdfast server");
    };
    Ok(JoinRequest {
        node_id: server_id.to_owned(),
        cluster_address: cluster_addr.to_owned(),
        incarnation,
        non_voter: claim.non_voter,
    })
}

/// Limits challenges, which are unauthenticated and cost a linearizable read each.
#[derive(Default)]
pub(crate) struct Rates {
    by_source: HashMap<Source, Rate>,
    total: Rate,
}

impl Rates {
    fn allows(&mut self, source: Source, now: Instant) -> bool {
        /// This many addresses together can use up the total.
        const SHARES: f64 = 8.0;
        const SOURCES_MAX: usize = 1024;
        if SOURCES_MAX <= self.by_source.len() {
            self.by_source.clear();
        }
        self.by_source.entry(source).or_default().take(1.0, now)
            && self.total.take(1.0 / SHARES, now)
    }
}

/// A token bucket.
struct Rate {
    left: f64,
    at: Option<Instant>,
}

const BURST: f64 = 100.0;
const PER_SECOND: f64 = 25.0;

impl Default for Rate {
    fn default() -> Self {
        Self {
            left: BURST,
            at: None,
        }
    }
}

impl Rate {
    fn take(&mut self, tokens: f64, now: Instant) -> bool {
        let since = self.at.replace(now);
        let since = since.map_or(0.0, |at| now.saturating_duration_since(at).as_secs_f64());
        self.left = BURST.min(self.left + since * PER_SECOND);
        let allows = tokens <= self.left;
        if allows {
            self.left -= tokens;
        }
        allows
    }
}

/// The index of a membership that includes this incarnation of a joiner. It is sent encrypted,
/// because a relay that changed it could keep the joiner from learning of its removal.
pub(crate) fn member_since(index: u64, incarnation: u64) -> [u8; 16] {
    (u128::from(index) << 64 | u128::from(incarnation)).to_be_bytes()
}

fn config_json(config: &SealConfig) -> Value {
    serde_json::to_value(config).expect("plain fields always encode")
}

fn peer_json(server: &ServerInfo) -> Value {
    const VOTER: u8 = 0;
    const NON_VOTER: u8 = 1;
    json!({
        "id": server.node_id,
        "address": server.address,
        "suffrage": if server.voter { VOTER } else { NON_VOTER },
    })
}

const CHALLENGE_REQUEST: Schema = Schema::new(
    "ChallengeRequest",
    "server_id  string!  The joiner's node id.",
);
const ANSWER_REQUEST: Schema = Schema::new(
    "AnswerRequest",
    "server_id     string!   The joiner's node id.
     answer        string    The decrypted challenge, in base64.
     proof         string    Replaces answer: an HMAC of these fields keyed by it, in base64.
     cluster_addr  string!   The joiner's cluster address, as host:port.
     incarnation   integer!  Identifies the joiner's data directory.
     non_voter     boolean   Join as a permanent non-voter.
     wants_stamp   boolean   In HA-only mode, write to the database instead of admitting the node.",
);
const CHALLENGE: Schema = Schema::new(
    "Challenge",
    "challenge    string!  A secret encrypted with the unseal key, in base64.
     seal_config  object!  The seal's type, shares and threshold.
     drill        boolean  The cluster is in drill mode, so a node with drill = true may join it.
     wrapped_key  string   With an auto seal: the unseal key, encrypted by the seal, in base64.",
);
const ADMISSION: Schema = Schema::new(
    "Admission",
    "cluster_id          string   The Raft cluster's id.
     fork                integer  Tells a copy for a drill from its original, which has the same id.
     peers               [Peer]   The members.
     tables              boolean  Whether the cluster keeps a large state in tables.
     tls_keyring_sealed  string   The cluster port's keys, encrypted with the unseal key, in base64.
     stamp               string   Instead of those, names the write that wants_stamp asked for.",
)
.with(&[PEER]);
const PEER: Schema = Schema::new(
    "Peer",
    "id        string!   Its node id.
     address   string!   Its cluster address.
     suffrage  integer!  0 for a voter, 1 for a non-voter.",
);

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use super::*;

    /// How many of 5,000 requests from `addresses` addresses are allowed.
    fn allowed(rates: &mut Rates, addresses: u32, now: Instant) -> usize {
        let source = |number| Some(Ipv4Addr::from_bits(number % addresses).into()).into();
        (0..5000)
            .filter(|number| rates.allows(source(*number), now))
            .count()
    }

    #[test]
    fn challenges_are_limited_for_each_address_and_in_total() {
        let start = Instant::now();
        for (addresses, shares) in [(1, 1), (2, 2), (5000, 8)] {
            let mut rates = Rates::default();
            for (seconds, each) in [(0, 100), (1, 25), (60, 100)] {
                let now = start + Duration::from_secs(seconds);
                assert_eq!(allowed(&mut rates, addresses, now), shares * each);
            }
        }
    }
}
