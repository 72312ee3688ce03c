//! Why this node cannot serve: the `warnings` of `sys/health` and `sys/seal-status`.
//!
//! Nothing is stored here. Each owner derives its problems from its current state, without
//! reading storage or waiting for a lock that a request may hold.

use std::sync::Arc;
use std::time::Duration;

use crate::physical::Problem;
use crate::vault::storage::Storage;
use crate::vault::tasks::{Wake, When};
use crate::vault::{Vault, replication};

const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// A standby that is further behind fails its reads.
const LAG_MS_MAX: u64 = 10_000;

const NO_LEADER: &str = "this node cannot reach an active node: start and unseal a majority of the \
                         voters, and check that their cluster ports are reachable. If a majority is \
                         permanently lost, recover the cluster with `operator recover`";
const NO_CLUSTER: &str = "this node is in no raft cluster and accepts no writes: run `operator raft \
                          join`, or create the cluster with POST sys/storage/raft/bootstrap. If the \
                          storage's cluster is lost, add force=true and send a token, or each key share \
                          as `key`";
const REMOVED: &str = "this node was removed from its cluster: to add it again, run `operator raft \
                       join` and unseal it";
const LAGGING: &str = "this node is far behind the active node, so its reads fail until it has \
                       caught up: if this persists, check its disk and network";

/// Everything that keeps `vault` from serving; empty on a healthy node.
#[doc(hidden)]
pub fn problems(vault: &Vault) -> Vec<Problem> {
    let mut problems = vault.storage.backend().problems();
    problems.extend(membership(&vault.storage, &problems));
    problems.extend(vault.members.forming_problem());
    problems.extend(vault.joiner.self_init_problem());
    problems.extend(vault.joiner.lockout_problem());
    problems.extend(vault.storage.drill_problem());
    problems.extend(vault.storage.clock_problem());
    problems.extend(vault.seal.problems());
    problems.extend(vault.controls.problem());
    problems.extend(replication::problem(&vault.replication));
    problems.extend(vault.backups.problems());
    problems.extend(vault.tasks.problems());
    problems
}

fn membership(storage: &Storage, known: &[Problem]) -> Option<Problem> {
    if storage.is_removed() {
        return Some(Problem::outage(REMOVED));
    }
    // An outage of the storage explains why there is no active node.
    if storage.is_sealed() || known.iter().any(|problem| problem.is_outage) {
        return None;
    }
    if storage.is_ha_only() && !storage.has_joined() {
        return Some(Problem::outage(NO_CLUSTER));
    }
    if storage.is_cut_off() {
        return Some(Problem::outage(NO_LEADER));
    }
    let lag = storage.lag().filter(|lag| lag.entries != 0)?;
    (LAG_MS_MAX <= lag.milliseconds?).then(|| Problem::warning(LAGGING))
}

/// Logs each problem when it appears and when it ends.
pub(crate) fn start(vault: &Arc<Vault>) {
    let task = ("health warnings", When::Always, Wake::Every(LOG_INTERVAL));
    vault
        .tasks
        .spawn(task, vault, |vault, logged: &mut Vec<String>| {
            let now: Vec<String> = problems(vault).into_iter().map(|it| it.text).collect();
            for text in now.iter().filter(|text| !logged.contains(*text)) {
                tracing::warn!("{text}");
            }
            if now.is_empty() && !logged.is_empty() {
                tracing::info!("all warnings in sys/health have cleared");
            }
            *logged = now;
            Box::pin(async { Ok(()) })
        });
}
