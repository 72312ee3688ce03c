//! Names the audit devices of a snapshot that would accept no record on this node.

use std::sync::Arc;

use super::archived::Archived;
use super::external::Items;
use crate::vault::controls::audit::{check, stored_devices};
use crate::vault::storage::{AUDIT, LOCAL_AUDIT, Session, Storage, Unsealed};
use crate::vault::{AuditSettings, Result};

const KIND: &str = "audit device";
/// An encrypted audit table without a device is shorter, and one with a device is longer.
const EMPTY_TABLE_BYTES_MAX: usize = 128;

/// It needs no keys.
pub(super) fn may_have_devices(archived: &Archived) -> bool {
    archived.metadata.as_ref().is_none_or(|entries| {
        let mut tables = [AUDIT, LOCAL_AUDIT]
            .into_iter()
            .filter_map(|it| entries.0.get(it));
        tables.any(|it| EMPTY_TABLE_BYTES_MAX < it.len())
    })
}

impl Items {
    /// For a restore of `archived`, which `keys` open.
    pub(super) async fn name_audit_devices(
        &mut self,
        storage: &Storage,
        archived: &Archived,
        keys: Option<Arc<Unsealed>>,
    ) {
        let reason = match (archived.metadata.clone(), keys) {
            _ if !may_have_devices(archived) => return,
            (Some(entries), Some(keys)) => {
                let restored = Session::detached(entries, keys);
                return (self.check_audit_devices(&restored, &storage.settings().audit)).await;
            }
            (Some(_), None) => "encrypted",
            (None, _) => "too large",
        };
        let effect = format!(
            "the snapshot is {reason}, so its devices are unchecked. Every request fails if none \
             works: check them with `snapshot drill` on this host"
        );
        self.push(KIND, "…", effect);
    }

    /// Opens each device without sending a record.
    pub(super) async fn check_audit_devices(&mut self, state: &Session, settings: &AuditSettings) {
        let checking: Result<_> = async {
            let stored = stored_devices(state).await?;
            match stored.is_empty() {
                true => Ok(Default::default()),
                false => check(stored, settings).await,
            }
        }
        .await;
        let devices = match checking {
            Ok(devices) => devices,
            Err(error) => return self.incomplete(&error.to_string()),
        };
        let outcome = match devices.values().all(Option::is_some) {
            true => "every request would fail, because no device works",
            false => "only the other devices would get records",
        };
        for (path, reason) in devices {
            if let Some(reason) = reason {
                let effect = format!("it accepts no record on this host ({reason}), so {outcome}");
                self.push(KIND, &path, effect);
            }
        }
    }
}
