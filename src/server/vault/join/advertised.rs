//! In HA-only mode a joiner finds the leader in storage.

use super::Joiner;
use super::status::JoinFailure;
use crate::vault::members::advertisement::advertised_leader;
use crate::vault::storage::Session;
use crate::vault::{JoinTarget, Result, lock};

/// The name under which the join status lists storage as a target.
const STORAGE: &str = "storage";

impl Joiner {
    /// `targets`, with the advertised leader in those that name no server.
    pub(crate) async fn name_leader(
        &self,
        session: &Session,
        targets: &[JoinTarget],
    ) -> Result<Vec<JoinTarget>> {
        let mut named = targets.to_vec();
        if !named.iter().any(names_nobody) {
            return Ok(named);
        }
        let leader = advertised_leader(session).await;
        let failure = leader.as_ref().err().map(ToString::to_string);
        let failure = failure.map(|reason| (JoinFailure::Uninitialized, reason));
        lock(&self.trace).note(STORAGE, failure);
        match leader {
            Ok(address) => {
                for target in named.iter_mut().filter(|target| names_nobody(target)) {
                    target.leader_api_addr.clone_from(&address);
                }
            }
            Err(error) => {
                // The targets that name a server are still tried.
                named.retain(|target| !names_nobody(target));
                if named.is_empty() {
                    return Err(error);
                }
            }
        }
        Ok(named)
    }
}

fn names_nobody(target: &JoinTarget) -> bool {
    target.leader_api_addr.is_empty() && target.auto_join.is_none()
}
