//! Why this node cannot serve: the `warnings` of `sys/health` and `sys/seal-status`.
//!
//! Nothing is stored here. Each owner derives its problems from its current state, without
//! reading storage or waiting for a lock that a request may hold.

use std::sync::Weak;
use std::time::Duration;

use super::lifecycle::absence;
use super::{Vault, lock};
use crate::physical::{Problem, RaftRole};

const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// A standby that is further behind fails its reads.
const LAG_MS_MAX: u64 = 10_000;

const NO_LEADER: &str = "this node cannot reach an active node: start and unseal a majority of the \
                         voters, and check that their cluster ports are reachable. If a majority is \
                         lost for good, recover the cluster with `operator recover`";
const NO_CLUSTER: &str = "this node is in no raft cluster and accepts no writes: run `operator raft \
                          join`, or create the cluster with POST sys/storage/raft/bootstrap. If the \
                          storage's cluster is lost, add force=true and send a token, or each key share \
                          as `key`";
const REMOVED: &str = "this node was removed from its cluster: to add it again, run `operator raft \
                       join` and unseal it";
const LAGGING: &str = "this node is far behind the active node, so its reads fail until it has \
                       caught up: if this persists, check its disk and network";
const AUDIT_FAILING: &str = "no audit device accepted the last record, so requests fail: repair a \
                             device. The log has the reason";

/// Everything that keeps `vault` from serving; empty on a healthy node.
#[doc(hidden)]
pub fn problems(vault: &Vault) -> Vec<Problem> {
    let mut problems = vault.backend.problems();
    problems.extend(membership(vault, &problems));
    problems.extend(seal(vault));
    problems.extend(audit(vault));
    problems.extend(super::replication::problem(vault));
    problems
}

fn membership(vault: &Vault, known: &[Problem]) -> Option<Problem> {
    if vault.is_removed() {
        return Some(Problem::outage(REMOVED));
    }
    // An outage of the storage explains why there is no active node.
    if vault.unsealed.load().is_none() || known.iter().any(|problem| problem.is_outage) {
        return None;
    }
    if vault.backend.raft_role() == RaftRole::Election && !vault.has_joined() {
        return Some(Problem::outage(NO_CLUSTER));
    }
    if vault.is_cut_off() {
        return Some(Problem::outage(NO_LEADER));
    }
    let lag = vault.lag().filter(|lag| lag.entries != 0)?;
    (LAG_MS_MAX <= lag.milliseconds?).then(|| Problem::warning(LAGGING))
}

fn seal(vault: &Vault) -> impl Iterator<Item = Problem> {
    let is_sealed = vault.unsealed.load().is_none();
    let causes = {
        let state = lock(&vault.seal_state);
        let cause = state.cause.filter(|_| is_sealed && !state.joining);
        [
            cause.map(str::to_owned),
            absence::warning(&state, is_sealed),
        ]
    };
    let failure = lock(&vault.auto_seal).warning.clone();
    causes
        .into_iter()
        .chain([failure])
        .flatten()
        .map(Problem::warning)
}

/// Not an outage: only a request can find out that a device works again.
fn audit(vault: &Vault) -> Option<Problem> {
    let controls = vault.controls.newest.load_full()?;
    let is_failing = controls.audit.is_failing();
    is_failing.then(|| Problem::warning(AUDIT_FAILING))
}

/// Logs each problem when it appears and when it ends, until the vault is dropped.
pub(super) async fn watch(vault: Weak<Vault>) {
    let mut logged = Vec::new();
    loop {
        tokio::time::sleep(LOG_INTERVAL).await;
        let Some(vault) = vault.upgrade() else { return };
        let now: Vec<String> = problems(&vault).into_iter().map(|it| it.text).collect();
        for text in now.iter().filter(|text| !logged.contains(*text)) {
            tracing::warn!("{text}");
        }
        if now.is_empty() && !logged.is_empty() {
            tracing::info!("all warnings in sys/health have cleared");
        }
        logged = now;
    }
}
