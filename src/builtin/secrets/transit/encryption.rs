//! `encrypt`, `decrypt`, `rewrap` and `datakey`.

use std::sync::Arc;

use aws_lc_rs::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::rsa::{
    OAEP_SHA256_MGF1SHA256 as OAEP, OaepPrivateDecryptingKey, OaepPublicEncryptingKey,
    PrivateDecryptingKey, PublicEncryptingKey,
};
use serde_json::{Map, json};
use zeroize::Zeroizing;

use super::batch::{self, Failures, Outcome};
use super::key::{CONVERGENT_VERSION, Key};
use super::settings;
use super::version::{KeyType, Version};
use crate::crypto::{Hash, Secret, failed, from_base64, random, to_base64};
use crate::logical::fairness::compute;
use crate::logical::{BoxFuture, Context, Fields, Reply, VaultError, bad, data, object};

const FAILS: Failures = Failures {
    set_status: true,
    ..Failures::QUIET
};

pub(super) fn encrypt(cx: Context) -> BoxFuture<Result<Reply, VaultError>> {
    let operation = |key: &Key, item: Fields<'_>| seal(key, item, &decoded(item, "plaintext")?);
    Box::pin(async move {
        let has_context = check_items(&cx, "plaintext")?;
        if let Some(key) = Key::find(&cx).await? {
            let cost = (!key.key_type()?.is_aead(), FAILS);
            return batch::respond(&cx, cost, move |item| operation(&key, item));
        }
        let key = new_key(&cx, has_context).await?;
        let planned = key.clone();
        let outcomes = batch::in_turns(&cx, move |item| operation(&planned, item))?;
        let body = cx.shared_body();
        let work = async move { Ok((batch::response(body.get(), FAILS, outcomes.await?)?, key)) };
        Ok(Reply::suspend(work, async |cx, done| {
            // Another request may have created the key meanwhile.
            if Key::for_update(&cx).await?.is_some() {
                return encrypt(cx).await;
            }
            done.1.clone().save(cx.storage()).await?;
            Ok(done.0.clone().into())
        }))
    })
}

/// The key that `encrypt` creates.
async fn new_key(cx: &Context, is_derived: bool) -> Result<Key, VaultError> {
    cx.require_active()?;
    let is_convergent = cx.fields().boolean("convergent_encryption")? == Some(true);
    let (key_type, code) = KeyType::named(&cx.fields().text("type")?)?;
    if is_convergent && !is_derived {
        return bad("convergent encryption requires derivation, so context is required");
    } else if !key_type.is_aead() {
        return bad(format!(
            "key type {} not supported for this operation",
            key_type.name()
        ));
    } else if settings::is_upsert_disabled(cx.storage()).await? {
        return bad("encryption key not found");
    }
    let mut key = Key::new(cx.param("name"), code, is_derived, is_convergent);
    key.add(Version::generate(key_type, 0)?);
    Ok(key)
}

pub(super) async fn decrypt(cx: Context) -> Result<Reply, VaultError> {
    check_items(&cx, "ciphertext")?;
    let key = Key::require(&cx).await?;
    let failures = Failures {
        fields: || json!({"plaintext": ""}),
        ..FAILS
    };
    batch::respond(&cx, (!key.key_type()?.is_aead(), failures), move |item| {
        Ok(object(json!({"plaintext": to_base64(open(&key, item)?)})))
    })
}

pub(super) async fn rewrap(cx: Context) -> Result<Reply, VaultError> {
    check_items(&cx, "")?;
    let key = Key::require(&cx).await?;
    let cost = (!key.key_type()?.is_aead(), Failures::QUIET);
    batch::respond(&cx, cost, move |item| seal(&key, item, &open(&key, item)?))
}

