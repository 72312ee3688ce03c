//! `status`: the seal and HA state of one node.

use http::StatusCode;
use serde_json::{Value, json};

use super::call::has_status;
use super::secret::{copy_nonempty, project};
use super::{Call, Command, Outcome};
use crate::cli::ending::Exit;
use crate::cli::output::{cell, pairs};

pub(super) const COMMANDS: &[Command] = &[Command {
    usage: "status",
    about: "Show the seal and HA status; exits with 0 if unsealed, 2 if sealed, 1 on error",
    flags: &[],
    run: |call| {
        let seal = call.get("sys/seal-status")?;
        show(call, &seal)?;
        match seal["sealed"] == false {
            true => Ok(()),
            false => Err(Exit::negative()),
        }
    },
}];

/// Prints a response of `sys/seal-status` or `sys/unseal`, with the node's HA state.
pub(super) fn show(call: &Call, seal: &Value) -> Outcome {
    let leader = match call.get("sys/leader") {
        // A sealed node does not know its leader.
        Err(error) if has_status(&error, StatusCode::SERVICE_UNAVAILABLE) => {
            json!({"ha_enabled": true})
        }
        leader => leader?,
    };
    let defaults = json!({
        "type": "", "initialized": false, "sealed": true, "t": 0, "n": 0, "progress": 0,
        "nonce": "", "version": "", "commit_date": "", "build_date": "", "migration": false,
        "recovery_seal": false,
    });
    let mut status = project(seal, defaults);
    let names = [
        "cluster_name",
        "cluster_id",
        "recovery_seal_type",
        "storage_type",
        "warnings",
    ];
    copy_nonempty(seal, &mut status, &names);
    let names = [
        "is_self",
        "active_time",
        "leader_address",
        "leader_cluster_address",
        "raft_committed_index",
        "raft_applied_index",
    ];
    copy_nonempty(&leader, &mut status, &names);
    if let Some(fields) = status.as_object_mut() {
        // Go's zero time means that the node is not active.
        fields.retain(|_, value| *value != "0001-01-01T00:00:00Z");
    }
    status["ha_enabled"] = (leader["ha_enabled"] == true).into();
    call.output.data(&status, || pairs(rows(&status, seal)))
}

/// `seal` has the fields that OpenBao's JSON output lacks.
fn rows(status: &Value, seal: &Value) -> Vec<(String, String)> {
    let (is_removed, own) = (
        seal["removed_from_cluster"] == true,
        &seal["holdfast_version"],
    );
    let value = |name: &str| cell(&status[name]);
    let is = |name: &str| status[name] == true;
    let optional = |title, name| (title, value(name), !status[name].is_null());
    let (sealed, recovery) = (is("sealed"), is("recovery_seal"));
    let has_ha = is("ha_enabled") && !sealed;
    let mode = if is("is_self") { "active" } else { "standby" };
    let rows = [
        optional("Seal Type", "type"),
        optional("Recovery Seal Type", "recovery_seal_type"),
        optional("Initialized", "initialized"),
        optional("Sealed", "sealed"),
        ("Total Shares", value("n"), !recovery),
        ("Total Recovery Shares", value("n"), recovery),
        optional("Threshold", "t"),
        (
            "Unseal Progress",
            format!("{}/{}", status["progress"], status["t"]),
            sealed,
        ),
        ("Unseal Nonce", value("nonce"), sealed),
        (
            "Seal Migration in Progress",
            value("migration"),
            is("migration"),
        ),
        optional("Version", "version"),
        ("Holdfast Version", cell(own), own.is_string()),
        optional("Commit Date", "commit_date"),
        optional("Storage Type", "storage_type"),
        optional("Cluster Name", "cluster_name"),
        optional("Cluster ID", "cluster_id"),
        ("Removed From Cluster", is_removed.to_string(), is_removed),
        optional("HA Enabled", "ha_enabled"),
        ("HA Cluster", value("leader_cluster_address"), has_ha),
        ("HA Mode", mode.to_owned(), has_ha),
        (
            "Active Since",
            value("active_time"),
            has_ha && is("is_self"),
        ),
        (
            "Active Node Address",
            value("leader_address"),
            has_ha && !is("is_self"),
        ),
        optional("Raft Committed Index", "raft_committed_index"),
        optional("Raft Applied Index", "raft_applied_index"),
    ];
    let shown = rows.into_iter().filter(|(_, _, is_shown)| *is_shown);
    let warnings = status["warnings"].as_array().into_iter().flatten();
    let warnings = warnings.map(|warning| ("Warnings".to_owned(), cell(warning)));
    let shown = shown.map(|(title, value, _)| (title.to_owned(), value));
    shown.chain(warnings).collect()
}
