//! JSON entries as Go writes them.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::token_fields::Deprecated;
use crate::logical::{Storage, VaultError, bad, malformed};

/// A stored entry. Its type keeps the fields that it does not know in a flattened map.
pub(super) trait Stored: Serialize + DeserializeOwned {
    /// What errors call the entry.
    const KIND: &str;
    /// The older names of its `token_*` fields.
    const DEPRECATED: Deprecated = &[];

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

    fn put(&self, storage: &dyn Storage, key: &str) {
        let json = serde_json::to_vec(self).expect("plain fields always encode");
        storage.put(key, &Zeroizing::new(json));
    }
}

fn decode<T: Stored>(json: &[u8]) -> Result<T, VaultError> {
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
pub(super) fn refuse_unknown_restrictions(unknown: &Map<String, Value>) -> Result<(), VaultError> {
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
pub(super) fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
}
