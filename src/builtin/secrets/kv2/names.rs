//! Encrypts the segments of a secret's path, as OpenBao does for the key of its metadata.
//!
//! HKDF-SHA256 derives an AES-256-GCM key and an HMAC key from the mount's key and the
//! folder's path. The nonce is the HMAC of the segment, so a name always encrypts the same.
//! The stored segment is `1:` and base64(nonce, ciphertext), written as a number in base 62.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::{hkdf, hmac};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use num_bigint::BigUint;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use serde::Deserialize;
use serde_json::json;
use zeroize::{Zeroize, Zeroizing};

use crate::logical::{VaultError, bad};

const DIGITS: &[u8; 62] = b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const VERSION_PREFIX: &str = "1:";
const CONVERGENT_VERSION: i64 = 3;
/// Storage takes keys of 32 KiB, including the mount's prefix.
const ENCRYPTED_BYTES_MAX: usize = 32_600;

/// `path` without empty segments: `a/b`, `a//b` and `a/b/` are one secret.
pub(super) fn canonical(path: &str) -> String {
    segments(path).collect::<Vec<_>>().join("/")
}

pub(super) fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|segment| !segment.is_empty())
}

/// Rejects a path that cannot be stored, before any work is spent on encrypting it.
pub(super) fn check(path: &str) -> Result<(), VaultError> {
    if segments(path).any(|segment| matches!(segment, "." | "..")) {
        return bad("relative paths not supported");
    }
    let encrypted_bytes = |segment: &str| segment.len() * 9 / 5 + 59;
    if ENCRYPTED_BYTES_MAX < segments(path).map(encrypted_bytes).sum() {
        return bad("the path is too long: its encrypted form exceeds 32 KiB");
    }
    Ok(())
}

/// The mount's key.
pub(super) struct NameKey {
    key: hkdf::Prk,
    /// By the plaintext storage key of the folder or the secret.
    ciphers: Mutex<Cache<String, Arc<FolderCipher>, Bytes>>,
    encrypted: Mutex<Cache<String, Arc<str>, Bytes>>,
}

fn lock<T>(cache: &Mutex<T>) -> MutexGuard<'_, T> {
    cache.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Clone)]
struct Bytes;

impl Weighter<String, Arc<FolderCipher>> for Bytes {
    fn weight(&self, folder: &String, _: &Arc<FolderCipher>) -> u64 {
        (folder.len() + 4096) as u64
    }
}

impl Weighter<String, Arc<str>> for Bytes {
    fn weight(&self, path: &String, encrypted: &Arc<str>) -> u64 {
        (path.len() + encrypted.len() + 128) as u64
    }
}

impl NameKey {
    /// A new random key, as the JSON of OpenBao's key policy.
    pub fn generate(storage_prefix: &str) -> Zeroizing<Vec<u8>> {
        let random = || {
            let mut key = Zeroizing::new([0; 32]);
            aws_lc_rs::rand::fill(&mut *key).expect("the system has a random generator");
            STANDARD.encode(key)
        };
        let policy = json!({
            "name": "metadata",
            "keys": {"1": {"key": random(), "hmac_key": random(), "convergent_version": CONVERGENT_VERSION}},
            "type": 0,
            "derived": true,
            "kdf": 1,
            "convergent_encryption": true,
            "convergent_version": -1,
            "min_decryption_version": 1,
            "latest_version": 1,
            "version_template": "{{version}}:",
            "storage_prefix": storage_prefix,
        });
        Zeroizing::new(policy.to_string().into_bytes())
    }

