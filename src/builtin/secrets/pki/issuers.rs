//! The stored issuers and keys, and how requests refer to them.

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::urls::Urls;
use crate::crypto::x509::Certificate;
use crate::crypto::{PrivateKey, from_pem};
use crate::logical::{Storage, VaultError, bad, is_generic_name};
use crate::stored::Stored;

pub(super) const ISSUERS: &str = "config/issuer/";
pub(super) const KEYS: &str = "config/key/";
pub(super) const DEFAULT_ISSUER: &str = "config/issuers";
pub(super) const DEFAULT_KEY: &str = "config/keys";

pub(super) const ISSUING: u8 = 2;
pub(super) const CRL_SIGNING: u8 = 4;
pub(super) const OCSP_SIGNING: u8 = 8;
pub(super) const USAGES: [(&str, u8); 4] = [
    ("crl-signing", CRL_SIGNING),
    ("issuing-certificates", ISSUING),
    ("ocsp-signing", OCSP_SIGNING),
    ("read-only", 0),
];

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Issuer {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) key_id: String,
    pub(super) certificate: String,
    /// It starts with the issuer's own certificate.
    pub(super) ca_chain: Vec<String>,
    pub(super) manual_chain: Vec<String>,
    pub(super) serial_number: String,
    /// For a leaf that would outlive it: 0 refuses, 1 truncates and 2 permits.
    pub(super) not_after_behavior: u8,
    pub(super) usage: u8,
    /// The number of Go's `x509.SignatureAlgorithm`.
    pub(super) revocation_signature_algorithm: u8,
    pub(super) revoked: bool,
    pub(super) revocation_time: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) aia_uris: Option<Urls>,
    pub(super) version: u8,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
    #[serde(skip)]
    pub(super) parsed: OnceLock<Option<Arc<Certificate>>>,
    #[serde(skip)]
    pub(super) parsed_chain: OnceLock<Vec<Certificate>>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Key {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) private_key_type: String,
    pub(super) private_key: Zeroizing<String>,
    #[serde(flatten)]
    pub(super) other: Map<String, Value>,
    #[serde(skip)]
    pub(super) parsed: OnceLock<Option<Arc<PrivateKey>>>,
}

/// The entries [`DEFAULT_ISSUER`] and [`DEFAULT_KEY`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Defaults {
    pub(super) default: String,
    pub(super) default_follows_latest_issuer: bool,
}

impl Stored for Issuer {
    const KIND: &str = "issuer";
}

impl Stored for Key {
    const KIND: &str = "key";
}

impl Stored for Defaults {
    const KIND: &str = "the default issuer or key";
}

/// What a request can name by its id, by its name or as `default`.
pub(super) trait Named: Stored + Send + Sync + 'static {
    const FOLDER: &str;
    const DEFAULT: &str;

    fn id(&self) -> &str;
    fn name(&self) -> &str;

    async fn all(storage: &dyn Storage) -> Result<Vec<Arc<Self>>, VaultError> {
        let mut all = Vec::new();
        for id in storage.list(Self::FOLDER).await? {
            all.extend(Self::get_cached(storage, &format!("{}{id}", Self::FOLDER)).await?);
        }
        Ok(all)
    }

    async fn default_id(storage: &dyn Storage) -> Result<String, VaultError> {
        let defaults = Defaults::get_cached(storage, Self::DEFAULT).await?;
        Ok(defaults.map(|it| it.default.clone()).unwrap_or_default())
    }

    async fn find(storage: &dyn Storage, reference: &str) -> Result<Option<Arc<Self>>, VaultError> {
        let id = match is_default(reference) {
            true => Self::default_id(storage).await?,
            false => reference.to_owned(),
        };
        if !is_generic_name(&id) {
            return Ok(None);
        } else if let Some(found) =
            Self::get_cached(storage, &format!("{}{id}", Self::FOLDER)).await?
        {
            return Ok(Some(found));
        }
        Ok(Self::all(storage)
            .await?
            .into_iter()
            .find(|it| it.name() == id))
    }

    async fn require(storage: &dyn Storage, reference: &str) -> Result<Arc<Self>, VaultError> {
        Self::find(storage, reference)
            .await?
            .ok_or_else(|| Self::missing(reference))
    }

    fn missing(reference: &str) -> VaultError {
        VaultError::Internal(match is_default(reference) {
            true => format!("no default {} currently configured", Self::KIND),
            false => format!(
                "unable to find PKI {} for reference: {reference}",
                Self::KIND
            ),
        })
    }
}

