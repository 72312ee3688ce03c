//! Server-wide limits from the configuration file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::Vault;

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
    pub audit: super::AuditSettings,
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
    pub(super) fn max_lease_seconds(&self) -> u64 {
        lease_seconds(self.max_lease_ttl)
    }

    pub(super) fn default_lease_seconds(&self) -> u64 {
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

impl Vault {
    pub(super) fn settings(&self) -> Arc<Settings> {
        self.settings.load_full()
    }

    /// Applies `settings` to every later request.
    #[doc(hidden)]
    pub fn configure(&self, settings: Settings) {
        self.settings.store(Arc::new(settings));
    }
}
