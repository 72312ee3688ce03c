//! Installs a full copy of the primary as a restore: the entries are staged through the log,
//! and one last log entry swaps them in on every node.

use std::collections::BTreeMap;

use tokio::sync::mpsc;

use super::follower::Follower;
use super::scope::hash;
use super::state::Edit;
use super::wire::Round;
use super::{Replication, failed};
use crate::physical::{PhysicalError, RestoreEntries};
use crate::types::{Operation, Pair};
use crate::vault::storage::dr::Role;
use crate::vault::{Result, lock};

/// `None` completes the copy. If the channel closes without it, the restore is aborted.
type Part = Option<Vec<(String, Vec<u8>)>>;

impl<'a> Follower<'a> {
    pub(super) async fn install_copy(&mut self, round: &Round) -> Result<()> {
        let replication = self.replication;
        lock(&replication.activity).is_copying = true;
        let (sender, receiver) = mpsc::channel(1);
        let (staged, restored) = tokio::join!(
            self.stage(round, sender),
            replication.storage.log()?.restore(entries_of(receiver))
        );
        // The edit has kept other writers out until the swap.
        drop(staged?);
        restored?;
        tracing::info!(
            index = round.position.point.index,
            "installed a full copy of the DR primary"
        );
        let mut activity = lock(&replication.activity);
        (activity.is_copying, activity.wants_copy) = (false, false);
        activity.copies += 1;
        Ok(())
    }

    /// Returns `None` if the restore failed first.
    async fn stage(
        &mut self,
        round: &Round,
        sender: mpsc::Sender<Part>,
    ) -> Result<Option<Edit<'a>>> {
        let keys = round
            .keys
            .as_ref()
            .ok_or_else(|| failed("the copy has no keys"))?;
        let mut digest = 0u128;
        while let Some((_, operations)) = self.wire.receive_change().await? {
            self.current().await?;
            let entries = result_of(operations);
            digest = entries
                .iter()
                .map(|(key, value)| hash(&Pair::new(key, value)))
                .fold(digest, u128::wrapping_add);
            if sender.send(Some(entries)).await.is_err() {
                return Ok(None);
            }
        }
        self.verify(digest, round)?;
        // A free slot shows that the restore has begun, so any later fence aborts it.
        let Ok(slot) = sender.reserve().await else {
            return Ok(None);
        };
        let mut edit = Edit::begin(self.replication).await?;
        edit.settle().await?;
        self.check(&edit.state)?;
        let mut state = self.adopted(&edit.state, round);
        state.is_discarding = false;
        if state.role == Role::Bootstrapping {
            state.role = Role::Secondary;
            // They were made with key shares that no longer apply.
            state.operation_tokens.clear();
        }
        let local = self
            .bookkeeping(&edit, Some(keys), &state, (round, &round.position))
            .await?;
        slot.send(Some(result_of(local.operations)));
        Ok(sender.send(None).await.ok().map(|()| edit))
    }
}

impl Replication {
    /// Begins and aborts an empty restore. That displaces a copy staged by any leader, whose
    /// final entry has no precondition.
    pub(super) async fn abort_staged_copy(&self) -> Result<()> {
        match self
            .storage
            .log()?
            .restore(Box::new(std::iter::once(Err(incomplete()))))
            .await
        {
            Err(
                error @ (PhysicalError::NotLeader
                | PhysicalError::Busy
                | PhysicalError::Unavailable { .. }),
            ) => Err(error.into()),
            _ => Ok(()),
        }
    }
}

/// The entries that `operations` leave in empty storage.
fn result_of(operations: Vec<Operation>) -> Vec<(String, Vec<u8>)> {
    let mut entries = BTreeMap::new();
    for operation in operations {
        match operation {
            Operation::Put { key, value } => entries.insert(key, value),
            Operation::Delete { key } => entries.remove(&key),
        };
    }
    entries.into_iter().collect()
}

fn entries_of(mut receiver: mpsc::Receiver<Part>) -> RestoreEntries {
    let parts = std::iter::from_fn(move || match receiver.blocking_recv() {
        Some(part) => Some(part?.into_iter().map(Ok).collect()),
        None => Some(vec![Err(incomplete())]),
    });
    Box::new(parts.flatten())
}

fn incomplete() -> PhysicalError {
    PhysicalError::Refused {
        reason: "the copy of the DR primary is incomplete".to_owned(),
    }
}
