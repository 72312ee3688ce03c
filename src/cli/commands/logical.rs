//! Commands for any API path: `read`, `write`, `patch`, `delete`, `list`, `scan`, `recover`
//! and `unwrap`.

use anyhow::{Context, bail};
use http::Method;
use serde_json::{Value, json};

use super::call::{exchange, find, send};
use super::kv::Key;
use super::secret::{show, show_or, warn};
use super::{Call, Command, Outcome};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Integer, Name, Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{self, Format, cell, table, text};

const FORCE: &[Flag] = &[flag("force", Switch, "Allow a request without data").short("f")];
const DETAILED: &[Flag] = &[flag("detailed", Switch, "Include the details of each key")];
const PAGE: &[Flag] = &[
    flag("after", Text, "Start after this key"),
    flag("limit", Integer, "Return at most this many keys"),
];
pub(super) const SNAPSHOT: &[Flag] =
    &[flag("snapshot-id", Name, "Read from this loaded snapshot").sets("read_snapshot_id")];
const RECOVER: &[Flag] = &[
    flag("snapshot-id", Name, "ID of the loaded snapshot").sets("recover_snapshot_id"),
    flag("from", Name, "Path in the snapshot, if it differs").sets("recover_source_path"),
    flag("cas", Integer, "Current version of a KV version 2 secret"),
];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "read PATH [DATA...]",
        about: "Read a path",
        flags: &[SNAPSHOT],
        run: read,
    },
    Command {
        usage: "write PATH [DATA...]",
        about: "Write to a path",
        flags: &[FORCE],
        run: |call| write(call, Method::PUT),
    },
    Command {
        usage: "patch PATH [DATA...]",
        about: "Change some fields at a path",
        flags: &[FORCE],
        run: |call| write(call, Method::PATCH),
    },
    Command {
        usage: "delete PATH [DATA...]",
        about: "Delete a path",
        flags: &[],
        run: |call| change(call, Method::DELETE, call.path(), &call.data()?.into()),
    },
    Command {
        usage: "list PATH",
        about: "List the keys at a path",
        flags: &[DETAILED, PAGE, SNAPSHOT],
        run: |call| {
            list(
                call,
                call.path(),
                "list",
                call.body(&[PAGE, SNAPSHOT].concat()),
                call.is_set("detailed"),
            )
        },
    },
    Command {
        usage: "scan PATH",
        about: "List the keys below a path recursively",
        flags: &[DETAILED, PAGE, SNAPSHOT],
        run: |call| {
            list(
                call,
                call.path(),
                "scan",
                call.body(&[PAGE, SNAPSHOT].concat()),
                call.is_set("detailed"),
            )
        },
    },
    Command {
        usage: "recover PATH",
        about: "Copy a secret from a loaded snapshot; see also `kv recover`",
        flags: &[RECOVER],
        run: recover,
    },
    Command {
        usage: "unwrap [TOKEN]",
        about: "Unwrap a response; the default is the current token",
        flags: &[],
        run: unwrap,
    },
    Command {
        usage: "path-help PATH",
        about: "Print the server's help for a path",
        flags: &[],
        run: |call| {
            let help = send(&call.client, Method::GET, call.path(), &json!({"help": 1}))?;
            output::print(&cell(&help["help"]))
        },
    },
];

fn read(call: &Call) -> Outcome {
    let (client, path, mut query) = (call.wrapping()?, call.path(), call.body(SNAPSHOT));
    for (name, value) in call.data()? {
        query[name] = value;
    }
    if call.output.format != Format::Raw {
        let response = find(&client, path, &query)?;
        return show(&call.output, &response.with_context(|| missing(path))?);
    }
    let reply = exchange(&client, Method::GET, path, &query)?;
    match reply.status.is_success() {
        true => output::write(&reply.bytes),
        false => client.accept(path, reply).map(drop),
    }
}

