//! `secrets` and `auth`: the two mount tables.

use anyhow::bail;
use serde_json::{Map, Value, json};

use super::call::trimmed;
use super::secret::{confirm, copy_nonempty, project};
use super::{Call, Command, Outcome};
use crate::cli::flag::Kind::{Duration, Integer, List, Pairs, Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{cell, table};

const PATH: &[Flag] = &[flag("path", Text, "Mount path; the default is the type")];
const ENABLE: &[Flag] = &[
    flag("local", Switch, "Mark the mount as local to this cluster"),
    flag("seal-wrap", Switch, "Request seal wrapping"),
    flag(
        "external-entropy-access",
        Switch,
        "Request access to external entropy",
    ),
];
const ENTRY: &[Flag] = &[
    flag("description", Text, "Description of the mount"),
    flag("options", Pairs, "Option of the backend; may be repeated"),
];
const VERSION: &[Flag] = &[flag("version", Integer, "Same as -options=version=NUMBER")];
const CONFIG: &[Flag] = &[
    flag(
        "default-lease-ttl",
        Duration,
        "Default TTL of leases and tokens",
    ),
    flag(
        "max-lease-ttl",
        Duration,
        "Maximum TTL of leases and tokens",
    ),
    flag(
        "audit-non-hmac-request-keys",
        List,
        "Request key to audit in plaintext",
    ),
    flag(
        "audit-non-hmac-response-keys",
        List,
        "Response key to audit in plaintext",
    ),
    flag("listing-visibility", Text, "unauth or hidden"),
    flag(
        "passthrough-request-headers",
        List,
        "Request header to pass to the backend",
    ),
    flag(
        "allowed-response-headers",
        List,
        "Response header that the backend may set",
    ),
    flag("plugin-version", Text, "Version of the backend"),
];
const NO_CACHE: &[Flag] = &[flag("force-no-cache", Switch, "Disable caching")];
const TOKEN_TYPE: &[Flag] = &[flag(
    "token-type",
    Text,
    "Type of the tokens that logins return",
)];
const LOCKOUT: &[Flag] = &[
    flag(
        "user-lockout-threshold",
        Text,
        "Failed logins that lock a user",
    )
    .sets("lockout_threshold"),
    flag("user-lockout-duration", Duration, "Length of a lockout").sets("lockout_duration"),
    flag(
        "user-lockout-counter-reset-duration",
        Duration,
        "Time until failures are forgotten",
    )
    .sets("lockout_counter_reset_duration"),
    flag("user-lockout-disable", Switch, "Never lock users").sets("lockout_disable"),
];
const DETAILED: &[Flag] = &[flag("detailed", Switch, "Show more columns")];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "secrets list",
        about: "List the secrets engines",
        flags: &[DETAILED],
        run: |call| list(call, &SECRETS),
    },
    Command {
        usage: "secrets enable TYPE",
        about: "Enable a secrets engine",
        flags: &[PATH, ENTRY, VERSION, ENABLE, CONFIG, NO_CACHE],
        run: |call| enable(call, &SECRETS),
    },
    Command {
        usage: "secrets tune PATH",
        about: "Change a secrets engine's settings",
        flags: &[ENTRY, VERSION, CONFIG],
        run: |call| tune(call, &SECRETS, json!({})),
    },
    Command {
        usage: "secrets move FROM TO",
        about: "Move a secrets engine to another path",
        flags: &[],
        run: |call| remount(call, &SECRETS),
    },
    Command {
        usage: "secrets disable PATH",
        about: "Disable a secrets engine and delete its data",
        flags: &[],
        run: |call| disable(call, &SECRETS),
    },
    Command {
        usage: "auth list",
        about: "List the auth methods",
        flags: &[DETAILED],
        run: |call| list(call, &AUTH),
    },
    Command {
        usage: "auth enable TYPE",
        about: "Enable an auth method",
        flags: &[PATH, ENTRY, VERSION, ENABLE, CONFIG, TOKEN_TYPE],
        run: |call| enable(call, &AUTH),
    },
    Command {
        usage: "auth tune PATH",
        about: "Change an auth method's settings",
        flags: &[ENTRY, VERSION, CONFIG, TOKEN_TYPE, LOCKOUT],
        run: |call| {
            let (mut body, lockout) = (call.body(TOKEN_TYPE), call.body(LOCKOUT));
            if lockout != json!({}) {
                body["user_lockout_config"] = lockout;
            }
            tune(call, &AUTH, body)
        },
    },
    Command {
        usage: "auth move FROM TO",
        about: "Move an auth method; both paths start with auth/",
        flags: &[],
        run: |call| remount(call, &AUTH),
    },
    Command {
        usage: "auth disable PATH",
        about: "Disable an auth method and revoke its tokens",
        flags: &[],
        run: |call| disable(call, &AUTH),
    },
];

/// What differs between the two tables.
struct Table {
    noun: &'static str,
    api: &'static str,
    /// Precedes a mount's path below `sys/mounts/`.
    prefix: &'static str,
    /// Precedes the type in the confirmation of `enable`.
    article: &'static str,
    config: &'static [Flag],
    /// Titles and JSON pointers.
    columns: &'static [(&'static str, &'static str)],
}

