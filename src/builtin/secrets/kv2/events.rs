//! Vault's event types for KV version 2.

use crate::logical::EventType;

pub(super) const ALL: &[&EventType] = &[
    &DATA_WRITE,
    &DATA_PATCH,
    &DATA_DELETE,
    &DELETE,
    &UNDELETE,
    &DESTROY,
    &METADATA_WRITE,
    &METADATA_PATCH,
    &METADATA_DELETE,
    &CONFIG_WRITE,
];

pub(super) const DATA_WRITE: EventType = EventType {
    name: "kv-v2/data-write",
    path: "data/",
    subject: "data/",
    has_data_path: true,
    fields: &["current_version", "oldest_version"],
    is_plain: false,
};
pub(super) const DATA_PATCH: EventType = EventType {
    name: "kv-v2/data-patch",
    ..DATA_WRITE
};
pub(super) const DATA_DELETE: EventType = EventType {
    name: "kv-v2/data-delete",
    has_data_path: false,
    ..DATA_WRITE
};
pub(super) const DELETE: EventType = EventType {
    name: "kv-v2/delete",
    path: "delete/",
    fields: &["current_version", "oldest_version", "deleted_versions"],
    ..DATA_DELETE
};
pub(super) const UNDELETE: EventType = EventType {
    name: "kv-v2/undelete",
    path: "undelete/",
    fields: &["current_version", "oldest_version", "undeleted_versions"],
    ..DATA_WRITE
};
pub(super) const DESTROY: EventType = EventType {
    name: "kv-v2/destroy",
    path: "destroy/",
    fields: &["current_version", "oldest_version", "destroyed_versions"],
    ..DATA_DELETE
};
pub(super) const METADATA_WRITE: EventType = EventType {
    name: "kv-v2/metadata-write",
    path: "metadata/",
    subject: "metadata/",
    fields: &[],
    ..DATA_WRITE
};
pub(super) const METADATA_PATCH: EventType = EventType {
    name: "kv-v2/metadata-patch",
    ..METADATA_WRITE
};
pub(super) const METADATA_DELETE: EventType = EventType {
    name: "kv-v2/metadata-delete",
    path: "metadata/",
    fields: &[],
    ..DATA_DELETE
};
pub(super) const CONFIG_WRITE: EventType = EventType {
    name: "kv-v2/config-write",
    path: "config",
    subject: "config",
    ..METADATA_WRITE
};
