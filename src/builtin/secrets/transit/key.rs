//! A named key and its versions, in OpenBao's entries `policy/<name>` and `archive/<name>`.
//!
//! The policy holds the versions that may be used. The archive holds all that are not trimmed.

use std::collections::BTreeMap;
use std::sync::Arc;

use aws_lc_rs::hkdf;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::version::{KeyType, Version};
use crate::crypto::{Hash, Secret, failed};
use crate::logical::{Context, Storage, VaultError, bad, malformed};
use crate::stored::{NEVER, Stored};

pub(super) const POLICIES: &str = "policy/";
pub(super) const HKDF: i64 = 1;
/// The only construction of convergent nonces that is safe.
pub(super) const CONVERGENT_VERSION: i64 = 3;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Key {
    pub(super) name: String,
    #[serde(rename = "type")]
    pub(super) type_code: i64,
    pub(super) key_size: usize,
    pub(super) keys: BTreeMap<String, Version>,
    pub(super) derived: bool,
    pub(super) kdf: i64,
    pub(super) convergent_encryption: bool,
    pub(super) convergent_version: i64,
    pub(super) exportable: bool,
    pub(super) allow_plaintext_backup: bool,
    pub(super) deletion_allowed: bool,
    pub(super) soft_deleted: bool,
    pub(super) min_decryption_version: i64,
    pub(super) min_encryption_version: i64,
    pub(super) min_available_version: i64,
    pub(super) latest_version: i64,
    pub(super) archive_version: i64,
    pub(super) archive_min_version: i64,
    /// In nanoseconds.
    pub(super) auto_rotate_period: i64,
    pub(super) backup_info: Value,
    pub(super) restore_info: Value,
    #[serde(rename = "Imported")]
    pub(super) imported: bool,
    #[serde(rename = "AllowImportedKeyRotation")]
    pub(super) allows_imported_rotation: bool,
    #[serde(flatten)]
    pub(super) unknown: Map<String, Value>,
}

impl Stored for Key {
    const KIND: &str = "a transit key";
}

/// The versions from `archive_min_version` on. There is no version 0, so that entry is empty.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Archive {
    pub(super) keys: Vec<Value>,
}

impl Stored for Archive {
    const KIND: &str = "a transit key's archive";
}

pub(super) fn policy_path(name: &str) -> String {
    format!("{POLICIES}{name}")
}

pub(super) fn archive_path(name: &str) -> String {
    format!("archive/{name}")
}

impl Key {
    /// The key that the request names, for an operation that does not change it.
    pub(super) async fn find(cx: &Context) -> Result<Option<Arc<Self>>, VaultError> {
        Self::get_cached(cx.storage(), &policy_path(cx.param("name"))).await
    }

    pub(super) async fn require(cx: &Context) -> Result<Arc<Self>, VaultError> {
        (Self::find(cx).await?).map_or_else(|| bad("encryption key not found"), Ok)
    }

    pub(super) async fn for_update(cx: &Context) -> Result<Option<Self>, VaultError> {
        Self::get_for_update(cx.storage(), &policy_path(cx.param("name"))).await
    }

    pub(super) fn key_type(&self) -> Result<KeyType, VaultError> {
        KeyType::of_code(self.type_code, self.key_size).map_or_else(
            || {
                bad(format!(
                    "Holdfast does not support the type of the key {:?}",
                    self.name
                ))
            },
            Ok,
        )
    }

    pub(super) fn check_usable(&self) -> Result<(), VaultError> {
        match self.soft_deleted {
            true => bad("refusing to use soft-deleted key"),
            false => Ok(()),
        }
    }

    pub(super) fn version(&self, number: i64) -> Result<&Version, VaultError> {
        self.check_usable()?;
        (self.keys.get(&number.to_string())).map_or_else(|| bad("no such key version"), Ok)
    }

    /// The version to encrypt or sign with; 0 asks for the latest.
    pub(super) fn number_to_use(&self, requested: i64) -> Result<i64, VaultError> {
        match requested {
            0 => Ok(self.latest_version),
            ..0 => bad("the requested key version is negative"),
            _ if self.latest_version < requested => {
                bad("the requested version is higher than the latest key version")
            }
            _ if requested < self.min_encryption_version => {
                bad("the requested version is less than the minimum encryption key version")
            }
            _ => Ok(requested),
        }
    }

