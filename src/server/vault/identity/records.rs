//! OpenBao's protobuf messages for entities, groups and MFA enforcements.

use std::collections::BTreeMap;
use std::time::SystemTime;

use prost::Message;

use crate::vault::uuid;

pub(super) const ROOT_NAMESPACE: &str = "root";
pub(super) const INTERNAL: &str = "internal";
pub(super) const EXTERNAL: &str = "external";

#[derive(Clone, PartialEq, Message)]
pub(super) struct Entity {
    #[prost(message, repeated, tag = "1")]
    pub(super) aliases: Vec<Alias>,
    #[prost(string, tag = "2")]
    pub(super) id: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(super) metadata: BTreeMap<String, String>,
    #[prost(message, optional, tag = "5")]
    pub(super) created: Option<Time>,
    #[prost(message, optional, tag = "6")]
    pub(super) updated: Option<Time>,
    #[prost(string, repeated, tag = "7")]
    pub(super) merged_entity_ids: Vec<String>,
    #[prost(string, repeated, tag = "8")]
    pub(super) policies: Vec<String>,
    #[prost(string, tag = "9")]
    pub(super) bucket_key: String,
    #[prost(btree_map = "string, bytes", tag = "10")]
    pub(super) mfa_secrets: BTreeMap<String, Vec<u8>>,
    #[prost(bool, tag = "11")]
    pub(super) disabled: bool,
    #[prost(string, tag = "12")]
    pub(super) namespace_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Alias {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(string, tag = "2")]
    pub(super) canonical_id: String,
    #[prost(string, tag = "3")]
    pub(super) mount_type: String,
    #[prost(string, tag = "4")]
    pub(super) mount_accessor: String,
    #[prost(string, tag = "5")]
    pub(super) mount_path: String,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(super) metadata: BTreeMap<String, String>,
    #[prost(string, tag = "7")]
    pub(super) name: String,
    #[prost(message, optional, tag = "8")]
    pub(super) created: Option<Time>,
    #[prost(message, optional, tag = "9")]
    pub(super) updated: Option<Time>,
    #[prost(string, repeated, tag = "10")]
    pub(super) merged_from: Vec<String>,
    #[prost(string, tag = "11")]
    pub(super) namespace_id: String,
    #[prost(btree_map = "string, string", tag = "12")]
    pub(super) custom_metadata: BTreeMap<String, String>,
    #[prost(bool, tag = "13")]
    pub(super) local: bool,
    #[prost(string, tag = "14")]
    pub(super) local_bucket_key: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct LocalAliases {
    #[prost(message, repeated, tag = "1")]
    pub(super) aliases: Vec<Alias>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Group {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(string, tag = "2")]
    pub(super) name: String,
    #[prost(string, repeated, tag = "3")]
    pub(super) policies: Vec<String>,
    #[prost(string, repeated, tag = "4")]
    pub(super) parent_group_ids: Vec<String>,
    #[prost(string, repeated, tag = "5")]
    pub(super) member_entity_ids: Vec<String>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(super) metadata: BTreeMap<String, String>,
    #[prost(message, optional, tag = "7")]
    pub(super) created: Option<Time>,
    #[prost(message, optional, tag = "8")]
    pub(super) updated: Option<Time>,
    #[prost(uint64, tag = "9")]
    pub(super) modify_index: u64,
    #[prost(string, tag = "10")]
    pub(super) bucket_key: String,
    #[prost(message, optional, tag = "11")]
    pub(super) alias: Option<Alias>,
    #[prost(string, tag = "12")]
    pub(super) kind: String,
    #[prost(string, tag = "13")]
    pub(super) namespace_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct MfaEnforcement {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, repeated, tag = "4")]
    pub(super) mount_accessors: Vec<String>,
    #[prost(string, repeated, tag = "5")]
    pub(super) mount_types: Vec<String>,
    #[prost(string, repeated, tag = "6")]
    pub(super) group_ids: Vec<String>,
    #[prost(string, repeated, tag = "7")]
    pub(super) entity_ids: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Time {
    #[prost(int64, tag = "1")]
    pub(super) seconds: i64,
    #[prost(uint32, tag = "2")]
    pub(super) nanoseconds: u32,
}

impl Time {
    pub(super) fn now() -> Self {
        let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            seconds: elapsed.as_secs().cast_signed(),
            nanoseconds: elapsed.subsec_nanos(),
        }
    }
}

impl Alias {
    pub(super) fn new() -> Self {
        let now = Some(Time::now());
        Self {
            id: uuid(),
            namespace_id: ROOT_NAMESPACE.to_owned(),
            created: now,
            updated: now,
            ..Self::default()
        }
    }
}
