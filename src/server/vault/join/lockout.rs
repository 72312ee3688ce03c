//! Shows on every node that self-initialization may have left no way in.
//!
//! The warning is stored, so that it outlives the founder's process. It ends once an operator has
//! got in: with a write of a policy, a root token from the seal, or recovery keys.

use std::sync::Arc;
use std::time::Duration;

use super::Joiner;
use crate::physical::Problem;
use crate::vault::storage::LOCKOUT;
use crate::vault::storage::seal_config::read_seal_config;
use crate::vault::tasks::{Tasks, Wake, When};
use crate::vault::{Result, lock};

const INTERVAL: Duration = Duration::from_secs(1);

impl Joiner {
    pub(crate) fn watch_lockout(self: &Arc<Self>, tasks: &Tasks) {
        let task = ("lockout warning", When::Unsealed, Wake::Every(INTERVAL));
        tasks.spawn(task, self, |joiner, has_ended| {
            Box::pin(joiner.read_lockout(has_ended))
        });
    }

    pub(crate) fn lockout_problem(&self) -> Option<Problem> {
        let warning = lock(&self.lockout).clone();
        (warning.filter(|_| !self.storage.is_sealed())).map(Problem::warning)
    }

    // The entry arrives with the keyring, so an unsealed node without it will never get it.
    async fn read_lockout(&self, has_ended: &mut bool) -> Result<()> {
        if *has_ended {
            return Ok(());
        }
        let session = self.storage.local_session().await?;
        let warning = match session.value(LOCKOUT).await? {
            Some(text) if read_seal_config(&session).await?.secret_threshold == 0 => {
                Some(String::from_utf8_lossy(&text).into_owned())
            }
            _ => None,
        };
        *has_ended = warning.is_none();
        *lock(&self.lockout) = warning;
        Ok(())
    }
}
