//! The keys of all terms, as `core/keyring` holds them: JSON encrypted under
//! the root key, which is part of it.
//!
//! ```json
//! {"MasterKey":"<b64>","Keys":[{"Term":1,"Version":1,"Value":"<b64>",
//!  "InstallTime":"<RFC 3339>","encryptions":7}],
//!  "RotationConfig":{"Disabled":false,"MaxOperations":3865470566,"Interval":0}}
//! ```
//!
//! Holdfast adds the field `BatchTokens` when it has something to record. OpenBao ignores it.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize, Serializer};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use super::envelope::{self, EntryKey};
use super::{BarrierError, KEY_BYTES, KEYRING_PATH, ROOT_KEY_PATH, random_bytes};

/// Entries that are not encrypted under the keyring carry this term.
const TERM_OUTSIDE: u32 = 1;
/// Slightly below what NIST allows under one key with random nonces.
pub(crate) const OPERATIONS_MAX: i64 = 3_865_470_566;
/// Room for a keyring's JSON, so that no half-grown copy of it is left behind.
const JSON_BYTES: usize = 16 << 10;

/// The key that encrypts the keyring.
#[derive(Clone)]
pub struct RootKey(Zeroizing<[u8; KEY_BYTES]>);

impl RootKey {
    /// Draws a fresh one.
    #[must_use]
    pub fn generate() -> Self {
        Self(random_bytes())
    }

    /// Takes 32 bytes.
    ///
    /// # Errors
    /// `KeySize` for any other length.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, BarrierError> {
        Ok(Self(key(bytes)?))
    }

    /// The bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_slice()
    }

    fn entry_key(&self) -> EntryKey {
        EntryKey::new(self.as_bytes()).expect("a root key is 32 bytes long")
    }
}

impl PartialEq for RootKey {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes().ct_eq(other.as_bytes()).into()
    }
}

impl fmt::Debug for RootKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RootKey")
    }
}

/// The keys of all terms.
///
/// Invariant: `keys` is never empty; the highest term is the active one.
pub struct Keyring {
    root_key: RootKey,
    keys: BTreeMap<u32, TermKey>,
    pub(crate) rotation: Rotation,
    pub(crate) batch_tokens: BatchTokens,
}

#[derive(Clone)]
struct TermKey {
    value: Zeroizing<[u8; KEY_BYTES]>,
    install_time: String,
    encryptions: u64,
}

/// When the active key is replaced automatically.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Rotation {
    pub(crate) disabled: bool,
    pub(crate) max_operations: i64,
    /// Nanoseconds; zero means no limit.
    pub(crate) interval: i64,
}

/// Which keys may vouch for a batch token. Any holder of a key can make such a token.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct BatchTokens {
    /// Tokens under the keys of earlier terms are revoked.
    pub(crate) term_min: u32,
    /// A cluster that is no longer trusted holds the active key.
    pub(crate) is_exposed: bool,
}

impl BatchTokens {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Keyring {
    /// A keyring with one fresh key, installed at `now` (RFC 3339).
    #[must_use]
    pub fn generate(root_key: RootKey, now: String) -> Self {
        let first = TermKey {
            value: random_bytes(),
            install_time: now,
            encryptions: 0,
        };
        Self {
            root_key,
            keys: BTreeMap::from([(1, first)]),
            rotation: Rotation {
                disabled: false,
                max_operations: OPERATIONS_MAX,
                interval: 0,
            },
            batch_tokens: BatchTokens::default(),
        }
    }

    /// The same keys and a fresh one, installed at `now` (RFC 3339), which
    /// encrypts from then on.
    #[must_use]
    pub fn with_next_term(&self, now: String) -> Self {
        let next = TermKey {
            value: random_bytes(),
            install_time: now,
            encryptions: 0,
        };
        self.with_key(self.active_term() + 1, next)
    }

    /// The same keys, to be encrypted under another root key.
    #[must_use]
    pub fn with_root_key(&self, root_key: RootKey) -> Self {
        Self {
            root_key,
            keys: self.keys.clone(),
            rotation: self.rotation.clone(),
            batch_tokens: self.batch_tokens,
        }
    }

    /// A copy whose settings can be changed.
    pub(crate) fn copy(&self) -> Self {
        self.with_root_key(self.root_key.clone())
    }

    /// A copy that records how often the active key has encrypted.
    pub(crate) fn with_encryptions(&self, encryptions: u64) -> Self {
        let (&term, key) = self.active();
        self.with_key(
            term,
            TermKey {
                encryptions,
                ..key.clone()
            },
        )
    }

