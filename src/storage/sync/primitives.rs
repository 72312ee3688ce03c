//! The primitives outside of loom.

pub use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, atomic};

pub use arc_swap::ArcSwap;
pub use tokio::sync::oneshot;

/// Threads.
pub mod thread {
    pub use std::thread::{Builder, JoinHandle};
}
