//! Samples each node's own view of the cluster, and notices when its process exits.

use std::sync::Arc;
use std::time::Duration;

use jepsen::store::{Micros, Role, Sample};

use super::request::Request;
use super::testbed::Testbed;

const POLL_PERIOD: Duration = Duration::from_millis(100);
/// An unchanged view is recorded this often.
const SAMPLE_PERIOD: Micros = 1_000_000;

/// Watches one node until the run ends. Fails if the node exits unexpectedly.
pub async fn observe(bed: Arc<Testbed>, node: usize) -> anyhow::Result<()> {
    let mut last = Sample::default();
    loop {
        bed.nodes[node].check_exit()?;
        let mut sample = leadership(&bed, node).await;
        bed.nodes[node].set_role(sample.role);
        let has_changed = (sample.role, &sample.leader) != (last.role, &last.leader);
        if has_changed || last.time + SAMPLE_PERIOD < sample.time {
            if bed.nodes[node].is_serving() {
                sample.term = term(&bed, node).await;
            }
            // Reading the configuration needs a quorum, so it would block without a leader.
            if sample.leader.is_some() {
                sample.membership = bed.poll_membership(node, false).await;
            }
            last = sample.clone();
            bed.recorder.recording().samples.push(sample);
        }
        tokio::time::sleep(POLL_PERIOD).await;
    }
}

/// Only keeps the node's role current, for clients that aim at the leader.
pub async fn follow_role(bed: Arc<Testbed>, node: usize) -> anyhow::Result<()> {
    loop {
        bed.nodes[node].set_role(leadership(&bed, node).await.role);
        tokio::time::sleep(3 * POLL_PERIOD).await;
    }
}

async fn leadership(bed: &Testbed, node: usize) -> Sample {
    let response = bed.send(node, Request::get("sys/leader")).await;
    let body = response
        .as_ref()
        .map(|reply| reply.json())
        .unwrap_or_default();
    let leader = bed
        .nodes
        .iter()
        .find(|it| body["leader_address"] == it.url());
    Sample {
        time: bed.recorder.now(),
        node: bed.nodes[node].name.clone(),
        role: match response {
            Err(_) => Role::Down,
            Ok(reply) if !reply.is_success() => Role::Sealed,
            Ok(_) if body["is_self"] == true => Role::Leader,
            Ok(_) => Role::Standby,
        },
        leader: leader.map(|leader| leader.name.clone()),
        applied: body["raft_applied_index"].as_u64(),
        ..Sample::default()
    }
}

async fn term(bed: &Testbed, node: usize) -> Option<u64> {
    // OpenBao updates its gauge too rarely to say which term a node leads.
    if !bed.server.is_holdfast() {
        return None;
    }
    let reply = bed
        .send(node, Request::get("sys/metrics?format=prometheus"))
        .await
        .ok()?;
    let mut lines = str::from_utf8(&reply.body).ok()?.lines();
    let gauge = lines.find(|line| line.starts_with("vault_raft_storage_stats_term"))?;
    gauge.rsplit(' ').next()?.parse().ok()
}
