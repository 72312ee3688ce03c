//! What `sys/health` says about a cluster that does not replicate.

use std::time::Duration;

use super::Replication;
use super::state::State;
use super::status::Failure;
use crate::physical::Problem;
use crate::vault::lock;
use crate::vault::storage::dr::Role;

pub(super) const HALTED: &str = "DR replication is halted because this secondary holds writes \
     that its primary has lost: promote it with force to keep them, or discard them with \
     sys/replication/dr/secondary/reindex";
const NO_PRIMARY: &str = "this cluster is a DR secondary without a primary and serves no \
     clients: promote it, or give it a primary with sys/replication/dr/secondary/update-primary";
const SUPERSEDED: &str = "a DR secondary has taken over from this cluster, which now runs no \
     database statement or snapshot schedule; see successor in sys/replication/dr/status. Demote \
     this cluster and follow that one with update-primary, or revoke that one if you have \
     discarded it";
const INTERRUPTED: &str = "this DR secondary does not replicate: see last_error in \
     sys/replication/dr/status. If it was revoked or another cluster was promoted, give it a new \
     activation token with sys/replication/dr/secondary/update-primary";
/// Longer than an election on the primary.
const INTERRUPTED_AFTER: Duration = Duration::from_secs(10);

/// Never an outage: the cluster can still be promoted. Only the active node knows why its
/// attempts fail.
pub(crate) fn problem(replication: &Replication) -> Option<Problem> {
    if replication.storage.dr_role() == Role::Disabled {
        return None;
    }
    let activity = lock(&replication.activity);
    let failure = || match activity.failure.as_ref()? {
        Failure {
            obstacle: Some(obstacle),
            ..
        } => Some(obstacle.remedy()),
        failure => (INTERRUPTED_AFTER < failure.since.elapsed()).then_some(INTERRUPTED),
    };
    activity.standstill.or_else(failure).map(Problem::warning)
}

/// Notes whether the stored state keeps this cluster from replicating.
pub(super) async fn read_standstill(replication: &Replication) {
    let state = async { State::read(&replication.storage.local_session().await?).await };
    let Ok(state) = state.await else { return };
    lock(&replication.activity).standstill = match state.upstream {
        _ if state.is_halted() => Some(HALTED),
        _ if state.superseded(None).is_some() => Some(SUPERSEDED),
        None if state.role.is_secondary() => Some(NO_PRIMARY),
        _ => None,
    };
}
