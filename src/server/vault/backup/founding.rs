//! Bootstraps a cluster from an archive, after the loss of all servers.
//!
//! The node lacks the archive's keys, so it takes the archive unchanged, except for the peer
//! keyring: the original cluster may still be running, and the two must not share keys. The first
//! unseal generates a new keyring and a new client-visible cluster id.

use std::fs::File;
use std::sync::Arc;

use super::Backups;
use super::archived::{Archived, PeerKeyringAfter};
use super::audit_devices::may_have_devices;
use super::external::Report;
use super::restore::{AcceptedSnapshot, Plan, accepted, check_seal, examined, verified_archive};
use crate::barrier::{UnsealKey, random_bytes};
use crate::logical::bad;
use crate::physical::RestoreEntries;
use crate::physical::timeline::EventKind;
use crate::vault::seal::open_keyring;
use crate::vault::storage::Unsealed;
use crate::vault::storage::restore_status::{Progress, RestoreOptions, RestoreTurn, Restoring};
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::{Method, Request, Response, Result, blocking};

/// Served without a token while the node has no token store to check one against.
const STATUS_PATH: &str = "sys/storage/raft/restore/status";

impl Backups {
    /// Verifies an archive that is to become the state of a new cluster.
    pub(crate) async fn accept_to_found(
        &self,
        spooled: File,
        options: RestoreOptions,
    ) -> Result<AcceptedSnapshot> {
        let turn = {
            // From here on `init` and `join` are refused.
            let _guard = self.seal.lock_without_cluster().await?;
            let founds = true;
            self.storage.begin_restore(Restoring { options, founds })?
        };
        let entries = self.entries_of_founder(spooled, options, &turn).await;
        accepted(entries, turn)
    }

    async fn entries_of_founder(
        &self,
        spooled: File,
        options: RestoreOptions,
        turn: &RestoreTurn,
    ) -> Result<RestoreEntries> {
        let progress = Arc::clone(&turn.progress);
        let Plan {
            archived, report, ..
        } = self.plan_to_found(spooled, options, &progress).await?;
        let marks = report.marks().into_iter().map(Ok);
        report.announce(turn);
        let entries = move || archived.into_entries(PeerKeyringAfter::None, None, &progress);
        Ok(Box::new(blocking(entries).await?.chain(marks)))
    }

    /// The dry run of [`Self::accept_to_found`].
    pub(crate) async fn examine_to_found(
        &self,
        spooled: File,
        options: RestoreOptions,
    ) -> Result<Response> {
        self.seal.needs_no_cluster().await?;
        examined(
            self.plan_to_found(spooled, options, &Arc::default())
                .await?,
        )
        .await
    }

    /// Verifies the archive, and checks that it fits this node.
    async fn plan_to_found(
        &self,
        spooled: File,
        options: RestoreOptions,
        progress: &Arc<Progress>,
    ) -> Result<Plan> {
        if let Some(option) = options.preserving() {
            return bad(format!(
                "{option} needs a running cluster: this node has nothing to preserve"
            ));
        }
        let archived = verified_archive(spooled, progress).await?;
        archived.check_whole(options)?;
        let config = archived.opening.seal_config();
        if !archived.opening.has_emergency_key() || SealConfig::parse(config).is_none() {
            check_seal(config, &self.seal.seals())?;
        }
        self.storage.log()?.check_room_to_found(archived.bytes)?;
        let mut report = Report::new(options);
        report.options.drill |= self.storage.drill_member().is_some();
        let keys = match !report.is_drill() || may_have_devices(&archived) {
            true => self.unwrapped(&archived).await,
            false => None,
        };
        if !report.is_drill() {
            report.name_targets(&archived, keys.clone()).await;
        }
        (report.external)
            .name_audit_devices(&self.storage, &archived, keys)
            .await;
        Ok(Plan {
            archived,
            opened: None,
            overrides: Vec::new(),
            report,
        })
    }

    /// The archive's keys, if this node's auto seal opens them.
    async fn unwrapped(&self, archived: &Archived) -> Option<Arc<Unsealed>> {
        let (seals, entries) = (self.seal.seals(), &archived.opening);
        let root_key = seals.unwrap_root_key(entries).await.ok()??.root_key;
        let opened = open_keyring(entries, &root_key, UnsealKey::generate(), &seals).await;
        opened.ok().map(Arc::new)
    }

    /// Bootstraps a single-node cluster with `entries` as its state. The node stays sealed.
    pub(crate) async fn found(&self, entries: RestoreEntries) -> Result<()> {
        self.seal.may_found().await?;
        let _guard = self.seal.lock_without_cluster().await?;
        self.storage.log()?.found(*random_bytes(), entries).await?;
        let message = "a restore created the cluster on this node";
        self.storage
            .membership()?
            .add_to_timeline(EventKind::Restore, message);
        tracing::info!(
            "bootstrapped a cluster from a snapshot: unseal it with the snapshot's keys"
        );
        Ok(())
    }

    /// Serves the restore status on a sealed node that has no cluster or bootstrapped one this way.
    pub(crate) async fn founding_status(&self, request: &Request) -> Option<Response> {
        let is_asked = request.path == STATUS_PATH && request.method == Method::Read;
        let mut status = self.storage.restore_status();
        if !is_asked || (status["founds"] == false && self.seal.initialized().await) {
            return None;
        }
        // This request has no token.
        status.retain(|field, _| field != "external" && field != "preserved");
        Some(crate::logical::data(status))
    }
}
