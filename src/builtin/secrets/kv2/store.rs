//! The entries of one mount. All are in a folder named after its backend UUID:
//!
//! | Key | Value |
//! |---|---|
//! | `upgrading` | [`UpgradeInfo`] |
//! | `config` | [`Config`] |
//! | `policy/metadata` | the [`NameKey`] |
//! | `salt` | random text |
//! | `names-version` | random bytes, replaced when a secret is created or removed; OpenBao ignores it |
//! | `metadata/<encrypted path>` | [`Metadata`] |
//! | `versions/<SHA-256 of salt, path and number>` | [`Version`] |

use std::any::Any;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use prost::Message;
use zeroize::Zeroizing;

use super::names::{self, NameKey};
use super::records::{Config, Metadata, Time, UpgradeInfo, Version, VersionMetadata};
use crate::logical::{Context, NameCodec, Page, Parse, Storage, VaultError, bad, malformed};

pub(super) const UPGRADING: &str = "upgrading";
pub(super) const CONFIG: &str = "config";
const POLICY: &str = "policy/metadata";
const SALT: &str = "salt";
const NAMES_VERSION: &str = "names-version";
const MAX_VERSIONS_DEFAULT: u32 = 10;
const SEARCHED_VERSIONS: u64 = 4096;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Mode {
    Read,
    /// The transaction conflicts if a record that was read changes.
    Write,
}

pub(super) struct Store<'a> {
    storage: &'a dyn Storage,
    mode: Mode,
    name_key: Arc<NameKey>,
    salt: Arc<Zeroizing<Vec<u8>>>,
}

/// A secret's metadata and where it is stored.
pub(super) struct Secret {
    pub exists: bool,
    pub metadata: Metadata,
    path: String,
    storage_key: Arc<str>,
}

pub(super) fn own_key(storage: &dyn Storage, name: &str) -> String {
    [storage.backend_uuid(), "/", name].concat()
}

pub(super) async fn load<M: Message + Default>(
    storage: &dyn Storage,
    key: &str,
    mode: Mode,
) -> Result<Option<M>, VaultError> {
    let bytes = match mode {
        Mode::Read => storage.get(key).await?,
        Mode::Write => storage.get_for_update(key).await?,
    };
    bytes
        .map(|bytes| M::decode(bytes.as_slice()).map_err(|_| malformed(key)))
        .transpose()
}

pub(super) async fn upgrade_info(
    storage: &dyn Storage,
    mode: Mode,
) -> Result<UpgradeInfo, VaultError> {
    Ok(load(storage, &own_key(storage, UPGRADING), mode)
        .await?
        .unwrap_or_default())
}

/// An entry that never changes. OpenBao creates it with the first write, and so does this.
async fn constant<T: Any + Send + Sync>(
    storage: &dyn Storage,
    (name, parse): (&str, Parse),
    mode: Mode,
    generate: impl FnOnce() -> Zeroizing<Vec<u8>>,
) -> Result<Arc<T>, VaultError> {
    let key = own_key(storage, name);
    let mut parsed = storage.get_parsed(&key, parse).await?;
    if parsed.is_none() {
        let value = generate();
        if mode == Mode::Write {
            storage.get_for_update(&key).await?;
            storage.put(&key, &value);
        }
        parsed = parse(&value);
    }
    let parsed = parsed.and_then(|parsed| parsed.downcast().ok());
    parsed.ok_or_else(|| malformed(name))
}

/// The storage key and API path of each lost record. A version is found only through its metadata.
pub(super) async fn lost_entries(
    storage: Arc<dyn Storage>,
) -> Result<Vec<(String, String)>, VaultError> {
    let store = Store::open(&*storage, Mode::Read).await?;
    let (mut lost, mut paths) = (Vec::new(), vec![String::new()]);
    while let Some(path) = paths.pop() {
        if path.is_empty() || path.ends_with('/') {
            let names = store.list(path.clone(), Page::ALL).await?;
            paths.extend(names.iter().map(|name| format!("{path}{name}")));
            continue;
        }
        let key = store.locate(&path)?;
        if storage.has_lost(&key).await {
            lost.push((key.to_string(), format!("metadata/{path}")));
            continue;
        }
        let secret = store.secret(&path).await?;
        for number in secret.metadata.versions.keys() {
            for key in store.version_keys(&secret, *number) {
                if storage.has_lost(&key).await {
                    lost.push((key, format!("data/{path}?version={number}")));
                }
            }
        }
    }
    Ok(lost)
}