pub(super) fn is_default(reference: &str) -> bool {
    reference.is_empty() || reference.eq_ignore_ascii_case("default")
}

impl Named for Issuer {
    const FOLDER: &str = ISSUERS;
    const DEFAULT: &str = DEFAULT_ISSUER;

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }
}

impl Named for Key {
    const FOLDER: &str = KEYS;
    const DEFAULT: &str = DEFAULT_KEY;

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }
}

impl Issuer {
    pub(super) fn parsed(&self) -> Result<Arc<Certificate>, VaultError> {
        let parse = || Certificate::from_pem(&self.certificate).ok().map(Arc::new);
        let unreadable = || VaultError::Internal(format!("failed to parse the issuer {}", self.id));
        self.parsed
            .get_or_init(parse)
            .clone()
            .ok_or_else(unreadable)
    }

    pub(super) fn shares_crl_with(&self, other: &Self) -> bool {
        let certificates = self.parsed().ok().zip(other.parsed().ok());
        self.key_id == other.key_id
            && certificates.is_some_and(|(own, it)| own.subject == it.subject)
    }

    pub(super) fn may(&self, usage: u8) -> bool {
        // Entries from before OCSP have version 0.
        let is_implied =
            usage == OCSP_SIGNING && self.version == 0 && self.usage & CRL_SIGNING != 0;
        self.usage & usage == usage || is_implied
    }
}

impl Key {
    /// Checks an RSA key on first use, which takes milliseconds.
    pub(super) fn parsed(&self) -> Result<Arc<PrivateKey>, VaultError> {
        let parse = || {
            let (_, der) = from_pem(&self.private_key).ok()?.pop()?;
            PrivateKey::from_der(&der).ok().map(Arc::new)
        };
        let unusable = || {
            bad(format!(
                "Holdfast cannot use the {} key {}",
                self.private_key_type, self.id
            ))
        };
        self.parsed
            .get_or_init(parse)
            .clone()
            .map_or_else(unusable, Ok)
    }
}

/// An issuer that can sign.
pub(super) struct Authority {
    pub(super) entry: Arc<Issuer>,
    pub(super) certificate: Arc<Certificate>,
    pub(super) key: Arc<Key>,
}

impl Authority {
    /// `None` if the issuer lacks its key or `usage`.
    pub(super) async fn of(
        storage: &dyn Storage,
        entry: Arc<Issuer>,
        usage: u8,
    ) -> Result<Option<Self>, VaultError> {
        if entry.key_id.is_empty() || !entry.may(usage) {
            return Ok(None);
        }
        let (certificate, key) = (entry.parsed()?, Key::require(storage, &entry.key_id).await?);
        Ok(Some(Self {
            entry,
            certificate,
            key,
        }))
    }

    pub(super) async fn for_issuing(
        storage: &dyn Storage,
        reference: &str,
    ) -> Result<Self, VaultError> {
        let found = Self::of(storage, Issuer::require(storage, reference).await?, ISSUING).await?;
        found.ok_or_else(|| {
            VaultError::Internal(
                "the issuer has no key, or lacks the usage issuing-certificates".to_owned(),
            )
        })
    }

    pub(super) fn chain(&self) -> &[Certificate] {
        let parse = || Certificate::all_in(&self.entry.ca_chain.join("\n")).unwrap_or_default();
        match self.entry.parsed_chain.get_or_init(parse).as_slice() {
            [] => std::slice::from_ref(&self.certificate),
            chain => chain,
        }
    }

    /// The size of the hash for CRLs, and whether they use PSS.
    pub(super) fn revocation_scheme(&self) -> (u64, bool) {
        match self.entry.revocation_signature_algorithm {
            code @ (4..=6 | 10..=15) => (256 + 128 * u64::from((code - 4) % 3), 13 <= code),
            _ => (0, false),
        }
    }
}