pub(super) async fn data_key(cx: Context) -> Result<Reply, VaultError> {
    let shows_plaintext = match cx.param("plaintext") {
        "plaintext" => true,
        "wrapped" => false,
        _ => return bad("Invalid path, must be 'plaintext' or 'wrapped'"),
    };
    let key: Arc<Key> = Key::require(&cx).await?;
    let bytes = match cx
        .fields()
        .has("bits")
        .then(|| cx.fields().integer("bits"))
        .transpose()?
    {
        Some(128) => random(16),
        None | Some(256) => random(32),
        Some(512) => random(64),
        Some(_) => return bad("invalid bit length"),
    };
    let (is_cheap, body) = (key.key_type()?.is_aead(), cx.shared_body());
    let work = move || {
        let mut sealed = seal(&key, Fields::of(body.get()), &bytes)?;
        if shows_plaintext {
            sealed.insert("plaintext".to_owned(), to_base64(&bytes).into());
        }
        Ok(data(sealed))
    };
    match is_cheap {
        true => work().map(Reply::from),
        false => Ok(Reply::defer(compute(cx.source(), work))),
    }
}

/// Checks what fails a whole batch, and returns whether its items have a context.
fn check_items(cx: &Context, required: &str) -> Result<bool, VaultError> {
    let mut contexts = Vec::new();
    for item in batch::items(cx.body())? {
        if !required.is_empty() && !item.has(required) {
            return Err(match batch::is_batch(cx) {
                true => VaultError::Internal(format!("a batch item is missing {required}")),
                false => VaultError::BadRequest(format!("missing {required}")),
            });
        }
        contexts.push(!item.text("context")?.is_empty());
    }
    contexts.dedup();
    match contexts[..] {
        [has_context] => Ok(has_context),
        _ => bad("context should be set either in all the request blocks or in none"),
    }
}

pub(super) fn decoded(item: Fields<'_>, field: &str) -> Result<Secret, VaultError> {
    match item.has(field) {
        true => from_base64(&Zeroizing::new(item.text(field)?), field),
        false => Ok(Secret::default()),
    }
}

/// An AEAD key for one item.
struct Cipher {
    key_type: KeyType,
    key: Secret,
    /// Derives a convergent key's nonce from the plaintext.
    nonce_key: Option<Secret>,
    associated_data: Secret,
}

impl Cipher {
    /// `None` for an RSA key.
    fn new(key: &Key, version: &Version, item: Fields<'_>) -> Result<Option<Self>, VaultError> {
        let (key_type, associated_data) = (key.key_type()?, decoded(item, "associated_data")?);
        if !["", "oaep"].contains(&&*item.text("padding_scheme")?) {
            return bad("Holdfast supports only the padding_scheme oaep");
        } else if !key_type.encrypts() {
            return bad(format!(
                "key type {} does not support encryption",
                key_type.name()
            ));
        } else if !key_type.is_aead() {
            return match associated_data.is_empty() {
                true => Ok(None),
                false => bad(format!(
                    "key type {} takes no associated_data",
                    key_type.name()
                )),
            };
        }
        let construction = match version.convergent_version {
            0 => key.convergent_version,
            own => own,
        };
        if key.convergent_encryption && construction != CONVERGENT_VERSION {
            return bad(format!(
                "convergent encryption of version {construction} is not supported"
            ));
        }
        let length = key_type.key_bytes();
        let extra = if key.convergent_encryption { 32 } else { 0 };
        let bytes = key.bytes(version, &decoded(item, "context")?, length + extra)?;
        if bytes.len() != length + extra {
            return Err(failed("load a key")(()));
        }
        Ok(Some(Self {
            key_type,
            key: bytes[..length].to_vec().into(),
            nonce_key: (0 < extra).then(|| bytes[length..].to_vec().into()),
            associated_data,
        }))
    }

    fn nonce_bytes(&self) -> usize {
        if self.key_type == KeyType::XChaCha20 {
            24
        } else {
            12
        }
    }

    fn with_nonce(&self, nonce: &[u8]) -> Option<(LessSafeKey, Nonce)> {
        let cipher = |algorithm, key: &[u8], nonce: &[u8]| {
            let key = LessSafeKey::new(UnboundKey::new(algorithm, key).ok()?);
            Some((key, Nonce::try_assume_unique_for_key(nonce).ok()?))
        };
        match self.key_type {
            KeyType::Aes128 => cipher(&aead::AES_128_GCM, &self.key, nonce),
            KeyType::Aes256 => cipher(&aead::AES_256_GCM, &self.key, nonce),
            KeyType::ChaCha20 => cipher(&aead::CHACHA20_POLY1305, &self.key, nonce),
            // XChaCha20 is ChaCha20 under a key that is derived from most of the nonce.
            _ => {
                let (key, (head, tail)) = (self.key[..].try_into().ok()?, nonce.split_at(16));
                let key = chacha20::hchacha::<chacha20::R20>(key, head.try_into().ok()?);
                let (key, nonce) = (Secret::from(key.to_vec()), [&[0; 4], tail].concat());
                cipher(&aead::CHACHA20_POLY1305, &key, &nonce)
            }
        }
    }

