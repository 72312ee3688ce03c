//! Lets a sender write a small message to an idle connection itself, which saves waking the
//! connection's task. The write never blocks: the task finishes what the socket does not take.

use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll, Waker};

use tokio::io::AsyncWrite;
use tokio::sync::Notify;

use crate::lock::Lock;

/// Holds a connection's writer while its task has nothing to send.
pub(super) struct Direct<W> {
    /// The writer, and the rest of a write that the task must finish and flush.
    idle: Mutex<Option<(W, Option<Vec<u8>>)>>,
    unfinished: Notify,
}

impl<W: AsyncWrite + Unpin> Direct<W> {
    pub fn new() -> Self {
        Self {
            idle: Mutex::new(None),
            unfinished: Notify::new(),
        }
    }

    /// Writes the encoded `message`, or returns it if the connection is not idle.
    pub fn write<T>(&self, message: T, encode: impl FnOnce(T) -> Vec<u8>) -> Result<(), T> {
        let mut idle = self.idle.try_lock();
        let Ok(Some((writer, rest @ None))) = idle.as_deref_mut() else {
            return Err(message);
        };
        let (mut bytes, mut writer) = (encode(message), Pin::new(writer));
        let context = &mut Context::from_waker(Waker::noop());
        // After an error, the task meets it again and ends the connection.
        if let Poll::Ready(Ok(count)) = writer.as_mut().poll_write(context, &bytes) {
            bytes.drain(..count);
        }
        if !bytes.is_empty() || !matches!(writer.poll_flush(context), Poll::Ready(Ok(()))) {
            *rest = Some(bytes);
            self.unfinished.notify_one();
        }
        Ok(())
    }

    /// Lends a flushed `writer` to senders, until `work` arrives or a write stays unfinished. Returns
    /// the bytes that the task must write first, and flush. Cancelling this drops the writer.
    pub async fn lend<T>(
        &self,
        writer: W,
        work: impl Future<Output = T>,
    ) -> (W, Vec<u8>, Option<T>) {
        let (before, loan) = (self.idle.locked().replace((writer, None)), Loan(self));
        assert!(before.is_none(), "a peer has one connection");
        let arrived = tokio::select! {
            arrived = work => Some(arrived),
            () = self.unfinished.notified() => None,
        };
        let (writer, rest) = loan.0.idle.locked().take().expect("senders only borrow it");
        (writer, rest.unwrap_or_default(), arrived)
    }
}

struct Loan<'a, W>(&'a Direct<W>);

impl<W> Drop for Loan<'_, W> {
    fn drop(&mut self) {
        self.0.idle.locked().take();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[tokio::test]
    async fn task_finishes_a_partial_write_before_any_other() {
        let ((writer, mut reader), direct) = (duplex(4), Direct::new());
        let write = |text: &'static str| direct.write(text, Vec::from);
        assert_eq!(write("early"), Err("early"));
        let mut task = Box::pin(direct.lend(writer, std::future::pending::<()>()));
        assert!((&mut task).now_or_never().is_none());
        assert_eq!(["ab", "cdefgh", "x"].map(write), [Ok(()), Ok(()), Err("x")]);
        let (writer, rest, _) = task.await;
        assert_eq!(rest, b"efgh");
        assert!(
            direct
                .lend(writer, std::future::pending::<()>())
                .now_or_never()
                .is_none()
        );
        assert_eq!(write("late"), Err("late"));
        let mut received = Vec::new();
        reader.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"abcd");
    }
}
