//! What this node knows of the storage when it cannot reach it: the entries
//! that it was asked for last. A database that is gone must not make a vault
//! look uninitialised.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::SharedStorage;
use crate::physical::{BoxFuture, PhysicalError, Reader};
use crate::types::StoredValue;

/// Entries remembered, at most.
const ENTRIES_MAX: usize = 4096;
/// Where tokens are kept. Anybody can ask for one that there is not: remembering
/// its absence would push out what is needed.
const TOKENS: &str = "sys/token/id/";
/// After the storage failed, how long nobody waits for it again.
const SPARED_FOR: Duration = Duration::from_secs(1);

/// The values last seen.
#[derive(Default)]
pub(super) struct Remembered {
    values: Mutex<BTreeMap<String, Option<StoredValue>>>,
    failed: Mutex<Option<(Instant, PhysicalError)>>,
    epoch: AtomicU64,
}

/// Reads the newest value of each entry, or the one remembered.
pub(super) struct LocalReader {
    pub(super) storage: Arc<dyn SharedStorage>,
    pub(super) remembered: Arc<Remembered>,
}

impl Remembered {
    /// The last `Fence::epoch` that this node saw.
    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Records the epoch that a read found, unless another read has replaced `before`, the
    /// epoch known when this one began.
    pub(super) fn note_epoch(&self, before: u64, found: u64) {
        let order = Ordering::Relaxed;
        let _ = self.epoch.compare_exchange(before, found, order, order);
    }

    fn recent_failure(&self) -> Option<PhysicalError> {
        let failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = |(at, _): &&(Instant, PhysicalError)| at.elapsed() < SPARED_FOR;
        failed
            .as_ref()
            .filter(recent)
            .map(|(_, error)| error.clone())
    }

    fn note(&self, failure: Option<PhysicalError>) {
        let mut failed = self.failed.lock().unwrap_or_else(PoisonError::into_inner);
        *failed = failure.map(|error| (Instant::now(), error));
    }

    fn keep(&self, key: &str, value: Option<StoredValue>) -> Option<StoredValue> {
        let mut values = self.values.lock().unwrap_or_else(PoisonError::into_inner);
        // The same bytes keep their place in memory: what was made of them
        // holds.
        if let Some(held) = values.get(key)
            && *held == value
        {
            return held.clone();
        }
        if value.is_none() && key.starts_with(TOKENS) {
            values.remove(key);
            return None;
        }
        if ENTRIES_MAX <= values.len() {
            values.clear();
        }
        values.insert(key.to_owned(), value.clone());
        value
    }

    fn value(&self, key: &str, error: PhysicalError) -> Result<Option<StoredValue>, PhysicalError> {
        let values = self.values.lock().unwrap_or_else(PoisonError::into_inner);
        values.get(key).cloned().ok_or(error)
    }
}

impl Reader for LocalReader {
    fn value<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>> {
        Box::pin(async move {
            if let Some(error) = self.remembered.recent_failure() {
                return self.remembered.value(key, error);
            }
            match self.storage.values(&[key]).await {
                Ok(mut values) => {
                    self.remembered.note(None);
                    Ok(self.remembered.keep(key, values.pop().flatten()))
                }
                Err(error) => {
                    self.remembered.note(Some(error.clone()));
                    self.remembered.value(key, error)
                }
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        Box::pin(async move { self.storage.picture().await?.list(prefix).await })
    }

    fn is_consistent(&self) -> bool {
        false
    }

    fn restore_epoch(&self) -> u64 {
        self.remembered.epoch()
    }

    fn applied_index(&self) -> u64 {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Pair;

    fn some() -> StoredValue {
        Pair::new("", b"{}").stored()
    }

    #[test]
    fn tokens_that_there_are_not_push_out_nothing() {
        let remembered = Remembered::default();
        let value = |key: &str| remembered.value(key, PhysicalError::NotRunning);
        remembered.keep("core/seal-config", Some(some()));
        remembered.keep("core/migration", None);
        for number in 0..=ENTRIES_MAX {
            remembered.keep(&format!("{TOKENS}h{number}"), None);
        }
        assert!(value("core/seal-config").unwrap().is_some());
        assert!(value("core/migration").unwrap().is_none());
        assert!(value(&format!("{TOKENS}h1")).is_err());
    }

    #[test]
    fn revoked_token_is_forgotten() {
        let remembered = Remembered::default();
        let token = format!("{TOKENS}h1");
        remembered.keep(&token, Some(some()));
        remembered.keep(&token, None);
        assert!(remembered.value(&token, PhysicalError::NotRunning).is_err());
    }
}