    pub fn parse(policy: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Policy {
            keys: Keys,
            latest_version: u32,
        }
        #[derive(Deserialize)]
        struct Keys {
            #[serde(rename = "1")]
            first: Key,
        }
        #[derive(Deserialize)]
        struct Key {
            key: String,
            convergent_version: i64,
        }
        let Policy {
            keys: Keys { mut first },
            latest_version,
        } = serde_json::from_slice(policy).ok()?;
        let key = Zeroizing::new(STANDARD.decode(&first.key).ok()?);
        first.key.zeroize();
        let is_known =
            (latest_version, first.convergent_version, key.len()) == (1, CONVERGENT_VERSION, 32);
        is_known.then(|| Self {
            key: hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&key),
            ciphers: Cache::with_weighter(128 << 10, Bytes).into(),
            encrypted: Cache::with_weighter(384 << 10, Bytes).into(),
        })
    }

    /// The storage key of `path` below the folder `root`.
    pub fn encrypt(&self, root: &str, path: &str) -> Result<Arc<str>, VaultError> {
        let plain = [root, "/", path].concat();
        if let Some(key) = lock(&self.encrypted).get(&plain) {
            return Ok(Arc::clone(key));
        }
        check(path)?;
        let (mut key, mut context) = (root.to_owned(), root.to_owned());
        for segment in segments(path) {
            key.extend(["/", &self.folder(&context).encrypt(segment)]);
            context.extend(["/", segment]);
        }
        let key = Arc::<str>::from(key);
        lock(&self.encrypted).insert(plain, Arc::clone(&key));
        Ok(key)
    }

    /// The cipher of the names in the folder whose plaintext storage key is `context`.
    pub fn folder(&self, context: &str) -> Arc<FolderCipher> {
        let known = lock(&self.ciphers).get(context).cloned();
        known.unwrap_or_else(|| {
            let cipher = Arc::new(self.derive(context));
            lock(&self.ciphers).insert(context.to_owned(), Arc::clone(&cipher));
            cipher
        })
    }

    fn derive(&self, context: &str) -> FolderCipher {
        struct TwoKeys;
        impl hkdf::KeyType for TwoKeys {
            fn len(&self) -> usize {
                64
            }
        }
        let mut keys = Zeroizing::new([0; 64]);
        self.key
            .expand(&[context.as_bytes()], TwoKeys)
            .and_then(|output| output.fill(&mut *keys))
            .expect("HKDF yields 64 bytes");
        FolderCipher {
            aead: LessSafeKey::new(
                UnboundKey::new(&AES_256_GCM, &keys[..32]).expect("the key has 32 bytes"),
            ),
            nonces: hmac::Key::new(hmac::HMAC_SHA256, &keys[32..]),
        }
    }
}

pub(super) struct FolderCipher {
    aead: LessSafeKey,
    nonces: hmac::Key,
}

impl FolderCipher {
    pub fn encrypt(&self, segment: &str) -> String {
        let mac = hmac::sign(&self.nonces, segment.as_bytes());
        let (nonce, mut sealed) = (&mac.as_ref()[..NONCE_LEN], segment.as_bytes().to_vec());
        Nonce::try_assume_unique_for_key(nonce)
            .and_then(|nonce| {
                self.aead
                    .seal_in_place_append_tag(nonce, Aad::empty(), &mut sealed)
            })
            .expect("a name is short enough to encrypt");
        let text = format!(
            "{VERSION_PREFIX}{}",
            STANDARD.encode([nonce, &sealed].concat())
        );
        let digits = BigUint::from_bytes_be(text.as_bytes()).to_radix_be(62);
        digits
            .into_iter()
            .map(|digit| char::from(DIGITS[usize::from(digit)]))
            .collect()
    }

    /// Decrypts a listed name. A folder keeps its slash.
    pub fn decrypt(&self, name: &str) -> Option<String> {
        let (segment, slash) = name.split_at(name.trim_end_matches('/').len());
        let digits: Vec<u8> = segment
            .bytes()
            .map(|digit| match digit {
                b'0'..=b'9' => digit - b'0',
                b'a'..=b'z' => digit - b'a' + 10,
                b'A'..=b'Z' => digit - b'A' + 36,
                _ => u8::MAX,
            })
            .collect();
        let text = BigUint::from_radix_be(&digits, 62)?.to_bytes_be();
        let mut bytes = STANDARD
            .decode(text.strip_prefix(VERSION_PREFIX.as_bytes())?)
            .ok()?;
        let (nonce, sealed) = bytes.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let plain = self.aead.open_in_place(nonce, Aad::empty(), sealed).ok()?;
        Some(String::from_utf8_lossy(plain).into_owned() + slash)
    }
}
