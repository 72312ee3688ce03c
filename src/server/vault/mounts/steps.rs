//! Runs a backend's [`Step`]s on the active node.

use std::sync::Arc;
use std::time::SystemTime;

use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::{MountStorage, StoredMount};
use crate::clock;
use crate::logical::{NextSteps, Step};
use crate::vault::storage::{Committed, Storage};
use crate::vault::{Result, VaultError, internal, invites_retry};

const OUTSIDE_MAX: usize = 16;

/// The steps of one mount that belong together.
pub(crate) struct Steps<'a> {
    storage: &'a Arc<Storage>,
    mount: &'a StoredMount,
    /// Background work takes turns, so that it holds few views and database connections.
    turn: Option<&'a Mutex<()>>,
    /// A restore invalidates what earlier steps have seen.
    restore_epoch: Option<u64>,
    warnings: Vec<String>,
}

impl<'a> Steps<'a> {
    pub(crate) fn new(storage: &'a Arc<Storage>, mount: &'a StoredMount) -> Self {
        Self {
            storage,
            mount,
            turn: None,
            restore_epoch: None,
            warnings: Vec::new(),
        }
    }

    pub(super) fn in_turn(self, turn: &'a Mutex<()>) -> Self {
        let turn = Some(turn);
        Self { turn, ..self }
    }

    /// As [`Self::run`], for a client that waits. An error never makes the server repeat the request.
    /// Returns the warnings.
    pub(crate) async fn finish(mut self, first: Step) -> Result<Vec<String>> {
        match self.run(first).await {
            Ok(Committed::Applied) => Ok(self.warnings),
            Ok(Committed::Conflict) => internal("storage changed meanwhile: try again"),
            Err(error) if invites_retry(&error) => internal(&format!("interrupted: {error}")),
            Err(error) => Err(error),
        }
    }

    /// Runs `first` and all that follow. Returns the first error, or else whether any conflicted.
    pub(crate) async fn run(&mut self, first: Step) -> Result<Committed> {
        let (mut steps, mut outside) = (vec![first], JoinSet::new());
        let mut outcome = Ok(Committed::Applied);
        loop {
            let step = steps.pop_if(|_| outside.len() < OUTSIDE_MAX);
            if step.is_some() && !self.storage.serves_clients() {
                return Err(VaultError::NoActiveNode);
            }
            let next = match step {
                Some(Step::Transaction(step)) => self.transaction(step).await,
                Some(Step::Outside(work)) => {
                    outside.spawn(work);
                    continue;
                }
                Some(Step::Warning(text)) => {
                    tracing::warn!(mount = self.mount.entry.path(), "{text}");
                    self.warnings.push(text);
                    continue;
                }
                None => match outside.join_next().await {
                    Some(Ok(next)) => next.map(Some),
                    Some(Err(_)) => Err(VaultError::Internal("a step was interrupted".to_owned())),
                    None => return outcome,
                },
            };
            match next {
                Ok(Some(next)) => steps.extend(next),
                Ok(None) => outcome = outcome.and(Ok(Committed::Conflict)),
                Err(error) => outcome = outcome.and(Err(error)),
            }
            tokio::task::yield_now().await;
        }
    }

    /// `None` after a conflict.
    async fn transaction(
        &mut self,
        step: impl FnOnce(Arc<dyn crate::logical::Storage>, SystemTime) -> NextSteps,
    ) -> Result<Option<Vec<Step>>> {
        let _turn = match self.turn {
            Some(turn) => Some(turn.lock().await),
            None => None,
        };
        let session = Arc::new(self.storage.session().await?);
        let epoch = session.reader.restore_epoch();
        if *self.restore_epoch.get_or_insert(epoch) != epoch {
            return Ok(None);
        }
        let entries = MountStorage::acting(self.storage, Arc::clone(&session), &self.mount.entry);
        let next = step(entries.clone(), clock::now()).await?;
        if !entries.has_writes() {
            return Ok(Some(next));
        }
        let mut batch = session.batch();
        batch.expect(&self.mount.storage_path, Some(&self.mount.stored));
        entries.drain_into(&mut batch);
        Ok((self.storage.commit(batch).await? == Committed::Applied).then_some(next))
    }
}
