//! `sys/mounts` and `sys/auth`: list, read, enable, disable, tune.

use std::sync::Arc;

use serde_json::{Map, Value, json};

use crate::logical::{Access, Fields, Name, Reply, Schema, bad, data, data_twice};
use crate::vault::mounts::legacy_tables::convert_legacy_tables;
use crate::vault::mounts::unserved::{self, described};
use crate::vault::mounts::upgrade::{check_upgrade, run_upgrade_hook, start_upgrade};
use crate::vault::mounts::{MountEntry, MountTable, Table, find_backend, note};
use crate::vault::tokens::{Call, Route};
use crate::vault::{Response, Result, object, text_field, uuid};

/// Paths that belong to the server.
pub(crate) const PROTECTED: [&str; 5] = ["audit/", "auth/", "sys/", "cubbyhole/", "identity/"];
const AUTH: &str = "auth/";
/// The mount whose entry every change of the mount tables writes.
const SYSTEM: &str = "sys/";
const PATH_BYTES_MAX: usize = 512;

pub(crate) fn secrets_routes() -> Vec<Route> {
    vec![
        Route::new("mounts")
            .tolerate_slash()
            .read("mounts-list-secrets-engines", "List the secrets engines.")
            .returns(Schema::inline("{Mount}").with(&[MOUNT]))
            .run(|call| list(call, "")),
        Route::new("plugins/reload/backend")
            .write(
                "plugins-reload-backends",
                "Succeed at once, because every change of a setting applies without a reload.",
            )
            .takes(RELOAD_REQUEST)
            .returns(Schema::new("PluginReload", "reload_id  string!"))
            .run(reload),
        Route::new("mounts/{*path}/tune")
            .tolerate_slash()
            .read("mounts-read-tuning-information", "Read a mount's settings.")
            .returns(TUNING)
            .run(|call| read_tuning(call, ""))
            .write("mounts-tune-configuration-parameters", "Change settings.")
            .takes(TUNING_REQUEST)
            .may_return(Schema::NO_DATA)
            .run(|call| change(call, "", Change::Tune)),
        Route::new("mounts/{*path}")
            .name(Name::PATH)
            .read("mounts-read-configuration", "Read a mount.")
            .returns(MOUNT)
            .run(|call| read(call, ""))
            .write("mounts-enable-secrets-engine", "Enable the secrets engine.")
            .takes(MOUNT_REQUEST)
            .run(|call| change(call, "", Change::Enable))
            .delete(
                "mounts-disable-secrets-engine",
                "Disable it and delete its data.",
            )
            .run(|call| change(call, "", Change::Disable)),
    ]
}

pub(crate) fn auth_routes() -> Vec<Route> {
    vec![
        Route::new("auth")
            .read("auth-list-enabled-methods", "List the auth methods.")
            .returns(Schema::inline("{Mount}").with(&[MOUNT]))
            .run(|call| list(call, AUTH)),
        Route::new("auth/{*path}/tune")
            .access(Access::Sudo)
            .tolerate_slash()
            .read("auth-read-tuning-information", "Read a mount's settings.")
            .returns(TUNING)
            .run(|call| read_tuning(call, AUTH))
            .write("auth-tune-configuration-parameters", "Change settings.")
            .takes(TUNING_REQUEST)
            .run(|call| change(call, AUTH, Change::Tune)),
        Route::new("auth/{*path}")
            .access(Access::Sudo)
            .name(Name::PATH)
            .read("auth-read-configuration", "Read a mount.")
            .returns(MOUNT)
            .run(|call| read(call, AUTH))
            .write("auth-enable-method", "Enable the auth method.")
            .takes(AUTH_REQUEST)
            .run(|call| change(call, AUTH, Change::Enable))
            .delete("auth-disable-method", "Disable it and delete its data.")
            .run(|call| change(call, AUTH, Change::Disable)),
    ]
}

