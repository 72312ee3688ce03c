//! A new cluster whose state is an archive's, for who lost all servers. And
//! whether this node may found a cluster at all: not beside the one that it is
//! configured to join, or there would be two. Of several new servers that are
//! configured alike only one may, whichever of them is asked.
//!
//! Nobody here has the archive's keys, so it is taken as it is. Only its peer
//! keyring is left out: its cluster may live on, and members of the two must
//! not know each other's keys. The first unseal makes another, and the id that
//! clients see.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;

use crate::barrier::random_bytes;
use crate::discovery::Origin;
use crate::logical::bad;
use crate::physical::{RaftRole, RestoreEntries};
use crate::vault::backup::archived::{Archived, PeerKeyringAfter};
use crate::vault::backup::restore_status::{Progress, RestoreTurn, Restoring};
use crate::vault::backup::snapshots::{AcceptedSnapshot, accepted, blocking, verified_archive};
use crate::vault::cluster::join_search::{found, told};
use crate::vault::cluster::join_status::{printable, shown};
use crate::vault::lifecycle::seal_state::Unsealed;
use crate::vault::{
    JoinTarget, LeaderApi, MemberSeal, Method, Request, Response, Vault, VaultError, lock,
};

/// Whoever takes longer to answer, once its address is known, counts as not
/// there: `sys/init` must work while the others are still to be started.
const LOOK_MAX: Duration = Duration::from_millis(2500);
/// For discovery to say where the others are. It ends by itself before, and tells
/// why: who is not found in time must not count as not there.
const FIND_MAX: Duration = Duration::from_secs(25);

/// Answered without a token while there is nobody who could have one.
const STATUS_PATH: &str = "sys/storage/raft/restore/status";

impl Vault {
    /// Whether an archive that is sent to this node, which is sealed, would make a
    /// cluster. Asked before it is sent: a stranger must not fill the disk.
    ///
    /// # Errors
    /// `Sealed` where there is a cluster; `BadRequest` for a node that waits to
    /// join one, or whose `retry_join` stanzas lead to a living one.
    pub async fn may_found(&self) -> Result<(), VaultError> {
        self.needs_no_cluster().await?;
        self.refuse_beside_a_cluster().await
    }

    /// As [`Self::may_found`], as far as this node knows.
    pub(in crate::vault) async fn needs_no_cluster(&self) -> Result<(), VaultError> {
        if let Some(leader) = self.awaited_leader() {
            return bad(format!(
                "this node is waiting for unseal keys to join the cluster of {leader}: to \
                 initialize a new cluster, restart it without a retry_join stanza for that \
                 cluster"
            ));
        }
        if self.initialized().await {
            return Err(VaultError::Sealed);
        }
        self.needs_raft_storage()?;
        if self.backend.cluster_id().is_some() {
            return bad(
                "the data directory was prepared for joining a cluster: use an empty one to \
                 initialize a new cluster",
            );
        }
        Ok(())
    }

    /// Verifies an archive that is to become the state of a new cluster.
    pub(in crate::vault) async fn accept_to_found(
        &self,
        spooled: File,
        force: bool,
    ) -> Result<AcceptedSnapshot, VaultError> {
        let turn = {
            // From here on `init` and `join` are refused.
            let _guard = self.lifecycle.lock().await;
            self.needs_no_cluster().await?;
            let founds = true;
            RestoreTurn::take(&self.restore_trace, Restoring { force, founds })?
        };
        let entries = self.entries_of_founder(spooled, &turn.progress);
        accepted(entries.await, turn)
    }

    async fn entries_of_founder(
        &self,
        spooled: File,
        progress: &Arc<Progress>,
    ) -> Result<RestoreEntries, VaultError> {
        let archived = self.archive_to_found(spooled, progress).await?;
        let progress = Arc::clone(progress);
        blocking(move || archived.into_entries(PeerKeyringAfter::None, None, &progress)).await
    }

    /// Verified, and no more than this node could unseal.
    pub(in crate::vault) async fn archive_to_found(
        &self,
        spooled: File,
        progress: &Arc<Progress>,
    ) -> Result<Archived, VaultError> {
        let archived = verified_archive(spooled, None, &self.seals(), progress).await?;
        self.backend.check_room_to_found(archived.bytes)?;
        Ok(archived)
    }

    /// The entries become the state of a cluster of this node, which is sealed.
    pub(in crate::vault) async fn found(&self, entries: RestoreEntries) -> Result<(), VaultError> {
        self.may_found().await?;
        let _guard = self.lifecycle.lock().await;
        self.needs_no_cluster().await?;
        self.backend.found(*random_bytes(), entries).await?;
        tracing::info!(
            "bootstrapped a cluster from a snapshot: unseal it with the snapshot's keys"
        );
        Ok(())
    }

    /// What may be asked of a sealed node about the cluster that it founds.
    pub(in crate::vault) async fn founding_status(&self, request: &Request) -> Option<Response> {
        let is_asked = request.path == STATUS_PATH && request.method == Method::Read;
        let founds = lock(&self.restore_trace).restoring.founds;
        if !is_asked || (!founds && self.initialized().await) {
            return None;
        }
        Some(crate::logical::data(self.restore_status()))
    }

    /// Opens a vault whose storage has no peer keyring. The caller holds the
    /// lifecycle lock.
    pub(in crate::vault) async fn open_without_keyring(
        &self,
        unsealed: Unsealed,
    ) -> Result<(), VaultError> {
        let is_storage = self.backend.raft_role() == RaftRole::Storage;
        let own = self.backend.node_id();
        let (_, servers) = self.backend.servers();
        if !is_storage || servers.iter().all(|server| server.node_id == own) {
            let finished = self.finish_bootstrap(&unsealed).await;
            if finished.is_err() {
                // The node stays sealed.
                self.backend.stop().await;
            }
            return finished;
        }
        // It stopped while it joined, before the founder's keyring had arrived.
        let keys = self.keys_to_ask_with(&unsealed.unseal_key);
        self.backend.start(keys).await?;
        self.opened(unsealed);
        Ok(())
    }

    /// Asks every target of the `retry_join` stanzas once, all together. Not to be
    /// called with the lifecycle lock: discovery takes its time.
    ///
    /// # Errors
    /// `BadRequest` naming one that is unsealed, a member of a living cluster; with
    /// `bootstrap_expect` also one that is sealed, and unless this node is the first
    /// by name of at least as many servers without a cluster.
    pub(in crate::vault) async fn refuse_beside_a_cluster(&self) -> Result<(), VaultError> {
        let own = Origin::parse(&self.options.api_address);
        let mut looks = JoinSet::new();
        for stanza in lock(&self.join_stanzas).iter() {
            let api = Arc::clone(&self.parts.leader_api);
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
    fn refuse_unless_first(&self, expected: usize, others: Others) -> Result<(), VaultError> {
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
