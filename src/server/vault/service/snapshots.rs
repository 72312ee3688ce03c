//! The released methods that save, restore and load snapshots.

use std::fs::File;

use crate::physical::BoxFuture;
use crate::vault::backup::{AcceptedSnapshot, Proof, SnapshotSource, SnapshotVariant};
use crate::vault::policies::Operation;
use crate::vault::{Response, RestoreOptions, Vault, VaultError};

/// The header of `snapshot-load` that has the snapshot's key shares.
pub const KEY_SHARES: &str = "x-holdfast-key-shares";

const SNAPSHOT: &str = "sys/storage/raft/snapshot";
const SNAPSHOT_FORCE: &str = "sys/storage/raft/snapshot-force";
const SNAPSHOT_LOAD: &str = "sys/storage/raft/snapshot-load";

impl Vault {
    /// `GET sys/storage/raft/snapshot`, by any unsealed node.
    ///
    /// # Errors
    /// `Sealed`, `PermissionDenied`, `Unavailable` without a quorum.
    pub async fn snapshot_save(&self, token: Option<&str>) -> Result<SnapshotSource, VaultError> {
        let session = self.storage.session().await?;
        self.authorize(&session, token, Operation::Read, &[SNAPSHOT])
            .await?;
        self.backups.save(&session).await
    }

    /// `POST sys/storage/raft/snapshot` and `…-force` with the archive spooled to a file. Returns
    /// when this node's state is replaced. Another cluster's archive leaves the node sealed,
    /// waiting for that cluster's shares.
    ///
    /// # Errors
    /// Those of [`Self::snapshot_accept`] and [`Self::snapshot_apply`].
    pub async fn snapshot_restore(
        &self,
        token: Option<&str>,
        spooled: File,
        force: bool,
    ) -> Result<(), VaultError> {
        let accepted = self.snapshot_accept(token, spooled, force).await?;
        self.snapshot_apply(accepted).await
    }

    /// The first step of a restore: verifies the archive and changes nothing.
    ///
    /// # Errors
    /// `Standby` on a node that is not active; `BadRequest` for an archive that is sealed with
    /// other keys (unless `force`) or cannot be unsealed, and during another restore; `Internal`
    /// for a file that is not an archive. On a node without a cluster, as [`Self::may_found`].
    pub async fn snapshot_accept(
        &self,
        token: Option<&str>,
        spooled: File,
        force: bool,
    ) -> Result<AcceptedSnapshot, VaultError> {
        accept(self, token, spooled, forced(force)).await
    }

    /// The second step of a restore: replaces the state.
    ///
    /// # Errors
    /// Storage errors.
    pub async fn snapshot_apply(&self, accepted: AcceptedSnapshot) -> Result<(), VaultError> {
        self.backups.apply(accepted).await
    }

    /// A restore with `dry_run`: reports the archive's content and what restoring it would do.
    ///
    /// # Errors
    /// The error that [`Self::snapshot_restore`] would return.
    pub async fn snapshot_examine(
        &self,
        token: Option<&str>,
        spooled: File,
        force: bool,
    ) -> Result<Response, VaultError> {
        examine(self, token, spooled, forced(force)).await
    }

    /// `POST sys/storage/raft/snapshot-load` with the archive spooled to a file. Returns once the
    /// archive is verified; it can be read when its status is `ready`.
    ///
    /// # Errors
    /// `Standby` on a node that is not active; `BadRequest` for another cluster's archive, and
    /// while one is loaded; `Internal` for a file that is not an archive.
    pub async fn snapshot_load(
        &self,
        token: Option<&str>,
        spooled: File,
    ) -> Result<Response, VaultError> {
        self.may_restore(token, SNAPSHOT_LOAD).await?;
        self.backups.load(spooled, None).await
    }

    /// Checks that a snapshot can be loaded, before the client uploads gigabytes.
    ///
    /// # Errors
    /// `BadRequest` while one is loaded.
    pub fn may_load_snapshot(&self) -> Result<(), VaultError> {
        self.backups.may_load_snapshot()
    }

    /// Checks before an upload that the token may restore an archive, or with `loads` load one. A
    /// node without a cluster accepts an archive from any client, to bootstrap one.
    ///
    /// # Errors
    /// Those of the restore, and of [`Self::may_load_snapshot`].
    pub async fn may_send_archive(
        &self,
        token: Option<&str>,
        loads: bool,
    ) -> Result<(), VaultError> {
        let session = match self.storage.session().await {
            Err(VaultError::Sealed) if !loads => return self.may_found().await,
            session => session?,
        };
        let ways: &[&str] = match loads {
            true => &[SNAPSHOT_LOAD],
            false => &[SNAPSHOT, SNAPSHOT_FORCE],
        };
        self.authorize(&session, token, Operation::Update, ways)
            .await?;
        match loads {
            // Fail before the client uploads gigabytes.
            false => self.storage.log().map(drop),
            true => self.may_load_snapshot(),
        }
    }

