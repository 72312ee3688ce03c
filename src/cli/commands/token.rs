//! `token`: the token store.

use http::Method;
use serde_json::{Value, json};

use super::call::send;
use super::secret::{confirm, show};
use super::{Call, Command, Outcome};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Duration, Integer, List, Pairs, Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{print, text};

const CREATE: &[Flag] = &[
    flag("policy", List, "Policy to attach; may be repeated").sets("policies"),
    flag(
        "no-default-policy",
        Switch,
        "Do not attach the default policy",
    ),
    flag("ttl", Duration, "Initial TTL"),
    flag(
        "explicit-max-ttl",
        Duration,
        "Lifetime that no renewal can exceed",
    ),
    flag("period", Duration, "Make a periodic token with this period"),
    flag("renewable", Switch, "Allow renewal [default: true]"),
    flag("orphan", Switch, "Create the token without a parent").sets("no_parent"),
    flag(
        "use-limit",
        Integer,
        "Number of requests that the token allows",
    )
    .sets("num_uses"),
    flag("type", Text, "service or batch"),
    flag("id", Text, "Value of the token; the default is random"),
    flag("display-name", Text, "Name shown in lookups and audit logs"),
    flag("metadata", Pairs, "Metadata; may be repeated").sets("meta"),
    flag("entity-alias", Text, "Entity alias to bind; requires -role"),
];
const ROLE: &[Flag] = &[flag("role", Text, "Token role to create the token from")];
const ACCESSOR: &[Flag] = &[flag("accessor", Switch, "The argument is an accessor")];
pub(super) const INCREMENT: &[Flag] = &[flag("increment", Duration, "Requested TTL").short("i")];
const REVOKE: &[Flag] = &[
    flag("self", Switch, "Revoke the current token"),
    flag(
        "mode",
        Text,
        "orphan keeps the children; path revokes by auth path prefix",
    ),
];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "token create",
        about: "Create a token",
        flags: &[CREATE, ROLE],
        run: create,
    },
    Command {
        usage: "token lookup [TOKEN]",
        about: "Show a token; the default is the current one",
        flags: &[ACCESSOR],
        run: |call| show(&call.output, &apply(call, "lookup", json!({}))?),
    },
    Command {
        usage: "token renew [TOKEN]",
        about: "Renew a token; the default is the current one",
        flags: &[ACCESSOR, INCREMENT],
        run: |call| show(&call.output, &apply(call, "renew", call.body(INCREMENT))?),
    },
    Command {
        usage: "token revoke [TOKEN]",
        about: "Revoke a token and its children",
        flags: &[ACCESSOR, REVOKE],
        run: revoke,
    },
    Command {
        usage: "token capabilities [TOKEN] PATH",
        about: "Print a token's capabilities on a path",
        flags: &[],
        run: capabilities,
    },
    Command {
        usage: "print token",
        about: "Print the current token",
        flags: &[],
        run: |call| print(call.client.token()),
    },
];

fn create(call: &Call) -> Outcome {
    let mut body = call.body(CREATE);
    if call.text("type") == Some("batch") {
        body["renewable"] = false.into();
    }
    let role = call.text("role").map(|role| format!("/{role}"));
    let path = format!("auth/token/create{}", role.unwrap_or_default());
    show(
        &call.output,
        &send(&call.wrapping()?, Method::POST, &path, &body)?,
    )
}

/// Calls the variant of `action` for the current token, a token or an accessor.
fn apply(call: &Call, action: &str, mut body: Value) -> anyhow::Result<Value> {
    let (suffix, field) = match (call.argument(0), call.is_set("accessor")) {
        (None, true) => return Err(Exit::local("-accessor needs an accessor as the argument")),
        (None, false) => ("-self", None),
        (Some(_), true) => ("-accessor", Some("accessor")),
        (Some(_), false) => ("", Some("token")),
    };
    if let Some(field) = field {
        // This rejects an empty argument, for which the server would use the current token.
        body[field] = call.secret(call.argument(0), field)?.as_str().into();
    }
    let method = if (action, suffix) == ("lookup", "-self") {
        Method::GET
    } else {
        Method::POST
    };
    send(
        &call.wrapping()?,
        method,
        &format!("auth/token/{action}{suffix}"),
        &body,
    )
}

fn revoke(call: &Call) -> Outcome {
    let is_self = call.is_set("self");
    if is_self == call.argument(0).is_some() {
        return Err(Exit::local("pass either a token or -self"));
    }
    let response = match call.text("mode") {
        None => apply(call, "revoke", json!({}))?,
        Some(_) if is_self || call.is_set("accessor") => {
            return Err(Exit::local(
                "-mode cannot be combined with -self or -accessor",
            ));
        }
        Some("orphan") => apply(call, "revoke-orphan", json!({}))?,
        Some("path") => call.put(
            &format!("sys/leases/revoke-prefix/{}", call.path()),
            &Value::Null,
        )?,
        Some(_) => return Err(Exit::local("-mode: expected orphan or path")),
    };
    confirm(&response, "Revoked token (if it existed)")
}

fn capabilities(call: &Call) -> Outcome {
    let response = match call.arguments.as_slice() {
        [token, path] => call.put("sys/capabilities", &json!({"token": token, "path": path}))?,
        _ => call.put("sys/capabilities-self", &json!({"path": call.arguments[0]}))?,
    };
    let capabilities = &response["data"]["capabilities"];
    let mut names: Vec<String> = capabilities
        .as_array()
        .into_iter()
        .flatten()
        .map(text)
        .collect();
    names.sort();
    call.output.data(capabilities, || names.join(", "))
}
