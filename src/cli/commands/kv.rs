//! `kv`: finds the mount's version and inserts the path segment that version 2 needs.

use anyhow::{Context, bail, ensure};
use http::{Method, StatusCode};
use serde_json::{Map, Value, json};

use super::call::{find, has_status, send, trimmed};
use super::logical::{SNAPSHOT, change, list, missing};
use super::secret::{confirm, data_rows, show, show_or, warn};
use super::{Call, Command, Outcome};
use crate::cli::client::Client;
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Duration, Integer, List, Pairs, Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{cell, pairs, print, table};

pub(super) const MOUNT: &[Flag] = &[flag(
    "mount",
    Text,
    "Path of the mount; KEY is then relative to it",
)];
const VERSION: &[Flag] = &[flag("version", Integer, "Version of the secret")];
const VERSIONS: &[Flag] = &[flag(
    "versions",
    List,
    "Comma-separated versions of the secret",
)];
const CAS: &[Flag] = &[flag(
    "cas",
    Integer,
    "Write only if this is the current version; 0 if none",
)];
const PATCH: &[Flag] = &[
    flag(
        "method",
        Text,
        "patch, or rw to read and write; the default tries them in turn",
    ),
    flag("remove-data", List, "Field to remove; may be repeated"),
];
const METADATA: &[Flag] = &[
    flag("max-versions", Integer, "Number of versions to keep"),
    flag("cas-required", Switch, "Require -cas for every write"),
    flag(
        "delete-version-after",
        Duration,
        "Delete each version at this age",
    ),
    flag("custom-metadata", Pairs, "Custom metadata; may be repeated"),
];
const REMOVE_METADATA: &[Flag] = &[flag(
    "remove-custom-metadata",
    List,
    "Metadata key to remove",
)];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "kv get KEY",
        about: "Read a secret",
        flags: &[MOUNT, VERSION, SNAPSHOT],
        run: get,
    },
    Command {
        usage: "kv put KEY DATA...",
        about: "Write a secret, replacing all of its fields",
        flags: &[MOUNT, CAS],
        run: put,
    },
    Command {
        usage: "kv patch KEY [DATA...]",
        about: "Change some fields of a secret (version 2)",
        flags: &[MOUNT, CAS, PATCH],
        run: patch,
    },
    Command {
        usage: "kv list [KEY]",
        about: "List the secrets in a folder",
        flags: &[MOUNT, SNAPSHOT],
        run: |call| {
            list(
                call,
                &Key::locate(call)?.path("metadata"),
                "list",
                call.body(SNAPSHOT),
                false,
            )
        },
    },
    Command {
        usage: "kv scan [KEY]",
        about: "List the secrets below a folder recursively",
        flags: &[MOUNT, SNAPSHOT],
        run: |call| {
            list(
                call,
                &Key::locate(call)?.path("metadata"),
                "scan",
                call.body(SNAPSHOT),
                false,
            )
        },
    },
    Command {
        usage: "kv search KEY WORD...",
        about: "List the secrets whose paths below KEY contain every word, in any case",
        flags: &[MOUNT],
        run: search,
    },
    Command {
        usage: "kv delete KEY",
        about: "Delete a secret; in version 2, its latest or the named versions",
        flags: &[MOUNT, VERSIONS],
        run: delete,
    },
    Command {
        usage: "kv undelete KEY",
        about: "Restore deleted versions (version 2)",
        flags: &[MOUNT, VERSIONS],
        run: |call| change_versions(call, "undelete"),
    },
    Command {
        usage: "kv destroy KEY",
        about: "Erase versions permanently (version 2)",
        flags: &[MOUNT, VERSIONS],
        run: |call| change_versions(call, "destroy"),
    },
    Command {
        usage: "kv rollback KEY",
        about: "Write an earlier version as the newest (version 2)",
        flags: &[MOUNT, VERSION],
        run: rollback,
    },
    Command {
        usage: "kv enable-versioning MOUNT",
        about: "Upgrade a mount from version 1 to version 2",
        flags: &[],
        run: |call| {
            let (mount, body) = (call.path(), json!({"options": {"version": "2"}}));
            let response = call.put(&format!("sys/mounts/{mount}/tune"), &body)?;
            confirm(&response, &format!("Tuned the secrets engine at: {mount}/"))
        },
    },
    Command {
        usage: "kv metadata get KEY",
        about: "Show a secret's settings and versions",
        flags: &[MOUNT],
        run: get_metadata,
    },
    Command {
        usage: "kv metadata put KEY",
        about: "Set a secret's settings",
        flags: &[MOUNT, METADATA],
        run: |call| {
            change(
                call,
                Method::PUT,
                &versioned(call, "metadata")?,
                &call.body(METADATA),
            )
        },
    },
    Command {
        usage: "kv metadata patch KEY",
        about: "Change some of a secret's settings",
        flags: &[MOUNT, METADATA, REMOVE_METADATA],
        run: |call| {
            let mut body = call.body(METADATA);
            for name in call.list("remove-custom-metadata") {
                body["custom_metadata"][name] = Value::Null;
            }
            change(call, Method::PATCH, &versioned(call, "metadata")?, &body)
        },
    },
    Command {
        usage: "kv metadata delete KEY",
        about: "Erase a secret and all of its versions",
        flags: &[MOUNT],
        run: |call| {
            change(
                call,
                Method::DELETE,
                &versioned(call, "metadata")?,
                &Value::Null,
            )
        },
    },
];

