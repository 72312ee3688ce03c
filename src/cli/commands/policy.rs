//! `policy`: ACL policies.

use anyhow::Context;
use holdfast_formats::text::decode_hcl;
use http::Method;
use serde_json::{Value, json};

use super::call::{find, send};
use super::secret::confirm;
use super::{Call, Command, Outcome, input};
use crate::cli::output::text;

const API: &str = "sys/policies/acl";

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "policy list",
        about: "List the policies",
        flags: &[],
        run: |call| {
            let response = send(&call.client, Method::GET, API, &json!({"list": true}))?;
            let keys = &response["data"]["keys"];
            let names = keys.as_array().into_iter().flatten().map(text);
            call.output
                .data(keys, || names.collect::<Vec<_>>().join("\n"))
        },
    },
    Command {
        usage: "policy read NAME",
        about: "Print a policy",
        flags: &[],
        run: read,
    },
    Command {
        usage: "policy write NAME FILE",
        about: "Create or replace a policy; FILE may be - for standard input",
        flags: &[],
        run: write,
    },
    Command {
        usage: "policy delete NAME",
        about: "Delete a policy",
        flags: &[],
        run: |call| {
            let name = call.path().to_lowercase();
            confirm(
                &call.delete(&format!("{API}/{name}"))?,
                &format!("Deleted policy: {name}"),
            )
        },
    },
];

fn read(call: &Call) -> Outcome {
    let name = call.path().to_lowercase();
    let response = find(&call.client, &format!("{API}/{name}"), &Value::Null)?.unwrap_or_default();
    let rules = response["data"]["policy"]
        .as_str()
        .filter(|rules| !rules.is_empty());
    let rules = rules.with_context(|| format!("No policy named: {name}"))?;
    call.output
        .data(&json!({"policy": rules}), || rules.trim().to_owned())
}

fn write(call: &Call) -> Outcome {
    let name = call.path().to_lowercase();
    let rules = match call.arguments[1].as_str() {
        "-" => input::stdin(decode_hcl)?,
        path => input::read(Some(path), decode_hcl).with_context(|| format!("read {path}"))?,
    };
    let response = call.put(&format!("{API}/{name}"), &json!({"policy": rules}))?;
    confirm(&response, &format!("Uploaded policy: {name}"))
}