const TYPE: (&str, &str) = ("Type", "/type");
const ACCESSOR: (&str, &str) = ("Accessor", "/accessor");
const DESCRIPTION: (&str, &str) = ("Description", "/description");

const SECRETS: Table = Table {
    noun: "secrets engine",
    api: "sys/mounts",
    prefix: "",
    article: "the ",
    config: NO_CACHE,
    columns: &[TYPE, ACCESSOR, DESCRIPTION],
};

const AUTH: Table = Table {
    noun: "auth method",
    api: "sys/auth",
    prefix: "auth/",
    article: "",
    config: TOKEN_TYPE,
    columns: &[TYPE, ACCESSOR, DESCRIPTION, ("Version", "/plugin_version")],
};

const DETAILS: &[(&str, &str)] = &[
    ("Default TTL", "/config/default_lease_ttl"),
    ("Max TTL", "/config/max_lease_ttl"),
    ("Token Type", "/config/token_type"),
    ("Local", "/local"),
    ("Seal Wrap", "/seal_wrap"),
    ("Options", "/options"),
    ("UUID", "/uuid"),
];

fn list(call: &Call, kind: &Table) -> Outcome {
    let response = call.get(kind.api)?;
    let mounts = response["data"].as_object().into_iter().flatten();
    let mounts: Map<_, _> = mounts
        .map(|(path, mount)| (path.clone(), entry(mount)))
        .collect();
    let columns = [
        kind.columns,
        if call.is_set("detailed") {
            DETAILS
        } else {
            &[]
        },
    ]
    .concat();
    let mut titles = vec!["Path"];
    titles.extend(columns.iter().map(|(title, _)| title));
    let rows = mounts.iter().map(|(path, mount)| {
        let cells = columns
            .iter()
            .map(|(_, pointer)| match mount.pointer(pointer) {
                Some(ttl) if *ttl == 0 => "system".to_owned(),
                value => value.map(cell).unwrap_or_default(),
            });
        std::iter::once(path.clone()).chain(cells).collect()
    });
    call.output
        .data(&mounts.clone().into(), || table(&titles, rows))
}

fn entry(mount: &Value) -> Value {
    let defaults = json!({
        "uuid": "", "type": "", "description": "", "accessor": "", "options": null,
        "local": false, "seal_wrap": false, "external_entropy_access": false,
        "plugin_version": "", "running_plugin_version": "", "running_sha256": "",
        "deprecation_status": "",
    });
    let mut entry = project(mount, defaults);
    let defaults = json!({"default_lease_ttl": 0, "max_lease_ttl": 0, "force_no_cache": false});
    entry["config"] = project(&mount["config"], defaults);
    let optional = [
        "audit_non_hmac_request_keys",
        "audit_non_hmac_response_keys",
        "listing_visibility",
        "passthrough_request_headers",
        "allowed_response_headers",
        "token_type",
    ];
    copy_nonempty(&mount["config"], &mut entry["config"], &optional);
    entry
}

/// The body of `flags` and the flags that `enable` and `tune` share.
fn settings(call: &Call, flags: &[Flag]) -> Value {
    let mut body = call.body(&[ENTRY, flags].concat());
    if let Some(version) = call.integer("version").filter(|version| 0 < *version) {
        body["options"]["version"] = version.to_string().into();
    }
    body
}

fn enable(call: &Call, kind: &Table) -> Outcome {
    let Table {
        noun, api, article, ..
    } = kind;
    let backend = call.path();
    let path = call.text("path").map_or(backend, trimmed);
    let mut body = settings(call, ENABLE);
    body["type"] = backend.into();
    body["config"] = call.body(&[CONFIG, kind.config].concat());
    let response = call.put(&format!("{api}/{path}"), &body)?;
    confirm(
        &response,
        &format!("Enabled {article}{backend} {noun} at: {path}/"),
    )
}

fn tune(call: &Call, kind: &Table, mut body: Value) -> Outcome {
    let (Table { noun, prefix, .. }, path) = (kind, call.path());
    for (name, value) in settings(call, CONFIG).as_object().into_iter().flatten() {
        body[name] = value.clone();
    }
    let response = call.put(&format!("sys/mounts/{prefix}{path}/tune"), &body)?;
    confirm(&response, &format!("Tuned the {noun} at: {path}/"))
}

fn disable(call: &Call, Table { noun, api, .. }: &Table) -> Outcome {
    let path = call.path();
    let response = call.delete(&format!("{api}/{path}"))?;
    confirm(
        &response,
        &format!("Disabled the {noun} (if it existed) at: {path}/"),
    )
}

fn remount(call: &Call, Table { noun, .. }: &Table) -> Outcome {
    let [from, to] = [0, 1].map(|index| format!("{}/", trimmed(&call.arguments[index])));
    let started = call.put("sys/remount", &json!({"from": from, "to": to}))?;
    let id = cell(&started["data"]["migration_id"]);
    loop {
        let status = call.get(&format!("sys/remount/status/{id}"))?;
        match status["data"]["migration_info"]["status"].as_str() {
            Some("success") => {
                let moved =
                    format!("Finished moving {noun} {from} to {to}, with migration ID {id}");
                return confirm(&started, &moved);
            }
            Some("in-progress") => std::thread::sleep(std::time::Duration::from_millis(200)),
            _ => bail!("failed to move {from} to {to}; see migration {id} in the server's log"),
        }
    }
}
