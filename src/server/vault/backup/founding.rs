//! Bootstraps a cluster from an archive, after the loss of all servers.
//!
//! The node lacks the archive's keys, so it takes the archive unchanged, except for the peer
//! keyring: the original cluster may still be running, and the two must not share keys. The first
//! unseal generates a new keyring and a new client-visible cluster id.

use std::fs::File;
use std::sync::Arc;

use super::Backups;
use super::archived::{Archived, PeerKeyringAfter};
use super::snapshots::{AcceptedSnapshot, accepted, examined, verified_archive};
use crate::barrier::random_bytes;
use crate::physical::RestoreEntries;
use crate::vault::storage::restore_status::{Progress, Restoring};
use crate::vault::{Method, Request, Response, Result, blocking};

/// Served without a token while the node has no token store to check one against.
const STATUS_PATH: &str = "sys/storage/raft/restore/status";

impl Backups {
    /// Verifies an archive that is to become the state of a new cluster.
    pub(crate) async fn accept_to_found(
        &self,
        spooled: File,
        force: bool,
    ) -> Result<AcceptedSnapshot> {
        let turn = {
            // From here on `init` and `join` are refused.
            let _guard = self.seal.lock_without_cluster().await?;
            let founds = true;
            self.storage.begin_restore(Restoring { force, founds })?
        };
        let entries = self.entries_of_founder(spooled, &turn.progress);
        accepted(entries.await, turn)
    }

    async fn entries_of_founder(
        &self,
        spooled: File,
        progress: &Arc<Progress>,
    ) -> Result<RestoreEntries> {
        let archived = self.archive_to_found(spooled, progress).await?;
        let progress = Arc::clone(progress);
        blocking(move || archived.into_entries(PeerKeyringAfter::None, None, &progress)).await
    }

    /// The dry run of [`Self::accept_to_found`].
    pub(crate) async fn examine_to_found(&self, spooled: File) -> Result<Response> {
        self.seal.needs_no_cluster().await?;
        let archived = self.archive_to_found(spooled, &Arc::default()).await?;
        examined(archived, None).await
    }

    /// Verifies the archive, and checks that it fits this node.
    async fn archive_to_found(&self, spooled: File, progress: &Arc<Progress>) -> Result<Archived> {
        let archived = verified_archive(spooled, None, &self.seal.seals(), progress).await?;
        self.backend.check_room_to_found(archived.bytes)?;
        Ok(archived)
    }

    /// Bootstraps a single-node cluster with `entries` as its state. The node stays sealed.
    pub(crate) async fn found(&self, entries: RestoreEntries) -> Result<()> {
        self.seal.may_found().await?;
        let _guard = self.seal.lock_without_cluster().await?;
        self.backend.found(*random_bytes(), entries).await?;
        tracing::info!(
            "bootstrapped a cluster from a snapshot: unseal it with the snapshot's keys"
        );
        Ok(())
    }

    /// Serves the restore status on a sealed node that has no cluster or bootstrapped one this way.
    pub(crate) async fn founding_status(&self, request: &Request) -> Option<Response> {
        let is_asked = request.path == STATUS_PATH && request.method == Method::Read;
        let status = self.storage.restore_status();
        if !is_asked || (status["founds"] == false && self.seal.initialized().await) {
            return None;
        }
        Some(crate::logical::data(status))
    }
}
