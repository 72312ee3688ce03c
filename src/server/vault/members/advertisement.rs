//! In HA-only mode the active node writes its address to `core/leader/<uuid>`, as OpenBao does.

use serde_json::json;

use super::Members;
use crate::vault::storage::{Committed, Session};
use crate::vault::{Result, as_url, internal, lock, text_field, uuid};

const LEADER_PREFIX: &str = "core/leader/";

impl Members {
    /// Stores this node's address once in each term that it leads.
    pub(super) async fn advertise(&self) {
        let seen = self.backend.leadership().borrow().clone();
        let is_due = seen.is_leader && *lock(&self.advertised) != Some(seen.term);
        if !self.storage.is_ha_only() || !is_due {
            return;
        }
        match self.write_leader().await {
            Ok(Committed::Applied) => *lock(&self.advertised) = Some(seen.term),
            // The keys have changed, and the next call uses the new ones.
            Ok(Committed::Conflict) => {}
            Err(error) => {
                tracing::warn!(%error, "failed to advertise this node's address in storage")
            }
        }
    }

    async fn write_leader(&self) -> Result<Committed> {
        let session = self.storage.session().await?;
        let mut batch = session.batch();
        for name in session.reader.list(LEADER_PREFIX).await? {
            batch.delete(&format!("{LEADER_PREFIX}{name}"));
        }
        let advertisement = json!({
            "redirect_addr": self.options.api_address,
            "cluster_addr": as_url(&self.options.cluster_address),
        });
        let path = format!("{LEADER_PREFIX}{}", uuid());
        batch.put(&path, advertisement.to_string().as_bytes());
        Ok(self.storage.commit(batch).await?)
    }
}

pub(crate) async fn advertised_leader(session: &Session) -> Result<String> {
    let names = session.reader.list(LEADER_PREFIX).await?;
    let Some(name) = names.first() else {
        return internal("unable to fetch leadership entry");
    };
    let json = session.value(&format!("{LEADER_PREFIX}{name}")).await?;
    let fields = json.and_then(|json| serde_json::from_slice(&json).ok());
    let address = fields.map(|fields| text_field(&fields, "redirect_addr").to_owned());
    match address.filter(|address| !address.is_empty()) {
        Some(address) => Ok(address),
        None => internal("unable to read leadership entry"),
    }
}
