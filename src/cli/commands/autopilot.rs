//! `operator raft autopilot`.

use http::Method;
use serde_json::{Map, Value, json};

use super::raft::{DR_TOKEN, request};
use super::secret::{project, warn};
use super::{Call, Command, Outcome};
use crate::cli::flag::Kind::{Duration, Integer, Switch};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{cell, pairs};

const SETTINGS: &[Flag] = &[
    flag(
        "cleanup-dead-servers",
        Switch,
        "Remove dead servers; requires -min-quorum",
    ),
    flag(
        "last-contact-threshold",
        Duration,
        "Silence after which a server is unhealthy",
    ),
    flag(
        "dead-server-last-contact-threshold",
        Duration,
        "Silence after which it is dead",
    ),
    flag(
        "server-stabilization-time",
        Duration,
        "Healthy time before a promotion",
    ),
    flag(
        "min-quorum",
        Integer,
        "Fewest voters that cleanup may leave",
    ),
    flag(
        "max-trailing-logs",
        Integer,
        "Lag in entries at which a server is unhealthy",
    ),
];
const UPGRADES: &[Flag] = &[flag(
    "disable-upgrade-migration",
    Switch,
    "Turn automated upgrades off",
)];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "operator raft autopilot state",
        about: "Show the health of the cluster and its members",
        flags: &[DR_TOKEN],
        run: state,
    },
    Command {
        usage: "operator raft autopilot get-config",
        about: "Show the autopilot settings",
        flags: &[DR_TOKEN],
        run: get_config,
    },
    Command {
        usage: "operator raft autopilot set-config",
        about: "Change autopilot settings",
        flags: &[DR_TOKEN, SETTINGS, UPGRADES],
        run: |call| {
            let body = call.body(&[SETTINGS, UPGRADES].concat());
            warn(
                &call.output,
                &request(call, Method::PUT, "autopilot/configuration", &body)?,
            );
            Ok(())
        },
    },
];

fn get_config(call: &Call) -> Outcome {
    let response = request(call, Method::GET, "autopilot/configuration", &Value::Null)?;
    let data = &response["data"];
    let mut names: Vec<String> = SETTINGS.iter().map(Flag::field).collect();
    names.extend(
        UPGRADES
            .iter()
            .map(Flag::field)
            .filter(|name| data[name] == true),
    );
    let config: Map<_, _> = names
        .iter()
        .map(|name| (name.clone(), data[name].clone()))
        .collect();
    let rows = names.iter().map(|name| (title(name), cell(&data[name])));
    call.output.data(&config.into(), || pairs(rows))
}

fn state(call: &Call) -> Outcome {
    let response = request(call, Method::GET, "autopilot/state", &Value::Null)?;
    let data = &response["data"];
    let defaults = json!({
        "healthy": false, "failure_tolerance": 0, "optimistic_failure_tolerance": 0,
        "leader": "", "voters": null, "non_voters": null,
    });
    let mut state = go_names(&project(data, defaults));
    let defaults = json!({
        "id": "", "name": "", "address": "", "node_status": "", "last_contact": "",
        "last_term": 0, "last_index": 0, "healthy": false, "stable_since": "", "status": "",
        "version": "", "upgrade_version": "", "node_type": "",
    });
    for (id, server) in data["servers"].as_object().into_iter().flatten() {
        state["Servers"][id] = go_names(&project(server, defaults.clone()));
    }
    let defaults = json!({
        "status": "", "target_version": "", "target_version_voters": null,
        "target_version_non_voters": null, "other_version_voters": null,
        "other_version_non_voters": null, "target_version_read_replicas": null,
        "other_version_read_replicas": null,
    });
    let upgrade = data.get("upgrade_info");
    state["Upgrade"] = upgrade.map(|it| go_names(&project(it, defaults))).into();
    call.output.data(&state, || {
        let mut lines = Vec::new();
        outline(data, 0, false, &mut lines);
        lines.join("\n")
    })
}

/// Writes an object as an indented outline, with its scalar fields first.
/// If `has_names`, its keys are node ids or zones, which are printed unchanged.
fn outline(object: &Value, indent: usize, has_names: bool, lines: &mut Vec<String>) {
    let mut fields: Vec<_> = object.as_object().into_iter().flatten().collect();
    fields.sort_by_key(|(_, value)| (value.is_object(), value.is_array()));
    for (key, value) in fields {
        let label = if has_names {
            key.clone()
        } else {
            format!("{}:", title(key))
        };
        let label = format!("{:indent$}{label}", "");
        match value {
            Value::Object(_) => {
                lines.push(label);
                let is_map = !has_names && matches!(key.as_str(), "servers" | "redundancy_zones");
                outline(value, indent + 3, is_map, lines);
            }
            Value::Array(items) => {
                lines.push(label);
                lines.extend(
                    items
                        .iter()
                        .map(|item| format!("{:indent$}   {}", "", cell(item))),
                );
            }
            value => lines.push(format!("{label:<32} {}", cell(value))),
        }
    }
}

/// Renames an object's keys to Go's field names, which is how `bao` prints the state.
fn go_names(object: &Value) -> Value {
    let fields = object.as_object().into_iter().flatten();
    fields
        .map(|(key, value)| (title(key).replace(' ', ""), value.clone()))
        .collect()
}

/// `last_contact` becomes `Last Contact`.
fn title(name: &str) -> String {
    let capitalize = |word: &str| match word.split_at_checked(1) {
        _ if word == "id" => "ID".to_owned(),
        Some((first, rest)) => first.to_uppercase() + rest,
        None => word.to_owned(),
    };
    name.split('_')
        .map(capitalize)
        .collect::<Vec<_>>()
        .join(" ")
}
