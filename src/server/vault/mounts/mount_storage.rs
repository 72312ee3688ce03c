//! What a backend sees of storage: the entries of its own mount.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use quick_cache::sync::Cache;
use zeroize::Zeroizing;

use super::note::Publisher;
use super::{MountEntry, listing};
use crate::barrier::envelope::Nonces;
use crate::logical;
use crate::logical::{Event, NameCodec, Page, Parse, Parsed, Permit, malformed};
use crate::types::{Operation, StoredValue, Transaction};
use crate::vault::storage::{Batch, Session, Storage};
use crate::vault::{Result, internal, lock};

/// Parsed entries by storage path, beside the ciphertexts they came from.
struct ParsedCache(Cache<String, (StoredValue, Parsed)>);

impl Default for ParsedCache {
    fn default() -> Self {
        Self(Cache::new(512))
    }
}

/// The entries below one prefix, with the writes that a handler has made so far.
pub(crate) struct MountStorage {
    session: Arc<Session>,
    prefix: Arc<str>,
    backend_uuid: Arc<str>,
    pending: Mutex<Transaction>,
    nonces: Mutex<Nonces>,
    is_removal: AtomicBool,
    /// Decides on permits. Without it the backend gets none.
    server: Option<Arc<Storage>>,
    /// Without it the backend's events are dropped.
    publisher: Option<Arc<Publisher>>,
    note: Mutex<Option<String>>,
}

impl MountStorage {
    pub(crate) fn new(session: Arc<Session>, prefix: String) -> Arc<Self> {
        Arc::new(Self::build(session, prefix.into(), Arc::default()))
    }

    /// The storage of a mount whose entries all tokens share.
    pub(crate) fn of(session: Arc<Session>, mount: &MountEntry) -> Arc<Self> {
        Arc::new(Self::shared(session, mount))
    }

    /// The same, for work that may act on other systems.
    pub(crate) fn acting(
        server: &Arc<Storage>,
        session: Arc<Session>,
        mount: &MountEntry,
    ) -> Arc<Self> {
        Arc::new(Self {
            server: Some(Arc::clone(server)),
            publisher: Some(Arc::clone(&mount.summary.publisher)),
            ..Self::shared(session, mount)
        })
    }

    fn shared(session: Arc<Session>, mount: &MountEntry) -> Self {
        let (prefix, uuid) = (&mount.summary.data_prefix, &mount.summary.backend_uuid);
        Self::build(session, Arc::clone(prefix), Arc::clone(uuid))
    }

    fn build(session: Arc<Session>, prefix: Arc<str>, backend_uuid: Arc<str>) -> Self {
        Self {
            session,
            prefix,
            backend_uuid,
            pending: Mutex::default(),
            nonces: Mutex::default(),
            is_removal: AtomicBool::new(false),
            server: None,
            publisher: None,
            note: Mutex::default(),
        }
    }

    fn path(&self, key: &str) -> String {
        [&self.prefix, key].concat()
    }

    /// Moves the pending writes into `batch`.
    pub(crate) fn drain_into(&self, batch: &mut Batch<'_>) {
        batch.take_from(&mut lock(&self.pending));
        if let Some(note) = lock(&self.note).take() {
            batch.attach_note(note);
        }
        if self.is_removal.load(Ordering::Relaxed) {
            batch.begin_removal();
        }
    }

    pub(crate) fn has_writes(&self) -> bool {
        !lock(&self.pending).operations.is_empty()
    }

    /// The keys of the pending writes, if all of them are deletes.
    pub(crate) fn only_deletes(&self) -> Option<Vec<String>> {
        let pending = lock(&self.pending);
        let keys = pending.operations.iter().map(|operation| match operation {
            Operation::Delete { key } => Some(key.clone()),
            Operation::Put { .. } => None,
        });
        keys.collect()
    }

