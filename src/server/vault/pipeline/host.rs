//! Runs a backend's handler on its own mount's storage and commits what it wrote.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use zeroize::Zeroizing;

use super::{Call, Route, listing, login};
use crate::logical::{
    self, Access, Context, Environment, Handler, LeaseLimits, NameCodec, Page, Params, Reply,
    Storage, bad,
};
use crate::physical::PhysicalError;
use crate::types::{Operation, Transaction};
use crate::vault::client::client_address;
use crate::vault::mounts::{MountEntry, StoredMount};
use crate::vault::storage::{Batch, Committed, Session};
use crate::vault::tokens::Token;
use crate::vault::{Response, VaultError, lock};

/// The entries below one prefix, with the writes that a handler has made so far.
pub(in crate::vault) struct MountStorage {
    session: Arc<Session>,
    prefix: String,
    backend_uuid: String,
    pending: Mutex<Transaction>,
    is_removal: AtomicBool,
}

impl MountStorage {
    pub(in crate::vault) fn new(session: Arc<Session>, prefix: String) -> Arc<Self> {
        Self::build(session, prefix, "")
    }

    /// The storage of a mount whose entries all tokens share.
    pub(in crate::vault) fn of(session: Arc<Session>, mount: &MountEntry) -> Arc<Self> {
        Self::build(session, mount.data_prefix(), mount.backend_uuid())
    }

    fn build(session: Arc<Session>, prefix: String, backend_uuid: &str) -> Arc<Self> {
        Arc::new(Self {
            session,
            prefix,
            backend_uuid: backend_uuid.to_owned(),
            pending: Mutex::default(),
            is_removal: AtomicBool::new(false),
        })
    }

    fn path(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    /// Moves the pending writes into `batch`.
    pub(in crate::vault) fn drain_into(&self, batch: &mut Batch<'_>) {
        batch.take_from(&mut lock(&self.pending));
        if self.is_removal.load(Ordering::Relaxed) {
            batch.begin_removal();
        }
    }

    /// The keys of the pending writes, if all of them are deletes.
    fn only_deletes(&self) -> Option<Vec<String>> {
        let pending = lock(&self.pending);
        let keys = pending.operations.iter().map(|operation| match operation {
            Operation::Delete { key } => Some(key.clone()),
            Operation::Put { .. } => None,
        });
        keys.collect()
    }

    async fn has_none_of(&self, keys: &[String]) -> Result<bool, VaultError> {
        for key in keys {
            if self.session.stored(key).await?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn record(&self, write: impl FnOnce(&mut Batch<'_>)) {
        let mut batch = Batch::new(&self.session.unsealed.barrier);
        write(&mut batch);
        batch.move_into(&mut lock(&self.pending));
    }
}

#[async_trait::async_trait]
impl Storage for MountStorage {
    async fn get(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError> {
        self.session.value(&self.path(key)).await
    }

    async fn get_for_update(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>, VaultError> {
        let path = self.path(key);
        let stored = self.session.stored(&path).await?;
        self.record(|batch| batch.expect(&path, stored.as_deref()));
        stored
            .map(|stored| self.session.decrypt(&path, &stored))
            .transpose()
    }

    async fn list(&self, prefix: &str) -> Result<Vec<String>, VaultError> {
        self.list_page(prefix, &Page::ALL).await
    }

    async fn list_page(&self, prefix: &str, page: &Page) -> Result<Vec<String>, VaultError> {
        listing::list_page(&*self.session.reader, &self.path(prefix), page).await
    }

    async fn list_decoded(
        &self,
        prefix: &str,
        codec: NameCodec,
        page: &Page,
    ) -> Result<Vec<String>, VaultError> {
        listing::list_decoded(&self.session, self.path(prefix), codec, page).await
    }

    fn backend_uuid(&self) -> &str {
        &self.backend_uuid
    }

    fn put(&self, key: &str, value: &[u8]) {
        self.record(|batch| batch.put(&self.path(key), value));
    }

    fn delete(&self, key: &str) {
        self.record(|batch| batch.delete(&self.path(key)));
    }

    fn begin_removal(&self) {
        self.is_removal.store(true, Ordering::Relaxed);
    }
}

/// Where the entries of `mount` are stored for the holder of `token`.
pub(super) fn storage_prefix(
    mount: &StoredMount,
    token: Option<&Token>,
) -> Result<String, VaultError> {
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
pub(in crate::vault) fn hosted(route: logical::Route<Context>) -> Route {
    route.around(run)
}

async fn run(call: Call, handler: Handler<Context>) -> Result<Reply, VaultError> {
    let storage = call.storage()?;
    let context = call.context(storage.clone(), call.params.clone())?;
    let handler = call.resumed.clone().unwrap_or(handler);
    if let Access::Login(credential) = call.target.access(call.request.method) {
        return Box::pin(login::run(&call, credential, &storage, handler(context))).await;
    }
    match handler(context).await? {
        Reply::Response(response) => call.commit(&storage, response).await,
        reply @ (Reply::Retry | Reply::Suspend(_)) => Ok(reply),
        Reply::Tidy(response) => {
            call.vault.logins.tidy_wanted.notify_one();
            Ok(response.into())
        }
        Reply::Login(_) | Reply::InvalidCredentials { .. } => Err(VaultError::Internal(
            "only a login route can issue a token".to_owned(),
        )),
    }
}

impl Call {
    /// The storage of the target's mount.
    pub(in crate::vault) fn storage(&self) -> Result<Arc<MountStorage>, VaultError> {
        let prefix = storage_prefix(self.mount()?, self.token().ok())?;
        let uuid = self.mount()?.entry.backend_uuid();
        Ok(MountStorage::build(Arc::clone(&self.session), prefix, uuid))
    }

    /// What a backend's handler sees of this call.
    pub(in crate::vault) fn context(
        &self,
        storage: Arc<MountStorage>,
        params: Params,
    ) -> Result<Context, VaultError> {
        let (mount, settings) = (&self.mount()?.entry, self.vault.settings());
        let environment = Environment {
            leases: LeaseLimits {
                default_seconds: mount.default_lease_seconds(&settings),
                max_seconds: mount.max_lease_seconds(&settings),
            },
            now: SystemTime::now(),
            client_address: client_address(),
            page: self.page.clone(),
        };
        Ok(Context::new(
            Arc::clone(&self.request),
            params,
            storage,
            environment,
        ))
    }

    /// The pending writes. They apply only while the keyring and the mount are unchanged,
    /// so nothing is left behind in a mount or cubbyhole that is being deleted.
    pub(super) fn batch(&self, storage: &MountStorage) -> Result<Batch<'_>, VaultError> {
        let (mut batch, mount) = (self.session.batch(), self.mount()?);
        match mount.entry.is_per_token() {
            true => self.token()?.fence(&mut batch),
            false => batch.expect(&mount.storage_path, Some(&mount.stored)),
        }
        if let Some(key) = &self.permit.creates {
            batch.expect(key, None);
        }
        storage.drain_into(&mut batch);
        Ok(batch)
    }

    /// Commits the pending writes, if there are any, and then replies with `response`.
    pub(in crate::vault) async fn commit(
        &self,
        storage: &MountStorage,
        mut response: Response,
    ) -> Result<Reply, VaultError> {
        if lock(&storage.pending).operations.is_empty() {
            return Ok(response.into());
        }
        let deleted = storage.only_deletes();
        let batch = self.batch(storage)?;
        response
            .warnings
            .extend(batch.warnings(self.vault.entry_bytes_max()));
        match (self.vault.commit_queued(batch).await, deleted) {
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
