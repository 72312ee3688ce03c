//! Runs a future in the caller's task, and moves it to its own only if the caller gives up.
//! Spawning every request would cost two trips through the scheduler.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use holdfast_server::vault::{abandoned, client_chain, with_client};
use tokio::runtime::Handle;

use super::admission::{CHARGE, Charge};
use crate::vault::{Exchange, VaultError, client_address};

/// A future that runs to completion even if it is dropped, though without costly work. It keeps
/// the memory of the current request charged until then, and turns a panic into an error.
pub(super) struct Uncancelled<T: Send + 'static> {
    work: Option<BoxFuture<'static, Result<T, VaultError>>>,
    charge: Option<Arc<Charge>>,
}

impl<T: Send + 'static> Uncancelled<T> {
    pub(super) fn new(work: BoxFuture<'static, Result<T, VaultError>>) -> Self {
        Self {
            work: Some(work),
            charge: CHARGE.try_with(Clone::clone).ok().flatten(),
        }
    }
}

impl<T: Send + 'static> Future for Uncancelled<T> {
    type Output = Result<T, VaultError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut work = self.work.take().expect("polled after completion");
        let stopped = |_| Poll::Ready(Err(VaultError::Internal("request handler stopped".into())));
        let poll = catch_unwind(AssertUnwindSafe(|| work.as_mut().poll(context)));
        let poll = poll.unwrap_or_else(stopped);
        self.work = poll.is_pending().then_some(work);
        poll
    }
}

impl<T: Send + 'static> Drop for Uncancelled<T> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(CHARGE.scope(self.charge.take(), abandoned(work)));
        }
    }
}

/// Gives `work` the exchange and the client of the current request, in any task.
pub(super) fn in_current_context<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let work = Exchange::scope(Exchange::current(), work);
    with_client(client_address(), client_chain(), work)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn dropped_work_completes() {
        let ((resume, resumed), (finish, finished)) = (oneshot::channel(), oneshot::channel());
        let work = Uncancelled::new(Box::pin(async { Ok(finish.send(resumed.await)) }));
        assert!(work.now_or_never().is_none());
        resume.send(7).unwrap();
        assert_eq!(finished.await, Ok(Ok(7)));
    }
}
