//! Creates, configures, rotates, trims and deletes keys.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde_json::{Map, Value, json};

use super::key::{HKDF, Key, POLICIES, archive_path, policy_path};
use super::version::{KeyType, Version, ed25519};
use crate::crypto::{KeyKind, from_base64, to_base64, to_pem};
use crate::logical::fairness::{Source, compute};
use crate::logical::{
    Context, Fields, Page, Periodic, Reply, Response, Step, Storage, VaultError, bad, data, object,
};
use crate::stored::{Stored, is_in_future, parse_time};

const NANOSECONDS: i64 = 1_000_000_000;
const KEYS_PER_STEP: usize = 128;

impl Key {
    pub(super) fn new(name: &str, type_code: i64, derived: bool, is_convergent: bool) -> Self {
        Self {
            name: name.to_owned(),
            type_code,
            derived,
            kdf: if derived { HKDF } else { 0 },
            convergent_encryption: is_convergent,
            // Each version then names its own.
            convergent_version: if is_convergent { -1 } else { 0 },
            ..Self::default()
        }
    }

    /// `context` selects the public keys of a derived key.
    fn shown(&self, context: &[u8]) -> Result<Response, VaultError> {
        let key_type = self.key_type()?;
        let mut shown = object(json!({
            "name": self.name,
            "type": key_type.name(),
            "derived": self.derived,
            "deletion_allowed": self.deletion_allowed,
            "min_available_version": self.min_available_version,
            "min_decryption_version": self.min_decryption_version,
            "min_encryption_version": self.min_encryption_version,
            "latest_version": self.latest_version,
            "exportable": self.exportable,
            "allow_plaintext_backup": self.allow_plaintext_backup,
            "supports_encryption": key_type.encrypts(),
            "supports_decryption": key_type.encrypts(),
            "supports_signing": matches!(key_type, KeyType::Pair(_)),
            "supports_derivation": key_type.derives(),
            "auto_rotate_period": self.auto_rotate_period / NANOSECONDS,
            "imported_key": self.imported,
            "soft_deleted": self.soft_deleted,
        }));
        let kdf = if self.kdf == HKDF {
            "hkdf_sha256"
        } else {
            "hmac-sha256-counter"
        };
        let mut versions = Map::new();
        for (number, version) in &self.keys {
            let shown = match key_type {
                KeyType::Pair(kind) => self.shown_pair(kind, version, context)?,
                _ => version.creation_time.into(),
            };
            versions.insert(number.clone(), shown);
        }
        let optional = [
            ("key_size", 0 < self.key_size, json!(self.key_size)),
            (
                "imported_key_allow_rotation",
                self.imported,
                json!(self.allows_imported_rotation),
            ),
            (
                "backup_info",
                !self.backup_info.is_null(),
                self.backup_info.clone(),
            ),
            (
                "restore_info",
                !self.restore_info.is_null(),
                self.restore_info.clone(),
            ),
            ("kdf", self.derived, json!(kdf)),
            (
                "convergent_encryption",
                self.derived,
                json!(self.convergent_encryption),
            ),
            (
                "convergent_encryption_version",
                self.convergent_encryption,
                json!(self.convergent_version),
            ),
            ("keys", key_type != KeyType::Hmac, versions.into()),
        ];
        let present = optional.into_iter().filter(|(_, is_shown, _)| *is_shown);
        shown.extend(present.map(|(name, _, value)| (name.to_owned(), value)));
        Ok(data(shown))
    }

    fn shown_pair(
        &self,
        kind: KeyKind,
        version: &Version,
        context: &[u8],
    ) -> Result<Value, VaultError> {
        let public_key = match kind {
            KeyKind::Ed25519 if self.derived && context.is_empty() => String::new(),
            KeyKind::Ed25519 if self.derived => to_base64(
                ed25519(&self.bytes(version, context, 32)?)?
                    .public_key()?
                    .bytes(),
            ),
            KeyKind::Ed25519 => to_base64(version.public_key(kind)?.bytes()),
            _ => to_pem("PUBLIC KEY", &version.public_key(kind)?.to_der()?),
        };
        Ok(json!({
            "name": match kind {
                KeyKind::Ec(curve) => format!("P-{}", curve.bits()),
                _ => KeyType::Pair(kind).name().to_owned(),
            },
            "public_key": public_key,
            "certificate_chain": super::export::certificate_chain(version),
            "creation_time": version.time,
        }))
    }

    async fn saved(mut self, cx: &Context) -> Result<Response, VaultError> {
        self.save(cx.storage()).await?;
        self.shown(&[])
    }