    /// The plaintext of [`super::upgrade_path`]: how a node that lacks the active key
    /// learns it from the one before.
    #[must_use]
    pub fn upgrade_entry(&self) -> Zeroizing<Vec<u8>> {
        let (&term, key) = self.active();
        to_json(&KeyJson {
            term,
            version: 1,
            value: Base64(key.value.as_slice()),
            install_time: &key.install_time,
            encryptions: key.encryptions,
        })
    }

    /// With the key of an [`Self::upgrade_entry`].
    ///
    /// # Errors
    /// `Malformed` if it is none, or not of the next term.
    pub fn upgraded(&self, json: &[u8]) -> Result<Self, BarrierError> {
        let key: KeyInput<'_> =
            serde_json::from_slice(json).map_err(|_| malformed("upgrade", "not a key"))?;
        if key.term != self.active_term() + 1 {
            return Err(malformed("upgrade", "key term is not the next term"));
        }
        let next = TermKey {
            value: decode_key(key.value)?,
            install_time: key.install_time.to_owned(),
            encryptions: key.encryptions,
        };
        Ok(self.with_key(key.term, next))
    }

    fn with_key(&self, term: u32, key: TermKey) -> Self {
        let mut keys = self.keys.clone();
        keys.insert(term, key);
        Self {
            root_key: self.root_key.clone(),
            keys,
            rotation: self.rotation.clone(),
            batch_tokens: self.batch_tokens,
        }
    }

    /// Opens the stored form.
    ///
    /// # Errors
    /// `Authentication` under another root key; `Malformed` if what decrypts
    /// is no keyring.
    pub fn open(root_key: &RootKey, stored: &[u8]) -> Result<Self, BarrierError> {
        if envelope::term(KEYRING_PATH, stored)? != TERM_OUTSIDE {
            return Err(BarrierError::Envelope {
                path: KEYRING_PATH.to_owned(),
                reason: "term mismatch",
            });
        }
        let json = root_key.entry_key().open(KEYRING_PATH, stored)?;
        Self::parse(&json)
    }

    /// The stored form, for [`KEYRING_PATH`].
    #[must_use]
    pub fn seal(&self) -> Vec<u8> {
        let json = self.to_json();
        self.root_key
            .entry_key()
            .seal(TERM_OUTSIDE, KEYRING_PATH, &json)
    }

    /// The plaintext of [`ROOT_KEY_PATH`]: how a node with an older root key
    /// learns the present one.
    #[must_use]
    pub fn root_key_entry(&self) -> Zeroizing<Vec<u8>> {
        let entry = KeyJson {
            term: 1,
            version: 1,
            value: Base64(self.root_key.as_bytes()),
            install_time: "0001-01-01T00:00:00Z",
            encryptions: 0,
        };
        to_json(&entry)
    }

    /// Reads the plaintext of [`ROOT_KEY_PATH`].
    ///
    /// # Errors
    /// `Malformed`.
    pub fn parse_root_key_entry(json: &[u8]) -> Result<RootKey, BarrierError> {
        let entry: KeyInput<'_> =
            serde_json::from_slice(json).map_err(|_| malformed(ROOT_KEY_PATH, "not a key"))?;
        Ok(RootKey(decode_key(entry.value)?))
    }

    /// The key it is encrypted under.
    #[must_use]
    pub fn root_key(&self) -> &RootKey {
        &self.root_key
    }

    /// The term that encrypts.
    #[must_use]
    pub fn active_term(&self) -> u32 {
        *self.active().0
    }

    /// When the active key was installed, RFC 3339.
    #[must_use]
    pub fn active_install_time(&self) -> &str {
        &self.active().1.install_time
    }

    /// Encryptions under the active key, as stored.
    #[must_use]
    pub fn active_encryptions(&self) -> u64 {
        self.active().1.encryptions
    }

    /// Encryptions under the key of `term`, as stored.
    pub(crate) fn encryptions_of(&self, term: u32) -> u64 {
        self.keys.get(&term).map_or(0, |key| key.encryptions)
    }

    /// Whether both keyrings have the same key for `term`.
    pub(crate) fn shares_key_with(&self, other: &Self, term: u32) -> bool {
        let keys = self.keys.get(&term).zip(other.keys.get(&term));
        keys.is_some_and(|(own, other)| own.value.ct_eq(other.value.as_slice()).into())
    }

