//! Keeps deletes and other clean-up from filling the disk that they are meant to free.
//!
//! A precondition carries the whole value that it expects, so a conditional delete would log
//! as much as it frees. The leader instead checks the preconditions on its applied state and
//! logs only the operations, on condition that they directly follow that state in the log.

use std::sync::Arc;

use crate::disk::without_waiting;
use crate::node::state::cold;
use crate::node::state::reader::{unreadable, value_in};
use crate::physical::{PhysicalError, notes};
use crate::store::{Layers, View};
use crate::types::{Operation, Transaction};

/// An entry that the node cannot apply would block it, so such a write must fail
/// before it is proposed. This also brings the pages into the cache for the other checks and the
/// apply thread.
pub(super) async fn check_writable(
    transaction: &Transaction,
    state: Arc<View>,
) -> Result<(), PhysicalError> {
    if state.unsaved_bytes().is_none() {
        return Ok(());
    }
    let keys = || {
        let written = transaction.operations.iter();
        let written = written.map(|(Operation::Put { key, .. } | Operation::Delete { key })| key);
        written.chain(notes::split(transaction).1.iter().map(|it| &it.key))
    };
    let checked =
        match without_waiting(|| keys().try_for_each(|it| state.state().check_writable(it))) {
            Some(checked) => checked,
            None => {
                let keys = Vec::from_iter(keys().cloned());
                let check = move |it: &View| {
                    keys.iter()
                        .try_for_each(|key| it.state().check_writable(key))
                };
                Box::pin(cold::read(&state, check)).await?
            }
        };
    checked.map_err(unreadable)
}

pub(super) fn expected_bytes(transaction: &Transaction) -> usize {
    let preconditions = transaction.preconditions.iter();
    preconditions
        .map(|it| it.expected.as_ref().map_or(0, Vec::len))
        .sum()
}

/// A smaller transaction with the same effect and outcome on `state`. A conflict is logged
/// too, because callers take any outcome as proof that this node was the leader.
pub(super) fn equivalent(
    transaction: &Transaction,
    state: &View,
) -> Result<Transaction, PhysicalError> {
    let (note, preconditions) = notes::split(transaction);
    for precondition in preconditions {
        if value_in(state, &precondition.key)?.as_deref() != precondition.expected.as_deref() {
            return Ok(Transaction {
                preconditions: vec![precondition.clone()],
                operations: Vec::new(),
            });
        }
    }
    Ok(Transaction {
        preconditions: note.to_vec(),
        operations: transaction.operations.clone(),
    })
}
