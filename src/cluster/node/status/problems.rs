//! Why the Raft node cannot serve, for `sys/health` and `sys/seal-status`.

use crate::node::api::handle::Inner;
use crate::peer::Rejection;
use crate::physical::Problem;
use crate::raft::Role;

const REPAIRING: &str = "this node is repairing its corrupt log from the other members: make sure \
                         that they are running and unsealed";
const STALE_KEYS: &str = "the other members refuse this node's raft TLS keys. It requests the \
                          current keys from them; if this persists, remove it from the cluster and \
                          join it again with an empty data directory";

impl Inner {
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let repair = self.repair.newest().map(|_| Problem::outage(REPAIRING));
        [repair, self.rejection()].into_iter().flatten().collect()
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
