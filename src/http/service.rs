//! What http needs of the vault, as a trait, so that the router is tested
//! against a fake one. Also the archive as it leaves: written by blocking code.

use std::fs::File;
use std::io::Write;
use std::sync::Arc;

use holdfast_server::vault::{Output, serve};
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::uncancelled::in_current_context;
use crate::physical::BoxFuture;
use crate::physical::measure::Metric;
use crate::vault::{
    AutoSealStatus, Health, InitRequest, InitResponse, JoinBody, LeaderStatus, Request, Response,
    SealStatus, SnapshotSource, UnsealRequest, Vault, VaultError, client_address,
    with_client_address,
};

/// A client's token.
pub type Token = Option<Zeroizing<String>>;

/// An archive that is ready to be sent.
pub struct Archive {
    /// Length in bytes.
    pub bytes: u64,
    /// Of all of it.
    pub sha256: [u8; 32],
    /// Writes it.
    pub writer: ArchiveWriter,
}

/// Writes a whole archive; blocks. A failure cuts the reply short.
pub type ArchiveWriter = Box<dyn FnOnce(&mut dyn Write) -> std::io::Result<()> + Send>;

/// The vault as http sees it. `Err(Standby)` always means: certainly not
/// done here, ask the active node.
pub trait VaultService: Send + Sync + 'static {
    /// A logical path.
    fn handle(&self, request: Request) -> BoxFuture<'_, Result<Response, VaultError>>;
    /// As [`Self::handle`], in the context of the current request wherever the future runs.
    #[doc(hidden)]
    fn serve(self: Arc<Self>, request: Request) -> BoxFuture<'static, Result<Output, VaultError>> {
        let served = async move { self.handle(request).await.map(Output::Decoded) };
        Box::pin(in_current_context(served))
    }
    /// Validates a token without spending a use, before a large body is read.
    /// The default accepts every token and leaves the decision to `handle`.
    fn check_token(&self, _token: Token) -> BoxFuture<'_, Result<(), VaultError>> {
        Box::pin(async { Ok(()) })
    }
    /// The vault behind this service, which holds the CORS settings and audit devices.
    #[doc(hidden)]
    fn as_vault(&self) -> Option<&Vault> {
        None
    }
    /// `sys/seal-status`.
    fn seal_status(&self) -> BoxFuture<'_, SealStatus>;
    /// The auto-unseal fields of `sys/seal-status`. The default describes a Shamir seal.
    fn auto_seal_status(&self) -> BoxFuture<'_, AutoSealStatus> {
        Box::pin(async { AutoSealStatus::default() })
    }
    /// `sys/health`.
    fn health(&self) -> BoxFuture<'_, Health>;
    /// `replication_dr_mode` of `sys/health`.
    fn dr_mode(&self) -> BoxFuture<'_, &'static str> {
        Box::pin(async { "disabled" })
    }
    /// `sys/leader`.
    fn leader(&self) -> BoxFuture<'_, Result<LeaderStatus, VaultError>>;
    /// `GET sys/init`.
    fn initialized(&self) -> BoxFuture<'_, bool>;
    /// `PUT sys/init`.
    fn init(&self, request: InitRequest) -> BoxFuture<'_, Result<InitResponse, VaultError>>;
    /// `sys/unseal`.
    fn unseal(&self, request: UnsealRequest) -> BoxFuture<'_, Result<SealStatus, VaultError>>;
    /// `sys/seal`.
    fn seal(&self, token: Token) -> BoxFuture<'_, Result<(), VaultError>>;
    /// `sys/step-down`.
    fn step_down(&self, token: Token) -> BoxFuture<'_, Result<(), VaultError>>;
    /// `sys/storage/raft/join`: whether it joined already.
    fn join(&self, body: JoinBody) -> BoxFuture<'_, Result<bool, VaultError>>;
    /// `sys/storage/raft/bootstrap`.
    fn raft_bootstrap(&self, token: Token, force: bool) -> BoxFuture<'_, Result<(), VaultError>>;
    /// `GET sys/storage/raft/join/status`.
    fn join_status(&self) -> BoxFuture<'_, Map<String, Value>>;
    /// `sys/metrics`; `is_open`: to anybody, sealed or not.
    fn metrics(
        &self,
        token: Token,
        is_open: bool,
    ) -> BoxFuture<'_, Result<Vec<Metric>, VaultError>>;
    /// `GET sys/storage/raft/snapshot`.
    fn snapshot_save(&self, token: Token) -> BoxFuture<'_, Result<Archive, VaultError>>;
    /// Asked before an archive is spooled, so that strangers cannot fill the
    /// disk, and nobody sends in vain what cannot be loaded. A node without a
    /// cluster takes one from anybody, unless it is to be loaded: it founds one.
    fn may_send_archive(&self, token: Token, loads: bool) -> BoxFuture<'_, Result<(), VaultError>>;
    /// `POST sys/storage/raft/snapshot` and `snapshot-force`. Returns when the
    /// state is replaced; unless it `waits`, when the archive is verified.
    fn snapshot_restore(
        &self,
        token: Token,
        archive: File,
        force: bool,
        waits: bool,
    ) -> BoxFuture<'_, Result<(), VaultError>>;
    /// The same with `dry_run=true`: what it would do.
    fn snapshot_examine(
        &self,
        token: Token,
        archive: File,
        force: bool,
    ) -> BoxFuture<'_, Result<Response, VaultError>>;
    /// `POST sys/storage/raft/snapshot-load`. Returns when the archive is verified.
    fn snapshot_load(
        &self,
        token: Token,
        archive: File,
    ) -> BoxFuture<'_, Result<Response, VaultError>>;
}

