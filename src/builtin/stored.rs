//! JSON entries as Go writes them.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use holdfast_formats::timestamp::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use crate::logical::{Parsed, Storage, VaultError, bad, malformed};

/// A stored entry. Its type keeps the fields that it does not know in a flattened map.
pub(crate) trait Stored: Serialize + DeserializeOwned {
    /// What errors call the entry.
    const KIND: &str;
    /// The older names of its `token_*` fields.
    const DEPRECATED: &[(&str, &str)] = &[];

    async fn get(storage: &dyn Storage, key: &str) -> Result<Option<Self>, VaultError> {
        storage
            .get(key)
            .await?
            .map(|json| decode(&json))
            .transpose()
    }

    async fn get_for_update(storage: &dyn Storage, key: &str) -> Result<Option<Self>, VaultError> {
        storage
            .get_for_update(key)
            .await?
            .map(|json| decode(&json))
            .transpose()
    }

    /// For an entry that most requests read. It is parsed once for each change.
    async fn get_cached(storage: &dyn Storage, key: &str) -> Result<Option<Arc<Self>>, VaultError>
    where
        Self: Send + Sync + 'static,
    {
        let parsed = storage.get_parsed(key, |json| Some(Arc::new(decode::<Self>(json).ok()?)));
        let cast = |parsed: Parsed| parsed.downcast().map_err(|_| malformed(Self::KIND));
        parsed.await?.map(cast).transpose()
    }

    fn put(&self, storage: &dyn Storage, key: &str) {
        let json = serde_json::to_vec(self).expect("plain fields always encode");
        storage.put(key, &Zeroizing::new(json));
    }
}

pub(crate) fn decode<T: Stored>(json: &[u8]) -> Result<T, VaultError> {
    let mut fields: Map<String, Value> =
        serde_json::from_slice(json).map_err(|_| malformed(T::KIND))?;
    // Go reads `null` and a missing field alike.
    fields.retain(|_, value| !value.is_null());
    for (name, stored) in T::DEPRECATED {
        let current = format!("token_{name}");
        if fields.get(&current).is_none_or(is_zero)
            && let Some(value) = fields.get(*stored)
        {
            fields.insert(current, value.clone());
        }
    }
    serde_json::from_value(fields.into()).map_err(|_| malformed(T::KIND))
}

/// Fails if one of an entry's unknown fields is set and is named like a restriction.
pub(crate) fn refuse_unknown_restrictions(unknown: &Map<String, Value>) -> Result<(), VaultError> {
    // `decode` has turned `bound_cidrs` into `token_bound_cidrs`.
    let restricts = |name: &str| {
        name != "bound_cidrs" && (name.starts_with("token_") || name.contains("bound_"))
    };
    match unknown
        .iter()
        .find(|(name, value)| restricts(name) && !is_zero(value))
    {
        Some((name, _)) => bad(format!("Holdfast cannot enforce the stored field {name:?}")),
        None => Ok(()),
    }
}

/// Whether `value` is what Go stores for a field that was never set.
pub(crate) fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}

/// Go's zero time.
pub(crate) const NEVER: &str = "0001-01-01T00:00:00Z";

/// Seconds since 1970.
pub(crate) fn unix_seconds(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

/// Whether a clock that was ahead has stored `time`. Work that waits for such a time is due.
pub(crate) fn is_in_future(time: SystemTime, now: SystemTime) -> bool {
    time.duration_since(now)
        .is_ok_and(|ahead| Duration::from_secs(60) < ahead)
}

/// RFC 3339.
pub(crate) fn time_text(time: SystemTime) -> String {
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let timestamp = Timestamp {
        seconds: i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
        nanoseconds: since.subsec_nanos(),
    };
    timestamp.to_string()
}

/// Reads RFC 3339. `None` before 1970, and so for Go's zero time.
pub(crate) fn parse_time(text: &str) -> Option<SystemTime> {
    let time = Timestamp::parse(text)?;
    let since = Duration::new(u64::try_from(time.seconds).ok()?, time.nanoseconds);
    SystemTime::UNIX_EPOCH.checked_add(since)
}
