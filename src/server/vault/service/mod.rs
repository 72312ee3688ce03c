//! The released methods of [`Vault`]. Each authorizes its caller if it must, and delegates to an
//! owner.

pub(super) mod ambient;
pub mod diagnostics;
pub mod host;
mod metrics;
pub(super) mod problems;
pub mod self_init;
pub mod snapshots;
mod status;
pub mod streams;

use std::sync::Arc;

use crate::logical::Output;
use crate::peer::link::Acceptor;
use crate::physical::PhysicalError;
use crate::vault::auto_seal::Seals;
use crate::vault::controls::cors::Cors;
use crate::vault::pipeline::{Refusal, RequestContext};
use crate::vault::policies::Operation;
use crate::vault::settings::Settings;
use crate::vault::storage::Session;
use crate::vault::{
    AuditSettings, InitRequest, InitResponse, JoinBody, JoinTarget, Method, Request, Response,
    SealStatus, UnsealRequest, Vault, VaultError,
};

impl Vault {
    /// Serves one logical request.
    ///
    /// # Errors
    /// See [`VaultError`]. `Standby` asks the caller to forward; a request
    /// that was forwarded already gets `NoActiveNode` instead.
    pub async fn handle(&self, request: Request) -> Result<Response, VaultError> {
        self.handle_with(request, ambient::current()).await
    }

    /// As [`Self::handle`], for the client that `context` describes.
    pub async fn handle_with(
        &self,
        request: Request,
        context: RequestContext,
    ) -> Result<Response, VaultError> {
        self.pipeline
            .handle(request, context)
            .await?
            .into_response()
    }

    /// `PUT sys/init`: returns the key shares and the root token, once. A Shamir node stays sealed.
    /// With an auto seal the shares are recovery keys, and the node unseals itself.
    ///
    /// # Errors
    /// `AlreadyInitialized`; `TooMany` during another init; `BadRequest` for invalid parameters, if
    /// a `retry_join` stanza leads to a live cluster, and during a bootstrap from an archive.
    pub async fn init(&self, request: InitRequest) -> Result<InitResponse, VaultError> {
        self.seal.init(request).await
    }

    /// `PUT sys/unseal`: submits a key share, or resets the progress. After the last share it waits
    /// a bounded time for an active node.
    ///
    /// # Errors
    /// `BadRequest` with OpenBao's texts. If the combined key is wrong, all shares are discarded.
    pub async fn unseal(&self, request: UnsealRequest) -> Result<SealStatus, VaultError> {
        self.seal.unseal(request, false).await
    }

    /// `PUT sys/seal`, on this node only. A sealed or uninitialized node has nothing to protect and
    /// requires no token. A joiner stops answering its leader and drops the unseal key.
    ///
    /// # Errors
    /// `PermissionDenied`.
    pub async fn seal(&self, token: Option<&str>) -> Result<(), VaultError> {
        if self.storage.is_sealed() {
            self.seal.give_up_answering().await;
            return Ok(());
        }
        diagnostics::authorize_without_quorum(self, token, (Operation::Update, "sys/seal")).await?;
        self.shutdown().await;
        Ok(())
    }

    /// Transfers leadership, seals, and stops taking part in the cluster.
    pub async fn shutdown(&self) {
        self.seal.shutdown().await;
    }

