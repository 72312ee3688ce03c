//! Makes every node audit or forward while the active node audits.
//!
//! An `audit` stanza is known only to its own node. The active node therefore stores a marker
//! while it has one, and a standby without a device forwards what it would otherwise serve.

use crate::vault::controls::{Controls, Loaded, fence};
use crate::vault::storage::Committed;
use crate::vault::{Request, Result};

pub(in crate::vault::controls) const MARKER: &str = "core/audit-required";

/// Whether the marker was wanted, in which term and restore epoch, when it was last correct.
pub(in crate::vault::controls) type Checked = Option<(bool, u64, u64)>;

impl Controls {
    /// Fails on a standby that would serve `request` without the record that the cluster needs.
    pub(crate) fn require_audit(&self, loaded: &Loaded, request: &Request) -> Result<()> {
        match loaded.is_audit_required && !loaded.audit.is_enabled() {
            true => self.storage.refuse_on_standby(request),
            false => Ok(()),
        }
    }

    pub(in crate::vault::controls) async fn update_marker(
        &self,
        (checked, has_warned): &mut (Checked, bool),
    ) -> Result<()> {
        let backend = self.storage.backend();
        let is_wanted = !self.storage.settings().audit.devices.is_empty();
        let term = backend.leadership().borrow().term;
        let inputs = Some((is_wanted, term, backend.local().restore_epoch()));
        if *checked == inputs {
            return Ok(());
        }
        let session = self.storage.session().await?;
        if session.stored(MARKER).await?.is_some() != is_wanted {
            let mut batch = session.batch();
            fence(&session, &mut batch).await?;
            match is_wanted {
                true => batch.put(MARKER, b"true"),
                false => batch.delete(MARKER),
            }
            let committed = self.storage.commit(batch).await;
            if let (Err(error), true) = (&committed, is_wanted)
                && !std::mem::replace(has_warned, true)
            {
                tracing::warn!(%error, "failed to record that every node must audit; will retry");
            }
            if committed? == Committed::Conflict {
                return Ok(());
            }
            if !is_wanted && !self.of(&session).await?.audit.is_enabled() {
                tracing::warn!(
                    "the cluster no longer audits requests, because the active node has no \
                     audit stanza; give every node the same stanzas"
                );
            }
        }
        (*checked, *has_warned) = (inputs, false);
        Ok(())
    }
}