/// A secret's path as the user wrote it.
pub(super) struct Key {
    pub full: String,
    /// The server's description of the mount; `Null` if it has none.
    mount: Value,
}

impl Key {
    pub fn locate(call: &Call) -> anyhow::Result<Self> {
        let full = format!(
            "{}/{}",
            trimmed(call.text("mount").unwrap_or_default()),
            call.path()
        );
        Self::at(call, trimmed(&full))
    }

    pub fn at(call: &Call, full: &str) -> anyhow::Result<Self> {
        if full.is_empty() {
            return Err(Exit::local("no path; pass KEY or -mount"));
        }
        let path = format!("sys/internal/ui/mounts/{full}");
        let mut mount = find(&call.client.preflight(), &path, &Value::Null)?.unwrap_or_default();
        Ok(Self {
            full: full.to_owned(),
            mount: mount["data"].take(),
        })
    }

    /// As [`Self::locate`], but refuses the other engines.
    pub fn locate_in_kv(call: &Call) -> anyhow::Result<Self> {
        let key = Self::locate(call)?;
        match key.mount["type"].as_str() {
            Some("kv" | "generic") => Ok(key),
            _ => Err(Exit::local(format!("{} is not in a KV mount", key.full))),
        }
    }

    pub fn is_versioned(&self) -> bool {
        self.mount["options"]["version"] == "2"
    }

    /// Without a final slash.
    pub fn mount_path(&self) -> &str {
        trimmed(self.mount["path"].as_str().unwrap_or_default())
    }

    /// The API path; `segment` applies to version 2 only.
    pub fn path(&self, segment: &str) -> String {
        self.path_of(&self.full, segment)
    }

    /// The same for another secret or folder of the mount.
    pub fn path_of(&self, full: &str, segment: &str) -> String {
        let mount = self.mount_path();
        match self.is_versioned() {
            true => format!(
                "{mount}/{segment}{}",
                full.strip_prefix(mount).unwrap_or_default()
            ),
            false => full.to_owned(),
        }
    }

    /// For the commands that exit with 1 on a version 1 mount.
    fn versioned_path(&self, segment: &str) -> anyhow::Result<String> {
        let action = match segment {
            _ if self.is_versioned() => return Ok(self.path(segment)),
            "metadata" => "Metadata",
            "undelete" => "Undelete",
            "destroy" => "Destroy",
            _ => "-versions",
        };
        Err(Exit::local(format!(
            "{action} not supported on KV Version 1\n{UPGRADE}"
        )))
    }
}

const UPGRADE: &str = "Hint: `holdfast kv enable-versioning` upgrades a mount";

fn versioned(call: &Call, segment: &str) -> anyhow::Result<String> {
    Key::locate(call)?.versioned_path(segment)
}

/// For `patch` and `rollback`, which exit with 2 on a version 1 mount.
fn versioned_data(call: &Call, command: &str) -> anyhow::Result<String> {
    let key = Key::locate(call)?;
    ensure!(
        key.is_versioned(),
        "K/V engine mount must be version 2 for {command} support\n{UPGRADE}"
    );
    Ok(key.path("data"))
}

