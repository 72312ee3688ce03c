//! The response of `sys/storage/raft/autopilot/state`.

use std::time::{Duration, SystemTime};

use serde_json::{Map, Value, json};

use crate::membership::picture::Zone;
use crate::membership::policy::Migration;
use crate::membership::{ClusterHealth, GoDuration, ServerHealth};
use crate::vault::system::versions::add_version;
use crate::vault::{object, rfc3339};

pub(crate) fn state_json(health: &ClusterHealth, version: &str) -> Map<String, Value> {
    let names = |votes: bool| -> Vec<&str> {
        let servers = health.servers.iter();
        let such = servers.filter(|server| server.is_voter == votes);
        such.map(|server| server.node_id.as_str()).collect()
    };
    let zones = health.zones();
    let servers: Map<String, Value> = health
        .servers
        .iter()
        .map(|server| {
            let mut json = server_json(server, version);
            let zone = zones.get(server.label.redundancy_zone.as_str());
            json["node_type"] = Value::from(node_type(server, zone));
            if health.has_versions() {
                json["upgrade_version"] = json!(server.label.version_text());
            }
            (server.node_id.clone(), json)
        })
        .collect();
    let mut state = object(json!({
        "healthy": health.healthy,
        "failure_tolerance": health.failure_tolerance,
        "leader": health.leader,
        "voters": names(true),
        "servers": servers,
    }));
    let non_voters = names(false);
    if !non_voters.is_empty() {
        state.insert("non_voters".to_owned(), json!(non_voters));
    }
    // As in Vault Enterprise, these fields appear only if they apply.
    if !zones.is_empty() {
        let zones: Map<String, Value> = zones
            .iter()
            .map(|(name, zone)| ((*name).to_owned(), zone_json(zone)))
            .collect();
        state.insert("redundancy_zones".to_owned(), Value::Object(zones));
    }
    if health.has_versions() {
        state.insert("upgrade_info".to_owned(), upgrade_json(health));
    }
    if !zones.is_empty() || health.has_versions() {
        let tolerance = health.optimistic_failure_tolerance;
        state.insert("optimistic_failure_tolerance".to_owned(), json!(tolerance));
    }
    state
}

/// One voter represents its zone; any others are extra voters.
fn node_type(server: &ServerHealth, zone: Option<&Zone<'_>>) -> &'static str {
    let Some(zone) = zone.filter(|_| !server.is_permanent_non_voter) else {
        return match server.is_permanent_non_voter {
            true => "non-voter",
            false => "voter",
        };
    };
    let voters = zone.servers.iter().filter(|other| other.is_voter);
    let first = voters.min_by_key(|voter| (!voter.is_leader, &voter.node_id));
    match (server.is_voter, first) {
        (false, _) => "zone-standby",
        (true, Some(first)) if first.node_id != server.node_id => "zone-extra-voter",
        (true, _) => "zone-voter",
    }
}

fn zone_json(zone: &Zone<'_>) -> Value {
    let names = |servers: &mut dyn Iterator<Item = &&ServerHealth>| -> Vec<String> {
        servers.map(|server| server.node_id.clone()).collect()
    };
    let mut json = Map::new();
    let voters = names(&mut zone.servers.iter().filter(|server| server.is_voter));
    insert_unless_empty(&mut json, "servers", names(&mut zone.servers.iter()));
    insert_unless_empty(&mut json, "voters", voters);
    if 0 < zone.failure_tolerance {
        json.insert(
            "failure_tolerance".to_owned(),
            json!(zone.failure_tolerance),
        );
    }
    Value::Object(json)
}

fn upgrade_json(health: &ClusterHealth) -> Value {
    let servers: Vec<&ServerHealth> = health.servers.iter().collect();
    let mut json = by_version(&servers);
    json.insert("status".to_owned(), json!(status_word(health.migration)));
    if let Some(version) = &health.target_version {
        json.insert("target_version".to_owned(), json!(version));
    }
    let zones: Map<String, Value> = health
        .zones()
        .iter()
        .map(|(name, zone)| ((*name).to_owned(), Value::Object(by_version(&zone.servers))))
        .collect();
    if !zones.is_empty() {
        json.insert("redundancy_zones".to_owned(), Value::Object(zones));
    }
    Value::Object(json)
}

/// `target_version_voters` and the related fields.
fn by_version(servers: &[&ServerHealth]) -> Map<String, Value> {
    let mut json = Map::new();
    for (version, is_outdated) in [("target", false), ("other", true)] {
        for (kind, votes, never) in [
            ("voters", true, false),
            ("non_voters", false, false),
            ("read_replicas", false, true),
        ] {
            let such = servers.iter().filter(|server| {
                server.is_outdated == is_outdated
                    && server.is_voter == votes
                    && server.is_permanent_non_voter == never
            });
            let names = such.map(|server| server.node_id.clone()).collect();
            insert_unless_empty(&mut json, &format!("{version}_version_{kind}"), names);
        }
    }
    json
}

fn insert_unless_empty(json: &mut Map<String, Value>, name: &str, values: Vec<String>) {
    if !values.is_empty() {
        json.insert(name.to_owned(), Value::from(values));
    }
}

fn status_word(migration: Migration) -> &'static str {
    match migration {
        Migration::Idle => "idle",
        Migration::Disabled => "disabled",
        Migration::AwaitNewVoters => "await-new-voters",
        Migration::Promoting => "promoting",
        Migration::Demoting => "demoting",
        Migration::LeaderTransfer => "leader-transfer",
        Migration::AwaitNewServers => "await-new-servers",
        Migration::AwaitServerRemoval => "await-server-removal",
    }
}

