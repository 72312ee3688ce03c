//! Fetches and caches the public keys of identity providers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use super::BAD_SIGNATURE;
use crate::auth::remote::{Client, bounded};
use crate::auth::signed_token::{PublicKey, SignedToken};

/// How long a key that its provider has withdrawn may still be trusted.
const AGE_MAX: Duration = Duration::from_secs(15 * 60);
/// Any client can cause a fetch by presenting an unknown key.
const FETCH_INTERVAL: Duration = Duration::from_millis(500);
const KEYS_MAX: usize = 256;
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
    keys: Mutex<Option<(Instant, Keys)>>,
    /// When the last fetch started, and its result. Locked during a fetch.
    last_fetch: tokio::sync::Mutex<Option<(Instant, Option<Fetched>)>>,
}

impl Cache {
    fn fresh(&self) -> Option<Keys> {
        let (fetched, keys) = self
            .keys
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()?;
        (fetched.elapsed() < AGE_MAX).then_some(keys)
    }
}

impl Source {
    /// Never waits for a fetch.
    pub(super) fn has_cached_key_of(&self, token: &SignedToken) -> bool {
        self.cache()
            .fresh()
            .is_some_and(|keys| token.is_signed_by(&keys))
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
            *cache.keys.lock().unwrap_or_else(PoisonError::into_inner) =
                Some((started, Arc::clone(keys)));
        }
        *last = Some((started, Some(result.clone())));
        result
    }

    async fn fetch(&self) -> Fetched {
        let client = Client {
            ca_pem: &self.ca_pem,
            bearer: None,
        };
        let mut url = self.url.clone();
        if self.is_issuer {
            let document = client
                .json(&format!("{}/{WELL_KNOWN}", url.trim_end_matches('/')), None)
                .await?;
            if document["issuer"] != url {
                return Err("the discovery document names another issuer".to_owned());
            }
            url = document["jwks_uri"]
                .as_str()
                .ok_or("the discovery document has no jwks_uri")?
                .to_owned();
        }
        match client.json(&url, None).await?["keys"].as_array() {
            Some(keys) if keys.len() <= KEYS_MAX => {
                Ok(keys.iter().filter_map(PublicKey::from_jwk).collect())
            }
            _ => Err(format!(
                "the response is not a set of at most {KEYS_MAX} keys"
            )),
        }
    }

    fn cache(&self) -> Arc<Cache> {
        static CACHES: Mutex<BTreeMap<Source, Arc<Cache>>> = Mutex::new(BTreeMap::new());
        const EVICT_ABOVE: usize = 64;
        let mut caches = CACHES.lock().unwrap_or_else(PoisonError::into_inner);
        if EVICT_ABOVE < caches.len() && !caches.contains_key(self) {
            caches.retain(|_, cache| 1 < Arc::strong_count(cache) || cache.fresh().is_some());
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
        fetches.push(async move { (bounded(source.refresh()).await, source) });
    }
    let mut reason = BAD_SIGNATURE.to_owned();
    while let Some((keys, source)) = fetches.next().await {
        match keys {
            Ok(keys) if token.is_signed_by(&keys) => return Ok(source),
            Ok(_) => {}
            Err(error) => reason = format!("failed to fetch the key set: {error}"),
        }
    }
    Err(reason)
}
