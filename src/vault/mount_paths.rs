//! `sys/mounts` and `sys/auth`: list, read, enable, disable, tune.

use serde_json::{Map, Value, json};

use super::mounts::{MountEntry, MountTable, StoredMount, Table};
use super::router::data_twice;
use super::storage::{Committed, Session};
use super::sys_paths::only;
use super::unseal::bad;
use super::userpass::locks_of;
use super::{Method, Request, Response, Vault, VaultError, text_field};

/// Paths that belong to the server.
pub(super) const PROTECTED: [&str; 5] = ["audit/", "auth/", "sys/", "cubbyhole/", "identity/"];
const AUTH: &str = "auth/";
/// Whose entry every change of the tables writes.
const SYSTEM: &str = "sys/";
/// The longest mount path, in bytes.
const PATH_BYTES_MAX: usize = 512;
/// Data of a disabled mount goes in transactions of so many keys …
const DELETE_KEYS_MAX: usize = 500;
/// … and so many bytes of keys.
const DELETE_BYTES_MAX: usize = 1 << 20;

impl Vault {
    pub(super) async fn list_mounts(&self, session: &Session) -> Result<Response, VaultError> {
        let table = MountTable::read(session).await?;
        let mounts = table.secrets().map(|mount| {
            let info = Value::Object(mount.entry.info());
            (mount.entry.path().to_owned(), info)
        });
        Ok(data_twice(mounts.collect()))
    }

    /// `sys/mounts/…`. Ways to authenticate can be seen and tuned there, and no more:
    /// `sys/auth/…` is guarded better.
    pub(super) async fn secret_mount_path(
        &self,
        session: &Session,
        path: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        if path.starts_with(AUTH) && !path.trim_end_matches('/').ends_with("/tune") {
            let path = format!("{}/", path.trim_end_matches('/'));
            match request.method {
                Method::Update => return bad(format!("cannot mount {path:?}")),
                Method::Delete => return bad(format!("cannot unmount {path:?}")),
                _ => {}
            }
        }
        self.mount_path(session, path, request).await
    }

    /// `sys/mounts/PATH`, `sys/auth/PATH` and `…/tune` of both; `None` asks for
    /// another try. `path` is as requests name it: with `auth/`.
    pub(super) async fn mount_path(
        &self,
        session: &Session,
        path: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        let table = MountTable::read(session).await?;
        if table.is_legacy && matches!(request.method, Method::Update | Method::Delete) {
            return self.convert_legacy_tables(session).await.map(|()| None);
        }
        let trimmed = path.trim_end_matches('/');
        if let Some(tuned) = trimmed.strip_suffix("/tune") {
            return self
                .tune(session, &table, &format!("{tuned}/"), request)
                .await;
        }
        let path = format!("{trimmed}/");
        match request.method {
            Method::Read => match (table.at(&path), path.strip_prefix(AUTH)) {
                (Some(mount), _) => Ok(Some(data_twice(mount.entry.info()))),
                (None, Some(path)) => bad(format!("No auth engine at {path}")),
                (None, None) => bad(format!("No secret engine mount at {path}")),
            },
            Method::Update => self.enable(session, &table, &path, request).await,
            Method::Delete => self.disable(session, &table, &path).await,
            Method::List | Method::Patch | Method::Help | Method::Recover => {
                Err(VaultError::UnsupportedOperation)
            }
        }
    }

    async fn tune(
        &self,
        session: &Session,
        table: &MountTable,
        path: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        let mount = table.at(path);
        if request.method == Method::Read {
            let text = || format!("cannot fetch sysview for path {path:?}");
            let mount = mount.ok_or_else(|| VaultError::BadRequest(text()))?;
            return Ok(Some(data_twice(mount.entry.tuning(&self.settings()))));
        }
        only(request, Method::Update)?;
        let Some(mount) = mount else {
            return bad(format!(
                "tune of path {path:?} failed: no mount entry found"
            ));
        };
        let nothing = Map::new();
        let body = request.body.as_ref().unwrap_or(&nothing);
        let tuned = mount.entry.clone().tuned(body)?;
        let mut batch = session.batch();
        table.fence(&mut batch)?;
        if mount.entry.path() != SYSTEM {
            batch.expect(&mount.storage_path, Some(&mount.stored));
        }
        batch.put(&mount.storage_path, &tuned.to_json());
        done(self.commit(batch).await?)
    }

    async fn enable(
        &self,
        session: &Session,
        table: &MountTable,
        path: &str,
        request: &Request,
    ) -> Result<Option<Response>, VaultError> {
        let nothing = Map::new();
        let body = request.body.as_ref().unwrap_or(&nothing);
        let entry = match path.strip_prefix(AUTH) {
            Some(path) => new_auth(path, body)?,
            None => new_entry(path, body)?,
        };
        if !path.starts_with(AUTH) && PROTECTED.iter().any(|taken| path.starts_with(taken)) {
            return bad(format!("cannot mount \"{path}\""));
        }
        let max = entry.max_lease_seconds(&self.settings());
        if self.settings().max_lease_ttl.is_some()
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
        table.fence(&mut batch)?;
        batch.put(&entry.storage_path(), &entry.to_json());
        done(self.commit(batch).await?)
    }

