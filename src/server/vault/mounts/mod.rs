//! The mount tables: one entry a mount, at `core/mounts/<uuid>`,
//! `core/local-mounts/<uuid>`, `core/auth/<uuid>` and `core/local-auth/<uuid>` (the
//! layout OpenBao uses on storage with transactions).
//!
//! An entry's JSON is kept whole: fields that nothing here knows survive.
//!
//! Two mounts at one path would be two different keys, so a precondition on
//! either would not see the other. Every change of the tables therefore also
//! writes the `sys/` entry anew, expecting the old bytes: a fence in a format
//! that needs no key of its own.

mod cache;
mod changes;
pub(crate) mod gauges;
pub(crate) mod legacy_tables;
mod listing;
pub(crate) mod mount_settings;
mod mount_storage;
pub(crate) mod note;
mod periodic;
mod steps;
pub(crate) mod unserved;
pub(crate) mod upgrade;

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use serde_json::{Map, Value, json};

use crate::builtin::REGISTRY;
use crate::logical::{AuthMethod, Backend, Class};
use crate::types::StoredValue;
use crate::vault::storage::{Batch, Session, Validated, malformed};
use crate::vault::{Result, Settings, VaultError, object, random_hex, text_field, uuid};
use changes::Changes;
pub(crate) use mount_storage::MountStorage;
pub(crate) use periodic::Scheduler;
pub(crate) use steps::Steps;

/// Which table an entry is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Table {
    Secret,
    LocalSecret,
    Auth,
    LocalAuth,
}

impl Table {
    pub(crate) const ALL: [Self; 4] =
        [Self::Secret, Self::LocalSecret, Self::Auth, Self::LocalAuth];

    pub(crate) fn is_auth(self) -> bool {
        matches!(self, Self::Auth | Self::LocalAuth)
    }

    /// Where Vault stores the whole table.
    pub(crate) fn legacy_path(self) -> &'static str {
        self.prefix().trim_end_matches('/')
    }

    pub(crate) fn prefix(self) -> &'static str {
        match self {
            Self::Secret => "core/mounts/",
            Self::LocalSecret => "core/local-mounts/",
            Self::Auth => "core/auth/",
            Self::LocalAuth => "core/local-auth/",
        }
    }
}

/// One mount.
#[derive(Clone)]
pub(crate) struct MountEntry {
    pub(crate) table: Table,
    fields: Map<String, Value>,
    summary: Summary,
}

/// What every request needs of a mount, computed once from its fields.
#[derive(Clone, Default)]
struct Summary {
    kind: String,
    backend: Option<&'static Backend>,
    backend_uuid: Arc<str>,
    data_prefix: Arc<str>,
    publisher: Arc<note::Publisher>,
    is_tainted: bool,
    default_lease_seconds: u64,
    max_lease_seconds: u64,
}

impl MountEntry {
    fn summarized(table: Table, fields: Map<String, Value>) -> Self {
        let mut entry = Self {
            table,
            fields,
            summary: Summary::default(),
        };
        let kind = text_field(&entry.fields, "type");
        let options = entry.fields.get("options");
        let version = options.and_then(|options| options["version"].as_str());
        let data_prefix = match kind {
            "token" => "sys/token/".to_owned(),
            _ if table.is_auth() => format!("auth/{}/", entry.uuid()),
            _ => format!("logical/{}/", entry.uuid()),
        };
        entry.summary = Summary {
            kind: kind.to_owned(),
            backend: find_backend(table.is_auth(), kind, version.unwrap_or_default()),
            backend_uuid: text_field(&entry.fields, "backend_aware_uuid").into(),
            data_prefix: data_prefix.into(),
            publisher: note::Publisher::new(&entry, kind).into(),
            is_tainted: entry.fields.get("tainted") == Some(&Value::Bool(true)),
            default_lease_seconds: entry.setting_seconds("default_lease_ttl"),
            max_lease_seconds: entry.setting_seconds("max_lease_ttl"),
        };
        entry
    }

    pub(crate) fn new(table: Table, path: &str, kind: &str, description: &str) -> Self {
        let (name, accessor) = match table {
            Table::Auth | Table::LocalAuth => ("auth", format!("auth_{kind}_{}", random_hex())),
            _ => ("mounts", format!("{kind}_{}", random_hex())),
        };
        let fields = json!({
            "table": name,
            "path": path,
            "type": kind,
            "description": description,
            "uuid": uuid(),
            "backend_aware_uuid": uuid(),
            "accessor": accessor,
            "config": {},
            "options": null,
            "local": matches!(table, Table::LocalSecret | Table::LocalAuth),
            "seal_wrap": false,
            "namespace_id": "root",
        });
        Self::summarized(table, object(fields))
    }

    pub(crate) fn of(table: Table, fields: Map<String, Value>) -> Option<Self> {
        let entry = Self::summarized(table, fields);
        let sound = entry.path().ends_with('/') && !entry.uuid().is_empty();
        sound.then_some(entry)
    }

