//! `tidy`: deletes the leftover entries of deleted tokens, which other servers may have written.

use std::sync::Arc;

use super::{ACCESSOR_PREFIX, PARENT_PREFIX, Tokens, accessors, id_path, name_of, present_salt};
use crate::logical::Response;
use crate::vault::Result;

const BEGUN: &str = "Tidy operation successfully started. Any information from the operation will \
                     be printed to the server's logs.";

impl Tokens {
    /// Responds at once, and tidies in the background.
    pub(crate) fn begin_tidying(self: &Arc<Self>) -> Response {
        let tokens = Arc::clone(self);
        tokio::spawn(async move {
            let Ok(_turn) = tokens.tidy_turn.try_lock() else {
                return;
            };
            match tokens.tidy().await {
                Ok(count) => tracing::info!(count, "tidied entries of deleted tokens"),
                Err(error) => tracing::warn!(%error, "failed to tidy token entries"),
            }
        });
        Response {
            warnings: vec![BEGUN.to_owned()],
            status: Some(202),
            ..Response::default()
        }
    }

    async fn tidy(&self) -> Result<usize> {
        // The new scan also deletes expired leases that have no token.
        self.expiry.scan_again();
        let session = self.storage.session().await?;
        let salt = present_salt(&session).await?;
        let mut orphaned = Vec::new();
        for name in session.reader.list(ACCESSOR_PREFIX).await? {
            if let Some(accessor) = accessors::read(&session, &name).await? {
                let token = name_of(&salt, accessor.token_id.as_str());
                orphaned.push((format!("{ACCESSOR_PREFIX}{name}"), token));
            }
            tokio::task::consume_budget().await;
        }
        for parent in session.reader.list(PARENT_PREFIX).await? {
            let prefix = format!("{PARENT_PREFIX}{parent}");
            for child in session.reader.list(&prefix).await? {
                orphaned.push((format!("{prefix}{child}"), child));
            }
        }
        let mut count = 0;
        for (key, token) in orphaned {
            tokio::task::consume_budget().await;
            if session.stored(&id_path(&token)).await?.is_some() {
                continue;
            }
            let mut batch = session.batch();
            batch.expect(&id_path(&token), None);
            batch.delete(&key);
            batch.begin_removal();
            self.storage.commit(batch).await?;
            count += 1;
        }
        Ok(count)
    }
}
