//! `sys/generate-root-token/seal/…`: while a cluster has no recovery keys, a client that can
//! decrypt with the auto seal gets a root token.
//!
//! The challenge is a fresh secret that the seal has encrypted, so nothing in storage answers it.
//! The client never sends what it decrypted: a false server could otherwise have it decrypt the
//! stored root key. The token is masked with that secret, so a relay of the answer gains nothing.

use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use serde_json::json;
use zeroize::Zeroizing;

use super::consent::consents_to_begin;
use super::root_key::KEYRING_CHANGED;
use super::{Call, Route};
use crate::barrier::{KEYRING_PATH, random_bytes};
use crate::logical::{Access, Body, Schema, bad, data};
use crate::vault::auto_seal::Wrapper;
use crate::vault::storage::seal_config::{RECOVERY_CONFIG, read_seal_config};
use crate::vault::storage::{Committed, LOCKOUT, Session};
use crate::vault::{Response, Result, VaultError, lock, object, tokens};

/// Begins the plaintext of a challenge, and nothing else that a seal encrypts.
const LABEL: &[u8] = b"holdfast root token challenge\0";
const LIFETIME: Duration = Duration::from_secs(300);
/// Clients without a token make this node call the key service at most this often.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// All clients share one challenge, so none can cancel another's.
pub(crate) struct SealChallenge {
    begun: Instant,
    /// The secret and its ciphertext, once the key service has responded.
    issued: Option<(ChallengeSecret, String)>,
}

/// The plaintext of a challenge.
pub struct ChallengeSecret(Zeroizing<Vec<u8>>);

impl ChallengeSecret {
    /// Decrypts a server's `challenge`.
    pub async fn open(seal: &Wrapper, challenge: &str) -> Result<Self> {
        let secret = (seal.open(&BASE64.decode(challenge).unwrap_or_default())).await?;
        match secret.starts_with(LABEL) {
            true => Ok(Self(secret)),
            false => bad("the server sent data that is not a challenge"),
        }
    }

    /// The proof that the client has decrypted the challenge.
    pub fn answer(&self) -> String {
        BASE64.encode(hmac::sign(&self.key(), b"answer"))
    }

    /// Decodes the `encoded_token` of the response to the answer.
    pub fn token(&self, encoded: &str) -> Option<String> {
        String::from_utf8(self.masked(&BASE64.decode(encoded).ok()?)).ok()
    }

    fn is_answered_by(&self, answer: &str) -> bool {
        hmac::verify(
            &self.key(),
            b"answer",
            &BASE64.decode(answer).unwrap_or_default(),
        )
        .is_ok()
    }

    fn masked(&self, bytes: &[u8]) -> Vec<u8> {
        const { assert!(tokens::ROOT_TOKEN_BYTES <= 32) };
        let pad = hmac::sign(&self.key(), b"token");
        bytes.iter().zip(pad.as_ref()).map(|(a, b)| a ^ b).collect()
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }
}

pub(crate) fn routes() -> Vec<Route> {
    let routes = [
        Route::new("generate-root-token/seal/challenge")
            .write(
                "generate-root-token-create-seal-challenge",
                "Get a challenge that only the auto seal decrypts.",
            )
            .returns(CHALLENGE)
            .responds(429, Body::ERRORS)
            .run(challenge),
        Route::new("generate-root-token/seal/answer")
            .write(
                "generate-root-token-answer-seal-challenge",
                "Get a root token for the answer, while there are no recovery keys.",
            )
            .takes(ANSWER)
            .returns(TOKEN)
            .run(answer),
    ];
    Vec::from(routes.map(|route| route.access(Access::Unauthenticated).on_active()))
}

/// The route's own session may be stale.
async fn session_without_shares(call: &Call) -> Result<Session> {
    let session = call.storage.session().await?;
    match read_seal_config(&session).await?.secret_threshold {
        0 => Ok(session),
        _ => bad(
            "this cluster has unseal or recovery keys, so its seal yields no root token: use them \
             with `holdfast operator generate-root -init`",
        ),
    }
}