    /// `PUT sys/step-down`: hands leadership to another voter.
    ///
    /// # Errors
    /// `Sealed`; `Standby` when this node is not active; `PermissionDenied`.
    pub async fn step_down(&self, token: Option<&str>) -> Result<(), VaultError> {
        self.authorize_on_active(token, "sys/step-down").await?;
        let Some(membership) = self.storage.backend().membership() else {
            return Ok(());
        };
        match membership.step_down().await {
            // No other voter can lead, or this node has already stepped down. Vault and OpenBao
            // also succeed then, and stand for election again.
            Ok(()) | Err(PhysicalError::Refused { .. } | PhysicalError::NotLeader) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// `POST sys/storage/raft/join`. Returns whether the node has a challenge; it becomes a member
    /// once it has the key shares too. With `retry` it joins in the background and returns `false`.
    ///
    /// # Errors
    /// `BadRequest` for a field over its limit, and if the node holds another leader's challenge;
    /// `Internal` with every target's reason.
    pub async fn join(self: &Arc<Self>, body: JoinBody) -> Result<bool, VaultError> {
        self.seal.join(body).await
    }

    /// Joins through any of `targets` in the background, however long it takes. A removed member
    /// does not return by itself, and `init` bootstraps no cluster beside theirs.
    pub async fn start_retry_join(self: &Arc<Self>, targets: Vec<JoinTarget>, non_voter: bool) {
        if !targets.is_empty() {
            self.joiner.set_stanzas(targets.clone());
            self.seal.retry_join(targets, non_voter, false);
        }
    }

    /// `POST sys/storage/raft/bootstrap`: makes a cluster of this node over storage that has none.
    /// With `force`, which needs a token, it takes the storage from a lost cluster.
    ///
    /// # Errors
    /// `BadRequest` when sealed; `Internal`, in OpenBao's words, if there is a cluster already.
    pub async fn raft_bootstrap(&self, token: Option<&str>, force: bool) -> Result<(), VaultError> {
        let authorized = async {
            let (session, path) = (self.storage.session().await?, "sys/storage/raft/bootstrap");
            self.authorize(&session, token, Operation::Update, &[path])
                .await
        };
        self.seal.raft_bootstrap(authorized, force).await
    }

    /// Checks that a token is valid without spending a use, so that the HTTP layer
    /// can reject a request before it buffers a large body.
    #[doc(hidden)]
    pub async fn check_token(&self, token: Option<&str>) -> Result<(), VaultError> {
        let client = ambient::current().client;
        let session = self.storage.session().await?.for_client(&client);
        self.tokens.presented(&session, token).await.map(drop)
    }

    /// Audits the current request, which was denied before it reached the pipeline.
    #[doc(hidden)]
    pub async fn audit_denial(&self, method: Method, token: Option<&str>) {
        self.pipeline
            .note_refusal(&ambient::current(), Refusal::Denied(method), token)
            .await;
    }

    /// The settings, if CORS is enabled and this node is unsealed. Needs no quorum.
    #[doc(hidden)]
    pub async fn cors(&self) -> Result<Option<Cors>, VaultError> {
        self.controls.cors().await
    }

    /// Applies `settings` to every later request.
    #[doc(hidden)]
    pub fn configure(&self, settings: Settings) {
        self.storage.configure(settings);
    }

    /// Reopens every audit device, with new settings if the configuration could be read.
    #[doc(hidden)]
    pub fn reload_audit(&self, audit: Option<AuditSettings>) {
        self.controls.reload_audit(audit);
    }

    /// Installs the configured seals and starts unsealing. Call once, before serving.
    #[doc(hidden)]
    pub fn start_auto_unseal(self: &Arc<Self>, seals: Seals) {
        self.seal.start_auto_unseal(seals, &self.tasks);
    }

    /// Serves DR secondaries on the cluster port.
    #[doc(hidden)]
    pub fn dr_acceptor(&self) -> Arc<dyn Acceptor> {
        self.replication.acceptor()
    }

    async fn authorize(
        &self,
        session: &Session,
        token: Option<&str>,
        operation: Operation,
        paths: &[&str],
    ) -> Result<(), VaultError> {
        self.pipeline
            .authorize_endpoint(&ambient::current(), session, token, operation, paths)
            .await
    }

    async fn authorize_on_active(&self, token: Option<&str>, path: &str) -> Result<(), VaultError> {
        if !self.storage.is_sealed() && !self.storage.is_active() {
            return Err(VaultError::Standby);
        }
        let session = self.storage.session().await?;
        self.authorize(&session, token, Operation::Update, &[path])
            .await
    }
}

/// As [`Vault::handle`], but the response may be encoded, and the future may outlive the scope of
/// the current request.
pub fn serve(
    vault: Arc<Vault>,
    request: Request,
) -> crate::logical::BoxFuture<Result<Output, VaultError>> {
    let context = ambient::current();
    Box::pin(async move { vault.pipeline.handle(request, context).await })
}

/// Takes one key share for a forced bootstrap, and performs it with the last. Returns how many
/// shares were given and how many are required.
#[doc(hidden)]
pub async fn bootstrap_with_share(vault: &Vault, key: &str) -> Result<(usize, usize), VaultError> {
    vault.seal.bootstrap_with_share(key).await
}

/// As [`Vault::unseal`], with recovery keys in place of the key service.
pub async fn emergency_unseal(
    vault: &Vault,
    request: UnsealRequest,
) -> Result<SealStatus, VaultError> {
    vault.seal.unseal(request, true).await
}

/// Applies the credentials of the `seal` stanzas after the configuration was reloaded.
pub fn reload_seal_credentials(vault: &Vault, seals: Seals) {
    vault.seal.reload_credentials(seals);
}

/// Applies the quota and audit steps to the current request, which the HTTP layer has refused.
pub async fn note_refusal(vault: &Vault, refusal: Refusal, token: Option<&str>) {
    let context = ambient::current();
    vault.pipeline.note_refusal(&context, refusal, token).await;
}
