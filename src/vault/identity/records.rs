//! The stored form of entities, groups and MFA enforcements: protobuf messages, packed
//! into up to 256 compressed buckets per kind. Only the fields that authorization
//! needs are decoded.

use std::collections::BTreeMap;

use prost::Message;

use crate::vault::VaultError;
use crate::vault::storage::{Session, malformed};

#[derive(Clone, Message)]
pub(super) struct Entity {
    #[prost(message, repeated, tag = "1")]
    pub(super) aliases: Vec<Alias>,
    #[prost(string, tag = "2")]
    pub(super) id: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(super) metadata: BTreeMap<String, String>,
    #[prost(string, repeated, tag = "7")]
    pub(super) merged_entity_ids: Vec<String>,
    #[prost(string, repeated, tag = "8")]
    pub(super) policies: Vec<String>,
    #[prost(bool, tag = "11")]
    pub(super) disabled: bool,
    #[prost(string, tag = "12")]
    pub(super) namespace_id: String,
}

#[derive(Clone, Message)]
pub(super) struct Alias {
    #[prost(string, tag = "1")]
    pub(super) id: String,
    #[prost(string, tag = "2")]
    pub(super) entity_id: String,
    #[prost(string, tag = "4")]
    pub(super) mount_accessor: String,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(super) metadata: BTreeMap<String, String>,
    #[prost(string, tag = "7")]
    pub(super) name: String,
    #[prost(btree_map = "string, string", tag = "12")]
    pub(super) custom_metadata: BTreeMap<String, String>,
}

#[derive(Clone, Message)]
pub(super) struct LocalAliases {
    #[prost(message, repeated, tag = "1")]
    pub(super) aliases: Vec<Alias>,
}

#[derive(Clone, Message)]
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
    #[prost(string, tag = "13")]
    pub(super) namespace_id: String,
}

#[derive(Clone, Message)]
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

#[derive(Clone, Message)]
struct Bucket {
    #[prost(message, repeated, tag = "2")]
    items: Vec<Item>,
}

#[derive(Clone, Message)]
struct Item {
    #[prost(message, optional, tag = "2")]
    message: Option<Any>,
}

#[derive(Clone, Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes, tag = "2")]
    value: Vec<u8>,
}

/// Every entry directly below `prefix`, decoded.
pub(super) async fn read_all<T: Message + Default>(
    session: &Session,
    prefix: &str,
) -> Result<Vec<T>, VaultError> {
    let mut messages = Vec::new();
    for name in session.reader.list(prefix).await? {
        let path = format!("{prefix}{name}");
        let bytes = session
            .decompressed(&path)
            .await?
            .ok_or_else(|| malformed(&path))?;
        messages.push(T::decode(bytes.as_slice()).map_err(|_| malformed(&path))?);
    }
    Ok(messages)
}

/// Every item in the buckets below `prefix`. An item of another type is an error,
/// because it may hold a restriction.
pub(super) async fn unpack<T: Message + Default>(
    session: &Session,
    prefix: &str,
    type_name: &str,
) -> Result<Vec<T>, VaultError> {
    let buckets: Vec<Bucket> = read_all(session, prefix).await?;
    let items = buckets.into_iter().flat_map(|bucket| bucket.items);
    items
        .map(|item| {
            let message = item.message.filter(|any| any.type_url.ends_with(type_name));
            let decoded = message.and_then(|any| T::decode(any.value.as_slice()).ok());
            decoded.ok_or_else(|| malformed(prefix))
        })
        .collect()
}
