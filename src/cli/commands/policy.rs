//! `policy`: ACL policies.

use anyhow::Context;
use holdfast_formats::text::decode_hcl;
use http::Method;
use serde_json::{Value, json};

use super::call::{find, send};
use super::secret::confirm;
use super::{Call, Command, Outcome, input};
use crate::cli::client::one_line;
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{List, Name};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{table, text};

const API: &str = "sys/policies/acl";

const SUBJECT: &[Flag] = &[
    flag(
        "accessor",
        Name,
        "Explain this accessor's token instead of your own",
    ),
    flag(
        "policy",
        List,
        "Explain this policy instead of a token; may be repeated",
    )
    .sets("policies"),
];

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
        usage: "policy explain PATH",
        about: "Show the capabilities on a path, and which rule decides them",
        flags: &[SUBJECT],
        run: explain,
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

fn explain(call: &Call) -> Outcome {
    if call.text("accessor").is_some() && call.list("policy").next().is_some() {
        return Err(Exit::local("pass either -accessor or -policy, not both"));
    }
    let mut body = call.body(SUBJECT);
    // A final slash matters: it names a folder to list.
    body["path"] = call.arguments[0].trim_start_matches('/').into();
    let data = &call.put("sys/policies/explain", &body)?["data"];
    call.output.data(data, || {
        let mut parts = vec![format!(
            "Capabilities on {}: {}\n{}",
            line(&data["path"]),
            line(&data["capabilities"]),
            line(&data["summary"])
        )];
        let rules = items(&data["rules"]).map(|rule| {
            let verb = if rule["decides"] == true {
                "decides"
            } else {
                "does not decide"
            };
            let mut cells = ["policy", "path", "capabilities"]
                .map(|it| line(&rule[it]))
                .to_vec();
            cells.push(format!("{verb}: {}", line(&rule["reason"])));
            cells
        });
        let policies = items(&data["policies"]).map(|policy| {
            ["name", "sources", "note"]
                .map(|it| line(&policy[it]))
                .to_vec()
        });
        for (titles, rows) in [
            (
                &["Policy", "Rule", "Capabilities", "Result"][..],
                Vec::from_iter(rules),
            ),
            (&["Policy", "From", "Note"], Vec::from_iter(policies)),
        ] {
            parts.extend((!rows.is_empty()).then(|| table(titles, rows)));
        }
        parts.extend(items(&data["hints"]).map(|hint| format!("Hint: {}", line(hint))));
        parts.join("\n\n")
    })
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// A text, or a list of texts, without control characters.
fn line(value: &Value) -> String {
    match value.is_array() {
        true => Vec::from_iter(items(value).map(line)).join(", "),
        false => one_line(&text(value)),
    }
}
