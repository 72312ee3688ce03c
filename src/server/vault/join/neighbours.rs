//! Whether this node may bootstrap a cluster: not beside the one that it is configured to join.
//! Of several new servers that are configured alike only one may, whichever of them is asked.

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

/// Whoever takes longer to answer, once its address is known, counts as not
/// there: `sys/init` must work while the others are still to be started.
const LOOK_MAX: Duration = Duration::from_millis(2500);

/// For discovery to say where the others are. It ends by itself before, and tells
/// why: who is not found in time must not count as not there.
const FIND_MAX: Duration = Duration::from_secs(25);

impl Joiner {
    /// Asks every target of the `retry_join` stanzas once, all together. Not to be
    /// called with the lifecycle lock: discovery takes its time.
    ///
    /// # Errors
    /// `BadRequest` naming one that is unsealed, a member of a living cluster; with
    /// `bootstrap_expect` also one that is sealed, and unless this node is the first
    /// by name of at least as many servers without a cluster.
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

    /// With `bootstrap_expect` all servers see each other before there is a
    /// cluster, so they agree on who founds it: the first by name.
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

/// What one target of a stanza turned out to be; addresses as they may be shown.
enum Seen {
    Member(String, MemberSeal),
    /// In no cluster: its name and address.
    Newcomer(String, String),
    /// Discovery failed, for this reason.
    Nothing(String),
}

/// Who else is there, none of them unsealed.
#[derive(Default)]
struct Others {
    sealed: Vec<String>,
    /// Names and addresses.
    newcomers: BTreeMap<String, String>,
    /// Why discovery found nobody.
    failures: Vec<String>,
}

/// Whoever a stanza leads to and answers, but for this node itself.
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
