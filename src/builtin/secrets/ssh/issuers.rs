//! The stored issuers.
//!
//! Vault has one key, in two entries of its own. Holdfast keeps the default issuer in those too, so
//! that a mount can move to Vault or OpenBao. As in OpenBao, a log has their hash, and a key that
//! does not match it is newer than the issuers.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::keys::{Signer, blob_of};
use crate::crypto::Hash;
use crate::logical::{Periodic, Step, Storage, VaultError, bad};
use crate::stored::{Stored, time_text};

const ISSUERS: &str = "config/issuer/";
const DEFAULT: &str = "config/issuers";
const LOG: &str = "config/migrationLog";
const VAULT_KEYS: [&str; 2] = ["config/ca_public_key", "config/ca_private_key"];

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Issuer {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) public_key: String,
    private_key: Zeroizing<String>,
    version: u8,
    #[serde(skip)]
    signer: OnceLock<Option<Arc<Signer>>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct DefaultIssuer {
    default: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct VaultKey {
    key: Zeroizing<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Log {
    hash: String,
    created: String,
    issuer_id: String,
    #[serde(rename = "migrationVersion")]
    version: u8,
}

impl Stored for Issuer {
    const KIND: &str = "an SSH issuer";
}

impl Stored for DefaultIssuer {
    const KIND: &str = DEFAULT;
}

impl Stored for VaultKey {
    const KIND: &str = "the SSH CA's key";
}

impl Stored for Log {
    const KIND: &str = LOG;
}

impl Issuer {
    pub(super) fn new(id: uuid::Uuid, public_key: String, private_key: Zeroizing<String>) -> Self {
        Self {
            id: id.to_string(),
            public_key,
            private_key,
            version: 1,
            ..Self::default()
        }
    }

    pub(super) fn signer(&self) -> Result<Arc<Signer>, VaultError> {
        let parse = || Signer::parse(&self.private_key).ok().map(Arc::new);
        let unusable = || {
            bad(format!(
                "Holdfast cannot use the key of the issuer {}",
                self.id
            ))
        };
        self.signer
            .get_or_init(parse)
            .clone()
            .map_or_else(unusable, Ok)
    }

    fn has_key(&self, blob: &[u8]) -> bool {
        blob_of(&self.public_key, "").is_ok_and(|own| *own == blob)
    }

    /// The issuer that a request names. Only a name needs a look at the other issuers.
    pub(super) async fn require(
        storage: &dyn Storage,
        reference: &str,
    ) -> Result<Arc<Self>, VaultError> {
        if is_default(reference) && newer_key(storage).await?.is_none() {
            let path = format!("{ISSUERS}{}", default_id(storage).await?);
            if let Some(issuer) = Self::get_cached(storage, &path).await? {
                return Ok(issuer);
            }
        }
        Issuers::read(storage).await?.require(reference).cloned()
    }
}

pub(super) fn is_default(reference: &str) -> bool {
    reference.is_empty() || reference.eq_ignore_ascii_case("default")
}

async fn default_id(storage: &dyn Storage) -> Result<String, VaultError> {
    let entry = DefaultIssuer::get_cached(storage, DEFAULT).await?;
    Ok(entry.map(|it| it.default.clone()).unwrap_or_default())
}

/// Hosts may trust a deleted issuer's key for a long time, so its certificates stay revocable.
fn deleted_path(public_key: &[u8]) -> String {
    format!(
        "config/deleted-issuer/{}",
        hex::encode(Hash::Sha256.digest(public_key))
    )
}

fn hash_of(public: &str, private: &str) -> Vec<u8> {
    Hash::Sha256.digest(Zeroizing::new([public, private].concat()).as_bytes())
}

/// Vault's key, unless the log covers it. An issuer without a key means that Vault has deleted it.
async fn newer_key(storage: &dyn Storage) -> Result<Option<Issuer>, VaultError> {
    let public = VaultKey::get_cached(storage, VAULT_KEYS[0]).await?;
    let private = VaultKey::get_cached(storage, VAULT_KEYS[1]).await?;
    let (public, private) = (public.unwrap_or_default(), private.unwrap_or_default());
    let hash = hash_of(&public.key, &private.key);
    let is_covered = match Log::get_cached(storage, LOG).await? {
        Some(log) => log.hash == hex::encode(&hash),
        None => private.key.is_empty(),
    };
    // Every node must arrive at the same id before it is stored.
    let id = uuid::Builder::from_random_bytes(std::array::from_fn(|index| hash[index]));
    Ok((!is_covered)
        .then(|| Issuer::new(id.into_uuid(), public.key.to_string(), private.key.clone())))
}

/// All issuers of a mount.
pub(super) struct Issuers {
    pub(super) all: Vec<Arc<Issuer>>,
    /// The id of the default issuer, or empty.
    pub(super) default: String,
    stored: Vec<Arc<Issuer>>,
}

impl Issuers {
    pub(super) async fn read(storage: &dyn Storage) -> Result<Self, VaultError> {
        let mut stored = Vec::new();
        for id in storage.list(ISSUERS).await? {
            stored.extend(Issuer::get_cached(storage, &format!("{ISSUERS}{id}")).await?);
        }
        let mut issuers = Self {
            all: stored.clone(),
            default: default_id(storage).await?,
            stored,
        };
        match newer_key(storage).await? {
            Some(key) if key.private_key.is_empty() => issuers.default.clear(),
            Some(key) => issuers.default = issuers.add(key).id.clone(),
            None => {}
        }
        Ok(issuers)
    }

    /// Every change rewrites the log, so concurrent changes conflict there.
    pub(super) async fn read_for_update(storage: &dyn Storage) -> Result<Self, VaultError> {
        storage.get_for_update(LOG).await?;
        Self::read(storage).await
    }

    pub(super) async fn has_ever_had(
        storage: &dyn Storage,
        public_key: &[u8],
    ) -> Result<bool, VaultError> {
        let is_present = Self::read(storage)
            .await?
            .all
            .iter()
            .any(|it| it.has_key(public_key));
        Ok(is_present || storage.get(&deleted_path(public_key)).await?.is_some())
    }

    pub(super) fn find(&self, reference: &str) -> Option<&Arc<Issuer>> {
        match is_default(reference) {
            true => self.all.iter().find(|it| it.id == self.default),
            false => (self.all.iter().find(|it| it.id == reference))
                .or_else(|| self.all.iter().find(|it| it.name == reference)),
        }
    }

    pub(super) fn require(&self, reference: &str) -> Result<&Arc<Issuer>, VaultError> {
        match self.find(reference) {
            Some(issuer) => Ok(issuer),
            None if is_default(reference) => bad("no default issuer currently configured"),
            None => bad(format!("unable to find issuer for reference: {reference}")),
        }
    }

    /// Returns `issuer`, or else the one that has its key already.
    pub(super) fn add(&mut self, issuer: Issuer) -> Arc<Issuer> {
        let blob = blob_of(&issuer.public_key, "").unwrap_or_default();
        let known = self.all.iter().find(|it| it.has_key(&blob)).cloned();
        known.unwrap_or_else(|| {
            let issuer = Arc::new(issuer);
            self.all.push(Arc::clone(&issuer));
            issuer
        })
    }

    pub(super) fn store(&self, storage: &dyn Storage, now: SystemTime) {
        for issuer in &self.all {
            if !self.stored.iter().any(|it| Arc::ptr_eq(it, issuer)) {
                issuer.put(storage, &format!("{ISSUERS}{}", issuer.id));
            }
        }
        for issuer in self
            .stored
            .iter()
            .filter(|it| self.all.iter().all(|kept| kept.id != it.id))
        {
            storage.delete(&format!("{ISSUERS}{}", issuer.id));
            storage.put(
                &deleted_path(&blob_of(&issuer.public_key, "").unwrap_or_default()),
                b"{}",
            );
        }
        let issuer = self.find("").cloned().unwrap_or_default();
        let default = issuer.id.clone();
        DefaultIssuer { default }.put(storage, DEFAULT);
        let keys = [issuer.public_key.clone().into(), issuer.private_key.clone()];
        for (path, key) in VAULT_KEYS.into_iter().zip(keys) {
            match issuer.id.is_empty() {
                true => storage.delete(path),
                false => VaultKey { key }.put(storage, path),
            }
        }
        let log = Log {
            hash: hex::encode(hash_of(&issuer.public_key, &issuer.private_key)),
            created: time_text(now),
            issuer_id: issuer.id.clone(),
            version: 1,
        };
        log.put(storage, LOG);
    }
}

/// Stores Vault's key as an issuer, and OpenBao's default issuer as Vault's key. Requests work before
/// this has run.
pub(super) const MIGRATION: Periodic = Periodic {
    interval: Duration::from_secs(60),
    start: || {
        Step::transaction(async |storage: Arc<dyn Storage>, now| {
            let default = Issuer::get_cached(
                &*storage,
                &[ISSUERS, &default_id(&*storage).await?].concat(),
            )
            .await?;
            let copy = VaultKey::get_cached(&*storage, VAULT_KEYS[1]).await?;
            let is_copied = default.unwrap_or_default().private_key == copy.unwrap_or_default().key;
            if !is_copied || newer_key(&*storage).await?.is_some() {
                Issuers::read_for_update(&*storage)
                    .await?
                    .store(&*storage, now);
            }
            Ok(Vec::new())
        })
    },
};
