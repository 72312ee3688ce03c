//! The released methods of [`Vault`]. Each authorizes its caller if it must, and delegates to an
//! owner.

pub(super) mod ambient;
mod metrics;
pub(super) mod problems;
mod snapshots;
mod status;

use std::sync::Arc;

use crate::peer::link::Acceptor;
use crate::physical::PhysicalError;
use crate::vault::auto_seal::Seals;
use crate::vault::controls::cors::Cors;
use crate::vault::pipeline::RequestContext;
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
        self.pipeline.handle(request, ambient::current()).await
    }

    /// As [`Self::handle`], for the client that `context` describes.
    pub async fn handle_with(
        &self,
        request: Request,
        context: RequestContext,
    ) -> Result<Response, VaultError> {
        self.pipeline.handle(request, context).await
    }

    /// `PUT sys/init`: keys and root token, once. A Shamir node is sealed when it returns.
    /// With an auto seal the shares are recovery keys, and the node unseals itself.
    ///
    /// # Errors
    /// `AlreadyInitialized`; `TooMany` while another such request is under way;
    /// `BadRequest` with a real server's texts, when a `retry_join` stanza leads to a
    /// living cluster, and while an archive becomes the state of a new one.
    pub async fn init(&self, request: InitRequest) -> Result<InitResponse, VaultError> {
        self.seal.init(request).await
    }

    /// `PUT sys/unseal`. A share more, or `reset`. The reply to the last share
    /// waits (bounded) until somebody is active.
    ///
    /// # Errors
    /// `BadRequest` with a real server's texts; shares that turn out wrong are
    /// forgotten together.
    pub async fn unseal(&self, request: UnsealRequest) -> Result<SealStatus, VaultError> {
        self.seal.unseal(request).await
    }

    /// `PUT sys/seal`, on this node only. Without a cluster or already sealed
    /// there is nothing to protect: no token is asked for. A joiner that still
    /// answers its leader stops that, and forgets the unseal key.
    ///
    /// # Errors
    /// `PermissionDenied`.
    pub async fn seal(&self, token: Option<&str>) -> Result<(), VaultError> {
        if self.storage.is_sealed() {
            self.seal.give_up_answering().await;
            return Ok(());
        }
        // Without a quorum nobody can confirm a read; closing must still work.
        let session = match self.storage.session().await {
            Err(VaultError::Physical(_)) => self.storage.local_session().await?,
            session => session?,
        };
        self.authorize(&session, token, Operation::Update, &["sys/seal"])
            .await?;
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
        match self.storage.backend().step_down().await {
            // Nobody to take over, or it happened already: as a real server,
            // which simply stands again.
            Ok(()) | Err(PhysicalError::Refused { .. } | PhysicalError::NotLeader) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// `POST sys/storage/raft/join`. Returns whether the node has a challenge; it is a member once it
    /// has the key shares too. With `retry` the join goes on in the background, and returns `false`.
    ///
    /// # Errors
    /// `BadRequest` for a field over its limit, and if the node holds another leader's challenge;
    /// `Internal` with every target's reason.
    pub async fn join(self: &Arc<Self>, body: JoinBody) -> Result<bool, VaultError> {
        self.seal.join(body).await
    }

    /// Joins through any of `targets` in the background, however long it takes. A removed member does
    /// not return by itself, and `init` bootstraps no cluster beside theirs.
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
        let session = self
            .storage
            .session()
            .await?
            .for_client(&ambient::current().client);
        self.tokens.presented(&session, token).await.map(drop)
    }

    /// Audits the current request, which was denied before it reached the pipeline.
    #[doc(hidden)]
    pub async fn audit_denial(&self, method: Method, token: Option<&str>) {
        self.pipeline
            .audit_denial(&ambient::current(), method, token)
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

/// Takes one key share for a forced bootstrap, and performs it with the last. Returns how many
/// shares were given and how many are required.
#[doc(hidden)]
pub async fn bootstrap_with_share(vault: &Vault, key: &str) -> Result<(usize, usize), VaultError> {
    vault.seal.bootstrap_with_share(key).await
}
