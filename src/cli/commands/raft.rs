//! Membership, leadership and storage usage. `join` and `snapshot` have modules of their own.

use http::Method;
use serde_json::{Value, json};

use super::call::send;
use super::secret::{confirm, copy_nonempty, project, show, warn};
use super::{Call, Command, Outcome};
use crate::cli::client::one_line;
use crate::cli::flag::Kind::{Switch, Text};
use crate::cli::flag::{Flag, flag};
use crate::cli::output::{cell, print, table};

pub(super) const DR_TOKEN: &[Flag] = &[flag(
    "dr-token",
    Text,
    "DR operation token, on a DR secondary",
)];
const CHANGE: &[Flag] = &[
    flag(
        "dry-run",
        Switch,
        "Show the effect on the quorum without changing anything",
    ),
    flag(
        "force",
        Switch,
        "Proceed even if too few voters would be reachable",
    ),
];

const PURGE: &[Flag] = &[flag(
    "index",
    Text,
    "Wait for the unfinished purge of this log index",
)];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "operator raft list-peers",
        about: "List the members",
        flags: &[DR_TOKEN],
        run: list_peers,
    },
    Command {
        usage: "operator raft remove-peer NODE_ID",
        about: "Remove a member",
        flags: &[DR_TOKEN, CHANGE],
        run: remove_peer,
    },
    Command {
        usage: "operator raft promote NODE_ID",
        about: "Make a non-voter a voter",
        flags: &[DR_TOKEN, CHANGE],
        run: |call| change(call, "promote", "Server promoted successfully!"),
    },
    Command {
        usage: "operator raft demote NODE_ID",
        about: "Make a voter a permanent non-voter",
        flags: &[DR_TOKEN, CHANGE],
        run: |call| change(call, "demote", "Server demoted successfully!"),
    },
    Command {
        usage: "operator raft transfer-leader [NODE_ID]",
        about: "Transfer leadership to a voter; the default is the best one",
        flags: &[],
        run: |call| {
            let body = call
                .argument(0)
                .map_or(json!({}), |id| json!({"server_id": id}));
            confirm(
                &call.put("sys/storage/raft/transfer-leader", &body)?,
                "Transferred leadership",
            )
        },
    },
    Command {
        usage: "operator raft purge",
        about: "Remove deleted and overwritten values from the files of all members",
        flags: &[DR_TOKEN, PURGE],
        run: |call| {
            let response = request(call, Method::PUT, "purge", &call.body(PURGE))?;
            if !call.output.is_table() {
                return show(&call.output, &response);
            }
            super::secret::warn(&call.output, &response);
            print(&format!(
                "Success! No member's files hold a value that was deleted up to log index {}",
                response["data"]["index"]
            ))
        },
    },
    Command {
        usage: "operator raft verify",
        about: "Compare the entries of all members, and name those that differ",
        flags: &[DR_TOKEN],
        run: verify,
    },
    Command {
        usage: "operator raft lost-keys",
        about: "List the entries that this node has lost to corruption",
        flags: &[],
        run: lost_keys,
    },
    Command {
        usage: "operator step-down",
        about: "Make the active node give up leadership",
        flags: &[],
        run: |call| {
            let response = call.put("sys/step-down", &Value::Null)?;
            confirm(
                &response,
                &format!("Stepped down: {}", call.client.address()),
            )
        },
    },
    Command {
        usage: "operator members",
        about: "List the nodes that the active node is in contact with",
        flags: &[],
        run: members,
    },
    Command {
        usage: "operator usage",
        about: "Show the size of each mount and the number of tokens of each role",
        flags: &[],
        run: usage,
    },
];

/// Calls `sys/storage/raft/<path>`, with the DR operation token if there is one.
pub(super) fn request(
    call: &Call,
    method: Method,
    path: &str,
    body: &Value,
) -> anyhow::Result<Value> {
    let token = call.text("dr-token").unwrap_or(call.client.token());
    send(
        &call.client.with_token(token),
        method,
        &format!("sys/storage/raft/{path}"),
        body,
    )
}

fn configuration(call: &Call) -> anyhow::Result<Value> {
    match call.text("dr-token") {
        Some(token) => request(
            call,
            Method::PUT,
            "configuration",
            &json!({"dr_operation_token": token}),
        ),
        None => request(call, Method::GET, "configuration", &Value::Null),
    }
}

/// Removing an unknown node succeeds, as in Vault, so that a script can repeat the command.
fn remove_peer(call: &Call) -> Outcome {
    // The token may be allowed to remove a member but not to list them.
    let before = configuration(call).unwrap_or_default();
    change(call, "remove-peer", "Peer removed successfully!")?;
    let servers = before["data"]["config"]["servers"]
        .as_array()
        .into_iter()
        .flatten();
    let members: Vec<String> = servers.map(|server| cell(&server["node_id"])).collect();
    let name = &call.arguments[0];
    if !members.is_empty() && !members.contains(name) && !call.is_set("dry-run") {
        let members = one_line(&members.join(", "));
        eprintln!("warning: {name:?} was not a member; the members are: {members}");
    }
    Ok(())
}

fn list_peers(call: &Call) -> Outcome {
    let response = configuration(call)?;
    if !call.output.is_table() {
        return show(&call.output, &response);
    }
    let servers = response["data"]["config"]["servers"].as_array();
    let rows = servers.into_iter().flatten().map(|server| {
        let state = if server["leader"] == true {
            "leader"
        } else {
            "follower"
        };
        let [node, address, voter] =
            ["node_id", "address", "voter"].map(|name| cell(&server[name]));
        vec![node, address, state.to_owned(), voter]
    });
    print(&table(&["Node", "Address", "State", "Voter"], rows))
}