async fn challenge(call: Call) -> Result<Response> {
    let (session, begun) = (session_without_shares(&call).await?, Instant::now());
    let response = |challenge: &str| Ok(data(object(json!({"challenge": challenge}))));
    {
        let current = &mut consents_to_begin(&call.owner)?.seal_challenge;
        match current.as_ref().map(|it| (it.begun.elapsed(), &it.issued)) {
            Some((age, Some((_, challenge)))) if age < LIFETIME => return response(challenge),
            Some((age, None)) if age < RETRY_AFTER => {
                let reason = "the last call to the key service is running or has failed: try \
                              again in 5 seconds";
                return Err(VaultError::TooMany(reason));
            }
            _ => {
                *current = Some(SealChallenge {
                    begun,
                    issued: None,
                })
            }
        }
    }
    let Some(seal) = call.owner.seal_in_use(&session).await? else {
        return bad("this cluster has no auto seal");
    };
    let secret = Zeroizing::new([LABEL, &*random_bytes::<32>()].concat());
    let fresh = BASE64.encode(seal.seal(&secret).await?);
    let current = &mut consents_to_begin(&call.owner)?.seal_challenge;
    // Of several slow calls, the first to finish counts.
    let current = current.get_or_insert(SealChallenge {
        begun,
        issued: None,
    });
    response(
        &current
            .issued
            .get_or_insert((ChallengeSecret(secret), fresh))
            .1,
    )
}

async fn answer(call: Call) -> Result<Response> {
    let (session, answer) = (
        session_without_shares(&call).await?,
        call.fields().text("answer")?,
    );
    let is_answered = |it: &mut SealChallenge| {
        it.begun.elapsed() < LIFETIME
            && (it.issued.as_ref()).is_some_and(|(secret, _)| secret.is_answered_by(&answer))
    };
    let answered = lock(&call.owner.consents)
        .seal_challenge
        .take_if(is_answered);
    let Some((secret, _)) = answered.and_then(|it| it.issued) else {
        return bad("the answer is wrong, or its challenge has ended: request another challenge");
    };
    let (salt, mut batch) = (tokens::present_salt(&session).await?, session.batch());
    batch.expect(KEYRING_PATH, Some(&session.unsealed.keyring_stored));
    batch.expect(
        RECOVERY_CONFIG,
        session.stored(RECOVERY_CONFIG).await?.as_deref(),
    );
    batch.delete(LOCKOUT);
    let token = tokens::put_root_token(&mut batch, &salt);
    if call.storage.commit(batch).await? == Committed::Conflict {
        return bad(KEYRING_CHANGED);
    }
    let client = call.session.client.address.map(tracing::field::display);
    tracing::warn!(
        client,
        "issued a root token to a client that has proved access to the seal"
    );
    let encoded = BASE64.encode(secret.masked(token.as_bytes()));
    Ok(data(object(json!({"encoded_token": encoded}))))
}

const CHALLENGE: Schema = Schema::new(
    "SealChallenge",
    "challenge  string!  A secret that the seal has encrypted, in Base64 without padding.",
);
const ANSWER: Schema = Schema::new(
    "SealAnswer",
    "answer  string!  The HMAC-SHA256 of the word answer under that secret, encoded likewise.",
);
const TOKEN: Schema = Schema::new(
    "SealRootToken",
    "encoded_token  string!  The token XOR the HMAC-SHA256 of the word token, encoded likewise.",
);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kms::Parameters;

    #[tokio::test]
    async fn client_decrypts_only_challenges() {
        let pairs = [
            ("current_key", "5a".repeat(32)),
            ("current_key_id", "1".to_owned()),
        ];
        let parameters = Parameters(pairs.map(|(name, it)| (name, it.into())).into());
        let seal = Wrapper::new("static", &parameters).unwrap();
        for (plaintext, is_challenge) in [(LABEL, true), (&[7; 32], false)] {
            let blob = BASE64.encode(seal.seal(plaintext).await.unwrap());
            assert_eq!(
                ChallengeSecret::open(&seal, &blob).await.is_ok(),
                is_challenge
            );
        }
    }
}