async fn tune(call: &Call, table: &MountTable, path: &str) -> Result<Option<Response>> {
    let (storage, session, request) = (&call.storage, &call.session, &call.request);
    let Some(mount) = table.at(path) else {
        return bad(format!(
            "tune of path {path:?} failed: no mount entry found"
        ));
    };
    let nothing = Map::new();
    let body = request.body.as_ref().unwrap_or(&nothing);
    let mut tuned = mount.entry.clone().tuned(body)?;
    let is_upgrade = tuned.options()["version"] == "2" && mount.entry.options()["version"] != "2";
    if is_upgrade {
        tuned = check_upgrade(storage, session, tuned).await?;
    }
    let mut batch = session.batch();
    table.fence(session, &mut batch, &mount.storage_path)?;
    if mount.entry.path() != SYSTEM {
        batch.expect(&mount.storage_path, Some(&mount.stored));
    }
    batch.put(&mount.storage_path, &tuned.to_json());
    if is_upgrade {
        note::reset(session, &mut batch, &mount.entry, None);
    }
    match storage.finish(batch, Response::default()).await? {
        Some(_) if is_upgrade => Ok(Some(start_upgrade(storage, path).await)),
        response => Ok(response),
    }
}

async fn enable(call: &Call, table: &MountTable, path: &str) -> Result<Option<Response>> {
    let (storage, session, request) = (&call.storage, &call.session, &call.request);
    let nothing = Map::new();
    let body = request.body.as_ref().unwrap_or(&nothing);
    let entry = match path.strip_prefix(AUTH) {
        Some(path) => new_auth(path, body)?,
        None => new_entry(path, body)?,
    };
    if !path.starts_with(AUTH) && PROTECTED.iter().any(|taken| path.starts_with(taken)) {
        return bad(format!("cannot mount \"{path}\""));
    }
    if let Some(backend) = entry
        .backend()
        .filter(|it| 0 < it.level && entry.upgrade().is_none())
    {
        storage.require_level(backend.level, &format!("the {}", described(&entry)))?;
    }
    // Version 0.1.0 does not read this table.
    if entry.table == Table::LocalAuth {
        storage.require_upgraded_cluster("a local auth method")?;
    }
    let max = entry.max_lease_seconds(&storage.settings());
    if storage.settings().max_lease_ttl.is_some()
        && max < entry.setting_seconds("default_lease_ttl")
    {
        return bad(format!(
            "given default lease TTL greater than system max lease TTL of {max}"
        ));
    }
    if let Some(taken) = table.conflict(path) {
        return bad(format!("path is already in use at {}", taken.path()));
    }
    let mut batch = session.batch();
    table.fence(session, &mut batch, &entry.storage_path())?;
    batch.put(&entry.storage_path(), &entry.to_json());
    if let Some(upgrade) = entry.upgrade() {
        storage.require_upgraded_cluster("KV version 2")?;
        run_upgrade_hook(storage, upgrade.step, session, &entry, &mut batch).await?;
    }
    storage.finish(batch, Response::default()).await
}

async fn disable(call: &Call, table: &MountTable, path: &str) -> Result<Reply> {
    if path == "auth/token/" {
        return bad("token credential backend cannot be disabled");
    }
    if !path.starts_with(AUTH) && PROTECTED.iter().any(|taken| path.starts_with(taken)) {
        return bad(format!("cannot unmount \"{path}\""));
    }
    match table.at(path) {
        Some(mount) => super::unmount::disable(call, table, mount).await,
        None => Ok(().into()),
    }
}

/// The mount tables, and the path of the mount that a call names below `root`.
async fn located(call: &Call, root: &str) -> Result<(Arc<MountTable>, String)> {
    Ok((
        MountTable::read(&call.session).await?,
        format!("{root}{}/", call.param("path")),
    ))
}

async fn list(call: Call, root: &str) -> Result<Response> {
    let table = MountTable::read(&call.session).await?;
    let mounts = table
        .all()
        .map(|mount| &mount.entry)
        .filter(|entry| entry.table.is_auth() == (root == AUTH));
    Ok(data_twice(
        mounts
            .map(|entry| (entry.path().to_owned(), entry.info().into()))
            .collect(),
    ))
}

async fn read(call: Call, root: &str) -> Result<Response> {
    let (table, path) = located(&call, root).await?;
    match (table.at(&path), path.strip_prefix(AUTH)) {
        (Some(mount), _) => Ok(data_twice(mount.entry.info())),
        (None, Some(path)) => bad(format!("No auth engine at {path}")),
        (None, None) => bad(format!("No secret engine mount at {path}")),
    }
}

