//! Keeps a node from bootstrapping a cluster beside the one that it is configured to join. Of
//! several new servers with the same configuration only one may, whichever gets the request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;

use super::Joiner;
use super::search::{found, told};
use crate::discovery::Origin;
use crate::logical::bad;
use crate::vault::printable::{printable, shown};
use crate::vault::{JoinTarget, LeaderApi, MemberSeal, Result, lock};

/// A server that takes longer to respond counts as absent, because `sys/init` must work before the
/// others have started.
pub(super) const LOOK_MAX: Duration = Duration::from_millis(2500);

/// Exceeds discovery's own timeout, which gives a reason. A slow lookup must not count as absence.
pub(super) const FIND_MAX: Duration = Duration::from_secs(25);

impl Joiner {
    /// Queries all `retry_join` targets concurrently, and fails if one is an unsealed member. With
    /// `bootstrap_expect` it also fails if one is sealed, or unless this node is the first by name
    /// of at least that many servers without a cluster. Discovery is slow, so the caller must not
    /// hold the transition lock.
    pub(crate) async fn refuse_beside_a_cluster(&self) -> Result<()> {
        let own = Origin::parse(&self.options.api_address);
        let mut looks = JoinSet::new();
        for stanza in lock(&self.stanzas).iter() {
            let api = Arc::clone(&self.leader_api);
            looks.spawn(seen_by(api, stanza.clone(), own.clone()));
        }
        let mut others = Others::default();
        while let Some(seen) = looks.join_next().await {
            for seen in seen.unwrap_or_default() {
                match seen {
                    Seen::Member(address, MemberSeal::Unsealed) => {
                        return bad(format!(
                            "retry_join target {address} is already in a cluster: unseal this \
                             node with that cluster's keys to join it, or remove the stanza to \
                             initialize a new cluster"
                        ));
                    }
                    Seen::Member(address, MemberSeal::Sealed) => others.sealed.push(address),
                    Seen::Newcomer(name, address) => {
                        others.newcomers.insert(name, address);
                    }
                    Seen::Nothing(reason) => others.failures.push(reason),
                }
            }
        }
        match self.options.bootstrap_expect {
            0 => Ok(()),
            expected => self.refuse_unless_first(expected, others),
        }
    }

    /// With `bootstrap_expect` all servers see each other first, so they agree on which one
    /// bootstraps the cluster: the first by name.
    fn refuse_unless_first(&self, expected: usize, others: Others) -> Result<()> {
        if let Some(address) = others.sealed.first() {
            return bad(format!(
                "retry_join target {address} is already in a cluster, and sealed: unseal it so \
                 that this server can join, or remove the stanza and bootstrap_expect to \
                 initialize a new cluster"
            ));
        }
        let mut newcomers = others.newcomers;
        let own = self.backend.node_id();
        newcomers.insert(own.clone(), self.options.api_address.clone());
        if newcomers.len() < expected {
            let names: Vec<_> = newcomers.into_keys().collect();
            let failures = match others.failures.is_empty() {
                true => String::new(),
                false => format!(" ({})", others.failures.join("; ")),
            };
            return bad(format!(
                "bootstrap_expect is {expected}, and the only servers without a cluster are {}: \
                 start the others first, each with an empty data directory{failures}",
                names.join(", ")
            ));
        }
        match newcomers.first_key_value() {
            Some((first, address)) if *first != own => bad(format!(
                "with bootstrap_expect, {first} bootstraps the cluster: send the request to \
                 {address}"
            )),
            _ => Ok(()),
        }
    }
}

/// The state of one target. Addresses are safe to display.
enum Seen {
    Member(String, MemberSeal),
    /// In no cluster: its name and address.
    Newcomer(String, String),
    /// Discovery failed, for this reason.
    Nothing(String),
}

/// The other servers, none of them unsealed.
#[derive(Default)]
struct Others {
    sealed: Vec<String>,
    /// Addresses by name.
    newcomers: BTreeMap<String, String>,
    /// The errors of discovery.
    failures: Vec<String>,
}

/// The servers of a stanza that respond, except this node.
async fn seen_by(api: Arc<dyn LeaderApi>, stanza: JoinTarget, own: Option<Origin>) -> Vec<Seen> {
    let targets = match tokio::time::timeout(FIND_MAX, found(Arc::clone(&api), stanza)).await {
        Ok(Ok(targets)) => targets,
        Ok(Err(failure)) => return vec![Seen::Nothing(told(failure).1)],
        Err(_) => {
            return vec![Seen::Nothing(
                "auto_join timed out before finding a server".to_owned(),
            )];
        }
    };
    let mut looks = Vec::new();
    for target in &targets {
        if own.is_none() || Origin::parse(&target.leader_api_addr) != own {
            looks.push(tokio::time::timeout(LOOK_MAX, seen_at(&*api, target)));
        }
    }
    let seen = join_all(looks).await.into_iter();
    seen.filter_map(|seen| seen.ok().flatten()).collect()
}

async fn seen_at(api: &dyn LeaderApi, target: &JoinTarget) -> Option<Seen> {
    let address = shown(&target.leader_api_addr);
    if let Some(seal) = api.member(target).await {
        return Some(Seen::Member(address, seal));
    }
    let name = api.newcomer(target).await?;
    Some(Seen::Newcomer(printable(&name), address))
}