impl<'a> Store<'a> {
    /// The store for a request. It is unavailable during an upgrade.
    pub async fn of(cx: &'a Context, mode: Mode) -> Result<Self, VaultError> {
        let parse: Parse = |bytes| Some(Arc::new(UpgradeInfo::decode(bytes).ok()?.done));
        let key = own_key(cx.storage(), UPGRADING);
        let is_done = cx.storage().get_parsed(&key, parse).await?;
        if is_done.is_some_and(|is_done| is_done.downcast_ref() == Some(&true)) {
            return Self::open(cx.storage(), mode).await;
        }
        bad(
            match cx
                .query("read_snapshot_id")
                .or(cx.query("recover_snapshot_id"))
            {
                Some(_) if mode == Mode::Read => {
                    "the snapshot does not hold this mount as KV version 2"
                }
                _ => {
                    "Upgrading from non-versioned to versioned data. This backend will be unavailable \
                  for a brief period and will resume service shortly."
                }
            },
        )
    }

    pub async fn open(storage: &'a dyn Storage, mode: Mode) -> Result<Self, VaultError> {
        let policy: Parse = |bytes| Some(Arc::new(NameKey::parse(bytes)?));
        let salt: Parse = |bytes| Some(Arc::new(Zeroizing::new(bytes.to_vec())));
        let new_policy = || NameKey::generate(storage.backend_uuid());
        let new_salt = || uuid::Uuid::new_v4().to_string().into_bytes().into();
        Ok(Self {
            storage,
            mode,
            name_key: constant(storage, (POLICY, policy), mode, new_policy).await?,
            salt: constant(storage, (SALT, salt), mode, new_salt).await?,
        })
    }

    pub async fn config(&self) -> Result<Config, VaultError> {
        Ok(
            load(self.storage, &own_key(self.storage, CONFIG), self.mode)
                .await?
                .unwrap_or_default(),
        )
    }

    /// The storage key of the metadata at `path`.
    pub fn locate(&self, path: &str) -> Result<Arc<str>, VaultError> {
        self.name_key
            .encrypt(&own_key(self.storage, "metadata"), path)
    }

    /// The secret at `path`, with empty metadata if there is none.
    pub async fn secret(&self, path: &str) -> Result<Secret, VaultError> {
        let storage_key = self.locate(path)?;
        let stored = load(self.storage, &storage_key, self.mode).await?;
        Ok(Secret {
            exists: stored.is_some(),
            metadata: stored.unwrap_or_else(|| Metadata {
                key: path.to_owned(),
                ..Metadata::default()
            }),
            path: path.to_owned(),
            storage_key,
        })
    }

    /// As [`Self::secret`]. If the metadata is lost, it searches for the secret's first versions.
    pub async fn secret_to_remove(&self, path: &str) -> Result<Secret, VaultError> {
        let storage_key = self.locate(path)?;
        // The read waits for a peer's copy.
        let secret = self.secret(path).await;
        if secret.is_ok() || !self.storage.has_lost(&storage_key).await {
            return secret;
        }
        let mut metadata = Metadata::default();
        path.clone_into(&mut metadata.key);
        for number in 1..=SEARCHED_VERSIONS {
            let key = self.version_key(path, number);
            if self.storage.has_lost(&key).await || self.storage.get(&key).await?.is_some() {
                metadata.versions.insert(number, VersionMetadata::default());
            }
        }
        Ok(Secret {
            exists: true,
            metadata,
            path: path.to_owned(),
            storage_key,
        })
    }

    pub fn save(&self, secret: &Secret) {
        self.storage
            .put(&secret.storage_key, &secret.metadata.encode_to_vec());
        if !secret.exists {
            self.invalidate_lists();
        }
    }

