//! A stored secret ID and the index of its accessor.

use std::collections::BTreeMap;
use std::time::SystemTime;

use holdfast_formats::timestamp::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::hashing::{Salt, uuid};
use crate::auth::token_fields::SECOND;
use crate::logical::{Storage, VaultError, object};
use crate::stored::Stored;

/// Go's zero time.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// Where a role's entries are, which depends on `local_secret_ids`.
#[derive(Clone, Copy)]
pub(super) struct Folders {
    pub(super) secret_ids: &'static str,
    pub(super) accessors: &'static str,
}

impl Folders {
    pub(super) fn of(is_local: bool) -> Self {
        let (secret_ids, accessors) = match is_local {
            true => ("secret_id_local/", "accessor_local/"),
            false => ("secret_id/", "accessor/"),
        };
        Self {
            secret_ids,
            accessors,
        }
    }

    pub(super) async fn accessor_key(
        self,
        storage: &dyn Storage,
        accessor: &str,
    ) -> Result<String, VaultError> {
        Ok(Salt::read(storage).await?.key(self.accessors, accessor))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Accessor {
    pub(super) secret_id_hmac: String,
}

impl Stored for Accessor {
    const KIND: &str = "AppRole secret ID accessor";
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SecretId {
    pub(super) secret_id_accessor: String,
    secret_id_num_uses: i64,
    #[serde(rename = "SecretIDNumUses")]
    deprecated_num_uses: i64,
    pub(super) secret_id_ttl: i64,
    creation_time: String,
    expiration_time: String,
    last_updated_time: String,
    pub(super) metadata: BTreeMap<String, String>,
    pub(super) cidr_list: Vec<String>,
    pub(super) token_cidr_list: Vec<String>,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
}

impl Stored for SecretId {
    const KIND: &str = "AppRole secret ID";
}

impl SecretId {
    /// Good for `uses` logins within `seconds`; 0 is unlimited.
    pub(super) fn new(now: SystemTime, uses: i64, seconds: i64) -> Self {
        let now = timestamp(now);
        let end = Timestamp {
            seconds: now.seconds.saturating_add(seconds),
            ..now
        };
        Self {
            secret_id_accessor: uuid(),
            secret_id_num_uses: uses,
            creation_time: now.to_string(),
            last_updated_time: now.to_string(),
            expiration_time: match seconds {
                0 => NEVER.to_owned(),
                _ => end.to_string(),
            },
            ..Self::default()
        }
    }

    pub(super) fn is_expired(&self, now: SystemTime) -> bool {
        self.expiration_time != NEVER
            && Timestamp::parse(&self.expiration_time).is_none_or(|end| end < timestamp(now))
    }

    /// OpenBao revokes a secret ID by deleting its accessor first.
    pub(super) async fn is_live(
        &self,
        storage: &dyn Storage,
        folders: Folders,
        now: SystemTime,
    ) -> Result<bool, VaultError> {
        let accessor = folders
            .accessor_key(storage, &self.secret_id_accessor)
            .await?;
        Ok(!self.is_expired(now) && storage.get(&accessor).await?.is_some())
    }

    /// `None` is unlimited.
    pub(super) fn uses_left(&self) -> Option<i64> {
        let counts = [self.secret_id_num_uses, self.deprecated_num_uses];
        counts.into_iter().filter(|count| *count != 0).min()
    }

    pub(super) fn set_uses_left(&mut self, uses: i64, now: SystemTime) {
        (self.secret_id_num_uses, self.deprecated_num_uses) = (uses, 0);
        self.last_updated_time = timestamp(now).to_string();
    }

    pub(super) async fn delete(
        &self,
        storage: &dyn Storage,
        folders: Folders,
        key: &str,
    ) -> Result<(), VaultError> {
        storage.delete(
            &folders
                .accessor_key(storage, &self.secret_id_accessor)
                .await?,
        );
        storage.delete(key);
        Ok(())
    }

    pub(super) fn shown(&self) -> Map<String, Value> {
        object(json!({
            "secret_id_accessor": self.secret_id_accessor,
            "secret_id_num_uses": self.uses_left().unwrap_or(0),
            "secret_id_ttl": self.secret_id_ttl / SECOND,
            "creation_time": self.creation_time,
            "expiration_time": self.expiration_time,
            "last_updated_time": self.last_updated_time,
            "metadata": self.metadata,
            "cidr_list": self.cidr_list,
            "token_bound_cidrs": self.token_cidr_list,
        }))
    }
}

fn timestamp(time: SystemTime) -> Timestamp {
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    Timestamp {
        seconds: i64::try_from(since.as_secs()).unwrap_or(i64::MAX),
        nanoseconds: since.subsec_nanos(),
    }
}
