//! Locking that ignores poisoning.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// For data that is valid after every step of an update, so that a panic cannot corrupt it.
pub trait Lock<'a, Guard> {
    fn locked(&'a self) -> Guard;
}

impl<'a, T> Lock<'a, MutexGuard<'a, T>> for Mutex<T> {
    fn locked(&'a self) -> MutexGuard<'a, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(feature = "loom")]
impl<'a, T> Lock<'a, crate::sync::MutexGuard<'a, T>> for crate::sync::Mutex<T> {
    fn locked(&'a self) -> crate::sync::MutexGuard<'a, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
