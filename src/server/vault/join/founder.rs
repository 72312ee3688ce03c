//! Chooses the one node that initializes a cluster by itself (D-064).
//!
//! Each node publishes its *view*: the names of all servers that its stanzas lead to, if every one
//! responds and none has a cluster. The first voter by name is the founder, once all publish its view.
//! A server without `initialize` stanzas only joins: it is no candidate, and publishes no view.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::timeout;

use super::Joiner;
use super::neighbours::{FIND_MAX, LOOK_MAX};
use super::search::{found, told};
use crate::discovery::Origin;
use crate::logical::bad;
use crate::physical::Problem;
use crate::vault::printable::{printable, shown};
use crate::vault::{JoinTarget, lock, uuid};

/// The state of a node that has `initialize` stanzas, as its join status shows it.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct SelfInit {
    /// Tells two servers with one name apart. Empty for a server without the stanzas.
    process: String,
    /// As configured: an unauthenticated request to join must not change the founder.
    non_voter: bool,
    view: Vec<String>,
    /// Why there is no cluster yet.
    #[serde(skip)]
    obstacle: Option<String>,
}

/// The join status of a server without a cluster.
#[derive(Deserialize)]
struct Newcomer {
    node_id: String,
    #[serde(default)]
    self_init: SelfInit,
}

type Seen = BTreeMap<String, SelfInit>;

/// The longest `node_id` that a leader admits.
const NAME_BYTES_MAX: usize = crate::membership::challenge::SERVER_ID_BYTES_MAX;

impl Joiner {
    /// Call it after `retry_join` has begun, and before the node serves.
    pub(crate) fn begin_self_init(&self) {
        let (process, non_voter) = (uuid(), lock(&self.trace).non_voter);
        *lock(&self.self_init) = Some(SelfInit {
            process,
            non_voter,
            ..SelfInit::default()
        });
    }

    pub(crate) fn report_self_init(&self, obstacle: Option<String>) {
        lock(&self.self_init).get_or_insert_default().obstacle = obstacle;
    }

    /// `sys/init` and a restore need no token, so any client could take the place of the stanzas.
    pub(crate) fn refuse_with_self_init(&self) -> crate::vault::Result<()> {
        let reason = "this node initializes itself, and sys/health reports its progress: to \
                      initialize or restore it by request, remove its initialize stanzas";
        lock(&self.self_init)
            .as_ref()
            .map_or(Ok(()), |_| bad(reason))
    }

    pub(crate) fn self_init_problem(&self) -> Option<Problem> {
        let obstacle = lock(&self.self_init).as_ref()?.obstacle.clone();
        (obstacle.filter(|_| self.storage.is_sealed())).map(Problem::warning)
    }

    /// Renews this node's view, and says what it waits for unless it is the founder. The caller
    /// must not call it again while it bootstraps, because the view is its promise to the others.
    pub(crate) async fn check_founder(&self) -> Result<(), String> {
        let seen = self.newcomers().await;
        let view = seen.iter().flat_map(Seen::keys).cloned().collect();
        lock(&self.self_init).get_or_insert_default().view = view;
        let (own, expected) = (self.backend.node_id(), self.options.bootstrap_expect);
        decide(&own, expected, &seen?)
    }

    /// All servers by name, including this one. A silent server may have a cluster, so it is an error.
    async fn newcomers(&self) -> Result<Seen, String> {
        let (stanzas, mut targets) = (lock(&self.stanzas).clone(), Vec::new());
        for stanza in stanzas {
            let hosts = timeout(FIND_MAX, found(Arc::clone(&self.leader_api), stanza)).await;
            let hosts = hosts.map_err(|_| "auto_join timed out")?;
            targets.extend(hosts.map_err(|failure| told(failure).1)?);
        }
        let own = Origin::parse(&self.options.api_address);
        targets.retain(|it| own.is_none() || Origin::parse(&it.leader_api_addr) != own);
        let own = lock(&self.self_init).clone().unwrap_or_default();
        let mut seen = Seen::from([(self.backend.node_id(), own)]);
        for newcomer in join_all(targets.iter().map(|it| self.newcomer_at(it))).await {
            let Newcomer { node_id, self_init } = newcomer?;
            let (name, process) = (printable(&node_id), self_init.process.clone());
            if seen.entry(node_id).or_insert(self_init).process != process {
                return Err(format!("two servers have the node_id {name}"));
            }
        }
        Ok(seen)
    }

