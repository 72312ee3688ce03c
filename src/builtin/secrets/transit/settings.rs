//! The mount's settings.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::logical::{Context, Method, Response, Storage, VaultError, bad, data, object};
use crate::stored::Stored;

const KEYS: &str = "config/keys";
const CACHE: &str = "config/cache";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct KeysConfig {
    disable_upsert: bool,
}

impl Stored for KeysConfig {
    const KIND: &str = KEYS;
}

/// Only stored: the server's own cache has a fixed size.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct CacheConfig {
    size: i64,
}

impl Stored for CacheConfig {
    const KIND: &str = CACHE;
}

pub(super) async fn is_upsert_disabled(storage: &dyn Storage) -> Result<bool, VaultError> {
    Ok(KeysConfig::get(storage, KEYS)
        .await?
        .is_some_and(|it| it.disable_upsert))
}

pub(super) async fn keys(cx: Context) -> Result<Response, VaultError> {
    let mut config = KeysConfig::get(cx.storage(), KEYS)
        .await?
        .unwrap_or_default();
    if cx.method() == Method::Update {
        config.disable_upsert = cx.fields().boolean("disable_upsert")? == Some(true);
        config.put(cx.storage(), KEYS);
    }
    Ok(data(object(json!(config))))
}

pub(super) async fn cache(cx: Context) -> Result<Response, VaultError> {
    let mut config = CacheConfig::get(cx.storage(), CACHE)
        .await?
        .unwrap_or_default();
    if cx.method() == Method::Update {
        config.size = cx.fields().integer("size")?;
        if config.size != 0 && config.size < 10 {
            return bad("size must be 0 or a value greater or equal to 10");
        }
        config.put(cx.storage(), CACHE);
    }
    Ok(data(object(json!(config))))
}
