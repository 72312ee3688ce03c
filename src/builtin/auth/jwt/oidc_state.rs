//! The `state` of a browser login. It carries the login's parameters under a MAC, so any node
//! can finish the login, and a client that never does stores nothing. A state that has yielded a
//! token is recorded at `oidc_used/` until it expires.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use serde::{Deserialize, Serialize};
use serde_json::json;
use zeroize::Zeroizing;

use super::config::Config;
use crate::crypto::random;
use crate::logical::{Context, Page, Periodic, Rollback, Step, Storage, VaultError};
use crate::stored::unix_seconds;

const LIFETIME: Duration = Duration::from_secs(10 * 60);
const PREFIX: &str = "st_";
const USED: &str = "oidc_used/";

/// The parameters of one login. They are readable by whoever sees the state.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct State {
    #[serde(rename = "i")]
    id: String,
    #[serde(rename = "e")]
    expiry: u64,
    #[serde(rename = "r")]
    pub(super) role: String,
    #[serde(rename = "u")]
    pub(super) redirect_uri: String,
    /// A MAC of the `client_nonce`, if the client gave one.
    #[serde(rename = "c")]
    client: Option<String>,
}

/// Derives a login's secrets. It differs between mounts, and changes with the provider and client.
pub(super) struct StateKey(hmac::Key);

impl StateKey {
    pub(super) fn new(cx: &Context, config: &Config) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, config.oidc_client_secret.as_bytes());
        let (issuer, client) = (&config.oidc_discovery_url, &config.oidc_client_id);
        let scope = json!([
            "holdfast oidc state",
            cx.storage().backend_uuid(),
            issuer,
            client
        ]);
        let derived = hmac::sign(&secret, scope.to_string().as_bytes());
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    pub(super) fn start(
        &self,
        cx: &Context,
        role: String,
        redirect_uri: String,
        client_nonce: &str,
    ) -> State {
        let id = BASE64.encode(random(16));
        State {
            client: (!client_nonce.is_empty()).then(|| self.mac(["client", &id, client_nonce])),
            expiry: unix_seconds(cx.now() + LIFETIME),
            id,
            role,
            redirect_uri,
        }
    }

    pub(super) fn encode(&self, state: &State) -> String {
        let payload = BASE64.encode(json!(state).to_string());
        format!("{PREFIX}{payload}.{}", self.mac(["state", &payload, ""]))
    }

    /// `None` if the state is forged or has expired.
    pub(super) fn decode(&self, text: &str, now: SystemTime) -> Option<State> {
        let (payload, mac) = text.strip_prefix(PREFIX)?.split_once('.')?;
        let payload = self
            .is_mac(["state", payload, ""], mac)
            .then(|| BASE64.decode(payload))?;
        let state: State = serde_json::from_slice(&payload.ok()?).ok()?;
        (unix_seconds(now) < state.expiry).then_some(state)
    }

    pub(super) fn is_client(&self, state: &State, client_nonce: &str) -> bool {
        let is_its = |mac: &String| self.is_mac(["client", &state.id, client_nonce], mac);
        state.client.as_ref().is_none_or(is_its)
    }

    /// What the ID token must repeat.
    pub(super) fn nonce(&self, state: &State) -> String {
        self.mac(["nonce", &state.id, ""])
    }

    /// The PKCE code verifier (RFC 7636).
    pub(super) fn verifier(&self, state: &State) -> Zeroizing<String> {
        self.mac(["verifier", &state.id, ""]).into()
    }

    fn mac(&self, parts: [&str; 3]) -> String {
        BASE64.encode(hmac::sign(&self.0, parts.join(" ").as_bytes()))
    }

    fn is_mac(&self, parts: [&str; 3], mac: &str) -> bool {
        let verify = |mac: Vec<u8>| hmac::verify(&self.0, parts.join(" ").as_bytes(), &mac).is_ok();
        BASE64.decode(mac).is_ok_and(verify)
    }
}

impl State {
    /// Records the state as used; `false` if it already is.
    pub(super) async fn claim(&self, storage: &dyn Storage) -> Result<bool, VaultError> {
        let key = format!("{USED}{:020}.{}", self.expiry, self.id);
        let is_new = storage.get_for_update(&key).await?.is_none();
        storage.put(&key, b"{}");
        Ok(is_new)
    }
}

/// A state that has yielded a token stays used after a restore.
pub(super) async fn keep_used(mut rollback: Rollback) -> Result<Rollback, VaultError> {
    let names = rollback.live.list(USED).await?;
    (rollback.kept).extend(names.iter().map(|name| format!("{USED}{name}")));
    Ok(rollback)
}

pub(super) const TIDY: Periodic = Periodic {
    interval: LIFETIME,
    start: || Step::transaction(tidy),
};

fn tidy(storage: Arc<dyn Storage>, now: SystemTime) -> crate::logical::NextSteps {
    const PER_STEP: usize = 256;
    Box::pin(async move {
        // The margin covers a next leader whose clock is behind.
        let horizon = format!("{:020}", unix_seconds(now - LIFETIME));
        let mut names = storage.list_page(USED, &Page::after("", PER_STEP)).await?;
        names.retain(|name| *name < horizon);
        for name in &names {
            storage.delete(&format!("{USED}{name}"));
        }
        Ok(Vec::from_iter(
            (names.len() == PER_STEP).then(|| Step::transaction(tidy)),
        ))
    })
}