    pub(crate) async fn has_none_of(&self, keys: &[String]) -> Result<bool> {
        for key in keys {
            if self.session.stored(key).await?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn encrypt(&self, path: &str, plaintext: &[u8]) -> Vec<u8> {
        (self.session.unsealed.barrier).encrypt_with(&mut lock(&self.nonces), path, plaintext)
    }

    fn record(&self, write: impl FnOnce(&mut Batch<'_>)) {
        let mut batch = Batch::new(&self.session.unsealed.barrier);
        let mut pending = lock(&self.pending);
        batch.take_from(&mut pending);
        write(&mut batch);
        batch.move_into(&mut pending);
    }
}

#[async_trait::async_trait]
impl logical::Storage for MountStorage {
    async fn get(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>> {
        self.session.value(&self.path(key)).await
    }

    async fn get_for_update(&self, key: &str) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let path = self.path(key);
        let stored = self.session.stored(&path).await?;
        self.record(|batch| batch.expect(&path, stored.as_deref()));
        stored
            .map(|stored| self.session.decrypt(&path, &stored))
            .transpose()
    }

    async fn get_parsed(&self, key: &str, parse: Parse) -> Result<Option<Parsed>> {
        let (path, cache) = (self.path(key), &self.session.cache::<ParsedCache>().0);
        let Some(stored) = self.session.stored(&path).await? else {
            return Ok(None);
        };
        if let Some((_, parsed)) = cache.get(&path).filter(|(known, _)| *known == stored) {
            return Ok(Some(parsed));
        }
        let parsed = parse(&self.session.decrypt(&path, &stored)?).ok_or_else(|| malformed(key))?;
        cache.insert(path, (stored, Arc::clone(&parsed)));
        Ok(Some(parsed))
    }

    async fn list(&self, prefix: &str) -> Result<Vec<String>> {
        self.list_page(prefix, &Page::ALL).await
    }

    async fn list_page(&self, prefix: &str, page: &Page) -> Result<Vec<String>> {
        listing::list_page(&*self.session.reader, &self.path(prefix), page).await
    }

    async fn list_decoded(
        &self,
        prefix: &str,
        codec: NameCodec,
        page: &Page,
    ) -> Result<Vec<String>> {
        listing::list_decoded(&self.session, self.path(prefix), codec, page).await
    }

    fn backend_uuid(&self) -> &str {
        &self.backend_uuid
    }

    fn put(&self, key: &str, value: &[u8]) {
        let key = self.path(key);
        let value = self.encrypt(&key, value);
        lock(&self.pending)
            .operations
            .push(Operation::Put { key, value });
    }

    fn delete(&self, key: &str) {
        self.record(|batch| batch.delete(&self.path(key)));
    }

    fn begin_removal(&self) {
        self.is_removal.store(true, Ordering::Relaxed);
    }

    fn publish(&self, event: Event<'_>) {
        let has_log = self.session.reader.applied_term().is_some();
        if let Some(publisher) = self.publisher.as_ref().filter(|_| has_log) {
            let note = publisher.note(&event, |path, text| self.encrypt(path, text));
            let earlier = lock(&self.note).replace(note);
            debug_assert!(earlier.is_none(), "a transaction has one event");
        }
    }

    async fn has_lost(&self, key: &str) -> bool {
        self.session.has_lost(&self.path(key)).await
    }

    async fn password_policy(&self, name: &str) -> Result<Option<Zeroizing<Vec<u8>>>> {
        let path = [logical::PASSWORD_POLICIES, name].concat();
        self.session.value(&path).await
    }

    async fn permit_to_configure(&self) -> Result<Permit> {
        match &self.server {
            Some(server) => server.permit_to_configure(&self.session).await,
            None => self.permit().await,
        }
    }

    fn require_level(&self, level: u32, feature: &str) -> Result<()> {
        match &self.server {
            Some(server) => server.require_level(level, feature),
            None => internal("this work may not turn on a feature"),
        }
    }

    async fn permit(&self) -> Result<Permit> {
        match &self.server {
            Some(server) => server.permit(&self.session).await,
            None => internal("this work may not act on another system"),
        }
    }
}