    #[must_use]
    pub(crate) fn with(mut self, field: &str, value: Value) -> Self {
        self.fields.insert(field.to_owned(), value);
        Self::summarized(self.table, self.fields)
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        let mut json = serde_json::to_vec(&self.fields).expect("JSON values always encode");
        json.push(b'\n');
        json
    }

    /// Ends in `/`.
    pub(crate) fn path(&self) -> &str {
        text_field(&self.fields, "path")
    }

    /// As requests name it.
    pub(crate) fn api_path(&self) -> String {
        match self.table {
            Table::Auth | Table::LocalAuth => format!("auth/{}", self.path()),
            Table::Secret | Table::LocalSecret => self.path().to_owned(),
        }
    }

    pub(crate) fn kind(&self) -> &str {
        &self.summary.kind
    }

    pub(crate) fn accessor(&self) -> &str {
        text_field(&self.fields, "accessor")
    }

    pub(crate) fn uuid(&self) -> &str {
        text_field(&self.fields, "uuid")
    }

    /// Mounts from before Vault 0.10 have none until they are upgraded.
    pub(crate) fn backend_uuid(&self) -> &str {
        &self.summary.backend_uuid
    }

    pub(crate) fn description(&self) -> &str {
        text_field(&self.fields, "description")
    }

    pub(crate) fn options(&self) -> Value {
        self.fields.get("options").cloned().unwrap_or(Value::Null)
    }

    /// The backend that serves this mount, unless the server itself does.
    pub(crate) fn backend(&self) -> Option<&'static Backend> {
        self.summary.backend
    }

    /// Whether a backend or the server itself serves it.
    pub(crate) fn is_served(&self) -> bool {
        self.backend().is_some()
            || ["system", "identity", "token", "cubbyhole"].contains(&self.kind())
    }

    /// Where the lockouts of its users are: OpenBao's folder, then Vault's.
    pub(crate) fn lockout_folders(&self) -> [String; 2] {
        ["", "root/"]
            .map(|namespace| format!("core/login/lockedUsers/{namespace}{}/", self.accessor()))
    }

    /// The backend, if it is an auth method.
    pub(crate) fn auth_method(&self) -> Option<&'static AuthMethod> {
        match &self.backend()?.class {
            Class::Auth(method) => Some(method),
            Class::Secrets(_) => None,
        }
    }

    /// Whether this is the one auth method that version 0.1.0 serves.
    pub(crate) fn is_auth_method_of_0_1(&self) -> bool {
        self.kind() == "userpass"
    }

    /// Each token has its own entries in this mount.
    pub(crate) fn is_per_token(&self) -> bool {
        self.kind() == "cubbyhole"
    }

    /// Vault Enterprise keeps the mounts of all namespaces in one table.
    fn is_in_root_namespace(&self) -> bool {
        ["", "root"].contains(&text_field(&self.fields, "namespace_id"))
    }

    pub(crate) fn has_flag(&self, name: &str) -> bool {
        self.fields.get(name) == Some(&Value::Bool(true))
    }

    /// Being removed: nothing may be read or written there.
    pub(crate) fn is_tainted(&self) -> bool {
        self.summary.is_tainted
    }

    pub(crate) fn storage_path(&self) -> String {
        format!("{}{}", self.table.prefix(), self.uuid())
    }

    /// Where its data is.
    pub(crate) fn data_prefix(&self) -> String {
        (*self.summary.data_prefix).to_owned()
    }

    pub(crate) fn default_lease_seconds(&self, server: &Settings) -> u64 {
        match self.summary.default_lease_seconds {
            0 => server
                .default_lease_seconds()
                .min(self.max_lease_seconds(server)),
            seconds => seconds,
        }
    }

    pub(crate) fn max_lease_seconds(&self, server: &Settings) -> u64 {
        match self.summary.max_lease_seconds {
            0 => server.max_lease_seconds(),
            seconds => seconds,
        }
    }

    /// Everything that is set of it, as it is stored.
    pub(crate) fn settings(&self) -> Map<String, Value> {
        let config = self.fields.get("config").and_then(Value::as_object);
        config.cloned().unwrap_or_default()
    }

    pub(crate) fn setting(&self, name: &str) -> Option<&Value> {
        self.fields
            .get("config")
            .and_then(|config| config.get(name))
    }

    // Stored in nanoseconds.
    pub(crate) fn setting_seconds(&self, name: &str) -> u64 {
        let nanoseconds = self.setting(name).and_then(Value::as_u64);
        nanoseconds.unwrap_or(0) / 1_000_000_000
    }

    /// As `sys/mounts` shows it.
    pub(crate) fn info(&self) -> Map<String, Value> {
        let flag = |name: &str| self.fields.get(name).and_then(Value::as_bool);
        let mut info = object(json!({
            "accessor": self.accessor(),
            "config": self.shown_settings(),
            "description": self.description(),
            "external_entropy_access": false,
            "local": flag("local").unwrap_or(false),
            "options": self.options(),
            "plugin_version": "",
            "running_plugin_version": RUNNING_VERSION,
            "running_sha256": "",
            "seal_wrap": flag("seal_wrap").unwrap_or(false),
            "type": self.kind(),
            "uuid": self.uuid(),
        }));
        if REGISTRY
            .iter()
            .any(|backend| backend.types[0] == self.kind())
        {
            info.insert("deprecation_status".to_owned(), json!("supported"));
        }
        info
    }
}