/// The real one.
impl VaultService for Arc<Vault> {
    fn as_vault(&self) -> Option<&Vault> {
        Some(self)
    }

    fn handle(&self, request: Request) -> BoxFuture<'_, Result<Response, VaultError>> {
        Box::pin(Vault::handle(self, request))
    }

    fn serve(self: Arc<Self>, request: Request) -> BoxFuture<'static, Result<Output, VaultError>> {
        serve(Arc::clone(&*self), request)
    }

    fn check_token(&self, token: Token) -> BoxFuture<'_, Result<(), VaultError>> {
        Box::pin(async move { Vault::check_token(self, text(&token)).await })
    }

    fn seal_status(&self) -> BoxFuture<'_, SealStatus> {
        Box::pin(Vault::seal_status(self))
    }

    fn auto_seal_status(&self) -> BoxFuture<'_, AutoSealStatus> {
        Box::pin(Vault::auto_seal_status(self))
    }

    fn health(&self) -> BoxFuture<'_, Health> {
        Box::pin(Vault::health(self))
    }

    fn dr_mode(&self) -> BoxFuture<'_, &'static str> {
        Box::pin(Vault::dr_mode(self))
    }

    fn leader(&self) -> BoxFuture<'_, Result<LeaderStatus, VaultError>> {
        Box::pin(Vault::leader(self))
    }

    fn initialized(&self) -> BoxFuture<'_, bool> {
        Box::pin(Vault::initialized(self))
    }

    fn init(&self, request: InitRequest) -> BoxFuture<'_, Result<InitResponse, VaultError>> {
        Box::pin(Vault::init(self, request))
    }

    fn unseal(&self, request: UnsealRequest) -> BoxFuture<'_, Result<SealStatus, VaultError>> {
        Box::pin(Vault::unseal(self, request))
    }

    fn seal(&self, token: Token) -> BoxFuture<'_, Result<(), VaultError>> {
        Box::pin(async move { Vault::seal(self, text(&token)).await })
    }

    fn step_down(&self, token: Token) -> BoxFuture<'_, Result<(), VaultError>> {
        Box::pin(async move { Vault::step_down(self, text(&token)).await })
    }

    fn join(&self, body: JoinBody) -> BoxFuture<'_, Result<bool, VaultError>> {
        Box::pin(Vault::join(self, body))
    }

    fn raft_bootstrap(&self, token: Token, force: bool) -> BoxFuture<'_, Result<(), VaultError>> {
        Box::pin(async move { Vault::raft_bootstrap(self, text(&token), force).await })
    }

    fn join_status(&self) -> BoxFuture<'_, Map<String, Value>> {
        Box::pin(Vault::join_status(self))
    }

    fn metrics(
        &self,
        token: Token,
        is_open: bool,
    ) -> BoxFuture<'_, Result<Vec<Metric>, VaultError>> {
        Box::pin(async move { Vault::metrics(self, text(&token), is_open).await })
    }

    fn snapshot_save(&self, token: Token) -> BoxFuture<'_, Result<Archive, VaultError>> {
        Box::pin(async move { prepare(Vault::snapshot_save(self, text(&token)).await?).await })
    }

    fn may_send_archive(&self, token: Token, loads: bool) -> BoxFuture<'_, Result<(), VaultError>> {
        Box::pin(async move { Vault::may_send_archive(self, text(&token), loads).await })
    }

    fn snapshot_restore(
        &self,
        token: Token,
        archive: File,
        force: bool,
        waits: bool,
    ) -> BoxFuture<'_, Result<(), VaultError>> {
        Box::pin(async move {
            let accepted = self.snapshot_accept(text(&token), archive, force).await?;
            let vault = Arc::clone(self);
            apply(async move { vault.snapshot_apply(accepted).await }, waits).await
        })
    }

    fn snapshot_examine(
        &self,
        token: Token,
        archive: File,
        force: bool,
    ) -> BoxFuture<'_, Result<Response, VaultError>> {
        Box::pin(async move { Vault::snapshot_examine(self, text(&token), archive, force).await })
    }

    fn snapshot_load(
        &self,
        token: Token,
        archive: File,
    ) -> BoxFuture<'_, Result<Response, VaultError>> {
        Box::pin(async move { Vault::snapshot_load(self, text(&token), archive).await })
    }
}

/// Runs the second step of a restore, in the background unless the client `waits`.
pub(super) async fn apply(
    applying: impl Future<Output = Result<(), VaultError>> + Send + 'static,
    waits: bool,
) -> Result<(), VaultError> {
    if waits {
        return applying.await;
    }
    tokio::spawn(with_client_address(client_address(), async move {
        if let Err(error) = applying.await {
            tracing::error!(%error, "failed to restore the accepted snapshot");
        }
    }));
    Ok(())
}

pub(super) async fn prepare(source: SnapshotSource) -> Result<Archive, VaultError> {
    let prepared = tokio::task::spawn_blocking(move || source.prepare()).await;
    let internal = |error: std::io::Error| VaultError::Internal(error.to_string());
    let prepared = prepared.map_err(|error| internal(error.into()))?;
    let prepared = prepared.map_err(internal)?;
    Ok(Archive {
        bytes: prepared.bytes,
        sha256: prepared.sha256,
        writer: Box::new(move |sink| prepared.write_to(sink)),
    })
}

pub(super) fn text(token: &Token) -> Option<&str> {
    token.as_ref().map(|token| token.as_str())
}
