//! What the server tells the vault about its host, and what `sys/health` shows of it.

use std::time::Instant;

use crate::clock;
use crate::vault::Vault;
use crate::vault::storage::gossip::Host;
use crate::vault::tasks::{Wake, When};

/// Call it at most once, before the node can be unsealed.
pub fn set_host(vault: &Vault, host: Host) {
    vault.storage.set_host(host);
}

/// `drill` of `sys/health`.
pub fn is_drill(vault: &Vault) -> bool {
    vault.storage.drill_problem().is_some()
}

/// `clock_skew_ms` of `sys/health`.
pub fn clock_skew_ms(vault: &Vault) -> i64 {
    vault.storage.clock_skew_ms()
}

/// Reads the guarded clock as often as it needs, and logs its steps.
pub(crate) fn watch_clock(vault: &Vault) {
    let task = ("guarded clock", When::Always, Wake::OnLeadership);
    vault.tasks.spawn(
        task,
        &vault.storage,
        |storage, logged: &mut Option<Instant>| {
            clock::now();
            storage.follow_hosts();
            if std::mem::replace(logged, clock::last_step()) != *logged {
                tracing::warn!(
                    "the system clock changed; expiry and schedules now follow the new time"
                );
            }
            Box::pin(async { Ok(()) })
        },
    );
}
