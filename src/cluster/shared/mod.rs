//! Storage that all nodes reach by themselves (a database, a file), where raft
//! does no more than elect who writes.
//!
//! [`SharedBackend`] joins the two: entries live in a [`SharedStorage`], the
//! life of the cluster in the raft node. Reads go to the storage, on every
//! node: a picture taken after the question holds every acknowledged write.
//! Writes go through the leader's `writer`, step by step.
//!
//! Invariant: a step replaces the `fence` that this leader left, in the same
//! act as the entries. The leader of a later term puts its own fence there
//! first. So what a former leader sends afterwards, however late, finds another
//! fence and does nothing. No clock takes part.

mod backend;
pub mod database;
pub mod fence;
mod history;
pub mod journal;
mod leading;
mod monitor;
pub mod plan;
#[cfg(feature = "postgresql")]
pub mod postgresql;
mod record;
mod reports;
mod view;
mod writer;

use std::sync::Arc;

use crate::physical::{BoxFuture, PhysicalError, Reader};
use crate::types::{Pair, StoredValue};
pub use backend::{SharedBackend, over_database, stop_on_rollback};
pub use plan::Change;

/// Decides on the next fence from the present one, both as stored.
pub type Succession<'a> =
    dyn Fn(Option<&[u8]>) -> Result<Vec<u8>, PhysicalError> + Send + Sync + 'a;

/// Entries of a page, at most.
pub const PAGE_ENTRIES_MAX: usize = 1000;
/// Bytes of values after which a page ends.
pub const PAGE_BYTES: usize = 1 << 20;

/// Why a step was not confirmed.
#[derive(Debug, Clone)]
pub enum StepError {
    /// It was certainly not taken.
    NotTaken(PhysicalError),
    /// It was not, and never will be: something in it does not fit in.
    Refused {
        /// What the storage says.
        reason: String,
    },
    /// It may have been, or may still be.
    Unknown {
        /// What happened.
        reason: String,
    },
}

/// Entries outside of raft. Every call ends in bounded time, also when the
/// storage does not answer.
pub trait SharedStorage: Send + Sync + 'static {
    /// A consistent picture that holds all that was written before the call.
    ///
    /// # Errors
    /// `Unavailable` when the storage cannot be reached.
    fn picture(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>>;

    /// As [`Self::picture`], for [`Physical::first_view`](crate::physical::Physical::first_view).
    /// A wrapper around other storage should forward it.
    fn first_view(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>> {
        self.picture()
    }

    /// The present values at `keys`, all of one moment.
    ///
    /// # Errors
    /// As [`Self::picture`].
    fn values<'a>(
        &'a self,
        keys: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<StoredValue>>, PhysicalError>>;

    /// Entries behind the one at `after` (`None`: the first ones), in an order
    /// that stays the same; none at the end. At most [`PAGE_ENTRIES_MAX`], and
    /// about [`PAGE_BYTES`] unless the first is longer. For storage that nobody
    /// writes to: pages are not of one moment.
    ///
    /// # Errors
    /// As [`Self::picture`].
    fn page<'a>(
        &'a self,
        after: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<Pair>, PhysicalError>>;

    /// All or nothing: if the fence is `expected`, makes it `next` and applies
    /// `changes`. `false`: it is another one, and nothing was done.
    ///
    /// # Errors
    /// See [`StepError`].
    fn step<'a>(
        &'a self,
        expected: &'a [u8],
        next: &'a [u8],
        changes: &'a [Change<'a>],
    ) -> BoxFuture<'a, Result<bool, StepError>>;

    /// Replaces the fence by what `succession` makes of it, with nobody
    /// writing in between. Steps under way end first, or are ended: one whose
    /// sender sleeps holds up nobody.
    ///
    /// # Errors
    /// Of `succession`; `Unavailable`, after which the fence may be replaced
    /// all the same.
    fn seize<'a>(
        &'a self,
        succession: &'a Succession<'a>,
    ) -> BoxFuture<'a, Result<Vec<u8>, PhysicalError>>;
}

/// Random text that tells one try from the next.
#[must_use]
pub fn stamp() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

fn unavailable(reason: &str) -> PhysicalError {
    let reason = reason.to_owned();
    PhysicalError::Unavailable { reason }
}

#[cfg(test)]
mod tests;