    /// Whether batch tokens were revoked with a key that `earlier` does not have.
    pub(crate) fn has_revoked_since(&self, earlier: &Self) -> bool {
        let term = self.batch_tokens.term_min;
        0 < term && !self.shares_key_with(earlier, term)
    }

    pub(super) fn entry_keys(&self) -> impl Iterator<Item = (u32, &[u8])> {
        self.keys
            .iter()
            .map(|(term, key)| (*term, key.value.as_slice()))
    }

    fn active(&self) -> (&u32, &TermKey) {
        self.keys
            .last_key_value()
            .expect("a keyring is never empty")
    }

    fn parse(json: &[u8]) -> Result<Self, BarrierError> {
        let input: KeyringInput<'_> =
            serde_json::from_slice(json).map_err(|_| malformed("keyring", "unexpected JSON"))?;
        let mut keys = BTreeMap::new();
        for key in input.keys {
            let term_key = TermKey {
                value: decode_key(key.value)?,
                install_time: key.install_time.to_owned(),
                encryptions: key.encryptions,
            };
            keys.insert(key.term, term_key);
        }
        if keys.is_empty() {
            return Err(malformed("keyring", "no keys"));
        }
        Ok(Self {
            root_key: RootKey(decode_key(input.root_key)?),
            keys,
            rotation: input.rotation,
            batch_tokens: input.batch_tokens,
        })
    }

    fn to_json(&self) -> Zeroizing<Vec<u8>> {
        let keys = self.keys.iter().map(|(&term, key)| KeyJson {
            term,
            version: 1,
            value: Base64(key.value.as_slice()),
            install_time: &key.install_time,
            encryptions: key.encryptions,
        });
        to_json(&KeyringJson {
            root_key: Base64(self.root_key.as_bytes()),
            keys: keys.collect(),
            rotation: &self.rotation,
            batch_tokens: self.batch_tokens,
        })
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keyring{:?}", self.keys.keys().collect::<Vec<_>>())
    }
}

#[derive(Serialize)]
struct KeyringJson<'a> {
    #[serde(rename = "MasterKey")]
    root_key: Base64<'a>,
    #[serde(rename = "Keys")]
    keys: Vec<KeyJson<'a>>,
    #[serde(rename = "RotationConfig")]
    rotation: &'a Rotation,
    #[serde(
        rename = "BatchTokens",
        skip_serializing_if = "BatchTokens::is_default"
    )]
    batch_tokens: BatchTokens,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct KeyJson<'a> {
    term: u32,
    version: u32,
    value: Base64<'a>,
    install_time: &'a str,
    #[serde(rename = "encryptions", skip_serializing_if = "is_zero")]
    encryptions: u64,
}

// Borrowed strings: no copy of key material is left in memory that is not
// wiped. Base64 and timestamps never need JSON escapes.
#[derive(Deserialize)]
struct KeyringInput<'a> {
    #[serde(rename = "MasterKey")]
    root_key: &'a str,
    #[serde(rename = "Keys", borrow)]
    keys: Vec<KeyInput<'a>>,
    #[serde(rename = "RotationConfig")]
    rotation: Rotation,
    #[serde(rename = "BatchTokens", default)]
    batch_tokens: BatchTokens,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KeyInput<'a> {
    term: u32,
    value: &'a str,
    install_time: &'a str,
    #[serde(rename = "encryptions", default)]
    encryptions: u64,
}

struct Base64<'a>(&'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = Zeroizing::new(BASE64.encode(self.0));
        serializer.serialize_str(&text)
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

fn to_json<T: Serialize>(value: &T) -> Zeroizing<Vec<u8>> {
    let mut json = Zeroizing::new(Vec::with_capacity(JSON_BYTES));
    serde_json::to_writer(&mut *json, value).expect("keys and strings always encode");
    json
}

fn decode_key(text: &str) -> Result<Zeroizing<[u8; KEY_BYTES]>, BarrierError> {
    let bytes = BASE64
        .decode(text)
        .map(Zeroizing::new)
        .map_err(|_| malformed("key", "not base64"))?;
    key(&bytes)
}

fn key(bytes: &[u8]) -> Result<Zeroizing<[u8; KEY_BYTES]>, BarrierError> {
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    if bytes.len() != key.len() {
        return Err(BarrierError::KeySize { bytes: bytes.len() });
    }
    key.copy_from_slice(bytes);
    Ok(key)
}

fn malformed(what: &'static str, reason: &'static str) -> BarrierError {
    BarrierError::Malformed { what, reason }
}