    async fn newcomer_at(&self, target: &JoinTarget) -> Result<Newcomer, String> {
        let address = shown(&target.leader_api_addr);
        let status = timeout(LOOK_MAX, self.leader_api.join_status(target)).await;
        let is_status = |it: &Value| it["phase"].is_string() && it["opening"].is_null();
        let Some(status) = status.ok().flatten().filter(is_status) else {
            return Err(format!(
                "{address} does not respond, and may have a cluster. Start it, or read the reason \
                 in sys/storage/raft/join/status"
            ));
        };
        let newcomer = serde_json::from_value::<Newcomer>(status).ok();
        (newcomer.filter(|it| it.node_id.len() <= NAME_BYTES_MAX))
            .ok_or_else(|| format!("{address} has a cluster, which this node will join"))
    }
}

fn decide(own: &str, expected: usize, seen: &Seen) -> Result<(), String> {
    let view = Vec::from_iter(seen.keys().cloned());
    let names = printable(&view.join(", "));
    if view.len() < expected {
        return Err(format!(
            "bootstrap_expect is {expected}, but retry_join leads only to {names}"
        ));
    }
    let mut candidates = seen.iter().filter(|(_, it)| !it.process.is_empty());
    let founder = candidates.find(|(_, it)| !it.non_voter);
    let (founder, _) = founder.ok_or("every node with initialize stanzas is a non-voter")?;
    if founder != own {
        let founder = printable(founder);
        return Err(format!(
            "{founder} initializes the cluster, and reports any failure in its sys/health"
        ));
    }
    let mut others = seen
        .iter()
        .filter(|(name, it)| *name != own && !it.process.is_empty());
    match others.find(|(_, it)| it.view != view) {
        Some((other, _)) => Err(format!(
            "{} does not see exactly {names} yet. All nodes with initialize stanzas need the \
             same retry_join stanzas",
            printable(other)
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node `n` sees the nodes in the bits of `views[n]`.
    fn founders(views: [u32; 4], non_voters: u32) -> Vec<usize> {
        let members = |node: usize| (0..4).filter(move |it| views[node] >> it & 1 == 1);
        let newcomer = |node: usize| SelfInit {
            process: node.to_string(),
            non_voter: non_voters >> node & 1 == 1,
            view: members(node).map(|it| it.to_string()).collect(),
            ..SelfInit::default()
        };
        let seen =
            |node| BTreeMap::from_iter(members(node).map(|it| (it.to_string(), newcomer(it))));
        Vec::from_iter((0..4).filter(|node| decide(&node.to_string(), 3, &seen(*node)).is_ok()))
    }

    #[test]
    fn no_combination_of_views_has_two_founders() {
        for bits in 0..1 << 16 {
            let views = [0, 1, 2, 3].map(|node| bits >> (4 * node) & 15);
            if (0..4).all(|node| views[node] >> node & 1 == 1) {
                assert!(founders(views, 0).len() <= 1, "{views:?}");
            }
        }
    }

    #[test]
    fn founder_is_the_first_voter_that_all_see() {
        assert_eq!(founders([15; 4], 0), [0]);
        assert_eq!(founders([15; 4], 0b0011), [2]);
        assert_eq!(founders([15, 14, 14, 14], 0), [1]);
        assert_eq!(founders([3, 3, 12, 12], 0), [0; 0]);
    }
}
