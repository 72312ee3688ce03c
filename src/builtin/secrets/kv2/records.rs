//! The protobuf messages that OpenBao and Vault store. Tags from 400 are OpenBao's.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use holdfast_formats::timestamp::Timestamp;
use prost::Message;
use serde::Serialize;
use serde_json::{Map, Value, json};
use zeroize::Zeroize;

use crate::logical::{GoDuration, object};

/// `google.protobuf.Timestamp` and `Duration`, which have the same fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct Time {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
    #[prost(uint32, tag = "2")]
    pub nanos: u32,
}

impl From<SystemTime> for Time {
    fn from(time: SystemTime) -> Self {
        let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            seconds: elapsed.as_secs().cast_signed(),
            nanos: elapsed.subsec_nanos(),
        }
    }
}

#[derive(Message)]
pub(super) struct Config {
    #[prost(uint32, tag = "1")]
    pub max_versions: u32,
    #[prost(bool, tag = "2")]
    pub cas_required: bool,
    /// A negative duration turns off the setting of every secret.
    #[prost(message, optional, tag = "3")]
    pub delete_version_after: Option<Time>,
    #[prost(bool, tag = "400")]
    pub metadata_cas_required: bool,
}

impl Config {
    pub fn to_json(&self) -> Map<String, Value> {
        let after = self.delete_version_after.unwrap_or_default().seconds;
        object(json!({
            "max_versions": self.max_versions,
            "cas_required": self.cas_required,
            "metadata_cas_required": self.metadata_cas_required,
            "delete_version_after": GoDuration::from_seconds(after).to_string(),
        }))
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct VersionMetadata {
    #[prost(message, optional, tag = "1")]
    pub created_time: Option<Time>,
    #[prost(message, optional, tag = "2")]
    pub deletion_time: Option<Time>,
    #[prost(bool, tag = "3")]
    pub destroyed: bool,
    /// Vault's attribution, kept as it is.
    #[prost(bytes = "vec", optional, tag = "4")]
    pub created_by: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "5")]
    pub deleted_by: Option<Vec<u8>>,
    /// Holdfast's own field. It equals `deletion_time` after an explicit delete, which then
    /// also holds on a node whose clock is behind. A flag would survive an undelete in OpenBao.
    #[prost(message, optional, tag = "900")]
    pub explicit_deletion_time: Option<Time>,
}

impl VersionMetadata {
    pub fn is_readable(&self, now: Time) -> bool {
        let is_due = |time| time <= now || Some(time) == self.explicit_deletion_time;
        !self.destroyed && !self.deletion_time.is_some_and(is_due)
    }

    fn to_json(&self) -> Value {
        json!({
            "created_time": rfc3339(self.created_time),
            "deletion_time": rfc3339(self.deletion_time),
            "destroyed": self.destroyed,
        })
    }
}

#[derive(Message)]
pub(super) struct Metadata {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(btree_map = "uint64, message", tag = "2")]
    pub versions: BTreeMap<u64, VersionMetadata>,
    #[prost(uint64, tag = "3")]
    pub current_version: u64,
    /// 0 until the secret first reaches `max_versions`.
    #[prost(uint64, tag = "4")]
    pub oldest_version: u64,
    #[prost(message, optional, tag = "5")]
    pub created_time: Option<Time>,
    #[prost(message, optional, tag = "6")]
    pub updated_time: Option<Time>,
    #[prost(uint32, tag = "7")]
    pub max_versions: u32,
    #[prost(bool, tag = "8")]
    pub cas_required: bool,
    #[prost(message, optional, tag = "9")]
    pub delete_version_after: Option<Time>,
    #[prost(btree_map = "string, string", tag = "10")]
    pub custom_metadata: BTreeMap<String, String>,
    #[prost(bool, tag = "400")]
    pub metadata_cas_required: bool,
    #[prost(uint64, tag = "401")]
    pub current_metadata_version: u64,
}

impl Metadata {
    pub fn settings(&self) -> Config {
        Config {
            max_versions: self.max_versions,
            cas_required: self.cas_required,
            delete_version_after: self.delete_version_after,
            metadata_cas_required: self.metadata_cas_required,
        }
    }

    pub fn set(&mut self, settings: &Config) {
        self.max_versions = settings.max_versions;
        self.cas_required = settings.cas_required;
        self.delete_version_after = settings.delete_version_after;
        self.metadata_cas_required = settings.metadata_cas_required;
    }

    /// When a version that becomes readable `now` expires. The shorter setting applies.
    pub fn deletion_time(&self, config: &Config, now: Time) -> Option<Time> {
        let settings = [config.delete_version_after, self.delete_version_after];
        let seconds = settings.into_iter().flatten().map(|after| after.seconds);
        let shortest = seconds.filter(|seconds| *seconds != 0).min()?;
        (0 < shortest).then(|| Time {
            seconds: now.seconds.saturating_add(shortest),
            ..now
        })
    }

    /// The metadata that accompanies one version.
    pub fn describe(&self, number: u64) -> Option<Description<'_>> {
        let version = self.versions.get(&number)?;
        Some(Description {
            created_time: rfc3339(version.created_time),
            custom_metadata: Some(&self.custom_metadata).filter(|custom| !custom.is_empty()),
            deletion_time: rfc3339(version.deletion_time),
            destroyed: version.destroyed,
            version: number,
        })
    }

    /// The same as a tree.
    pub fn version_json(&self, number: u64) -> Option<Value> {
        Some(json!(self.describe(number)?))
    }

    pub fn to_json(&self) -> Map<String, Value> {
        let versions = self.versions.iter();
        let versions = versions.map(|(number, version)| (number.to_string(), version.to_json()));
        let mut fields = object(json!({
            "current_version": self.current_version,
            "current_metadata_version": self.current_metadata_version,
            "oldest_version": self.oldest_version,
            "created_time": rfc3339(self.created_time),
            "updated_time": rfc3339(self.updated_time),
            "custom_metadata": self.custom_json(),
        }));
        fields.insert("versions".to_owned(), versions.collect());
        fields.extend(self.settings().to_json());
        fields
    }

    fn custom_json(&self) -> Value {
        json!(Some(&self.custom_metadata).filter(|custom| !custom.is_empty()))
    }
}

/// A version as clients see it.
#[derive(Serialize)]
pub(super) struct Description<'a> {
    created_time: String,
    custom_metadata: Option<&'a BTreeMap<String, String>>,
    deletion_time: String,
    destroyed: bool,
    version: u64,
}

#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct Version {
    /// A JSON object.
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    pub created_time: Option<Time>,
    #[prost(message, optional, tag = "3")]
    pub deletion_time: Option<Time>,
}

impl Drop for Version {
    fn drop(&mut self) {
        self.data.zeroize();
    }
}

#[derive(Message)]
pub(super) struct UpgradeInfo {
    #[prost(message, optional, tag = "1")]
    pub started_time: Option<Time>,
    #[prost(bool, tag = "2")]
    pub done: bool,
}

fn rfc3339(time: Option<Time>) -> String {
    time.map_or_else(String::new, |time| {
        Timestamp {
            seconds: time.seconds,
            nanoseconds: time.nanos,
        }
        .to_string()
    })
}
