//! The tokio runtime for peer I/O. On the runtime that serves clients, a heartbeat would
//! wait behind their requests, and a busy leader would lose its followers.

use std::io;
use std::sync::{Mutex, PoisonError};
use std::thread::available_parallelism;

use tokio::runtime::{Builder, Handle, Runtime};

/// One node's runtime, started on first use.
#[derive(Default)]
pub(crate) struct PeerRuntime(Mutex<Option<Runtime>>);

impl PeerRuntime {
    pub fn handle(&self) -> io::Result<Handle> {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(runtime) = &*slot {
            return Ok(runtime.handle().clone());
        }
        let cores = available_parallelism().map_or(1, usize::from);
        let runtime = Builder::new_multi_thread()
            .worker_threads((cores / 4).clamp(1, 4))
            .thread_name("peer")
            .enable_all()
            .build()?;
        Ok(slot.insert(runtime).handle().clone())
    }
}

impl Drop for PeerRuntime {
    fn drop(&mut self) {
        // A plain drop blocks, and a node may be dropped by an asynchronous task.
        if let Some(runtime) = self.0.get_mut().ok().and_then(Option::take) {
            runtime.shutdown_background();
        }
    }
}