fn write(call: &Call, method: Method) -> Outcome {
    if call.arguments.len() == 1 && !call.is_set("force") {
        return Err(Exit::local("Must supply data or use -force"));
    }
    change(call, method, call.path(), &call.data()?.into())
}

fn recover(call: &Call) -> Outcome {
    if call.text("snapshot-id").is_none() {
        return Err(Exit::local("pass the loaded snapshot as -snapshot-id"));
    }
    if call.integer("cas").is_some() && !Key::at(call, call.path())?.is_versioned() {
        return Err(Exit::local("-cas needs a KV version 2 mount"));
    }
    change(call, recover_method(), call.path(), &call.body(RECOVER))
}

/// A server without loaded snapshots refuses this method, but would take a POST for a write.
pub(super) fn recover_method() -> Method {
    Method::from_bytes(b"RECOVER").expect("the name is a valid token")
}

/// Writes or deletes, and prints the response or a confirmation.
pub(super) fn change(call: &Call, method: Method, path: &str, fields: &Value) -> Outcome {
    let success = match method {
        Method::DELETE => format!("Data deleted (if it existed) at: {path}"),
        _ => format!("Data written to: {path}"),
    };
    show_or(
        &call.output,
        &send(&call.wrapping()?, method, path, fields)?,
        &success,
    )
}

/// `operation` is `list` or `scan`.
pub(super) fn list(
    call: &Call,
    path: &str,
    operation: &str,
    mut query: Value,
    detailed: bool,
) -> Outcome {
    query[operation] = true.into();
    let response = find(&call.wrapping()?, path, &query)?.unwrap_or_default();
    if response["wrap_info"].is_object() {
        return show(&call.output, &response);
    }
    warn(&call.output, &response);
    let data = &response["data"];
    let Some(keys) = data["keys"].as_array().filter(|keys| !keys.is_empty()) else {
        if call.output.format == Format::Table {
            bail!(missing(path));
        }
        call.output.bare(&json!({}))?;
        return Err(Exit::negative());
    };
    if detailed && !call.output.is_table() || call.output.field.is_some() {
        return show(&call.output, &response);
    }
    let details = data["key_info"]
        .as_object()
        .filter(|_| detailed)
        .into_iter()
        .flatten();
    let names = details.filter_map(|(_, info)| info.as_object()).flatten();
    let names: std::collections::BTreeSet<&str> = names.map(|(name, _)| name.as_str()).collect();
    let titles: Vec<&str> = std::iter::once("Keys")
        .chain(names.iter().copied())
        .collect();
    let row = |key: String| {
        let info = &data["key_info"][&key];
        std::iter::once(key)
            .chain(names.iter().map(|name| cell(&info[name])))
            .collect()
    };
    call.output.data(&data["keys"], || {
        table(&titles, keys.iter().map(text).map(row))
    })
}

fn unwrap(call: &Call) -> Outcome {
    let own = call.client.token();
    let token = call.secret(
        call.argument(0).or(Some(own).filter(|own| !own.is_empty())),
        "wrapping token",
    )?;
    // A wrapping token can authenticate its own request, but is then used up by it.
    let (client, body) = match own.is_empty() || own == *token {
        true => (call.client.with_token(&token), json!({})),
        false => (call.client.clone(), json!({"token": *token})),
    };
    let response = send(&client, Method::PUT, "sys/wrapping/unwrap", &body)?;
    let keys = &response["data"]["keys"];
    let is_list = response["data"]
        .as_object()
        .is_some_and(|data| data.len() == 1);
    match keys
        .as_array()
        .filter(|_| is_list && call.output.field.is_none())
    {
        Some(list) => call.output.data(keys, || {
            table(&["Keys"], list.iter().map(|key| vec![text(key)]))
        }),
        None => show_or(&call.output, &response, "The wrapped response is empty."),
    }
}

pub(super) fn missing(path: &str) -> String {
    format!("No value found at {path}")
}
