//! Checks that each node of the target could audit requests with the source's devices.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use hyper::Method;
use serde_json::{Value, json};

use super::get;
use super::target::Target;
use crate::cli::client::{Client, one_line};

const SKIP: &str = "or pass -skip-audit-check";

/// Fails if a node would refuse every request. Returns a warning for each other failing device.
pub(super) async fn check(
    from: &Client,
    to: &Client,
    target: &Target,
) -> anyhow::Result<Vec<String>> {
    let listed = get(from, "sys/audit").await;
    let listed = listed.with_context(|| format!("list the source's audit devices, {SKIP}"))?;
    let devices = listed["data"].as_object().into_iter().flatten();
    let devices: Vec<&Value> = devices.map(|(_, device)| device).collect();
    // An older release would respond that it is sealed.
    if target.cluster_id.is_null() && devices.is_empty() {
        return Ok(Vec::new());
    }
    let (body, mut checked) = (json!({"devices": devices}), BTreeSet::new());
    let (mut warnings, mut refusals) = (Vec::new(), Vec::new());
    for node in target.clients(to)? {
        let (path, address) = ("sys/import/audit-check", node.address());
        let reply = node.exchange(Method::POST, path, &body).await?;
        // An older release lacks the route, and a token may lack the capability.
        if devices.is_empty() && reply.status.is_client_error() {
            continue;
        }
        let reply = node.accept(path, reply);
        let reply = reply.with_context(|| format!("check the target's audit devices, {SKIP}"))?;
        ensure!(
            checked.insert(reply["data"]["node_id"].to_string()) || devices.is_empty(),
            "a standby of the target forwards the check of the audit devices: give every node the \
             same audit stanzas, {SKIP}"
        );
        let results = reply["data"]["devices"].as_object().into_iter().flatten();
        let has_working = results.clone().any(|(_, failure)| failure.is_null());
        let failures = results.filter_map(|(device, failure)| {
            let text = format!(
                "audit device {device:?} on {address}: {}",
                failure.as_str()?
            );
            Some(one_line(&text))
        });
        match has_working {
            true => warnings.extend(failures),
            false => refusals.extend(failures),
        }
    }
    ensure!(
        refusals.is_empty(),
        "the target would refuse requests, because a node would have no working audit device: {}. \
         Make one work on every node, or add an audit stanza",
        refusals.join("; ")
    );
    Ok(warnings)
}
