//! Fetches and caches the public keys of identity providers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use super::BAD_SIGNATURE;
use crate::auth::remote::{Body, Client, bounded};
use crate::auth::signed_token::{PublicKey, SignedToken};

/// From this age on, a login refreshes the keys in the background.
const REFRESH_AGE: Duration = Duration::from_secs(10 * 60);
/// How long a key that its provider has withdrawn may still be trusted.
const AGE_MAX: Duration = Duration::from_secs(15 * 60);
/// The same while the provider does not respond.
const OUTAGE_AGE_MAX: Duration = Duration::from_secs(60 * 60);
/// Any client can cause a fetch by presenting an unknown key.
const FETCH_INTERVAL: Duration = Duration::from_millis(500);
const BACKGROUND_INTERVAL: Duration = Duration::from_secs(15);
pub(super) const WELL_KNOWN: &str = ".well-known/openid-configuration";

type Keys = Arc<[PublicKey]>;
type Fetched = Result<Keys, String>;

/// Where a key set is published.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) url: String,
    pub(super) ca_pem: String,
    /// The URL is an OIDC issuer, whose discovery document names the key set.
    pub(super) is_issuer: bool,
}

#[derive(Default)]
struct Cache {
    known: Mutex<Option<Known>>,
    /// An issuer's endpoints, and when they were fetched.
    endpoints: arc_swap::ArcSwapOption<(Instant, Endpoints)>,
    /// When the last fetch started, and its result. Locked during a fetch.
    last_fetch: tokio::sync::Mutex<Option<(Instant, Option<Fetched>)>>,
}

/// From an issuer's discovery document; empty if it names none.
#[derive(Clone)]
pub(super) struct Endpoints {
    pub(super) authorization: String,
    pub(super) token: String,
    pub(super) user_info: String,
}

struct Known {
    keys: Keys,
    fetched: Instant,
    next_refresh: Instant,
    /// A fetch has failed since these keys became due.
    is_provider_down: bool,
}

impl Known {
    fn new(keys: Keys, fetched: Instant) -> Self {
        Self {
            keys,
            fetched,
            next_refresh: fetched + REFRESH_AGE,
            is_provider_down: false,
        }
    }
}

impl Cache {
    fn known(&self) -> MutexGuard<'_, Option<Known>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn trusted(&self) -> Option<Keys> {
        let known = self.known();
        let known = known.as_ref()?;
        let age_max = if known.is_provider_down {
            OUTAGE_AGE_MAX
        } else {
            AGE_MAX
        };
        (known.fetched.elapsed() < age_max).then(|| Arc::clone(&known.keys))
    }
}

impl Source {
    /// Never waits for a fetch, but starts one if the keys are due.
    pub(super) fn has_cached_key_of(&self, token: &SignedToken) -> bool {
        let (cache, now) = (self.cache(), Instant::now());
        let Some(keys) = cache.trusted() else {
            return false;
        };
        if let Some(known) = cache.known().as_mut().filter(|it| it.next_refresh <= now) {
            known.next_refresh = now + BACKGROUND_INTERVAL;
            let source = self.clone();
            tokio::spawn(async move { source.refresh_or_note_outage().await.is_ok() });
        }
        token.is_signed_by(&keys)
    }

    /// An issuer's endpoints. They are fetched again when its keys are due.
    pub(super) async fn endpoints(&self) -> Result<Endpoints, String> {
        let cache = self.cache();
        let current = || {
            cache
                .endpoints
                .load_full()
                .filter(|it| it.0.elapsed() < REFRESH_AGE)
        };
        if current().is_none() {
            self.refresh_or_note_outage().await?;
        }
        let known = current().ok_or("the source is not an OIDC issuer")?;
        Ok(known.1.clone())
    }

    async fn refresh_or_note_outage(&self) -> Fetched {
        let (result, cache) = (bounded(self.refresh()).await, self.cache());
        if let (Err(error), Some(known)) = (&result, &mut *cache.known())
            && REFRESH_AGE <= known.fetched.elapsed()
            && !std::mem::replace(&mut known.is_provider_down, true)
        {
            tracing::warn!(
                error,
                "failed to refresh a JWT key set; using its known keys"
            );
        }
        result
    }

