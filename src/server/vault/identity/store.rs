//! The indexed identities of one storage view.
//!
//! [`VERSIONS`] counts the writes to each bucket. A request reads only that entry; when it
//! has changed, the node reads the buckets whose counts differ and reindexes the records
//! that differ. Other servers do not maintain it, so an unseal or restore reads everything.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use imbl::OrdMap;
use prost::Message;

use super::bucket::{Items, Kind, Slot};
use super::records::{Entity, Group, LocalAliases, MfaEnforcement, ROOT_NAMESPACE};
use super::table::Table;
use crate::types::StoredValue;
use crate::vault::mounts::MountTable;
use crate::vault::storage::{Session, Validated, malformed};
use crate::vault::{Result, lock};

pub(super) const VERSIONS: &str = "core/identity-versions";
const MFA_ENFORCEMENTS: &str = "sys/login-mfa/enforcement/";
/// Requests that overlap a write hold different views.
const CACHED_MAX: usize = 4;

#[derive(Clone, Message)]
pub(super) struct Versions {
    /// By [`Slot::index`].
    #[prost(uint64, repeated, tag = "1")]
    pub(super) counts: Vec<u64>,
}

/// The entities, groups and login MFA enforcements of the root namespace.
#[derive(Clone, Default)]
pub(crate) struct IdentityStore {
    pub(super) entities: Table<Entity>,
    pub(super) groups: Table<Group>,
    pub(super) enforcements: Arc<[MfaEnforcement]>,
    pub(super) buckets: OrdMap<Slot, Arc<Items>>,
    /// The storage prefix of the identity mount.
    pub(super) prefix: Option<String>,
    pub(super) versions: Versions,
    pub(super) stored_versions: Option<StoredValue>,
    restore_epoch: u64,
    validated: Validated,
}

#[derive(Default)]
pub(crate) struct IdentityCache {
    /// The most recently built store comes first.
    recent: Mutex<VecDeque<Arc<IdentityStore>>>,
    building: tokio::sync::Mutex<()>,
}

impl IdentityStore {
    pub(crate) async fn read(session: &Session) -> Result<Arc<Self>> {
        let is_current = |store: &&Arc<Self>| store.validated.covers(&*session.reader);
        let recent = &session.cache::<IdentityCache>().recent;
        if let Some(store) = lock(recent).iter().find(is_current) {
            return Ok(Arc::clone(store));
        }
        let store = Box::pin(Self::find_or_build(session)).await?;
        store.validated.record(&*session.reader, true);
        Ok(store)
    }

    async fn find_or_build(session: &Session) -> Result<Arc<Self>> {
        let (cache, epoch) = (
            &session.cache::<IdentityCache>(),
            session.reader.restore_epoch(),
        );
        let stored = session.stored(VERSIONS).await?;
        let cached = |must_be_current: bool| {
            let recent = lock(&cache.recent);
            let mut usable = recent.iter().filter(|store| store.restore_epoch == epoch);
            usable
                .find(|store| !must_be_current || store.stored_versions == stored)
                .cloned()
        };
        if let Some(store) = cached(true) {
            return Ok(store);
        }
        let _turn = cache.building.lock().await;
        if let Some(store) = cached(true) {
            return Ok(store);
        }
        let bytes = session.value(VERSIONS).await?.unwrap_or_default();
        let mut versions = Versions::decode(bytes.as_slice()).map_err(|_| malformed(VERSIONS))?;
        versions.counts.resize(Slot::COUNT, 0);
        let mut store = match cached(false) {
            Some(base) => {
                let mut store = Self::clone(&base);
                let differs = |slot: &Slot| {
                    base.versions.counts[slot.index()] != versions.counts[slot.index()]
                };
                for slot in Slot::all().filter(differs).collect::<Vec<_>>() {
                    store.refresh(session, slot).await?;
                }
                store
            }
            None => Self::load(session).await?,
        };
        (store.versions, store.stored_versions) = (versions, stored);
        let store = Arc::new(store);
        let mut recent = lock(&cache.recent);
        recent.push_front(Arc::clone(&store));
        recent.truncate(CACHED_MAX);
        Ok(store)
    }

    async fn load(session: &Session) -> Result<Self> {
        let mut enforcements = Vec::new();
        for name in session.reader.list(MFA_ENFORCEMENTS).await? {
            let path = format!("{MFA_ENFORCEMENTS}{name}");
            let bytes = session.decompressed(&path).await?;
            let decoded = bytes.and_then(|bytes| MfaEnforcement::decode(bytes.as_slice()).ok());
            enforcements.push(decoded.ok_or_else(|| malformed(&path))?);
        }
        let table = MountTable::read(session).await?;
        let mut store = Self {
            enforcements: enforcements.into(),
            prefix: table.at("identity/").map(|mount| mount.entry.data_prefix()),
            restore_epoch: session.reader.restore_epoch(),
            ..Self::default()
        };
        let Some(prefix) = store.prefix.clone() else {
            return Ok(store);
        };
        for kind in Kind::ALL {
            let folder = format!("{prefix}{}", kind.folder());
            for name in session.reader.list(&folder).await? {
                let number = name.parse().map_err(|_| malformed(&folder))?;
                store.refresh(session, Slot(kind, number)).await?;
                tokio::task::yield_now().await;
            }
        }
        Ok(store)
    }

    async fn refresh(&mut self, session: &Session, slot: Slot) -> Result<()> {
        let after = Arc::new(
            slot.read(session, self.prefix.as_deref().unwrap_or_default())
                .await?,
        );
        let before = self
            .buckets
            .insert(slot, Arc::clone(&after))
            .unwrap_or_default();
        let ids = before.keys().chain(after.keys());
        let changed: BTreeSet<_> = ids.filter(|id| before.get(*id) != after.get(*id)).collect();
        let is_root = |namespace: &str| ["", ROOT_NAMESPACE].contains(&namespace);
        for id in changed {
            if slot.0 == Kind::Groups {
                let group: Option<Group> = self.decode(slot, id)?;
                self.groups
                    .set(id, group.filter(|group| is_root(&group.namespace_id)));
                continue;
            }
            let mut entity: Option<Entity> = self.decode(Slot(Kind::Entities, slot.1), id)?;
            let local: Option<LocalAliases> = self.decode(Slot(Kind::LocalAliases, slot.1), id)?;
            if let Some((entity, local)) = entity.as_mut().zip(local) {
                entity
                    .aliases
                    .retain(|alias| local.aliases.iter().all(|other| other.id != alias.id));
                entity.aliases.extend(local.aliases);
            }
            self.entities
                .set(id, entity.filter(|entity| is_root(&entity.namespace_id)));
        }
        Ok(())
    }

    fn decode<T: Message + Default>(&self, slot: Slot, id: &str) -> Result<Option<T>> {
        let bytes = self.buckets.get(&slot).and_then(|items| items.get(id));
        bytes
            .map(|bytes| T::decode(&bytes[..]).map_err(|_| malformed(&slot.key())))
            .transpose()
    }
}
