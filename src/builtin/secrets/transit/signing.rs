//! `sign`, `hmac` and `verify`.

use std::sync::Arc;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::signature::RsaPssSaltLength;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use x509_cert::der::asn1::UintRef;
use x509_cert::der::{Decode as _, Encode as _};

use super::batch::{self, Failures, Outcome};
use super::encryption::decoded;
use super::key::Key;
use super::version::{KeyType, Version, ed25519};
use crate::crypto::{Hash, KeyKind, PrivateKey, Scheme, Secret, failed, from_base64, to_base64};
use crate::logical::{Context, Fields, Reply, VaultError, bad, object};

/// What a request says about all of its signatures.
struct Signer {
    key: Arc<Key>,
    kind: KeyKind,
    scheme: Scheme,
    is_prehashed: bool,
    /// An ECDSA signature is its two numbers, and every signature is in URL-safe base64.
    is_jws: bool,
    is_batch: bool,
}

impl Signer {
    async fn of(cx: &Context) -> Result<Self, VaultError> {
        let fields = cx.fields();
        let is_jws = match fields.text("marshaling_algorithm")?.as_str() {
            "" | "asn1" => false,
            "jws" => true,
            other => return bad(format!("invalid marshaling type {other:?}")),
        };
        let salt = match fields.text("salt_length")?.to_lowercase().as_str() {
            "" | "auto" | "0" => RsaPssSaltLength::Max,
            "hash" | "-1" => RsaPssSaltLength::Digest,
            text => match text.parse() {
                Ok(length) => RsaPssSaltLength::Custom(length),
                Err(_) => return bad("salt_length must be auto, hash or a number of bytes"),
            },
        };
        let hash = hash_of(cx, "hash_algorithm")?;
        let Some(key) = Key::find(cx).await? else {
            return bad("signing key not found");
        };
        let KeyType::Pair(kind) = key.key_type()? else {
            return bad(format!(
                "key type {} does not support signing",
                key.key_type()?.name()
            ));
        };
        let pss = match fields.text("signature_algorithm")?.as_str() {
            "" | "pss" => Some(salt),
            other if other != "pkcs1v15" && matches!(kind, KeyKind::Rsa(_)) => {
                let text = format!("unsupported rsa signature algorithm {other}");
                return Err(VaultError::Internal(text));
            }
            _ => None,
        };
        Ok(Self {
            key,
            kind,
            scheme: Scheme { hash, pss },
            is_prehashed: fields.boolean("prehashed")? == Some(true) || kind == KeyKind::Ed25519,
            is_jws,
            is_batch: batch::is_batch(cx),
        })
    }

    fn digest(&self, item: Fields<'_>) -> Result<Secret, VaultError> {
        let input = input(item, self.is_batch)?;
        Ok(match self.is_prehashed {
            true => input,
            false => self.scheme.hash.digest(&input).into(),
        })
    }

    /// `None` unless the key is derived.
    fn derived(
        &self,
        version: &Version,
        item: Fields<'_>,
    ) -> Result<Option<PrivateKey>, VaultError> {
        let context = decoded(item, "context")?;
        let derive = || ed25519(&self.key.bytes(version, &context, 32).map_err(internal)?);
        self.key.derived.then(derive).transpose()
    }

    fn sign(&self, requested: i64, item: Fields<'_>) -> Outcome {
        let digest = self.digest(item)?;
        let number = self.key.number_to_use(requested).map_err(internal)?;
        let version = self.key.version(number).map_err(internal)?;
        let derived = self.derived(version, item)?;
        let mut signature = match &derived {
            Some(key) => key.sign_prehashed(self.scheme, &digest)?,
            None => (version.private_key(self.kind)?).sign_prehashed(self.scheme, &digest)?,
        };
        if let (KeyKind::Ec(curve), true) = (self.kind, self.is_jws) {
            let numbers = <[UintRef<'_>; 2]>::from_der(&signature).map_err(failed("sign"))?;
            let padded = |it: UintRef<'_>| {
                [&vec![0; curve.bytes() - it.as_bytes().len()], it.as_bytes()].concat()
            };
            signature = numbers.map(padded).concat();
        }
        let signature = match self.is_jws {
            true => URL_SAFE_NO_PAD.encode(signature),
            false => to_base64(signature),
        };
        let signature = format!("vault:v{number}:{signature}");
        let mut result = object(json!({"signature": signature, "key_version": number}));
        if let Some(key) = derived {
            result.insert(
                "public_key".to_owned(),
                to_base64(key.public_key()?.bytes()).into(),
            );
        }
        Ok(result)
    }