fn get(call: &Call) -> Outcome {
    let key = Key::locate(call)?;
    let (path, is_versioned) = (key.path("data"), key.is_versioned());
    let query = if is_versioned {
        call.body(&[VERSION, SNAPSHOT].concat())
    } else {
        call.body(SNAPSHOT)
    };
    let response = find(&call.wrapping()?, &path, &query)?.with_context(|| missing(&path))?;
    let data = &response["data"];
    if response["wrap_info"].is_object() {
        return show(&call.output, &response);
    }
    match (&call.output.field, is_versioned) {
        (Some(_), true) if data["data"].is_null() => bail!("No data found at {path}"),
        (Some(name), true) => {
            let whole = (name == "data").then_some(&data["data"]);
            let value = data["data"].get(name).or(whole);
            call.output.selected(value.unwrap_or(&Value::Null), "map")
        }
        _ if !call.output.is_table() => show(&call.output, &response),
        (_, true) => {
            let parts = [
                ("Metadata".into(), &data["metadata"]),
                ("Data".into(), &data["data"]),
            ];
            print_sections(call, &response, Some(("Secret Path", &path)), &parts)
        }
        (_, false) => print_sections(call, &response, None, &[("Data".into(), data)]),
    }
}

fn put(call: &Call) -> Outcome {
    let data = call.data()?;
    let key = Key::locate(call)?;
    let cas = call.integer("cas").filter(|cas| 0 <= *cas);
    match key.is_versioned() {
        true => write_version(call, Method::PUT, &key.path("data"), data, cas),
        // Ignoring the flag would overwrite what the caller meant to protect.
        false if cas.is_some() => Err(Exit::local("-cas needs a KV version 2 mount")),
        false => change(call, Method::PUT, &key.full, &data.into()),
    }
}

fn patch(call: &Call) -> Outcome {
    let mut changes = call.data()?;
    changes.extend(
        call.list("remove-data")
            .map(|name| (name.to_owned(), Value::Null)),
    );
    if changes.is_empty() {
        return Err(Exit::local("Must supply data"));
    }
    let path = versioned_data(call, "patch")?;
    let cas = call.integer("cas").filter(|cas| 0 < *cas);
    match call.text("method") {
        method @ (None | Some("patch")) => {
            match write_version(call, Method::PATCH, &path, changes.clone(), cas) {
                // The token may have `read` and `update` without `patch`.
                Err(error) if method.is_none() && has_status(&error, StatusCode::FORBIDDEN) => {}
                Err(error) if has_status(&error, StatusCode::NOT_FOUND) => bail!(missing(&path)),
                outcome => return outcome,
            }
        }
        Some("rw") => call.refuse_curl()?,
        Some(_) => bail!("-method: expected patch or rw"),
    }
    let (data, version) = read_version(call, &path, &Value::Null)?;
    let mut data = data.with_context(|| missing(&path))?;
    for (name, value) in changes {
        match value {
            Value::Null => data.remove(&name),
            value => data.insert(name, value),
        };
    }
    write_version(call, Method::PUT, &path, data, cas.or(Some(version)))
}

fn search(call: &Call) -> Outcome {
    // `str::to_lowercase` would treat a sigma at the end of a word differently.
    let fold = |text: &str| String::from_iter(text.chars().flat_map(char::to_lowercase));
    call.refuse_curl()?;
    let (key, words) = (
        Key::locate_in_kv(call)?,
        fold(&call.arguments[1..].join(" ")),
    );
    let mut names = all_keys(&call.client, &key.path("metadata"), json!({"scan": true}))?;
    names.retain(|name| {
        let name = fold(name);
        words.split_whitespace().all(|word| name.contains(word))
    });
    ensure!(!names.is_empty(), "No secret below {} matches", key.full);
    let paths = Vec::from_iter(names.iter().map(|name| format!("{}/{name}", key.full)));
    let rows = paths.iter().map(|path| vec![path.clone()]);
    call.output
        .data(&json!(paths), || table(&["Secrets"], rows))
}

/// Every page of a list or scan, because a policy's `pagination_limit` shortens one without notice.
pub(super) fn all_keys(
    client: &Client,
    path: &str,
    mut query: Value,
) -> anyhow::Result<Vec<String>> {
    let mut keys = Vec::new();
    while let Some(page) = find(client, path, &query)?
        && let Some(names) = page["data"]["keys"].as_array()
        && let Some(last) = names.last().filter(|last| **last != query["after"])
    {
        keys.extend(names.iter().filter(|it| *it != "").map(cell));
        query["after"] = last.clone();
    }
    Ok(keys)
}

