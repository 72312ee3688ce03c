//! One auto seal: a key service, and OpenBao's `BlobInfo` format around its ciphertexts.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_lc_rs::aead::NONCE_LEN;
use prost::Message;
use zeroize::Zeroizing;

use super::static_key;
use crate::barrier::envelope::EntryKey;
use crate::barrier::{KEY_BYTES, random_bytes};
use crate::kms;
use crate::kms::{Encrypted, KeyService, Parameters};
use crate::vault::{VaultError, lock};

/// For one operation, including the request for credentials.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Blobs also arrive in snapshots and join challenges. Real ones are under 1 KiB.
const BLOB_BYTES_MAX: usize = 16 << 10;

/// The parameters that select a key. The others say how to reach it.
const KEY_PARAMETERS: [&str; 19] = [
    "address",
    "crypto_key",
    "current_key",
    "current_key_id",
    "endpoint",
    "environment",
    "key_id_prefix",
    "key_name",
    "key_ring",
    "kms_key_id",
    "mount_path",
    "namespace",
    "previous_key",
    "previous_key_id",
    "project",
    "region",
    "resource",
    "tls_server_name",
    "vault_name",
];

/// A configured `seal` stanza.
#[derive(Clone)]
pub struct Wrapper {
    pub(crate) kind: &'static str,
    layout: Layout,
    service: Arc<dyn KeyService>,
    /// The values of [`KEY_PARAMETERS`].
    key: Vec<Option<Zeroizing<String>>>,
    /// The stored root key, if this seal decrypted it at the last attempt.
    proven: Arc<Mutex<Option<Vec<u8>>>>,
}

#[derive(Clone, Copy)]
pub(super) enum Layout {
    /// The service encrypts the data; its ciphertext starts with an IV of this length.
    Direct { iv_bytes: usize },
    /// The service encrypts a one-time AES-GCM key. Blobs of another mechanism are direct.
    Envelope { mechanism: u64 },
}

impl Wrapper {
    /// Validates the parameters without contacting the key service.
    pub fn new(kind: &'static str, parameters: &Parameters) -> Result<Self, kms::Error> {
        let direct = |iv_bytes| Layout::Direct { iv_bytes };
        let envelope = |mechanism| Layout::Envelope { mechanism };
        let (service, layout) = match kind {
            "static" => (static_key::open(parameters)?, direct(NONCE_LEN)),
            "transit" => (kms::transit::open(parameters)?, direct(0)),
            "awskms" => (kms::aws::open(parameters)?, envelope(1)),
            "gcpckms" => (kms::gcp::open(parameters)?, envelope(1)),
            "azurekeyvault" => (kms::azure::open(parameters)?, envelope(0)),
            _ => return Err("unknown seal type".into()),
        };
        Ok(Self::over(kind, service.into(), layout, parameters))
    }

    pub(super) fn over(
        kind: &'static str,
        service: Arc<dyn KeyService>,
        layout: Layout,
        parameters: &Parameters,
    ) -> Self {
        Self {
            kind,
            layout,
            service,
            key: KEY_PARAMETERS
                .map(|name| parameters.0.get(name).cloned())
                .into(),
            proven: Arc::default(),
        }
    }

    /// Encrypts, and checks that the result decrypts: credentials that may only
    /// encrypt would otherwise lock the cluster out.
    #[doc(hidden)]
    pub async fn seal(&self, plaintext: &[u8]) -> Result<Vec<u8>, VaultError> {
        let blob = self.call("encrypt", self.encrypt(plaintext)).await?;
        self.verified(blob, plaintext).await
    }

    /// As [`Self::seal`], but in one call if that key version has decrypted the root key.
    pub(crate) async fn seal_archive(&self, plaintext: &[u8]) -> Result<Vec<u8>, VaultError> {
        let blob = self.call("encrypt", self.encrypt(plaintext)).await?;
        let key_id = |blob: &[u8]| Some(BlobInfo::decode(blob).ok()?.key_info.key_id);
        let root_key = lock(&self.proven).clone().unwrap_or_default();
        if !root_key.is_empty() && key_id(&root_key) == key_id(&blob) {
            return Ok(blob);
        }
        // The key was rotated, and the version that protects the archive's root key may be gone.
        self.open_root_key(&root_key).await?;
        self.verified(blob, plaintext).await
    }

    async fn verified(&self, blob: Vec<u8>, plaintext: &[u8]) -> Result<Vec<u8>, VaultError> {
        if *self.open(&blob).await? != plaintext {
            return Err(self.error("encrypt", "the result decrypts to other data".into()));
        }
        Ok(blob)
    }

