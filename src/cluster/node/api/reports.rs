//! A node's status and metrics, in the released types.

use super::instance::Instance;
use crate::physical::measure::Metric;
use crate::physical::{ArrivingSnapshot, Lag, RaftStatus, RepairStatus, ServerInfo};
use crate::raft::{Role, Status};
use crate::snapshot::{SnapshotDirectory, TableCare};
use crate::store::{Layers, View};
use crate::types::{LogIndex, Membership, NodeId};

fn arriving_snapshot(node: &Instance) -> Option<ArrivingSnapshot> {
    let transport = node.node.client.transport()?;
    let progress = transport.arriving_snapshot(node.board.applied())?;
    Some(ArrivingSnapshot {
        received_bytes: progress.held,
        offered_bytes: progress.bytes,
    })
}

fn lag(node: &Instance, status: &Status) -> Option<Lag> {
    if status.role == Role::Leader || status.leader_commit == LogIndex(0) {
        return None;
    }
    let now = node.monitor.clock.now().0;
    Some(Lag {
        entries: status
            .leader_commit
            .0
            .saturating_sub(node.board.applied().0),
        milliseconds: status.in_step_at.map(|at| now.saturating_sub(at.0)),
    })
}

pub(super) fn metrics(node: &Instance) -> Vec<Metric> {
    let state = node.board.view();
    let mut metrics = node.store.tally.metrics(&node.monitor);
    metrics.extend([
        Metric::gauge(
            "holdfast.state.entries",
            "Number of storage entries, all held in memory.",
            state.len() as f64,
        ),
        Metric::gauge(
            "holdfast.state.bytes",
            "Total size of stored keys and values in bytes.",
            state.bytes() as f64,
        ),
        Metric::gauge(
            "holdfast.scrub.flaws",
            "Corruptions detected in the WAL and snapshots since the node started.",
            node.monitor.corruption.scrub().findings.len() as f64,
        ),
    ]);
    metrics.extend(super::sickness::metrics(node));
    metrics.extend(table_metrics(&node.snapshots.files, &state));
    if let Some(newest) = node.snapshots.newest_first().first() {
        metrics.push(Metric::gauge(
            "holdfast.snapshot.bytes",
            "Size of the newest raft snapshot file in bytes.",
            newest.bytes as f64,
        ));
    }
    if let Some(free) = node.directory.free_bytes() {
        metrics.push(Metric::gauge(
            "holdfast.disk.free_bytes",
            "Free space on the data directory's file system in bytes.",
            free as f64,
        ));
    }
    metrics
}

pub(super) fn raft_status(node: &Instance) -> RaftStatus {
    let (status, at) = node.monitor.status.newest();
    let name = |id| {
        let member = status.membership.members.get(id);
        member.map_or_else(|| format!("{id}"), |member| member.name.clone())
    };
    let repair = (node.monitor.corruption.repair()).map(|progress| RepairStatus {
        lost: progress.lost,
        missing: progress.missing,
        fetched: progress.fetched,
    });
    let now = node.monitor.clock.now().0;
    let leader_silence = status.leader_heard_at.map(|at| now.saturating_sub(at.0));
    let applied_index = node.board.applied();
    RaftStatus {
        leader_silence,
        lag: lag(node, &status),
        repair,
        arriving_snapshot: arriving_snapshot(node),
        // An entry can be applied before the Raft thread publishes its commit.
        commit_index: status.commit_index.max(applied_index).0,
        applied_index: applied_index.0,
        term: status.term.0,
        peers: status
            .peers
            .iter()
            .map(|(id, peer)| {
                let silence = peer
                    .last_contact
                    .map(|contact| at.0.saturating_sub(contact.0));
                (name(id), (peer.match_index.0, silence))
            })
            .collect(),
    }
}

fn table_metrics(files: &SnapshotDirectory, state: &View) -> [Metric; 4] {
    let (count, bytes) = files.table_files();
    let usage = files.usage(state.state().totals()).unwrap_or_default();
    [
        ("holdfast.tables.open", "Open tables.", count as u64),
        (
            "holdfast.tables.bytes",
            "Size of all table files in bytes.",
            bytes,
        ),
        (
            "holdfast.tables.dead_bytes",
            "Bytes of overwritten and deleted records that the tables still hold.",
            usage.dead_bytes,
        ),
        (
            "holdfast.tables.lost_stripes",
            "Stripes of 1 MiB in which parity cannot restore a page.",
            files.lost_stripes() as u64,
        ),
    ]
    .map(|(name, about, value)| Metric::gauge(name, about, value as f64))
}

/// A membership as the API shows it, by name.
pub(crate) fn servers_of(membership: &Membership, leader: Option<NodeId>) -> Vec<ServerInfo> {
    let mut servers: Vec<ServerInfo> = membership
        .members
        .iter()
        .map(|(id, member)| ServerInfo {
            node_id: member.name.clone(),
            address: member.address.clone(),
            leader: leader == Some(*id),
            voter: membership.is_voter(*id),
            non_voter: member.non_voter,
        })
        .collect();
    servers.sort_by(|left, right| left.node_id.cmp(&right.node_id));
    servers
}
