//! What can be done for an entry before it is its turn: decoding, copying and
//! hashing need no state, and cost more than the rest.

use std::sync::Arc;

use crate::codec;
use crate::types::{
    CommandRef, Entry, EntryPayload, Membership, OperationRef, Pair, PreconditionRef, Record,
    RestoreStep, TransactionRef,
};

use super::digest::Sum;

/// An entry made ready to be applied, on any thread.
pub struct Ready<'a> {
    pub(super) entry: &'a Entry,
    pub(super) demand: Demand<'a>,
}

/// A snapshot's record made ready to be taken in, on any thread.
pub struct ReadyRecord {
    pub(super) record: Record,
    pub(super) sum: Sum,
}

impl From<Record> for ReadyRecord {
    fn from(record: Record) -> Self {
        let sum = Sum::of(&record.pair);
        Self { record, sum }
    }
}

/// What an entry asks of the store.
pub(super) enum Demand<'a> {
    Nothing,
    Membership(&'a Arc<Membership>),
    Change(Change<'a>),
    Restore(RestoreStep),
    /// A command so large that it is decoded only when it is its turn.
    Large(&'a [u8]),
    Undecodable,
}

/// A transaction with its pairs as the store will keep them.
pub(super) struct Change<'a> {
    pub preconditions: Vec<PreconditionRef<'a>>,
    pub edits: Edits<'a>,
}

/// Most transactions change one entry: memory that one thread takes and another
/// gives back costs more than the rest.
pub(super) enum Edits<'a> {
    One(Edit<'a>),
    Any(Vec<Edit<'a>>),
}

/// An operation of a [`Change`].
pub(super) enum Edit<'a> {
    Put(Pair, Sum),
    Delete(&'a str),
}

impl<'a> Ready<'a> {
    /// Makes an entry ready.
    #[must_use]
    pub fn new(entry: &'a Entry) -> Self {
        let demand = match &entry.payload {
            EntryPayload::Noop => Demand::Nothing,
            EntryPayload::Membership(membership) => Demand::Membership(membership),
            EntryPayload::Command(bytes) => match codec::borrow_command(bytes) {
                Some(Ok(CommandRef::Transaction(transaction))) => {
                    Demand::Change(Change::new(transaction))
                }
                Some(Ok(CommandRef::Restore(step))) => Demand::Restore(step),
                Some(Err(_)) => Demand::Undecodable,
                None => Demand::Large(bytes),
            },
        };
        Self { entry, demand }
    }
}

impl<'a> Change<'a> {
    pub fn new(transaction: TransactionRef<'a>) -> Self {
        let edits = match transaction.operations[..] {
            [only] => Edits::One(Edit::new(only)),
            _ => Edits::Any(transaction.operations.into_iter().map(Edit::new).collect()),
        };
        Self {
            preconditions: transaction.preconditions,
            edits,
        }
    }
}

impl<'a> Edit<'a> {
    pub fn key(&self) -> &str {
        match self {
            Self::Put(pair, _) => pair.key(),
            Self::Delete(key) => key,
        }
    }

    fn new(operation: OperationRef<'a>) -> Self {
        match operation {
            OperationRef::Put { key, value } => {
                let pair = Pair::new(key, value);
                let sum = Sum::of(&pair);
                Self::Put(pair, sum)
            }
            OperationRef::Delete { key } => Self::Delete(key),
        }
    }
}
