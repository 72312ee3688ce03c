//! `sys/metrics`. A metric has Vault's name if it means the same; others begin with `holdfast`.

use crate::physical::measure::{Measured, Metric};
use crate::vault::members::Members;
use crate::vault::storage::Storage;
use crate::vault::storage::level::level_of;
use crate::vault::system::versions::{VERSION, version_of};

pub(super) fn of_node(storage: &Storage, members: &Members) -> Vec<Metric> {
    let mut metrics = storage.backend().metrics();
    metrics.extend(own_state(storage));
    let build = Metric::gauge("holdfast.build_info", "1, with this node's version.", 1.0);
    metrics.push(build.of("version", VERSION));
    if storage.backend().membership().is_some() {
        metrics.extend(raft_positions(storage));
        metrics.extend(members_health(storage, members.last_contact()));
    }
    metrics
}

fn cluster_name(storage: &Storage) -> String {
    let name = storage.keys().map(|held| held.cluster.name.clone());
    name.unwrap_or_default()
}

fn own_state(storage: &Storage) -> [Metric; 4] {
    let cluster = cluster_name(storage);
    let is_unsealed = !storage.is_sealed();
    let is_active = is_unsealed && storage.is_active();
    [
        Metric::gauge("vault.core.unsealed", "1 if unsealed.", number(is_unsealed)),
        Metric::gauge("vault.core.active", "1 if active.", number(is_active)),
        Metric::gauge(
            "holdfast.core.drill",
            "1 in drill mode.",
            number(storage.drill_problem().is_some()),
        ),
        Metric::gauge(
            "holdfast.core.clock_skew_seconds",
            "How far this node's system clock is ahead of the other members'.",
            storage.clock_skew_ms() as f64 / 1000.0,
        ),
    ]
    .map(|metric| metric.of("cluster", &cluster))
}

fn raft_positions(storage: &Storage) -> Vec<Metric> {
    let status = storage.backend().status();
    let (cluster, own) = (cluster_name(storage), storage.backend().node_id());
    let pending = status.commit_index.saturating_sub(status.applied_index);
    let mut metrics: Vec<Metric> = [
        (
            "vault.raft_storage.stats.term",
            "Current raft term.",
            status.term,
        ),
        (
            "vault.raft_storage.stats.commit_index",
            "Index of the last entry known to be committed.",
            status.commit_index,
        ),
        (
            "vault.raft_storage.stats.applied_index",
            "Index of the last applied entry.",
            status.applied_index,
        ),
        (
            "vault.raft_storage.stats.fsm_pending",
            "Entries committed and not applied.",
            pending,
        ),
    ]
    .map(|(name, about, value)| {
        let metric = Metric::gauge(name, about, value as f64);
        metric.of("cluster", &cluster).of("peer_id", &own)
    })
    .into();
    let members = storage.backend().servers().1.len();
    metrics.push(Metric::gauge(
        "vault.raft.peers",
        "Members of the cluster, this node included.",
        members as f64,
    ));
    if let Some(lag) = status.lag {
        metrics.push(Metric::gauge(
            "holdfast.standby.lag_entries",
            "Entries that the leader has committed and this node has not applied.",
            lag.entries as f64,
        ));
        metrics.extend(lag.milliseconds.map(|milliseconds| {
            Metric::gauge(
                "holdfast.standby.lag_ms",
                "Milliseconds since this node's state was last known to match the leader's.",
                milliseconds as f64,
            )
        }));
    }
    metrics
}

/// Member health as the active node sees it; empty on a standby.
fn members_health(storage: &Storage, contact: Measured) -> Vec<Metric> {
    let Ok(Ok(health)) = storage.membership().map(|it| it.cluster_health()) else {
        return Vec::new();
    };

    let mut metrics = vec![
        Metric::gauge(
            "vault.autopilot.healthy",
            "1 if every member is healthy.",
            number(health.healthy),
        ),
        Metric::gauge(
            "vault.autopilot.failure_tolerance",
            "Voters that may fail before the quorum is lost.",
            health.failure_tolerance as f64,
        ),
        Metric::new(
            "vault.raft.leader.lastContact",
            "Milliseconds since the leader's last contact with a member, sampled twice a \
             second.",
            contact,
        ),
    ];
    for server in &health.servers {
        let id = server.node_id.as_str();
        metrics.push(
            Metric::gauge(
                "vault.autopilot.node.healthy",
                "1 if this member is healthy.",
                number(server.healthy),
            )
            .of("node_id", id),
        );
        metrics.extend(version_of(&server.label).map(|version| {
            let about = "1, with this member's version and feature level.";
            let info = Metric::gauge("holdfast.member.info", about, 1.0).of("node_id", id);
            let level = level_of(&server.label).to_string();
            info.of("version", version).of("feature_level", &level)
        }));
    }
    metrics.extend(followers(storage));
    metrics
}

fn followers(storage: &Storage) -> Vec<Metric> {
    let status = storage.backend().status();
    let mut metrics = Vec::new();
    for (id, (match_index, silence)) in &status.peers {
        let behind = status.commit_index.saturating_sub(*match_index);
        let behind = Metric::gauge(
            "vault.raft_storage.follower.applied_index_delta",
            "Committed entries not yet replicated to this member.",
            behind as f64,
        );
        metrics.push(behind.of("peer_id", id));
        metrics.extend(silence.map(|milliseconds| {
            let silence = Metric::gauge(
                "vault.raft_storage.follower.last_heartbeat_ms",
                "Milliseconds since the leader's last contact with this member.",
                milliseconds as f64,
            );
            silence.of("peer_id", id)
        }));
    }
    metrics
}

fn number(is_so: bool) -> f64 {
    f64::from(u8::from(is_so))
}