    /// The result of a fetch that starts after this call. Concurrent callers share it.
    pub(super) async fn refresh(&self) -> Fetched {
        let (cache, asked) = (self.cache(), Instant::now());
        let mut last = cache.last_fetch.lock().await;
        match &*last {
            Some((started, Some(result))) if asked < *started => return result.clone(),
            Some((started, _)) => tokio::time::sleep_until(*started + FETCH_INTERVAL).await,
            None => {}
        }
        // If this caller disconnects, the others keep the interval and fetch for themselves.
        let started = Instant::now();
        *last = Some((started, None));
        let result = self.fetch().await;
        if let Ok(keys) = &result {
            *cache.known() = Some(Known::new(Arc::clone(keys), started));
        }
        *last = Some((started, Some(result.clone())));
        result
    }

    async fn fetch(&self) -> Fetched {
        let client = Client {
            ca_pem: &self.ca_pem,
            bearer: None,
            source: Default::default(),
        };
        let mut url = self.url.clone();
        if self.is_issuer {
            let document = client
                .json(
                    &format!("{}/{WELL_KNOWN}", url.trim_end_matches('/')),
                    Body::None,
                )
                .await?;
            if document["issuer"] != url {
                return Err("the discovery document names another issuer".to_owned());
            }
            url = document["jwks_uri"]
                .as_str()
                .ok_or("the discovery document has no jwks_uri")?
                .to_owned();
            let named = |name: &str| document[name].as_str().unwrap_or_default().to_owned();
            let endpoints = Endpoints {
                authorization: named("authorization_endpoint"),
                token: named("token_endpoint"),
                user_info: named("userinfo_endpoint"),
            };
            self.cache()
                .endpoints
                .store(Some(Arc::new((Instant::now(), endpoints))));
        }
        PublicKey::from_set(&client.json(&url, Body::None).await?).map(Keys::from)
    }

    fn cache(&self) -> Arc<Cache> {
        static CACHES: Mutex<BTreeMap<Source, Arc<Cache>>> = Mutex::new(BTreeMap::new());
        const EVICT_ABOVE: usize = 64;
        let mut caches = CACHES.lock().unwrap_or_else(PoisonError::into_inner);
        if EVICT_ABOVE < caches.len() && !caches.contains_key(self) {
            caches.retain(|_, cache| 1 < Arc::strong_count(cache) || cache.trusted().is_some());
        }
        Arc::clone(caches.entry(self.clone()).or_default())
    }
}

/// Refreshes all sources at once, and returns the first that has the token's key.
pub(super) async fn find_signer(
    sources: Vec<Source>,
    token: &SignedToken,
) -> Result<Source, String> {
    let mut fetches = FuturesUnordered::new();
    for source in sources {
        fetches.push(async move { (source.refresh_or_note_outage().await, source) });
    }
    let mut reason = BAD_SIGNATURE.to_owned();
    while let Some((keys, source)) = fetches.next().await {
        match keys {
            Ok(keys) if token.is_signed_by(&keys) => return Ok(source),
            Ok(keys) => reason = token.unsupported(&keys).map_or(reason, str::to_owned),
            Err(_) if source.has_cached_key_of(token) => return Ok(source),
            Err(error) => reason = format!("failed to fetch the key set: {error}"),
        }
    }
    Err(reason)
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn known_keys_outlast_an_outage_for_a_bounded_time() {
        let pair = Ed25519KeyPair::generate().unwrap();
        let jwk = json!({"kty": "OKP", "x": BASE64.encode(pair.public_key())});
        let keys: Keys = [PublicKey::from_jwk(&jwk).unwrap()].into();
        let message = format!("{}.e30", BASE64.encode(r#"{"alg":"EdDSA"}"#));
        let signature = BASE64.encode(pair.sign(message.as_bytes()));
        let token = SignedToken::parse(&format!("{message}.{signature}")).unwrap();
        let refusing = tokio::net::TcpSocket::new_v4().unwrap();
        refusing.bind(([127, 0, 0, 1], 0).into()).unwrap();
        for (seconds, is_trusted) in [(905, true), (3605, false)] {
            let source = Source {
                url: format!("http://{}/{seconds}", refusing.local_addr().unwrap()),
                ca_pem: String::new(),
                is_issuer: false,
            };
            let fetched = Instant::now() - Duration::from_secs(seconds);
            *source.cache().known() = Some(Known::new(Arc::clone(&keys), fetched));
            assert!(
                !source.has_cached_key_of(&token),
                "it asks the provider first"
            );
            let found = find_signer(vec![source.clone()], &token).await;
            assert_eq!(found.is_ok(), is_trusted);
            assert_eq!(source.has_cached_key_of(&token), is_trusted);
        }
    }
}
