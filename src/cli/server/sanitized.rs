//! The configuration as `sys/config/state/sanitized` shows it.
//!
//! It names each setting that it shows, so a new one stays hidden. It takes nothing from seal,
//! database or `retry_join` stanzas but their type or number, because they hold credentials.

use serde_json::{Value, json};

use crate::cli::storage;
use crate::config::{Config, Extras, FullListener, LogFormat};
use crate::vault::Seals;

pub(super) fn of(config: &Config, extras: &Extras) -> Value {
    let seconds = |ttl: Option<std::time::Duration>| ttl.unwrap_or_default().as_secs();
    let mut seals = vec![json!({"type": extras.seals.kind(), "disabled": false})];
    if extras.seals.disabled.is_some() {
        let (current, disabled) = (extras.seals.disabled.clone(), None);
        seals.push(json!({"type": Seals { current, disabled }.kind(), "disabled": true}));
    }
    let mut shown = json!({
        "api_addr": config.api_addr,
        "cluster_addr": format!("https://{}", config.cluster_addr),
        "cluster_name": config.cluster_name.as_deref().unwrap_or_default(),
        "default_lease_ttl": seconds(extras.settings.default_lease_ttl),
        "disable_mlock": config.disable_mlock,
        "enable_response_header_hostname": config.response_header_hostname,
        "enable_response_header_raft_node_id": config.response_header_node_id,
        "enable_ui": extras.listeners.iter().any(|it| it.options.serves_ui),
        "listeners": Vec::from_iter(extras.listeners.iter().map(listener)),
        "log_format": if config.log_format == LogFormat::Json { "json" } else { "standard" },
        "max_lease_ttl": seconds(extras.settings.max_lease_ttl),
        "pid_file": config.pid_file.as_deref().map(|it| it.to_string_lossy()).unwrap_or_default(),
        "seals": seals,
        "storage": {"type": storage::name(config)},
    });
    match (config.has_raft, &config.shared) {
        (true, None) => shown["storage"]["raft"] = raft(config, extras),
        (true, Some(_)) => {
            let on_rollback = if extras.stops_on_rollback == Some(true) {
                "stop"
            } else {
                "continue"
            };
            shown["ha_storage"] =
                json!({"type": "raft", "raft": raft(config, extras), "on_rollback": on_rollback})
        }
        (false, _) => {}
    }
    shown
}

fn listener(listener: &FullListener) -> Value {
    let FullListener { base, socket, .. } = listener;
    let (kind, address) = match socket {
        Some(socket) => ("unix", socket.path.display().to_string()),
        None => ("tcp", base.address.to_string()),
    };
    let config = json!({
        "address": address,
        "cluster_address": base.cluster_address.as_ref().map(ToString::to_string),
        "max_request_size": base.limits.body_bytes_max,
        "tls_disable": base.tls.is_none(),
    });
    json!({"type": kind, "config": config})
}

/// A setting that has its default may be null.
fn raft(config: &Config, extras: &Extras) -> Value {
    let raft = &config.storage;
    json!({
        "autopilot_redundancy_zone": raft.autopilot_redundancy_zone,
        "autopilot_upgrade_version": raft.autopilot_upgrade_version,
        "drill": extras.is_drill,
        "leader_priority": extras.leader_priority,
        "max_entry_size": extras.settings.max_entry_size,
        "memory_quota_bytes": raft.memory_quota_bytes,
        "path": raft.path.as_deref().map(|it| it.to_string_lossy()),
        "performance_multiplier": raft.performance_multiplier,
        "retry_join_as_non_voter": raft.retry_join_as_non_voter,
        "retry_join_count": raft.retry_join.len(),
        "snapshot_threshold": raft.snapshot_threshold,
        "trailing_logs": raft.trailing_logs,
    })
}