const RUNNING_VERSION: &str = concat!("v", env!("CARGO_PKG_VERSION"), "+builtin.holdfast");

impl fmt::Debug for MountEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.kind(), self.path())
    }
}

/// An entry and the bytes it was read from, for preconditions.
#[derive(Clone, Debug)]
pub(crate) struct StoredMount {
    pub(crate) entry: MountEntry,
    pub(crate) storage_path: String,
    pub(crate) stored: StoredValue,
}

/// All tables at one moment. A clone shares its structure with the original.
#[derive(Clone, Default)]
pub(crate) struct MountTable {
    /// By API path.
    mounts: OrdMap<String, Arc<StoredMount>>,
    /// By storage path.
    stored_at: OrdMap<String, Arc<StoredMount>>,
    /// Accessor and API path.
    accessors: OrdSet<(String, String)>,
    /// No API path is longer, which bounds the cost of routing.
    path_bytes_max: usize,
    changes: Changes,
    restore_epoch: u64,
    validated: Validated,
    /// Paths of restored namespaces, which are not served.
    namespaces: Arc<[String]>,
    /// Some table is still in Vault's form and must be converted before a change.
    pub(crate) is_legacy: bool,
}

impl MountTable {
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &Arc<StoredMount>> {
        self.all().filter(|mount| !mount.entry.table.is_auth())
    }

    pub(crate) fn auths(&self) -> impl Iterator<Item = &Arc<StoredMount>> {
        self.all().filter(|mount| mount.entry.table.is_auth())
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<StoredMount>> {
        self.mounts.values()
    }

    /// The mount at exactly this path (as requests name it, ending in `/`).
    pub(crate) fn at(&self, path: &str) -> Option<&Arc<StoredMount>> {
        self.mounts.get(path)
    }

    pub(crate) fn with_accessor(&self, accessor: &str) -> Option<&Arc<StoredMount>> {
        let first = (accessor.to_owned(), String::new());
        let (_, path) = self.accessors.range(first..).next()?;
        self.at(path)
            .filter(|mount| mount.entry.accessor() == accessor)
    }

    /// The mount that serves `path`, and the rest of the path below it. A mount's own
    /// path matches with and without its last slash.
    pub(crate) fn route<'p>(&self, path: &'p str) -> Option<(&Arc<StoredMount>, &'p str)> {
        let folder = [path, "/"].concat();
        let ends = folder.rmatch_indices('/').map(|(slash, _)| slash + 1);
        ends.filter(|end| *end <= self.path_bytes_max)
            .find_map(|end| {
                let mount = self
                    .at(&folder[..end])
                    .filter(|mount| !mount.entry.is_tainted())?;
                Some((mount, path.get(end..).unwrap_or_default()))
            })
    }

    /// The error for a path that no mount serves.
    pub(crate) fn no_route(&self, path: &str) -> VaultError {
        match self
            .namespaces
            .iter()
            .find(|name| name.ends_with('/') && path.starts_with(*name))
        {
            Some(name) => VaultError::BadRequest(format!(
                "Holdfast does not support the namespace {name:?}; its data is kept"
            )),
            None => VaultError::NoRoute {
                path: path.to_owned(),
            },
        }
    }

    /// A mount that another at `path` (ending in `/`) would hide or be hidden by.
    pub(crate) fn conflict(&self, path: &str) -> Option<&MountEntry> {
        let mut folders = path.match_indices('/').map(|(slash, _)| &path[..=slash]);
        let above = folders.find_map(|folder| self.at(folder));
        let from = (Bound::Included(path), Bound::Unbounded);
        let next = self.mounts.range::<_, str>(from).next();
        let below = next.filter(|(taken, _)| taken.starts_with(path));
        Some(&above.or(below.map(|(_, mount)| mount))?.entry)
    }

    /// Makes `batch`, which writes or deletes the mount stored at `changed`, conflict with
    /// every other change of the tables.
    pub(crate) fn fence(
        &self,
        session: &Session,
        batch: &mut Batch<'_>,
        changed: &str,
    ) -> Result<()> {
        let system = self.at("sys/").ok_or_else(|| malformed("core/mounts"))?;
        let barrier = &session.unsealed.barrier;
        let fence = barrier.encrypt(&system.storage_path, &system.entry.to_json());
        self.changes.put_next(batch, &fence, changed);
        batch.expect(&system.storage_path, Some(&system.stored));
        batch.put_plain(&system.storage_path, fence);
        Ok(())
    }
}

pub(crate) fn find_backend(is_auth: bool, kind: &str, version: &str) -> Option<&'static Backend> {
    REGISTRY.iter().find(|backend| {
        matches!(backend.class, Class::Auth(_)) == is_auth
            && backend.types.contains(&kind)
            && backend.versions.contains(&version)
    })
}