    pub(crate) async fn open(&self, blob: &[u8]) -> Result<Zeroizing<Vec<u8>>, VaultError> {
        self.call("decrypt", self.decrypt(blob)).await
    }

    /// As [`Self::open`], and remembers the outcome for [`Self::has_opened`].
    pub(crate) async fn open_root_key(
        &self,
        blob: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, VaultError> {
        let opened = self.open(blob).await;
        *lock(&self.proven) = opened.is_ok().then(|| blob.to_vec());
        opened
    }

    pub(crate) fn has_opened(&self, root_key: &[u8]) -> bool {
        lock(&self.proven).as_deref() == Some(root_key)
    }

    /// Whether the two stanzas differ only in their credentials.
    pub(crate) fn has_key_of(&self, other: &Self) -> bool {
        (self.kind, &self.key) == (other.kind, &other.key)
    }

    /// Whether the service still encrypts with the key version of `blob`.
    pub(crate) async fn is_latest(&self, blob: &[u8]) -> Result<bool, VaultError> {
        let probe = self.service.encrypt(&[0; KEY_BYTES]);
        let latest = self.call("encrypt", probe).await?.key_id;
        Ok(BlobInfo::decode(blob).is_ok_and(|blob| blob.key_info.key_id == latest))
    }

    pub(crate) async fn renew(&self) -> Result<Option<Duration>, VaultError> {
        self.call("renew its token", self.service.renew()).await
    }

    async fn call<T>(
        &self,
        action: &str,
        work: impl Future<Output = Result<T, kms::Error>>,
    ) -> Result<T, VaultError> {
        tokio::time::timeout(TIMEOUT, work)
            .await
            .unwrap_or_else(|_| Err("the key service timed out".into()))
            .map_err(|reason| self.error(action, reason))
    }

    fn error(&self, action: &str, reason: kms::Error) -> VaultError {
        VaultError::Internal(format!(
            "the {} seal failed to {action}: {reason}",
            self.kind
        ))
    }

    async fn encrypt(&self, plaintext: &[u8]) -> Result<Vec<u8>, kms::Error> {
        let mut blob = BlobInfo::default();
        let iv_bytes = match self.layout {
            Layout::Direct { iv_bytes } => {
                let encrypted = self.service.encrypt(plaintext).await?;
                (blob.ciphertext, blob.key_info.key_id) = (encrypted.ciphertext, encrypted.key_id);
                iv_bytes
            }
            Layout::Envelope { mechanism } => {
                let key = random_bytes::<KEY_BYTES>();
                let Encrypted { ciphertext, key_id } = self.service.encrypt(&*key).await?;
                blob.key_info = KeyInfo {
                    mechanism,
                    key_id,
                    wrapped_key: ciphertext,
                };
                EntryKey::new(&*key)?.seal_into(&mut blob.ciphertext, &[], plaintext);
                NONCE_LEN
            }
        };
        blob.iv = blob.ciphertext.drain(..iv_bytes).collect();
        Ok(blob.encode_to_vec())
    }

    async fn decrypt(&self, blob: &[u8]) -> Result<Zeroizing<Vec<u8>>, kms::Error> {
        if BLOB_BYTES_MAX < blob.len() {
            return Err("the data is too long".into());
        }
        let blob = BlobInfo::decode(blob).map_err(|_| "the data is malformed")?;
        let mut encrypted = Encrypted {
            ciphertext: [blob.iv, blob.ciphertext].concat(),
            key_id: blob.key_info.key_id,
        };
        match self.layout {
            Layout::Envelope { mechanism } if mechanism == blob.key_info.mechanism => {
                let data = std::mem::replace(&mut encrypted.ciphertext, blob.key_info.wrapped_key);
                let key = self.service.decrypt(&encrypted).await?;
                Ok(EntryKey::new(&key)?.open_slice(&[], &data)?)
            }
            _ => self.service.decrypt(&encrypted).await,
        }
    }
}

impl fmt::Debug for Wrapper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind)
    }
}

#[derive(Clone, PartialEq, Message)]
struct BlobInfo {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    iv: Vec<u8>,
    #[prost(message, required, tag = "5")]
    key_info: KeyInfo,
}

#[derive(Clone, PartialEq, Message)]
struct KeyInfo {
    #[prost(uint64, tag = "1")]
    mechanism: u64,
    #[prost(string, tag = "3")]
    key_id: String,
    #[prost(bytes = "vec", tag = "5")]
    wrapped_key: Vec<u8>,
}