async fn read_tuning(call: Call, root: &str) -> Result<Response> {
    let (table, path) = located(&call, root).await?;
    match table.at(&path) {
        Some(mount) => Ok(data_twice(mount.entry.tuning(&call.storage.settings()))),
        None => bad(format!("cannot fetch sysview for path {path:?}")),
    }
}

async fn reload(call: Call) -> Result<Response> {
    let mounts = call.fields().comma_texts("mounts")?.unwrap_or_default();
    if call.fields().text("plugin")?.is_empty() == mounts.is_empty() {
        return bad("give either plugin or mounts");
    }
    let table = MountTable::read(&call.session).await?;
    let is_mounted = |it: &&String| table.at(&format!("{}/", it.trim_matches('/'))).is_some();
    match mounts.iter().find(|it| !is_mounted(it)) {
        Some(path) => bad(format!("cannot fetch mount entry on {path:?}")),
        None => Ok(data(object(json!({"reload_id": uuid()})))),
    }
}

enum Change {
    Enable,
    Disable,
    Tune,
}

async fn change(call: Call, root: &str, change: Change) -> Result<Reply> {
    let (table, path) = located(&call, root).await?;
    let (storage, session) = (&call.storage, &call.session);
    // Enabling or disabling an auth method needs the sudo capability of `sys/auth`.
    let is_misplaced = root != AUTH && path.starts_with(AUTH);
    match change {
        _ if table.is_legacy => convert_legacy_tables(storage, session)
            .await
            .map(|()| Reply::Retry),
        Change::Enable if is_misplaced => bad(format!("cannot mount {path:?}")),
        Change::Disable if is_misplaced => bad(format!("cannot unmount {path:?}")),
        Change::Enable => enable(&call, &table, &path).await.map(Reply::from),
        Change::Disable => disable(&call, &table, &path).await,
        Change::Tune => tune(&call, &table, &path).await.map(Reply::from),
    }
}

fn new_entry(path: &str, body: &Map<String, Value>) -> Result<MountEntry> {
    let kind = text_field(body, "type");
    if kind.is_empty() {
        return bad("backend type must be specified as a string");
    }
    check_path(path)?;
    let options = body.get("options").cloned().unwrap_or(Value::Null);
    let version = options.get("version").and_then(version_text);
    // `kv-v1` stands for the type `kv` with the option `version = 1`.
    let (base, implied) = kind
        .rsplit_once("-v")
        .map_or((kind, None), |(base, version)| (base, Some(version)));
    for version in [implied, version.as_deref()].map(Option::unwrap_or_default) {
        match find_backend(false, base, version) {
            Some(_) => {}
            None if find_backend(false, base, "").is_none() => {
                return Err(unserved::unknown_type(kind, false));
            }
            None => {
                return bad(format!(
                    "nil backend of type \"{kind}\" returned from factory"
                ));
            }
        }
    }
    let local = flag(body, "local")?;
    let table = if local {
        Table::LocalSecret
    } else {
        Table::Secret
    };
    let mut options = json!(options.as_object());
    if let Some(version) = implied.or(version.as_deref()) {
        options["version"] = json!(version);
    }
    let entry = MountEntry::new(table, path, base, text_field(body, "description"));
    entry
        .with("options", options)
        .with("seal_wrap", json!(flag(body, "seal_wrap")?))
        .configured(body.get("config"))
}

fn new_auth(path: &str, body: &Map<String, Value>) -> Result<MountEntry> {
    let kind = text_field(body, "type");
    match kind {
        "" => return bad("backend type must be specified as a string"),
        _ if find_backend(true, kind, "").is_some() => {}
        "token" => return bad("token credential backend cannot be instantiated"),
        _ => return Err(unserved::unknown_type(kind, true)),
    }
    check_path(path)?;
    let options = body.get("options").cloned().unwrap_or_default();
    if options
        .get("version")
        .and_then(version_text)
        .is_some_and(|text| !text.is_empty())
    {
        return bad(format!(
            "auth method {kind:?} does not allow setting a version"
        ));
    }
    let table = match flag(body, "local")? {
        true => Table::LocalAuth,
        false => Table::Auth,
    };
    MountEntry::new(table, path, kind, text_field(body, "description"))
        .with("seal_wrap", json!(flag(body, "seal_wrap")?))
        .with(
            "options",
            json!(options.as_object().cloned().unwrap_or_default()),
        )
        .with("config", json!({"token_type": 3}))
        .configured(body.get("config"))
}