fn verify(call: &Call) -> Outcome {
    let mut response = request(call, Method::PUT, "verify", &json!({}))?;
    while response["data"]["complete"] == false {
        let body = json!({"index": response["data"]["index"]});
        response = request(call, Method::PUT, "verify", &body)?;
    }
    let data = &response["data"];
    let members = data["members"].as_array().into_iter().flatten();
    let rows = (members.clone()).map(|it| {
        ["node_id", "status", "digest"]
            .map(|n| cell(&it[n]))
            .to_vec()
    });
    let shown = match call.output.is_table() {
        true => print(&format!(
            "At log index {}:\n\n{}",
            data["index"],
            table(&["Node", "Status", "Digest"], rows)
        )),
        false => show(&call.output, &response),
    };
    let failed = Vec::from_iter(
        members
            .filter(|it| it["status"] != "ok")
            .map(|it| format!("{} ({})", cell(&it["node_id"]), cell(&it["status"]))),
    );
    anyhow::ensure!(
        failed.is_empty(),
        "not every member is verified: {}",
        one_line(&failed.join(", "))
    );
    shown
}

fn lost_keys(call: &Call) -> Outcome {
    let response = request(call, Method::GET, "lost-keys", &Value::Null)?;
    if !call.output.is_table() {
        return show(&call.output, &response);
    }
    let data = &response["data"];
    let items = |name: &str| data[name].as_array().into_iter().flatten();
    let mut text = format!(
        "{} has lost {} entries.",
        cell(&data["node_id"]),
        data["count"]
    );
    if data["count"] != 0 {
        let rows = items("keys").map(|it| ["mount", "path", "key"].map(|n| cell(&it[n])).to_vec());
        text += &format!("\n\n{}", table(&["Mount", "Path", "Storage Key"], rows));
    }
    for range in items("ranges") {
        let (first, last) = (&range["first"], &range["last"]);
        text += &format!("\nUnknown keys from {first} to {last} are lost too.");
    }
    print(&text)
}

fn change(call: &Call, path: &str, success: &str) -> Outcome {
    let mut body = call.body(CHANGE);
    body["server_id"] = call.arguments[0].as_str().into();
    let response = request(call, Method::PUT, path, &body)?;
    let is_dry_run = call.is_set("dry-run");
    if is_dry_run && !call.output.is_table() {
        return show(&call.output, &response);
    }
    warn(&call.output, &response);
    match is_dry_run {
        true => print(&forecast(&call.arguments[0], &response["data"])),
        false => print(success),
    }
}

/// The result of a dry run: the quorum before and after, and the verdict.
fn forecast(node_id: &str, data: &Value) -> String {
    const ROWS: [(&str, &str); 4] = [
        ("Voters", "voters"),
        ("Voters in Contact", "voters_in_contact"),
        ("Quorum", "quorum"),
        ("Failure Tolerance", "failure_tolerance"),
    ];
    if data["before"].is_null() {
        return format!("Dry run: node {node_id:?} is not a member, so nothing would change.");
    }
    let rows = ROWS.map(|(title, name)| {
        let [before, after] = ["before", "after"].map(|time| cell(&data[time][name]));
        vec![title.to_owned(), before, after]
    });
    let verdict = match data["objection"].as_str() {
        Some(objection) => format!("would be refused, because {objection}"),
        None => "is allowed".to_owned(),
    };
    let table = table(&["Key", "Before", "After"], rows);
    format!("{table}\n\nDry run: the change {verdict}.")
}

fn members(call: &Call) -> Outcome {
    const COLUMNS: [(&str, &str); 9] = [
        ("Host Name", "hostname"),
        ("API Address", "api_address"),
        ("Cluster Address", "cluster_address"),
        ("Active Node", "active_node"),
        ("Version", "version"),
        ("Upgrade Version", "upgrade_version"),
        ("Holdfast Version", "holdfast_version"),
        ("Feature Level", "feature_level"),
        ("Last Echo", "last_echo"),
    ];
    let response = call.get("sys/ha-status")?;
    let nodes = response["data"]["nodes"].as_array().into_iter().flatten();
    let defaults = json!({
        "hostname": "", "api_address": "", "cluster_address": "", "active_node": false,
        "last_echo": null, "version": "",
    });
    let shape = |node| {
        let mut shaped = project(node, defaults.clone());
        copy_nonempty(node, &mut shaped, &["upgrade_version"]);
        shaped
    };
    let shaped: Vec<Value> = nodes.clone().map(shape).collect();
    let rows = nodes.map(|node| COLUMNS.map(|(_, name)| cell(&node[name])).to_vec());
    call.output.data(&json!({"Nodes": shaped}), || {
        table(&COLUMNS.map(|(title, _)| title), rows)
    })
}

fn usage(call: &Call) -> Outcome {
    let response = call.get("sys/storage/raft/usage")?;
    if !call.output.is_table() {
        return show(&call.output, &response);
    }
    let data = &response["data"];
    let section = |name: &str, titles: [&str; 3]| {
        let cells = |row: &Value| {
            titles
                .map(|title| cell(&row[title.to_lowercase()]))
                .to_vec()
        };
        table(
            &titles,
            data[name].as_array().into_iter().flatten().map(cells),
        )
    };
    let tokens = section("tokens", ["Mount", "Role", "Count"]);
    let tokens = format!("Tokens:\n\n{tokens}");
    let Some(time) = data["measured_at"].as_str() else {
        return print(&tokens);
    };
    let mounts = section("mounts", ["Mount", "Entries", "Bytes"]);
    print(&format!("Storage at {time}:\n\n{mounts}\n\n{tokens}"))
}
