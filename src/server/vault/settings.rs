//! Server-wide limits from the configuration file.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Limits that apply wherever a mount does not set its own. `None` selects
/// OpenBao's default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub default_lease_ttl: Option<Duration>,
    pub max_lease_ttl: Option<Duration>,
    /// The `user_lockout` stanzas by label: an auth method type, or `all`.
    pub user_lockout: BTreeMap<String, UserLockout>,
    /// Set by `BAO_DISABLE_USER_LOCKOUT`; overrides stanzas and mounts.
    pub disable_user_lockout: bool,
    /// The size limit that storage enforces; used to warn before it is reached.
    pub max_entry_size: Option<usize>,
    pub audit: AuditSettings,
}

/// What the configuration file says about auditing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditSettings {
    pub devices: Vec<AuditDevice>,
    pub allow_api_creation: bool,
    pub allow_prefix: bool,
}

/// A device's definition. It serializes as `sys/audit` lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditDevice {
    /// Ends in `/`.
    pub path: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub description: String,
    pub options: Option<BTreeMap<String, String>>,
    pub local: bool,
    /// Empty unless the device is stored.
    #[serde(skip_serializing)]
    pub uuid: String,
}

/// One `user_lockout` stanza.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UserLockout {
    pub threshold: Option<u64>,
    pub duration: Option<Duration>,
    pub counter_reset: Option<Duration>,
    pub disabled: Option<bool>,
}

/// The default of both lease TTLs: 32 days.
const LEASE_TTL: Duration = Duration::from_secs(768 * 3600);

impl Settings {
    pub(crate) fn max_lease_seconds(&self) -> u64 {
        lease_seconds(self.max_lease_ttl)
    }

    pub(crate) fn default_lease_seconds(&self) -> u64 {
        lease_seconds(self.default_lease_ttl).min(self.max_lease_seconds())
    }
}

/// At least 1, because a token with a TTL of 0 does not expire.
fn lease_seconds(ttl: Option<Duration>) -> u64 {
    ttl.filter(|ttl| !ttl.is_zero())
        .unwrap_or(LEASE_TTL)
        .as_secs()
        .max(1)
}
