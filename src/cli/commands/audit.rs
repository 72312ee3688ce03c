//! `audit`: audit devices.

use serde_json::json;

use super::call::trimmed;
use super::secret::confirm;
use super::{Call, Command, Outcome};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::{Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{cell, print, table};

const PATH: &[Flag] = &[flag(
    "path",
    Text,
    "Name of the device; the default is the type",
)];
const DEVICE: &[Flag] = &[
    flag("description", Text, "Description of the device"),
    flag("local", Switch, "Mark the device as local to this cluster"),
];
const DETAILED: &[Flag] = &[flag("detailed", Switch, "Also show the options")];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "audit list",
        about: "List the audit devices",
        flags: &[DETAILED],
        run: list,
    },
    Command {
        usage: "audit enable TYPE [DATA...]",
        about: "Enable an audit device; DATA are its options",
        flags: &[PATH, DEVICE],
        run: |call| {
            let (kind, mut body) = (call.path(), call.body(DEVICE));
            let path = call.text("path").map_or(kind, trimmed);
            body["type"] = kind.into();
            body["options"] = call.data()?.into();
            let response = call.put(&format!("sys/audit/{path}"), &body)?;
            confirm(
                &response,
                &format!("Enabled the {kind} audit device at: {path}/"),
            )
        },
    },
    Command {
        usage: "audit disable PATH",
        about: "Disable an audit device",
        flags: &[],
        run: |call| {
            let path = call.path();
            let response = call.delete(&format!("sys/audit/{path}"))?;
            confirm(
                &response,
                &format!("Disabled audit device (if it was enabled) at: {path}/"),
            )
        },
    },
];

fn list(call: &Call) -> Outcome {
    let devices = call.get("sys/audit")?["data"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    if devices.is_empty() && call.output.is_table() {
        print("No audit devices are enabled.")?;
        return Err(Exit::negative());
    }
    let count = if call.is_set("detailed") { 5 } else { 3 };
    let titles = ["Path", "Type", "Description", "Replication", "Options"];
    let rows = devices.iter().map(|(path, device)| {
        let options = device["options"].as_object().into_iter().flatten();
        let options: Vec<_> = options
            .map(|(key, value)| format!("{key}={}", cell(value)))
            .collect();
        let scope = if device["local"] == true {
            "local"
        } else {
            "replicated"
        };
        let [kind, description] = ["type", "description"].map(|name| cell(&device[name]));
        [
            path.clone(),
            kind,
            description,
            scope.into(),
            options.join(" "),
        ][..count]
            .to_vec()
    });
    call.output
        .data(&json!(devices), || table(&titles[..count], rows))
}