    pub fn remove(&self, secret: &Secret) {
        for number in secret.metadata.versions.keys() {
            self.erase_version(secret, *number);
        }
        self.storage.delete(&secret.storage_key);
        self.invalidate_lists();
    }

    /// The version is random rather than counted, so concurrent writers do not conflict.
    fn invalidate_lists(&self) {
        let key = own_key(self.storage, NAMES_VERSION);
        self.storage.put(&key, uuid::Uuid::new_v4().as_bytes());
    }

    /// The JSON of a version.
    pub async fn read_version(
        &self,
        secret: &Secret,
        number: u64,
    ) -> Result<Zeroizing<Vec<u8>>, VaultError> {
        for key in self.version_keys(secret, number) {
            if let Some(mut version) = load::<Version>(self.storage, &key, Mode::Read).await? {
                return Ok(std::mem::take(&mut version.data).into());
            }
        }
        Err(VaultError::Internal(
            "could not find version data".to_owned(),
        ))
    }

    /// Stores `data` as the next version, erases those beyond `max_versions`, and saves.
    pub fn add_version(&self, secret: &mut Secret, config: &Config, data: Vec<u8>, now: Time) {
        let metadata = &mut secret.metadata;
        let (created_time, deletion_time) = (Some(now), metadata.deletion_time(config, now));
        let number = metadata.current_version.saturating_add(1);
        metadata.current_version = number;
        metadata.versions.insert(
            number,
            VersionMetadata {
                created_time,
                deletion_time,
                ..VersionMetadata::default()
            },
        );
        metadata.created_time.get_or_insert(now);
        metadata.updated_time = Some(now);
        let kept = match metadata.max_versions.max(config.max_versions) {
            0 => MAX_VERSIONS_DEFAULT,
            count => count,
        };
        metadata.oldest_version = metadata
            .oldest_version
            .max(number.saturating_sub(u64::from(kept - 1)));
        let newer = metadata.versions.split_off(&metadata.oldest_version);
        for old in std::mem::replace(&mut metadata.versions, newer).into_keys() {
            self.erase_version(secret, old);
        }
        let version = Version {
            data,
            created_time,
            deletion_time,
        };
        self.storage.put(
            &self.version_key(&secret.path, number),
            &Zeroizing::new(version.encode_to_vec()),
        );
        self.save(secret);
    }

    pub fn erase_version(&self, secret: &Secret, number: u64) {
        for key in self.version_keys(secret, number) {
            self.storage.delete(&key);
        }
    }

    /// OpenBao hashes the path as the writer spelled it, which may not be canonical.
    fn version_keys(&self, secret: &Secret, number: u64) -> impl Iterator<Item = String> {
        let spelled = Some(&secret.metadata.key).filter(|key| **key != secret.path);
        let paths = std::iter::once(&secret.path).chain(spelled);
        paths.map(move |path| self.version_key(path, number))
    }

    fn version_key(&self, path: &str, number: u64) -> String {
        let salted = [
            &self.salt,
            path.as_bytes(),
            b"|",
            number.to_string().as_bytes(),
        ]
        .concat();
        let mut digits = [0; 64];
        hex::encode_to_slice(digest(&SHA256, &salted), &mut digits).expect("two digits per byte");
        let (folder, name) = str::from_utf8(&digits)
            .expect("digits are ASCII")
            .split_at(3);
        [self.storage.backend_uuid(), "/versions/", folder, "/", name].concat()
    }

    /// A page of the names in `folder`.
    pub async fn list(&self, folder: String, page: Page) -> Result<Vec<String>, VaultError> {
        let key = self.locate(&folder)?;
        let mut context = own_key(self.storage, "metadata");
        context.extend(names::segments(&folder).flat_map(|segment| ["/", segment]));
        let version_key = own_key(self.storage, NAMES_VERSION);
        let version = self.storage.get(&version_key).await?.unwrap_or_default();
        let cipher = self.name_key.folder(&context);
        let codec = NameCodec {
            version: version.to_vec(),
            decode: Box::new(move |name| cipher.decrypt(name)),
        };
        let prefix = format!("{key}/");
        self.storage.list_decoded(&prefix, codec, &page).await
    }
}
