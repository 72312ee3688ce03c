//! The tokio runtime for peer I/O. On the runtime that serves clients, a heartbeat would
//! wait behind their requests, and a busy leader would lose its followers.

use std::io;
use std::sync::{Arc, OnceLock};
use std::thread::available_parallelism;

use futures_util::FutureExt;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::task::AbortOnDropHandle;

use super::network::ForwardHandler;

/// Shared by all nodes of the process, and started on first use.
pub(crate) fn peer_runtime() -> io::Result<&'static Handle> {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    loop {
        if let Some(runtime) = RUNTIME.get() {
            return Ok(runtime.handle());
        }
        let cores = available_parallelism().map_or(1, usize::from);
        let runtime = Builder::new_multi_thread()
            .worker_threads((cores / 4).clamp(1, 4))
            .thread_name("peer")
            .enable_all()
            .build()?;
        if let Err(duplicate) = RUNTIME.set(runtime) {
            duplicate.shutdown_background();
        }
    }
}

/// Makes `handler` run on the caller's runtime, because forwarded requests are client load.
pub(crate) fn on_current_runtime(handler: ForwardHandler) -> ForwardHandler {
    let Ok(runtime) = Handle::try_current() else {
        return handler;
    };
    Arc::new(move |hello, stream| {
        Box::pin(AbortOnDropHandle::new(runtime.spawn(handler(hello, stream))).map(drop))
    })
}