fn server_json(server: &ServerHealth, version: &str) -> Value {
    let silence = i64::try_from(server.last_contact.0).unwrap_or(i64::MAX);
    let stable_since = SystemTime::now().checked_sub(Duration::from_millis(server.stable_for.0));
    let mut json = json!({
        "id": server.node_id,
        "name": server.node_id,
        "address": server.address,
        "node_status": if server.is_dead { "left" } else { "alive" },
        "last_contact": GoDuration::from_milliseconds(silence).to_string(),
        "last_term": server.last_term.0,
        "last_index": server.last_index.0,
        "healthy": server.healthy,
        "stable_since": rfc3339(stable_since.unwrap_or(SystemTime::UNIX_EPOCH)),
        "status": match (server.is_leader, server.is_voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "non-voter",
        },
        "version": version,
    });
    if !server.label.redundancy_zone.is_empty() {
        json["redundancy_zone"] = json!(server.label.redundancy_zone);
    }
    // Holdfast's own fields, present only if they apply.
    add_version(&mut json, &server.label);
    if server.receives_snapshot {
        json["receives_snapshot"] = Value::Bool(true);
    }
    if let Some(ask) = server.repair {
        json["repair"] = json!({
            "first_index": ask.first.0,
            "last_index": ask.last.0,
            "log_end": ask.anchor.0.0,
        });
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Label;
    use crate::types::{LogIndex, Millis, RepairAsk, Term};

    #[test]
    fn state_has_the_fields_that_were_recorded_and_no_others() {
        let leader = ServerHealth {
            node_id: "node1".into(),
            address: "127.0.0.1:18201".into(),
            last_term: Term(4),
            last_index: LogIndex(265),
            healthy: true,
            is_leader: true,
            is_voter: true,
            ..ServerHealth::default()
        };
        let health = ClusterHealth {
            healthy: true,
            failure_tolerance: 1,
            leader: "node1".into(),
            servers: vec![leader],
            ..ClusterHealth::default()
        };
        let mut state = state_json(&health, "2.7.2");
        let since = state["servers"]["node1"]["stable_since"].take();
        assert!(since.as_str().is_some_and(|since| since.ends_with('Z')));
        let expected = json!({
            "failure_tolerance": 1, "healthy": true, "leader": "node1", "voters": ["node1"],
            "servers": {"node1": {
                "id": "node1", "name": "node1", "address": "127.0.0.1:18201",
                "node_status": "alive", "last_contact": "0s", "last_term": 4, "last_index": 265,
                "healthy": true, "stable_since": null, "status": "leader", "version": "2.7.2",
                "node_type": "voter",
            }},
        });
        assert_eq!(Value::Object(state), expected);
    }

    #[test]
    fn non_voters_and_what_goes_on_with_them_are_told() {
        let newcomer = ServerHealth {
            node_id: "n2".into(),
            is_dead: true,
            last_contact: Millis(4_706),
            receives_snapshot: true,
            repair: Some(RepairAsk {
                first: LogIndex(5),
                last: LogIndex(9),
                anchor: (LogIndex(20), Term(2)),
                first_term: None,
            }),
            ..ServerHealth::default()
        };
        let forever = ServerHealth {
            node_id: "n3".into(),
            is_permanent_non_voter: true,
            ..ServerHealth::default()
        };
        let health = ClusterHealth {
            servers: vec![newcomer, forever],
            ..ClusterHealth::default()
        };
        let state = state_json(&health, "2.7.2");
        assert_eq!(state["non_voters"], json!(["n2", "n3"]));
        assert_eq!(state["voters"], json!([]));
        let newcomer = &state["servers"]["n2"];
        assert_eq!(newcomer["status"], "non-voter");
        assert_eq!(newcomer["node_type"], "voter", "it is to become one");
        assert_eq!(newcomer["node_status"], "left");
        assert_eq!(newcomer["last_contact"], "4.706s");
        assert_eq!(newcomer["receives_snapshot"], true);
        assert_eq!(
            newcomer["repair"],
            json!({"first_index": 5, "last_index": 9, "log_end": 20})
        );
        assert_eq!(state["servers"]["n3"]["node_type"], "non-voter");
    }

    fn server(node_id: &str, zone: &str, votes: bool, is_outdated: bool) -> ServerHealth {
        let version = if is_outdated { "1.17.3" } else { "1.17.5" };
        ServerHealth {
            node_id: node_id.into(),
            healthy: true,
            is_voter: votes,
            is_leader: node_id == "vault_1",
            is_outdated,
            label: Label {
                upgrade_version: version.into(),
                redundancy_zone: zone.into(),
                ..Label::default()
            },
            ..ServerHealth::default()
        }
    }

    // The sample of Vault Enterprise's documentation, field by field.
    #[test]
    fn zones_and_upgrades_are_told_as_documented() {
        let health = ClusterHealth {
            healthy: true,
            failure_tolerance: 0,
            leader: "vault_1".into(),
            servers: vec![
                server("vault_1", "a", true, true),
                server("vault_2", "a", false, true),
                server("vault_3", "b", true, true),
                server("vault_4", "b", false, true),
                server("vault_5", "a", false, false),
            ],
            optimistic_failure_tolerance: 3,
            migration: Migration::AwaitNewVoters,
            target_version: Some("1.17.5".into()),
        };
        let mut state = state_json(&health, "2.7.2");
        let servers = state.remove("servers").expect("servers");
        let expected = json!({
            "failure_tolerance": 0,
            "healthy": true,
            "leader": "vault_1",
            "optimistic_failure_tolerance": 3,
            "redundancy_zones": {
                "a": {
                    "servers": ["vault_1", "vault_2", "vault_5"],
                    "voters": ["vault_1"],
                    "failure_tolerance": 2,
                },
                "b": {
                    "servers": ["vault_3", "vault_4"],
                    "voters": ["vault_3"],
                    "failure_tolerance": 1,
                },
            },
            "upgrade_info": {
                "other_version_non_voters": ["vault_2", "vault_4"],
                "other_version_voters": ["vault_1", "vault_3"],
                "redundancy_zones": {
                    "a": {
                        "target_version_non_voters": ["vault_5"],
                        "other_version_voters": ["vault_1"],
                        "other_version_non_voters": ["vault_2"],
                    },
                    "b": {
                        "other_version_voters": ["vault_3"],
                        "other_version_non_voters": ["vault_4"],
                    },
                },
                "status": "await-new-voters",
                "target_version": "1.17.5",
                "target_version_non_voters": ["vault_5"],
            },
            "voters": ["vault_1", "vault_3"],
            "non_voters": ["vault_2", "vault_4", "vault_5"],
        });
        assert_eq!(Value::Object(state), expected);
        assert_eq!(servers["vault_1"]["node_type"], "zone-voter");
        assert_eq!(servers["vault_1"]["redundancy_zone"], "a");
        assert_eq!(servers["vault_1"]["upgrade_version"], "1.17.3");
        assert_eq!(servers["vault_4"]["node_type"], "zone-standby");
    }

    #[test]
    fn second_voter_of_a_zone_is_extra() {
        let health = ClusterHealth {
            servers: vec![
                server("vault_0", "a", true, false),
                server("vault_1", "a", true, false),
                server("vault_2", "", true, false),
            ],
            ..ClusterHealth::default()
        };
        let state = state_json(&health, "2.7.2");
        let types: Vec<&Value> = ["vault_0", "vault_1", "vault_2"]
            .iter()
            .map(|name| &state["servers"][name]["node_type"])
            .collect();
        assert_eq!(types, ["zone-extra-voter", "zone-voter", "voter"]);
        assert_eq!(state["upgrade_info"]["status"], "idle");
    }
}