fn rollback(call: &Call) -> Outcome {
    if call.integer("version").is_none_or(|version| version <= 0) {
        return Err(Exit::local("Version flag must be specified"));
    }
    call.refuse_curl()?;
    let path = versioned_data(call, "rollback")?;
    let (_, current) = read_version(call, &path, &Value::Null)?;
    let (data, _) = read_version(call, &path, &call.body(VERSION))?;
    let data = data.context("Cannot roll back to a version that has been deleted or destroyed")?;
    let body = json!({"data": data, "options": {"cas": current}});
    change(call, Method::PUT, &path, &body)
}

/// A version's data, unless it is deleted, and its number.
fn read_version(
    call: &Call,
    path: &str,
    query: &Value,
) -> anyhow::Result<(Option<Map<String, Value>>, i64)> {
    let response = find(&call.client, path, query)?.unwrap_or_default();
    let version = response["data"]["metadata"]["version"].as_i64();
    let data = response["data"]["data"].as_object().cloned();
    Ok((data, version.with_context(|| missing(path))?))
}

fn write_version(
    call: &Call,
    method: Method,
    path: &str,
    data: Map<String, Value>,
    cas: Option<i64>,
) -> Outcome {
    let options = cas.map_or(json!({}), |cas| json!({"cas": cas}));
    let body = json!({"data": data, "options": options});
    let response = send(&call.wrapping()?, method, path, &body)?;
    if !call.output.is_table() || !response["data"].is_object() {
        return show_or(&call.output, &response, &format!("Data written to: {path}"));
    }
    let parts = [("Metadata".into(), &response["data"])];
    print_sections(call, &response, Some(("Secret Path", path)), &parts)
}

fn delete(call: &Call) -> Outcome {
    let key = Key::locate(call)?;
    let Some(body) = versions(call) else {
        return change(call, Method::DELETE, &key.path("data"), &Value::Null);
    };
    // On version 1, ignoring -versions would delete the only copy.
    let response = call.put(&key.versioned_path("delete")?, &body)?;
    let success = format!("Data deleted (if it existed) at: {}", key.path("data"));
    show_or(&call.output, &response, &success)
}

fn change_versions(call: &Call, segment: &str) -> Outcome {
    let Some(body) = versions(call) else {
        return Err(Exit::local(format!(
            "No versions provided, use the \"-versions\" flag to specify the version to {segment}."
        )));
    };
    change(call, Method::PUT, &versioned(call, segment)?, &body)
}

fn versions(call: &Call) -> Option<Value> {
    let versions = call.list("versions").flat_map(|list| list.split(','));
    let versions: Vec<&str> = versions.map(str::trim).collect();
    (!versions.is_empty()).then(|| json!({"versions": versions}))
}

fn get_metadata(call: &Call) -> Outcome {
    let path = versioned(call, "metadata")?;
    let response = find(&call.wrapping()?, &path, &Value::Null)?.with_context(|| missing(&path))?;
    let Some(mut settings) = response["data"]
        .as_object()
        .filter(|_| call.output.is_table())
        .cloned()
    else {
        return show(&call.output, &response);
    };
    let versions = settings.remove("versions").unwrap_or_default();
    let mut versions: Vec<_> = versions.as_object().into_iter().flatten().collect();
    versions.sort_by_key(|(number, _)| number.parse::<u64>().ok());
    let settings = Value::Object(settings);
    let mut parts = vec![("Metadata".to_owned(), &settings)];
    parts.extend(
        versions
            .into_iter()
            .map(|(number, it)| (format!("Version {number}"), it)),
    );
    print_sections(call, &response, Some(("Metadata Path", &path)), &parts)
}

/// Prints the API path and then each object as a table, all under `== Title ==` lines.
fn print_sections(
    call: &Call,
    response: &Value,
    path: Option<(&str, &str)>,
    parts: &[(String, &Value)],
) -> Outcome {
    warn(&call.output, response);
    let section = |title: &str, width: usize, body: &str| {
        let bar = "=".repeat(width.saturating_sub(title.len() + 2).max(4).div_ceil(2));
        format!("{bar} {title} {bar}\n{body}")
    };
    let mut sections = Vec::from_iter(path.map(|(title, path)| section(title, path.len(), path)));
    for (title, object) in parts {
        let rows = data_rows(object);
        if let Some(longest) = rows.iter().map(|(key, _)| key.len()).max() {
            sections.push(section(title, longest + "    Value".len(), &pairs(rows)));
        }
    }
    print(&sections.join("\n\n"))
}