    fn verify(&self, item: Fields<'_>) -> Outcome {
        let (digest, text) = (self.digest(item)?, item.text("signature")?);
        let (number, encoded) = self.key.split(&text, "signature")?;
        let mut signature = match self.is_jws {
            true => URL_SAFE_NO_PAD
                .decode(encoded)
                .or_else(|_| bad("invalid base64 signature"))?,
            false => from_base64(encoded, "signature")?.to_vec(),
        };
        if let KeyKind::Ec(_) = self.kind {
            if self.is_jws {
                let (r, s) = signature.split_at(signature.len() / 2);
                let numbers = UintRef::new(r).and_then(|r| [r, UintRef::new(s)?].to_der());
                signature = numbers.unwrap_or_default();
            } else if <[UintRef<'_>; 2]>::from_der(&signature).is_err() {
                return bad("supplied signature is invalid");
            }
        }
        let version = self.key.version(number)?;
        let key = match self.derived(version, item)? {
            Some(key) => key.public_key()?,
            None => version.public_key(self.kind)?,
        };
        let verify = |pss| key.verify_prehashed(Scheme { pss, ..self.scheme }, &digest, &signature);
        // `auto` signs with the longest salt, and verifies any.
        let is_auto =
            matches!(self.kind, KeyKind::Rsa(_)) && self.scheme.pss == Some(RsaPssSaltLength::Max);
        let salt = || {
            key.pss_salt_length(self.scheme.hash, &signature)
                .map(RsaPssSaltLength::Custom)
        };
        let is_valid = verify(self.scheme.pss)?
            || is_auto
                && (verify(Some(RsaPssSaltLength::Digest))? || verify(salt().or(self.scheme.pss))?);
        Ok(object(json!({"valid": is_valid})))
    }
}

/// OpenBao responds to these errors of the client with 500.
fn internal(error: VaultError) -> VaultError {
    VaultError::Internal(error.to_string())
}

fn input(item: Fields<'_>, is_required: bool) -> Result<Secret, VaultError> {
    match is_required && !item.has("input") {
        true => bad("missing input"),
        false => decoded(item, "input"),
    }
}

/// The hash in the path, or else in `field` or `algorithm`.
pub(super) fn hash_of(cx: &Context, field: &str) -> Result<Hash, VaultError> {
    let (fields, in_path) = (cx.fields(), cx.param("urlalgorithm").to_owned());
    let names = [
        in_path,
        fields.text("urlalgorithm")?,
        fields.text(field)?,
        fields.text("algorithm")?,
    ];
    let name = names.iter().find(|name| !name.is_empty());
    let name = name.map_or("sha2-256", String::as_str);
    Hash::named(name).map_or_else(|| bad(format!("unsupported algorithm {name}")), Ok)
}

pub(super) async fn sign(cx: Context) -> Result<Reply, VaultError> {
    let (requested, signer) = (cx.fields().integer("key_version")?, Signer::of(&cx).await?);
    let failures = Failures {
        fields: || json!({"key_version": 0}),
        ..Failures::QUIET
    };
    batch::respond(&cx, (true, failures), move |item| {
        signer.sign(requested, item)
    })
}

pub(super) async fn hmac(cx: Context) -> Result<Reply, VaultError> {
    let key = Key::require(&cx).await?;
    let number = key.number_to_use(cx.fields().integer("key_version")?)?;
    let secret = key.version(number)?.hmac_key(key.key_type()?)?;
    let hash = hash_of(&cx, "algorithm")?;
    batch::respond(&cx, (false, Failures::QUIET), move |item| {
        let tag = to_base64(hash.hmac(&secret, &input(item, true)?));
        Ok(object(json!({"hmac": format!("vault:v{number}:{tag}")})))
    })
}

pub(super) async fn verify(cx: Context) -> Result<Reply, VaultError> {
    let items = batch::items(cx.body())?;
    if items.iter().all(|item| item.has("signature")) {
        let signer = Signer::of(&cx).await?;
        let failures = Failures {
            fields: || json!({"valid": false}),
            ..Failures::QUIET
        };
        return batch::respond(&cx, (true, failures), move |item| signer.verify(item));
    } else if items
        .iter()
        .any(|item| item.has("signature") || !item.has("hmac"))
    {
        return bad("give a 'signature' or an 'hmac' to verify, the same for all items of a batch");
    }
    let (key, hash) = (Key::require(&cx).await?, hash_of(&cx, "hash_algorithm")?);
    let is_batch = batch::is_batch(&cx);
    batch::respond(&cx, (false, Failures::QUIET), move |item| {
        let (input, text) = (input(item, is_batch)?, item.text("hmac")?);
        let (number, tag) = key.split(&text, "HMAC")?;
        let secret = key.version(number)?.hmac_key(key.key_type()?)?;
        let equal =
            verify_slices_are_equal(&hash.hmac(&secret, &input), &from_base64(tag, "hmac")?);
        Ok(object(json!({"valid": equal.is_ok()})))
    })
}
