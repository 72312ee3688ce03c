//! Runs a backend's handler on its own mount's storage and commits what it wrote.

use std::sync::Arc;

use super::{Call, Route, login};
use crate::logical;
use crate::logical::{Access, Context, Handler, Params, Reply, bad};
use crate::physical::PhysicalError;
use crate::vault::identity::Identity;
use crate::vault::mounts::{MountStorage, Steps, StoredMount};
use crate::vault::policies::template;
use crate::vault::storage::{Batch, Committed};
use crate::vault::tokens::Token;
use crate::vault::{Response, Result, VaultError, internal};

/// Where the entries of `mount` are stored for the holder of `token`.
pub(super) fn storage_prefix(mount: &StoredMount, token: Option<&Token>) -> Result<String> {
    let prefix = mount.entry.data_prefix();
    if !mount.entry.is_per_token() {
        return Ok(prefix);
    }
    match token.filter(|token| !token.entry.is_batch()) {
        Some(token) => Ok(format!("{prefix}{}/", token.cubbyhole(mount.entry.uuid()))),
        None => bad("cubbyhole operations are only supported by 'service' type tokens"),
    }
}

/// Makes a backend's route one that the pipeline can run.
pub(super) fn hosted(route: logical::Route<Context>) -> Route {
    route.around(run)
}

struct TokenHolder {
    display_name: String,
    identity: Option<Identity>,
}

impl logical::Caller for TokenHolder {
    fn display_name(&self) -> &str {
        &self.display_name
    }

    fn has_entity(&self) -> bool {
        self.identity.is_some()
    }

    fn expand(&self, text: &str) -> Option<String> {
        template::expand(text, self.identity.as_ref())
    }
}

async fn run(call: Call, handler: Handler<Context>) -> Result<Reply> {
    let storage = call.mount_storage()?;
    let mut context = call.context(storage.clone(), call.params.clone())?;
    let needs_caller = call
        .owner
        .target
        .matched
        .as_ref()
        .is_some_and(|it| it.route.needs_caller);
    if let Some(token) = call.owner.permit.token.as_ref().filter(|_| needs_caller) {
        context.set_caller(Box::new(TokenHolder {
            display_name: token.entry.display_name.clone(),
            identity: Box::pin(token.entry.identity(&call.session)).await?,
        }));
    }
    let handler = call.resumed.clone().unwrap_or(handler);
    if let Access::Login(credential) = call.owner.target.access(call.request.method) {
        return Box::pin(login::run(&call, credential, &storage, handler(context))).await;
    }
    match handler(context).await? {
        Reply::Response(response) => Box::pin(call.commit(&storage, response)).await,
        reply @ (Reply::Encoded(_) | Reply::Retry | Reply::Suspend(_) | Reply::Defer(_)) => {
            Ok(reply)
        }
        reply => Box::pin(finish(&call, &storage, reply)).await,
    }
}

/// The rare replies, whose futures would enlarge every request's.
async fn finish(call: &Call, storage: &MountStorage, reply: Reply) -> Result<Reply> {
    let (pipeline, mount) = (&call.owner.pipeline, call.mount()?);
    if !matches!(reply, Reply::Leased(_))
        && let Reply::Retry = call.commit(storage, Response::default()).await?
    {
        return Ok(Reply::Retry);
    }
    match reply {
        Reply::Tidy(response) => {
            pipeline.periodic.hasten(mount);
            Ok(response.into())
        }
        Reply::Foreign(foreign) if foreign.starts_work => {
            pipeline.periodic.hasten(mount);
            Ok(Reply::Foreign(foreign))
        }
        Reply::Steps(first, response) => {
            let (storage, mount) = (Arc::clone(&call.storage), Arc::clone(mount));
            Ok(Reply::defer(async move {
                Steps::new(&storage, &mount).finish(first).await?;
                Ok(*response)
            }))
        }
        Reply::Leased(leased) => {
            call.storage.refuse_on_standby(&call.request)?;
            let token = call.owner.permit.token.as_ref();
            let token = token.ok_or(VaultError::PermissionDenied)?;
            let (tokens, batch) = (&pipeline.owners.tokens, call.batch(storage)?);
            let issuer = (mount, token, call.request.path.as_str());
            tokens
                .lease_secret(&call.session, issuer, *leased, batch)
                .await
        }
        Reply::Login(_) | Reply::InvalidCredentials { .. } => {
            internal("only a login route can issue a token")
        }
        reply => Ok(reply),
    }
}

impl Call {
    /// The storage of the target's mount.
    pub(super) fn mount_storage(&self) -> Result<Arc<MountStorage>> {
        let (session, mount) = (Arc::clone(&self.session), self.mount()?);
        let token = self.owner.permit.token.as_ref();
        Ok(match mount.entry.is_per_token() {
            true => MountStorage::new(session, storage_prefix(mount, token)?),
            false => MountStorage::acting(&self.storage, session, &mount.entry),
        })
    }

    /// What a backend's handler sees of this call.
    pub(super) fn context(&self, storage: Arc<MountStorage>, params: Params) -> Result<Context> {
        let environment = self.environment(&self.mount()?.entry);
        Ok(Context::new(
            Arc::clone(&self.request),
            params,
            storage,
            environment,
        ))
    }

    /// The pending writes. They apply only while the keyring and the mount are unchanged,
    /// so nothing is left behind in a mount or cubbyhole that is being deleted.
    pub(super) fn batch(&self, storage: &MountStorage) -> Result<Batch<'_>> {
        let (mut batch, mount) = (self.session.batch(), self.mount()?);
        let token = self.owner.permit.token.as_ref();
        match mount.entry.is_per_token() {
            true => token.ok_or(VaultError::PermissionDenied)?.fence(&mut batch),
            false => batch.expect(&mount.storage_path, Some(&mount.stored)),
        }
        if let Some(key) = &self.owner.permit.creates {
            batch.expect(key, None);
        }
        storage.drain_into(&mut batch);
        Ok(batch)
    }

    /// Commits the pending writes, if there are any, and then replies with `response`.
    pub(super) async fn commit(
        &self,
        storage: &MountStorage,
        mut response: Response,
    ) -> Result<Reply> {
        if !storage.has_writes() {
            return Ok(response.into());
        }
        self.storage.refuse_on_standby(&self.request)?;
        let deleted = storage.only_deletes();
        let batch = self.batch(storage)?;
        response
            .warnings
            .extend(batch.warnings(self.storage.entry_bytes_max()));
        match (self.storage.commit_queued(batch).await, deleted) {
            (Ok(Committed::Applied), _) => Ok(response.into()),
            (Ok(Committed::Conflict), _) => Ok(Reply::Retry),
            // A full disk refuses a write that frees nothing, but this one has nothing to do.
            (
                Err(PhysicalError::DiskFull { .. } | PhysicalError::VotersFull { .. }),
                Some(keys),
            ) if storage.has_none_of(&keys).await? => Ok(response.into()),
            (Err(error), _) => Err(failed_to_write(error)),
        }
    }
}

// The engine's words around storage's, where clients have seen them.
fn failed_to_write(error: PhysicalError) -> VaultError {
    match error {
        PhysicalError::ValueTooLarge { .. } | PhysicalError::KeyTooLarge { .. } => {
            VaultError::Internal(format!("failed to write: {error}"))
        }
        other => VaultError::Physical(other),
    }
}