    /// Whether an archive that is sent to this sealed node would bootstrap a cluster. Checked
    /// before the upload, so that an unauthenticated client cannot fill the disk.
    ///
    /// # Errors
    /// `Sealed` if there is a cluster; `BadRequest` if the node waits to join one, or its
    /// `retry_join` stanzas lead to a live one.
    pub async fn may_found(&self) -> Result<(), VaultError> {
        self.seal.may_found().await
    }

    /// Fails unless Raft holds the data, which snapshots require.
    pub fn needs_raft_storage(&self) -> Result<(), VaultError> {
        self.storage.log().map(drop)
    }

    /// Checks that the token may write to `path`, and that this node is active on Raft storage.
    async fn may_restore(&self, token: Option<&str>, path: &str) -> Result<(), VaultError> {
        self.authorize_on_active(token, path).await?;
        self.storage.log().map(drop)
    }
}

/// As [`Vault::snapshot_save`], for another state or format. Also returns the log index.
pub fn save_variant<'a>(
    vault: &'a Vault,
    token: Option<&'a str>,
    variant: SnapshotVariant,
) -> BoxFuture<'a, Result<(SnapshotSource, u64), VaultError>> {
    Box::pin(async move {
        // Only the active node knows how far the changes are archived.
        if variant.point.is_some() && !vault.storage.is_sealed() && !vault.storage.is_active() {
            return Err(VaultError::Standby);
        }
        let session = vault.storage.session().await?;
        vault
            .authorize(&session, token, Operation::Read, &[SNAPSHOT])
            .await?;
        vault.backups.save_variant(&session, variant).await
    })
}

/// As [`Vault::snapshot_accept`], with further options.
pub fn accept<'a>(
    vault: &'a Vault,
    token: Option<&'a str>,
    spooled: File,
    options: RestoreOptions,
) -> BoxFuture<'a, Result<AcceptedSnapshot, VaultError>> {
    Box::pin(async move {
        if vault.storage.is_sealed() {
            return vault.backups.accept_to_found(spooled, options).await;
        }
        vault
            .may_restore(token, restore_path(options.force))
            .await?;
        vault.backups.accept(spooled, options).await
    })
}

/// As [`Vault::snapshot_examine`], with further options.
pub fn examine<'a>(
    vault: &'a Vault,
    token: Option<&'a str>,
    spooled: File,
    options: RestoreOptions,
) -> BoxFuture<'a, Result<Response, VaultError>> {
    Box::pin(async move {
        if vault.storage.is_sealed() {
            return vault.backups.examine_to_found(spooled, options).await;
        }
        vault
            .may_restore(token, restore_path(options.force))
            .await?;
        vault.backups.examine(spooled, options).await
    })
}

/// Fails on a standby whose active node may be of a version that ignores one of `options`.
pub fn may_forward_options(vault: &Vault, options: RestoreOptions) -> Result<(), VaultError> {
    let storage = &vault.storage;
    let leader = storage.backend().leadership().borrow().leader.clone();
    let Some(leader) = leader.map(|it| it.node_id) else {
        // The request would wait for a leader of an unknown version.
        return match options.preserve_revocations && !storage.is_sealed() {
            true => Err(VaultError::NoActiveNode),
            false => Ok(()),
        };
    };
    // Versions 0.3.0 and 0.4.0 have the same feature level.
    let preserves_revocations = || {
        let labels = storage.membership().map(|it| it.labels());
        let label = labels.ok()?.remove(&leader)?;
        let mut numbers = label.program.split('.').map(str::parse::<u32>);
        Some((0, 4) <= (numbers.next()?.ok()?, numbers.next()?.ok()?))
    };
    let needs = if leader == storage.backend().node_id() {
        return Ok(());
    } else if options.preserve_revocations && preserves_revocations() != Some(true) {
        "preserve_revocations needs Holdfast 0.4.0"
    } else if !storage.hosts().contains_key(&leader) {
        "drill and preserve_external need Holdfast 0.3.0"
    } else {
        return Ok(());
    };
    Err(VaultError::BadRequest(format!(
        "{needs} or later on the active node, and {leader:?} has not announced that"
    )))
}

/// As [`Vault::snapshot_load`], with the snapshot's key shares, separated by commas.
pub async fn load_with_shares(
    vault: &Vault,
    token: Option<&str>,
    spooled: File,
    shares: &str,
) -> Result<Response, VaultError> {
    vault.may_restore(token, SNAPSHOT_LOAD).await?;
    vault.backups.load(spooled, Some(shares)).await
}

/// Decrypts every entry of the archive that the unsealed `vault` has restored. It checks no token,
/// so only the program that started the node may call it.
pub fn prove(vault: &Vault, archive: File) -> BoxFuture<'_, Result<Proof, VaultError>> {
    Box::pin(vault.backups.prove(archive))
}

fn forced(force: bool) -> RestoreOptions {
    RestoreOptions {
        force,
        ..RestoreOptions::default()
    }
}

fn restore_path(force: bool) -> &'static str {
    match force {
        true => SNAPSHOT_FORCE,
        false => SNAPSHOT,
    }
}