    fn check_rotation(&self) -> Result<(), VaultError> {
        match self.soft_deleted || (self.imported && !self.allows_imported_rotation) {
            true => Err(VaultError::Internal(format!(
                "key {} is soft-deleted, or was imported without allow_rotation",
                self.name
            ))),
            false => Ok(()),
        }
    }

    /// Whether a version that was generated for `planned` can be added.
    fn is_like(&self, planned: &Self) -> bool {
        (self.type_code, self.key_size) == (planned.type_code, planned.key_size)
    }

    fn generate(
        &self,
        source: Source,
    ) -> Result<impl Future<Output = Result<Version, VaultError>> + use<>, VaultError> {
        let (key_type, size) = (self.key_type()?, self.key_size);
        Ok(compute(source, move || Version::generate(key_type, size)))
    }
}

pub(super) async fn read(cx: Context) -> Result<Response, VaultError> {
    let key = Key::find(&cx).await?.ok_or(VaultError::NotFound)?;
    key.shown(&from_base64(
        cx.query("context").unwrap_or_default(),
        "context",
    )?)
}

fn requested(cx: &Context) -> Result<Key, VaultError> {
    let fields = cx.fields();
    let flag = |name| fields.boolean(name).map(|flag| flag == Some(true));
    let (key_type, code) = KeyType::named(&fields.text("type")?)?;
    let key = Key {
        key_size: usize::try_from(fields.count("key_size")?).unwrap_or(usize::MAX),
        exportable: flag("exportable")?,
        allow_plaintext_backup: flag("allow_plaintext_backup")?,
        auto_rotate_period: rotation_period(fields)?,
        ..Key::new(
            cx.param("name"),
            code,
            flag("derived")?,
            flag("convergent_encryption")?,
        )
    };
    if key.convergent_encryption && !key.derived {
        return bad("convergent encryption requires derivation to be enabled");
    } else if key.key_size != 0
        && (key_type != KeyType::Hmac || !(32..=512).contains(&key.key_size))
    {
        return bad("key_size is only for HMAC keys, and must be between 32 and 512");
    }
    Ok(key)
}

fn rotation_period(fields: Fields<'_>) -> Result<i64, VaultError> {
    match fields.seconds("auto_rotate_period")? {
        1..3600 => bad("auto rotate period must be 0 to disable or at least an hour"),
        seconds => Ok((seconds as i64).saturating_mul(NANOSECONDS)),
    }
}

/// An existing key stays as it is.
pub(super) async fn create(cx: Context) -> Result<Reply, VaultError> {
    let key = requested(&cx)?;
    if let Some(present) = Key::find(&cx).await? {
        return present.shown(&[]).map(Reply::from);
    }
    let key_type = key.key_type()?;
    if (key.derived && !key_type.derives()) || (key.convergent_encryption && !key_type.is_aead()) {
        return Err(VaultError::Internal(format!(
            "keys of type {} do not support this derivation or convergent encryption",
            key_type.name()
        )));
    }
    Ok(Reply::suspend(
        key.generate(cx.source())?,
        async |cx, version| {
            if let Some(present) = Key::for_update(&cx).await? {
                return present.shown(&[]);
            }
            let mut key = requested(&cx)?;
            key.add(Version::clone(&version));
            key.saved(&cx).await
        },
    ))
}

pub(super) async fn rotate(cx: Context) -> Result<Reply, VaultError> {
    let planned = Key::require(&cx).await?;
    planned.check_rotation()?;
    let generated = planned.generate(cx.source())?;
    let work = async { Ok((generated.await?, planned)) };
    Ok(Reply::suspend(work, async |cx, done| {
        let (version, planned) = &*done;
        let Some(mut key) = Key::for_update(&cx)
            .await?
            .filter(|key| key.is_like(planned))
        else {
            return bad("the key was deleted or replaced meanwhile");
        };
        key.check_rotation()?;
        key.add(version.clone());
        key.saved(&cx).await
    }))
}

async fn existing(cx: &Context) -> Result<Key, VaultError> {
    let missing = || {
        bad(format!(
            "no existing key named {} could be found",
            cx.param("name")
        ))
    };
    Key::for_update(cx).await?.map_or_else(missing, Ok)
}

