//! Locking that ignores poisoning.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// For data that is valid after every step of an update, so that a panic cannot corrupt it.
pub trait Lock<T> {
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T> Lock<T> for Mutex<T> {
    fn locked(&self) -> MutexGuard<'_, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