fn flag(body: &Map<String, Value>, name: &str) -> Result<bool> {
    Ok(Fields::of(Some(body)).boolean(name)? == Some(true))
}

fn version_text(version: &Value) -> Option<String> {
    match version {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Whether `path`, which ends in `/`, is a valid mount path.
pub(crate) fn is_sound(path: &str) -> bool {
    let inside = path.trim_end_matches('/');
    !inside.is_empty()
        && inside.len() <= PATH_BYTES_MAX
        && inside
            .split('/')
            .all(|part| !matches!(part, "" | "." | ".."))
        && inside.trim() == inside
        && !inside.chars().any(char::is_control)
}

fn check_path(path: &str) -> Result<()> {
    match is_sound(path) {
        true => Ok(()),
        false => bad(format!("invalid mount path {path:?}")),
    }
}

const RELOAD_REQUEST: Schema = Schema::new(
    "PluginReloadRequest",
    "plugin  string    A plugin's name.
     mounts  [string]  Or the paths of some mounts.
     scope   string    global or empty. Every node is current either way.",
);
const MOUNT_REQUEST: Schema = Schema::new(
    "MountRequest",
    "type                     string!   The type of secrets engine.
     description              string    Free text.
     config                   object    force_no_cache and the fields of the tune request.
     options                  {string}  version: 1 or 2.
     local                    boolean   Keep it out of replication.
     seal_wrap                boolean   Stored and shown. The barrier alone encrypts the entries.
     plugin_name              string    Ignored: type selects the plugin.
     external_entropy_access  boolean   Ignored: the operating system is the only source.
     plugin_version           string    Ignored: the plugins are built in.",
);
const AUTH_REQUEST: Schema = Schema::new(
    "AuthRequest",
    "type                     string!   The type of auth method.
     description              string    Free text.
     config                   object    The fields of the tune request.
     local                    boolean   Keep it out of replication.
     seal_wrap                boolean   Stored and shown. The barrier alone encrypts the entries.
     plugin_name              string    Ignored: type selects the plugin.
     external_entropy_access  boolean   Ignored: the operating system is the only source.
     plugin_version           string    Ignored: the plugins are built in.
     options                  {string}  Stored and shown.",
);
const TUNING_REQUEST: Schema = Schema::new(
    "TuningRequest",
    "default_lease_ttl             duration  `system` selects the server's value.
     max_lease_ttl                 duration  The longest lease. `system` selects the server's.
     description                   string    Free text.
     listing_visibility            string    hidden, or unauth to list it without a token.
     token_type                    string    Auth methods only.
     passthrough_request_headers   [string]  Stored and shown. No built-in backend reads a header.
     allowed_response_headers      [string]  Stored and shown. ACME sets its headers without it.
     audit_non_hmac_request_keys   [string]  Request fields that the audit log does not hash.
     audit_non_hmac_response_keys  [string]  The same for responses.
     options                       {string}  version: 2 upgrades a KV mount.
     user_lockout_config           object    lockout_threshold, lockout_duration, lockout_counter_reset_duration, lockout_disable.
     force_no_cache                boolean   Ignored: only a new mount takes it.
     plugin_version                string    Ignored: the plugins are built in.",
);
pub(crate) const MOUNT: Schema = Schema::new(
    "Mount",
    "accessor                 string!
     config                   object!
     description              string!
     external_entropy_access  boolean!
     local                    boolean!
     options                  object?!
     plugin_version           string!
     running_plugin_version   string!
     running_sha256           string!
     seal_wrap                boolean!
     type                     string!
     uuid                     string!
     deprecation_status       string",
);
const TUNING: Schema = Schema::new(
    "Tuning",
    "default_lease_ttl                    integer!
     description                          string!
     force_no_cache                       boolean!
     max_lease_ttl                        integer!
     options                              object
     token_type                           string
     listing_visibility                   string
     passthrough_request_headers          [string]
     allowed_response_headers             [string]
     audit_non_hmac_request_keys          [string]
     audit_non_hmac_response_keys         [string]
     user_lockout_threshold               integer
     user_lockout_duration                integer
     user_lockout_counter_reset_duration  integer
     user_lockout_disable                 boolean",
);
