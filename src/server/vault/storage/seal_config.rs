//! The stored seal configuration.

use serde::{Deserialize, Serialize};

use super::SEAL_CONFIG;
use super::session::Session;
use crate::logical::bad;
use crate::physical::Reader;
use crate::vault::{Result, VaultError};

/// The default seal type.
pub(crate) const SHAMIR: &str = "shamir";
/// The number of recovery shares and their threshold: plain JSON.
pub(crate) const RECOVERY_CONFIG: &str = "core/recovery-config";

/// The content of `core/seal-config`, which a leader also sends to a joiner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SealConfig {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    pub(crate) secret_shares: u8,
    pub(crate) secret_threshold: u8,
    #[serde(default)]
    pgp_keys: Option<Vec<String>>,
    #[serde(default)]
    nonce: String,
    #[serde(default)]
    backup: bool,
}

impl SealConfig {
    pub(crate) fn shamir(secret_shares: u8, secret_threshold: u8) -> Self {
        Self {
            kind: SHAMIR.to_owned(),
            secret_shares,
            secret_threshold,
            pgp_keys: None,
            nonce: String::new(),
            backup: false,
        }
    }

    /// Returns `None` for malformed JSON or an invalid configuration.
    pub(crate) fn parse(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok().filter(Self::is_sound)
    }

    /// Validates a configuration from an untrusted source, such as a peer or an archive.
    pub(crate) fn is_sound(&self) -> bool {
        (self.is_auto() || 0 < self.secret_threshold) && self.secret_threshold <= self.secret_shares
    }

    /// Old Shamir clusters leave the type out.
    pub(crate) fn is_auto(&self) -> bool {
        !self.kind.is_empty() && self.kind != SHAMIR
    }

    /// The stored configuration. For an auto seal the counts are those of the recovery
    /// shares, and may be zero.
    pub(crate) async fn read(reader: &dyn Reader) -> Result<Option<Self>> {
        let stored = reader.value(SEAL_CONFIG).await?;
        let mut config = stored.and_then(|json| Self::parse(&json));
        if let Some(config) = config.as_mut().filter(|config| config.is_auto()) {
            let stored = reader.value(RECOVERY_CONFIG).await?;
            let recovery = stored.and_then(|json| Self::parse(&json));
            (config.secret_shares, config.secret_threshold) =
                recovery.map_or((0, 0), |it| (it.secret_shares, it.secret_threshold));
        }
        Ok(config)
    }

    /// Fails if the cluster was initialized with zero recovery shares.
    pub(crate) fn require_shares(self) -> Result<Self> {
        match self.secret_threshold {
            0 => bad("the cluster has no recovery keys: create them at sys/rotate/recovery/init"),
            _ => Ok(self),
        }
    }
}

pub(crate) async fn stored_seal_config(session: &Session) -> Result<SealConfig> {
    read_seal_config(session).await?.require_shares()
}

/// As [`stored_seal_config`], but accepts zero recovery shares.
pub(crate) async fn read_seal_config(session: &Session) -> Result<SealConfig> {
    let config = SealConfig::read(session.reader.as_ref()).await?;
    config.ok_or_else(|| VaultError::Internal("no usable seal configuration in storage".to_owned()))
}