    // The entry is marked first: from then on no write can land below it, so
    // what is deleted stays deleted. A crash half way leaves the mark, and
    // disabling again goes on.
    async fn disable(
        &self,
        session: &Session,
        table: &MountTable,
        path: &str,
    ) -> Result<Option<Response>, VaultError> {
        if path == "auth/token/" {
            return bad("token credential backend cannot be disabled");
        }
        if !path.starts_with(AUTH) && PROTECTED.iter().any(|taken| path.starts_with(taken)) {
            return bad(format!("cannot unmount \"{path}\""));
        }
        let Some(mount) = table.at(path) else {
            return Ok(Some(Response::default()));
        };
        if !mount.entry.is_tainted() {
            let mut batch = session.batch();
            table.fence(&mut batch)?;
            let marked = mount.entry.clone().with("tainted", json!(true));
            batch.expect(&mount.storage_path, Some(&mount.stored));
            batch.put(&mount.storage_path, &marked.to_json());
            batch.begin_removal();
            self.commit(batch).await?;
            return Ok(None);
        }
        if path.starts_with(AUTH) {
            self.revoke_leases_below(session, path).await?;
        }
        self.delete_data(session, mount).await?;
        let mut batch = session.batch();
        table.fence(&mut batch)?;
        batch.expect(&mount.storage_path, Some(&mount.stored));
        batch.delete(&mount.storage_path);
        done(self.commit(batch).await?)
    }

    async fn delete_data(&self, session: &Session, mount: &StoredMount) -> Result<(), VaultError> {
        let mut keys = keys_below(session, mount.entry.data_prefix()).await?;
        keys.append(&mut keys_below(session, locks_of(&mount.entry)).await?);
        let mut rest = keys.as_slice();
        while !rest.is_empty() {
            let (some, later) = rest.split_at(bounded_count(rest));
            rest = later;
            let mut batch = session.batch();
            batch.expect(&mount.storage_path, Some(&mount.stored));
            some.iter().for_each(|key| batch.delete(key));
            // A conflict means that somebody else is deleting it, or that a
            // restore brought it back: the last step notices.
            self.commit(batch).await?;
        }
        Ok(())
    }
}

/// How many of these keys go in one transaction.
// At least one: a key alone is always within a transaction's bounds.
pub(super) fn bounded_count(keys: &[String]) -> usize {
    let mut bytes = 0;
    let within = keys.iter().take(DELETE_KEYS_MAX).take_while(|key| {
        bytes += key.len();
        bytes <= DELETE_BYTES_MAX
    });
    within.count().max(1)
}

/// Every key that begins so, in no particular order.
pub(super) async fn keys_below(
    session: &Session,
    prefix: String,
) -> Result<Vec<String>, VaultError> {
    let mut keys = Vec::new();
    let mut directories = vec![prefix];
    while let Some(directory) = directories.pop() {
        for name in session.reader.list(&directory).await? {
            let path = format!("{directory}{name}");
            if name.ends_with('/') {
                directories.push(path);
            } else {
                keys.push(path);
            }
        }
    }
    Ok(keys)
}

fn done(committed: Committed) -> Result<Option<Response>, VaultError> {
    match committed {
        Committed::Applied => Ok(Some(Response::default())),
        Committed::Conflict => Ok(None),
    }
}

fn new_entry(path: &str, body: &Map<String, Value>) -> Result<MountEntry, VaultError> {
    let kind = text_field(body, "type");
    if kind.is_empty() {
        return bad("backend type must be specified as a string");
    }
    check_path(path)?;
    let options = body.get("options").cloned().unwrap_or(Value::Null);
    let version = options.get("version").and_then(version_text);
    match (kind, version.as_deref()) {
        ("kv" | "kv-v1" | "generic", None | Some("" | "1")) => {}
        ("kv-v2", _) | ("kv" | "generic", Some("2")) => {
            return bad("kv version 2 is not supported yet: use version 1");
        }
        ("kv" | "kv-v1" | "generic", Some(_)) => {
            return bad(format!(
                "nil backend of type \"{kind}\" returned from factory"
            ));
        }
        _ => return bad(format!("plugin not found in the catalog: {kind}")),
    }
    let local = body.get("local").and_then(Value::as_bool).unwrap_or(false);
    let table = if local {
        Table::LocalSecret
    } else {
        Table::Secret
    };
    let options = match (kind, options) {
        ("kv-v1", _) => json!({"version": "1"}),
        (_, Value::Object(options)) => Value::Object(options),
        _ => Value::Null,
    };
    let kind = kind.trim_end_matches("-v1");
    let entry = MountEntry::new(table, path, kind, text_field(body, "description"));
    let seal_wrap = body.get("seal_wrap").and_then(Value::as_bool);
    entry
        .with("options", options)
        .with("seal_wrap", json!(seal_wrap.unwrap_or(false)))
        .configured(body.get("config"))
}

fn new_auth(path: &str, body: &Map<String, Value>) -> Result<MountEntry, VaultError> {
    let kind = text_field(body, "type");
    match kind {
        "" => return bad("backend type must be specified as a string"),
        "userpass" => {}
        "token" => return bad("token credential backend cannot be instantiated"),
        _ => return bad(format!("plugin not found in the catalog: {kind}")),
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
    let entry = MountEntry::new(Table::Auth, path, kind, text_field(body, "description"));
    entry
        .with(
            "options",
            json!(options.as_object().cloned().unwrap_or_default()),
        )
        .with("config", json!({"token_type": 3}))
        .configured(body.get("config"))
}

fn version_text(version: &Value) -> Option<String> {
    match version {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Whether a path (ending in `/`) can be one of a mount.
pub(super) fn is_sound(path: &str) -> bool {
    let inside = path.trim_end_matches('/');
    !inside.is_empty()
        && inside.len() <= PATH_BYTES_MAX
        && inside
            .split('/')
            .all(|part| !matches!(part, "" | "." | ".."))
        && inside.trim() == inside
        && !inside.chars().any(char::is_control)
}

fn check_path(path: &str) -> Result<(), VaultError> {
    match is_sound(path) {
        true => Ok(()),
        false => bad(format!("invalid mount path {path:?}")),
    }
}
