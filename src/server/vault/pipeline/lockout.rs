//! User lockout: after too many failed logins a name is rejected for a while, even with the right
//! password. The mount sets the threshold and the duration.
//!
//! The active node counts failures in memory, and stores locks in OpenBao's entry for later
//! leaders. Unknown names are rejected alike but never stored, because clients choose them.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use super::Pipeline;
use super::login::Logins;
use crate::clock;
use crate::logical::Credential;
use crate::vault::mounts::{MountEntry, StoredMount};
use crate::vault::storage::Session;
use crate::vault::{Result, Settings, VaultError, lock};

/// The most names that are counted. At the limit, those with the oldest failures are dropped.
const COUNTED_MAX: usize = 10_000;

/// Each value comes from the mount, else the `user_lockout` stanza of its type, else
/// the stanza `all`, else OpenBao's default.
struct Rules {
    threshold: u64,
    duration: Duration,
    reset: Duration,
}

/// Failed logins by mount accessor and name.
#[derive(Default)]
pub(super) struct Failures(Mutex<BTreeMap<(String, String), Failure>>);

#[derive(Clone, Copy)]
struct Failure {
    count: u64,
    last: Instant,
}

impl Rules {
    /// `None` if lockout is disabled.
    fn of(mount: &MountEntry, server: &Settings) -> Option<Self> {
        const QUARTER_HOUR: Duration = Duration::from_secs(900);
        let set = |name: &str| mount.setting("user_lockout_config")?.get(name);
        let number = |name: &str| set(name)?.as_u64().filter(|number| 0 < *number);
        let span = |name: &str| number(name).map(Duration::from_nanos);
        let [own, all] = [mount.kind(), "all"]
            .map(|label| server.user_lockout.get(label).copied().unwrap_or_default());
        // A tuned mount omits `disable_lockout` when it is false.
        let tuned = mount
            .setting("user_lockout_config")
            .map(|_| set("disable_lockout") == Some(&Value::Bool(true)));
        let is_off =
            server.disable_user_lockout || tuned.or(own.disabled).or(all.disabled) == Some(true);
        (!is_off).then(|| Self {
            threshold: number("lockout_threshold")
                .or(own.threshold)
                .or(all.threshold)
                .unwrap_or(5),
            duration: span("lockout_duration")
                .or(own.duration)
                .or(all.duration)
                .unwrap_or(QUARTER_HOUR),
            reset: span("lockout_counter_reset")
                .or(own.counter_reset)
                .or(all.counter_reset)
                .unwrap_or(QUARTER_HOUR),
        })
    }
}

impl Failures {
    /// Counts a failure, and returns whether the threshold is reached.
    fn note(&self, key: (String, String), rules: &Rules) -> bool {
        let now = Instant::now();
        let mut failures = lock(&self.0);
        if COUNTED_MAX <= failures.len() {
            let oldest = failures.values().map(|failure| failure.last).min();
            let since = oldest.map_or(now, |oldest| oldest + (now - oldest) / 2);
            failures.retain(|_, failure| since < failure.last);
        }
        let failure = failures.entry(key).or_insert(Failure {
            count: 0,
            last: now,
        });
        if rules.reset < now - failure.last {
            failure.count = 0;
        }
        *failure = Failure {
            count: failure.count + 1,
            last: now,
        };
        rules.threshold <= failure.count
    }

    fn are_too_many(&self, key: &(String, String), rules: &Rules) -> bool {
        let failures = lock(&self.0);
        let failure = failures.get(key);
        failure.is_some_and(|failure| {
            rules.threshold <= failure.count && failure.last.elapsed() < rules.duration
        })
    }
}

impl Logins {
    /// Resets every count of failed logins. Stored locks stay.
    pub(super) fn forget_failures(&self) {
        lock(&self.failures.0).clear();
    }
}

/// An entry that cannot be read locks its user until an operator unlocks it.
async fn has_stored_lock(
    session: &Session,
    mount: &MountEntry,
    name: &str,
    rules: &Rules,
) -> Result<bool> {
    let now = clock::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    for folder in mount.lockout_folders() {
        let since = match session.decompressed(&format!("{folder}{name}")).await {
            Ok(None) => continue,
            Ok(Some(json)) => serde_json::from_slice(&json).ok().map(Duration::from_secs),
            Err(VaultError::Internal(_)) => None,
            Err(error) => return Err(error),
        };
        if since.is_none_or(|since| now < since.saturating_add(rules.duration)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn key(mount: &StoredMount, name: &str) -> (String, String) {
    (mount.entry.accessor().to_owned(), name.to_owned())
}

impl Pipeline {
    pub(super) async fn refuse_locked_out(
        &self,
        session: &Session,
        mount: &StoredMount,
        name: &str,
    ) -> Result<()> {
        let Some(rules) = Rules::of(&mount.entry, &self.storage.settings()) else {
            return Ok(());
        };
        let Logins { failures, .. } = &self.logins;
        let is_locked = failures.are_too_many(&key(mount, name), &rules);
        match is_locked || has_stored_lock(session, &mount.entry, name, &rules).await? {
            true => Err(VaultError::PermissionDenied),
            false => Ok(()),
        }
    }

    pub(super) async fn note_failure(
        &self,
        session: &Session,
        mount: &StoredMount,
        credential: Credential,
        name: &str,
        is_known: bool,
    ) -> Result<()> {
        let Some(rules) = Rules::of(&mount.entry, &self.storage.settings()) else {
            return Ok(());
        };
        if !self.logins.failures.note(key(mount, name), &rules) || !is_known {
            return Ok(());
        }
        tracing::warn!(
            mount = mount.entry.path(),
            // Other methods lock a credential, such as a role id.
            name = matches!(credential, Credential::Password(_)).then_some(name),
            "user locked out after too many failed logins"
        );
        let now = clock::now().duration_since(SystemTime::UNIX_EPOCH);
        let now = format!("{}\n", now.unwrap_or_default().as_secs());
        let mut batch = session.batch();
        let [folder, _] = mount.entry.lockout_folders();
        batch.put(&(folder + name), now.as_bytes());
        self.storage.commit(batch).await?;
        Ok(())
    }

    /// Unlocks a user after a successful login, or on an operator's request.
    pub(super) async fn forget_failures(
        &self,
        session: &Session,
        mount: &StoredMount,
        name: &str,
    ) -> Result<()> {
        lock(&self.logins.failures.0).remove(&key(mount, name));
        let mut batch = session.batch();
        for folder in mount.entry.lockout_folders() {
            if session.stored(&format!("{folder}{name}")).await?.is_some() {
                batch.delete(&format!("{folder}{name}"));
            }
        }
        if !batch.is_empty() {
            self.storage.commit(batch).await?;
        }
        Ok(())
    }
}