    fn seal(&self, plaintext: &[u8]) -> Option<Vec<u8>> {
        let mut sealed = match &self.nonce_key {
            Some(key) => Hash::Sha256.hmac(key, plaintext),
            None => random(self.nonce_bytes()).to_vec(),
        };
        sealed.truncate(self.nonce_bytes());
        let (key, nonce) = self.with_nonce(&sealed)?;
        sealed.reserve_exact(plaintext.len() + aead::MAX_TAG_LEN);
        sealed.extend_from_slice(plaintext);
        let (data, body) = (
            Aad::from(&self.associated_data),
            &mut sealed[self.nonce_bytes()..],
        );
        let tag = key.seal_in_place_separate_tag(nonce, data, body).ok()?;
        sealed.extend_from_slice(tag.as_ref());
        Some(sealed)
    }

    fn open(&self, mut sealed: Secret) -> Option<Secret> {
        let (nonce, body) = sealed.split_at_mut_checked(self.nonce_bytes())?;
        let (key, nonce) = self.with_nonce(nonce)?;
        let opened = key.open_in_place(nonce, Aad::from(&self.associated_data), body);
        Some(opened.ok()?.to_vec().into())
    }
}

fn seal(key: &Key, item: Fields<'_>, plaintext: &[u8]) -> Outcome {
    let number = key.number_to_use(item.integer("key_version")?)?;
    let version = key.version(number)?;
    let sealed = match (Cipher::new(key, version, item)?, key.key_type()?) {
        (None, KeyType::Pair(kind)) => rsa_encrypt(&version.public_key(kind)?.to_der()?, plaintext),
        (cipher, _) => cipher.and_then(|cipher| cipher.seal(plaintext)),
    };
    let sealed = sealed
        .ok_or(())
        .map_err(failed("encrypt: the plaintext may be too long"))?;
    let ciphertext = format!("vault:v{number}:") + &to_base64(sealed);
    Ok(Map::from_iter([
        ("ciphertext".to_owned(), ciphertext.into()),
        ("key_version".to_owned(), number.into()),
    ]))
}

fn open(key: &Key, item: Fields<'_>) -> Result<Secret, VaultError> {
    let text = item.text("ciphertext")?;
    if text.is_empty() {
        return bad("missing ciphertext to decrypt");
    }
    let (number, sealed) = key.split(&text, "ciphertext")?;
    let (version, sealed) = (key.version(number)?, from_base64(sealed, "ciphertext")?);
    match (Cipher::new(key, version, item)?, key.key_type()?) {
        (None, KeyType::Pair(kind)) => rsa_decrypt(&version.private_key(kind)?.pkcs8()?, &sealed)
            .ok_or(())
            .map_err(failed("RSA decrypt the ciphertext")),
        (cipher, _) => (cipher.and_then(|cipher| cipher.open(sealed)))
            .map_or_else(|| bad("cipher: message authentication failed"), Ok),
    }
}

fn rsa_encrypt(public_key: &[u8], plaintext: &[u8]) -> Option<Vec<u8>> {
    let key = OaepPublicEncryptingKey::new(PublicEncryptingKey::from_der(public_key).ok()?).ok()?;
    let mut buffer = vec![0; key.ciphertext_size()];
    Some(
        key.encrypt(&OAEP, plaintext, &mut buffer, None)
            .ok()?
            .to_vec(),
    )
}

fn rsa_decrypt(pkcs8: &[u8], sealed: &[u8]) -> Option<Secret> {
    let key = OaepPrivateDecryptingKey::new(PrivateDecryptingKey::from_pkcs8(pkcs8).ok()?).ok()?;
    let mut buffer = Secret::new(vec![0; key.min_output_size()]);
    Some(
        key.decrypt(&OAEP, sealed, &mut buffer, None)
            .ok()?
            .to_vec()
            .into(),
    )
}
