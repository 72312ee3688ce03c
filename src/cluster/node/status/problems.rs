//! Why the Raft node cannot serve, for `sys/health` and `sys/seal-status`.

use std::time::Duration;

use crate::node::api::handle::Inner;
use crate::peer::Rejection;
use crate::physical::Problem;
use crate::raft::Role;

/// Reconnecting to a leader that has restarted takes less.
const UNREACHABLE_MAX: Duration = Duration::from_secs(10);
/// A leader that has been silent for longer may be gone, which the vault reports.
const SILENCE_MS_MAX: u64 = 2000;

const ONE_WAY: &str = "this node hears the active node but cannot connect to it: check that the \
                       active node's cluster_addr is reachable from here";
const REPAIRING: &str = "this node is repairing its corrupt log from the other members: make sure \
                         that they are running and unsealed";
const STALE_KEYS: &str = "the other members refuse this node's raft TLS keys. It requests the \
                          current keys from them; if this persists, remove it from the cluster and \
                          join it again with an empty data directory";

impl Inner {
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let repair = self.repair.newest().map(|_| Problem::outage(REPAIRING));
        [repair, self.rejection(), self.one_way_link()]
            .into_iter()
            .flatten()
            .collect()
    }

    fn one_way_link(&self) -> Option<Problem> {
        let (status, _) = self.status.newest();
        let silence = self.clock.now().0.saturating_sub(status.leader_heard_at?.0);
        let running = self.running.load();
        let transport = &running.as_ref()?.network.as_ref()?.transport;
        let is_stuck = UNREACHABLE_MAX <= transport.unreachable_for(status.leader?)?;
        (is_stuck && silence < SILENCE_MS_MAX).then(|| Problem::outage(ONE_WAY))
    }

    fn rejection(&self) -> Option<Problem> {
        if self.status.newest().0.role == Role::Leader {
            return None;
        }
        let running = self.running.load();
        let transport = &running.as_ref()?.network.as_ref()?.transport;
        Some(Problem::warning(match transport.rejection()? {
            Rejection::Keys => STALE_KEYS.to_owned(),
            Rejection::Goodbye(reason) => format!(
                "the other members refuse this node ({reason}): check its data directory, or join \
                 it again with an empty one"
            ),
        }))
    }
}
