//! Why the Raft node cannot serve, for `sys/health` and `sys/seal-status`.

use std::time::Duration;

use holdfast_node::transport::Rejection;

use super::instance::Instance;
use crate::physical::Problem;
use crate::raft::Role;
use crate::store::Layers;

/// Reconnecting to a leader that has restarted takes less.
const UNREACHABLE_MAX: Duration = Duration::from_secs(10);
/// A leader that has been silent for longer may be gone, which the vault reports.
const SILENCE_MS_MAX: u64 = 2000;

const ONE_WAY: &str = "this node hears the active node but cannot connect to it: check that the \
                       active node's cluster_addr is reachable from here";
const REPAIRING: &str = "this node is repairing its corrupt log from the other members: make sure \
                         that they are running and unsealed";
const DAMAGED: &str = "some of this node's stored data is corrupt, and the node is searching its log \
                       and any other members for the entries or a snapshot. If this persists, check that \
                       the others are unsealed, keep the data directory and run `holdfast operator raft \
                       lost-keys`";
const BLOCKED: &str = "this node cannot apply its log, because a table has lost both copies of \
                       some keys. It requests a snapshot from the active node. If there is no \
                       other member, keep the data directory and restore a snapshot";
const STALE_KEYS: &str = "the other members refuse this node's raft TLS keys. It requests the \
                          current keys from them. If this persists while they serve without it, \
                          remove it and join it again with an empty data directory";
const DISK_LOW: &str = "this node's disk is nearly full, so it accepts only deletes and revocations: \
                        delete data or enlarge the disk";
const DISK_FULL: &str = "this node's disk is full, and its log has no space even for deletes: free \
                         some space or enlarge the disk";
const VOTERS_LOW: &str = "the disks of other voters are nearly full, so the cluster accepts only \
                          deletes and revocations: delete data or enlarge those disks";
const AT_QUOTA: &str = "the stored data has reached the memory quota, so writes that add data fail: \
                        delete data or raise memory_quota_bytes";
/// The reason may quote the file, so only the log and the unseal response give it.
const PEERS_FILE: &str = "raft/peers.json is invalid, so this node cannot be unsealed: correct or \
                          delete the file and unseal again. The log has the reason";

pub(super) fn problems(node: &Instance) -> Vec<Problem> {
    let repair = node
        .monitor
        .corruption
        .repair()
        .map(|_| Problem::outage(REPAIRING));
    let is_invalid = node.directory.contents().peers_file_error.is_some();
    let peers_file = is_invalid.then(|| Problem::outage(PEERS_FILE));
    let (rejection, link) = (rejection(node), one_way_link(node));
    let damage = match node.board.is_blocked() {
        true => Some(Problem::outage(BLOCKED)),
        false => (node.board.view().damage()).map(|_| Problem::warning(DAMAGED)),
    };
    let all = [
        repair,
        rejection,
        link,
        peers_file,
        damage,
        lack_of_space(node),
    ];
    let sickness = super::sickness::problems(node);
    all.into_iter().flatten().chain(sickness).collect()
}

fn one_way_link(node: &Instance) -> Option<Problem> {
    let (status, _) = node.monitor.status.newest();
    let silence = node
        .monitor
        .clock
        .now()
        .0
        .saturating_sub(status.leader_heard_at?.0);
    let transport = node.node.client.transport()?;
    let is_stuck = UNREACHABLE_MAX <= transport.unreachable_for(status.leader?)?;
    (is_stuck && silence < SILENCE_MS_MAX).then(|| Problem::outage(ONE_WAY))
}

/// Never an outage: the node serves reads, and the deletes that end the condition.
fn lack_of_space(node: &Instance) -> Option<Problem> {
    node.node.client.running().ok()?;
    let state = node.board.view();
    let text = if node.monitor.log_lacks_space() {
        DISK_FULL
    } else if node.directory.space.is_low() {
        DISK_LOW
    } else if node.writer.check_voters(None).is_err() {
        VOTERS_LOW
    } else if node
        .writer
        .quota
        .is_reached(state.bytes() + state.staged_bytes())
    {
        AT_QUOTA
    } else {
        return None;
    };
    Some(Problem::warning(text))
}

fn rejection(node: &Instance) -> Option<Problem> {
    if node.monitor.status.newest().0.role == Role::Leader {
        return None;
    }
    let transport = node.node.client.transport()?;
    Some(Problem::warning(match transport.rejection()? {
        Rejection::Keys => STALE_KEYS.to_owned(),
        Rejection::Goodbye(reason) => format!(
            "the other members refuse this node ({reason}): check its data directory. If they \
                 serve without it, join it again with an empty one"
        ),
    }))
}