pub(super) async fn configure(cx: Context) -> Result<Response, VaultError> {
    let (mut key, fields) = (existing(&cx).await?, cx.fields());
    for (name, version, least) in [
        ("min_decryption_version", &mut key.min_decryption_version, 1),
        ("min_encryption_version", &mut key.min_encryption_version, 0),
    ] {
        match fields.integer(name)? {
            _ if !fields.has(name) => {}
            asked if (0..=key.latest_version).contains(&asked) => *version = asked.max(least),
            _ => {
                return bad(format!(
                    "{name} must be between 0 and {}",
                    key.latest_version
                ));
            }
        }
    }
    let (decrypts, encrypts) = (key.min_decryption_version, key.min_encryption_version);
    if (1..decrypts).contains(&encrypts) {
        return bad("min_encryption_version must be at least min_decryption_version");
    } else if decrypts.min(encrypts) < key.min_available_version {
        return bad("the minimum versions must be at least min_available_version");
    }
    key.deletion_allowed = fields
        .boolean("deletion_allowed")?
        .unwrap_or(key.deletion_allowed);
    // These two cannot be turned off, because the key may have left already.
    key.exportable |= fields.boolean("exportable")? == Some(true);
    key.allow_plaintext_backup |= fields.boolean("allow_plaintext_backup")? == Some(true);
    if fields.has_duration("auto_rotate_period") {
        key.auto_rotate_period = rotation_period(fields)?;
    }
    key.saved(&cx).await
}

pub(super) async fn trim(cx: Context) -> Result<Response, VaultError> {
    let (mut key, first) = (
        existing(&cx).await?,
        cx.fields().integer("min_available_version")?,
    );
    if key.min_encryption_version == 0 {
        return bad(
            "minimum available version cannot be set when minimum encryption version is not set",
        );
    } else if first < key.min_available_version.max(1) {
        return bad("min_available_version must be positive, and cannot be decremented");
    } else if key.min_decryption_version.min(key.min_encryption_version) < first {
        return bad(
            "min_available_version cannot exceed the minimum encryption or decryption version",
        );
    }
    key.min_available_version = first;
    key.saved(&cx).await
}

pub(super) async fn set_soft_deleted(
    cx: Context,
    is_deleted: bool,
) -> Result<Response, VaultError> {
    let Some(mut key) = Key::for_update(&cx).await? else {
        return Ok(Response::default());
    };
    key.soft_deleted = is_deleted;
    key.saved(&cx).await
}

pub(super) async fn delete(cx: Context) -> Result<(), VaultError> {
    let name = cx.param("name");
    match Key::for_update(&cx).await? {
        None => {
            return bad(format!(
                "error deleting policy {name}: could not delete key; not found"
            ));
        }
        Some(key) if !key.deletion_allowed => {
            return bad(format!(
                "error deleting policy {name}: deletion is not allowed for this key"
            ));
        }
        Some(_) => {}
    }
    cx.storage().delete(&policy_path(name));
    cx.storage().delete(&archive_path(name));
    Ok(())
}

pub(super) const AUTO_ROTATION: Periodic = Periodic {
    interval: Duration::from_secs(600),
    start: || rotate_due(String::new()),
};

/// Plans the rotations of one page of keys, and the next page.
fn rotate_due(after: String) -> Step {
    Step::transaction(async move |storage: Arc<dyn Storage>, now| {
        let names = storage
            .list_page(POLICIES, &Page::after(&after, KEYS_PER_STEP))
            .await?;
        let mut steps = Vec::from_iter(names.last().cloned().map(rotate_due));
        for name in names {
            // A key that Holdfast cannot read or rotate does not stop the others.
            if let Ok(Some(key)) = Key::get(&*storage, &policy_path(&name)).await
                && is_due(&key, now)
                && let Ok(generated) = key.generate(Source::default())
            {
                steps.push(Step::outside(async {
                    Ok(vec![add_if_due(key, generated.await?)])
                }));
            }
        }
        Ok(steps)
    })
}

fn add_if_due(planned: Key, version: Version) -> Step {
    Step::transaction(async move |storage: Arc<dyn Storage>, now| {
        let key = Key::get_for_update(&*storage, &policy_path(&planned.name)).await?;
        if let Some(mut key) = key.filter(|key| key.is_like(&planned) && is_due(key, now)) {
            key.add(version);
            key.save(&*storage).await?;
        }
        Ok(Vec::new())
    })
}

fn is_due(key: &Key, now: SystemTime) -> bool {
    let period = u64::try_from(key.auto_rotate_period)
        .ok()
        .filter(|it| 0 < *it);
    let created = key
        .version(key.latest_version)
        .ok()
        .and_then(|it| parse_time(&it.time));
    let age = created.map(|created| match is_in_future(created, now) {
        true => Duration::MAX,
        false => now.duration_since(created).unwrap_or_default(),
    });
    let is_old = period
        .zip(age)
        .is_some_and(|(it, age)| Duration::from_nanos(it) <= age);
    is_old && key.check_rotation().is_ok()
}
