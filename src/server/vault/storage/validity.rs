//! Tells whether a cached value is valid in a view, usually without reading storage.
//!
//! Secrets change far more often than the entries that control requests: keys, mounts, tokens and
//! policies. While the digest of those is unchanged, so is everything derived from them.

use std::sync::Mutex;

use super::Session;
use crate::physical::Reader;
use crate::types::StoredValue;
use crate::vault::{Result, lock};

/// The last view in which a cached value was found valid. The entries that decide this must lie
/// outside `logical/`.
#[derive(Default)]
pub(crate) struct Validated(Mutex<Option<(u128, u64)>>);

impl Validated {
    /// Whether `reader` has the same control entries as that view.
    pub(crate) fn covers(&self, reader: &dyn Reader) -> bool {
        mark(reader).is_some_and(|mark| *lock(&self.0) == Some(mark))
    }

    /// Records the view if the value `is_valid` in it, and returns `is_valid`.
    pub(crate) fn record(&self, reader: &dyn Reader, is_valid: bool) -> bool {
        if is_valid {
            *lock(&self.0) = mark(reader);
        }
        is_valid
    }
}

/// A value is copied in order to change it, so the copy has not been validated.
impl Clone for Validated {
    fn clone(&self) -> Self {
        Self::default()
    }
}

fn mark(reader: &dyn Reader) -> Option<(u128, u64)> {
    Some((reader.control_digest()?, reader.restore_epoch()))
}

/// The stored entries that a cached value was computed from.
#[derive(Default)]
pub(crate) struct Sources {
    entries: Vec<(String, Option<StoredValue>)>,
    validated: Validated,
}

impl Sources {
    /// Reads an entry, on which the value then depends.
    pub(crate) async fn read(
        &mut self,
        session: &Session,
        path: &str,
    ) -> Result<Option<StoredValue>> {
        debug_assert!(!path.starts_with("logical/"));
        let stored = session.stored(path).await?;
        self.entries.push((path.to_owned(), stored.clone()));
        Ok(stored)
    }

    /// Whether the view has the same entries.
    pub(crate) async fn are_current(&self, session: &Session) -> Result<bool> {
        if self.validated.covers(&*session.reader) {
            return Ok(true);
        }
        for (path, stored) in &self.entries {
            if session.stored(path).await? != *stored {
                return Ok(false);
            }
        }
        Ok(self.validated.record(&*session.reader, true))
    }
}