    /// Splits `vault:v<version>:<rest>`, which is a ciphertext or the like.
    pub(super) fn split<'a>(
        &self,
        text: &'a str,
        what: &str,
    ) -> Result<(i64, &'a str), VaultError> {
        let Some(text) = text.strip_prefix("vault:v") else {
            return bad(format!("invalid {what}: no prefix"));
        };
        let Some((number, rest)) = text.split_once(':') else {
            return bad(format!("invalid {what}: wrong number of fields"));
        };
        // The first releases of Vault called the first version 0.
        match number.parse().map(|it| {
            if it == 0 && what == "ciphertext" {
                1
            } else {
                it
            }
        }) {
            Err(_) => bad(format!(
                "invalid {what}: version number could not be decoded"
            )),
            Ok(number) if self.latest_version < number => {
                bad(format!("invalid {what}: version is too new"))
            }
            Ok(number) if number < self.min_decryption_version => {
                bad("ciphertext or signature version is disallowed by policy (too old)")
            }
            Ok(number) => Ok((number, rest)),
        }
    }

    /// The bytes of a version, or `length` bytes that are derived from them and `context`.
    pub(super) fn bytes(
        &self,
        version: &Version,
        context: &[u8],
        length: usize,
    ) -> Result<Secret, VaultError> {
        struct Length(usize);
        impl hkdf::KeyType for Length {
            fn len(&self) -> usize {
                self.0
            }
        }
        let bytes = version.bytes()?;
        if !self.derived {
            return Ok(bytes);
        } else if context.is_empty() {
            return bad("missing 'context' for key derivation, which this key requires");
        } else if self.kdf != HKDF {
            // One round of SP 800-108's counter mode, for 256 bits.
            let input = [&0u32.to_be_bytes(), context, &256u32.to_be_bytes()].concat();
            return Ok(Hash::Sha256.hmac(&bytes, &input).into());
        }
        let (mut derived, info) = (Secret::new(vec![0; length]), [context]);
        let key = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&bytes);
        let filled = (key.expand(&info, Length(length))).and_then(|it| it.fill(&mut derived));
        filled.map(|()| derived).map_err(failed("derive a key"))
    }

    pub(super) fn add(&mut self, mut version: Version) {
        if self.convergent_encryption {
            version.convergent_version = CONVERGENT_VERSION;
        }
        self.imported = false;
        self.latest_version = self.latest_version.saturating_add(1);
        self.min_decryption_version = self.min_decryption_version.max(1);
        self.keys.insert(self.latest_version.to_string(), version);
    }

    pub(super) async fn archive(&self, storage: &dyn Storage) -> Result<Archive, VaultError> {
        let archive = Archive::get(storage, &archive_path(&self.name)).await?;
        Ok(archive.unwrap_or_default())
    }

    /// The caller has read the policy for update, which protects the archive too.
    pub(super) async fn save(&mut self, storage: &dyn Storage) -> Result<(), VaultError> {
        let archive = self.archive(storage).await?;
        self.save_with(storage, archive).map(drop)
    }

    /// Moves versions between the policy and `archive`, and stores both.
    pub(super) fn save_with(
        &mut self,
        storage: &dyn Storage,
        mut archive: Archive,
    ) -> Result<Archive, VaultError> {
        let (first, wanted) = (self.archive_min_version, self.min_available_version);
        let order = [
            0,
            first,
            wanted,
            self.min_decryption_version,
            self.latest_version,
        ];
        if !order.is_sorted() || self.min_decryption_version == 0 {
            return Err(malformed(Self::KIND));
        }
        // Vault writes the archive first, so an interrupted rotation leaves a version that nobody used.
        let archived = self.archive_version.saturating_sub(first).saturating_add(1);
        archive
            .keys
            .truncate(usize::try_from(archived).unwrap_or(0));
        for number in first.saturating_add(archive.keys.len() as i64)..=self.latest_version {
            archive.keys.push(match self.keys.get(&number.to_string()) {
                Some(version) => json!(version),
                None if number == 0 => json!({"time": NEVER}),
                None => return Err(malformed(Self::KIND)),
            });
        }
        archive.keys.drain(..(wanted - first) as usize);
        let mut usable = BTreeMap::new();
        for number in self.min_decryption_version..=self.latest_version {
            let archived =
                || Version::deserialize(archive.keys.get((number - wanted) as usize)?).ok();
            let version = self.keys.remove(&number.to_string()).or_else(archived);
            usable.insert(
                number.to_string(),
                version.ok_or_else(|| malformed(Archive::KIND))?,
            );
        }
        (self.keys, self.archive_version) = (usable, self.latest_version);
        self.archive_min_version = wanted;
        archive.put(storage, &archive_path(&self.name));
        self.put(storage, &policy_path(&self.name));
        Ok(archive)
    }
}

pub(super) async fn report(storage: Arc<dyn Storage>) -> Result<Vec<(String, String)>, VaultError> {
    let mut found = Vec::new();
    for name in storage.list(POLICIES).await? {
        let key = Key::get(&*storage, &policy_path(&name))
            .await?
            .unwrap_or_default();
        found.extend(
            key.key_type()
                .err()
                .map(|it| (format!("keys/{name}"), it.to_string())),
        );
    }
    Ok(found)
}
