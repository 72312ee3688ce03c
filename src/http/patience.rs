//! How long a connection may be silent: long between requests, short inside
//! the head of one. A client that dribbles header bytes keeps nothing.
//!
//! The stream ends (as if the client had closed) when time is up. While a
//! request is being answered there is no limit here: its body has its own. But
//! whose system takes nothing more of an answer is not waited for, either. (A client
//! of HTTP/2 can also hold back a stream alone: that is not noticed here.)

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// Requests of one connection that are being answered, and how many were.
#[derive(Debug, Default)]
pub struct Activity {
    started: AtomicUsize,
    finished: AtomicUsize,
    /// hyper does not read again by itself when it has answered; the wait for
    /// the next request is timed only if it does.
    reader: AtomicWaker,
}

impl Activity {
    /// Counts one request until the guard is dropped.
    #[must_use]
    pub fn begin(self: &Arc<Self>) -> InFlight {
        self.started.fetch_add(1, Ordering::Relaxed);
        InFlight(Arc::clone(self))
    }

    /// (in flight, finished).
    fn counts(&self) -> (usize, usize) {
        let finished = self.finished.load(Ordering::Relaxed);
        let started = self.started.load(Ordering::Relaxed);
        (started.saturating_sub(finished), finished)
    }
}

/// One request being answered.
pub struct InFlight(Arc<Activity>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, Ordering::Relaxed);
        if let (0, _) = self.0.counts() {
            self.0.reader.wake();
        }
    }
}

/// The limits of one connection.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// Between requests.
    pub idle: Duration,
    /// From the first byte of a request's head to its last.
    pub head: Duration,
    /// Until more of an answer is taken.
    pub write: Duration,
}

/// A stream that ends when patience does.
pub struct Impatient<S> {
    stream: S,
    activity: Arc<Activity>,
    patience: Patience,
    finished_seen: usize,
    head_begun: bool,
    deadline: Instant,
    /// Set to `deadline` only when the stream has to wait, because resetting takes a lock.
    timer: Pin<Box<Sleep>>,
    /// Since nothing more was taken of what is written.
    stuck: Option<Pin<Box<Sleep>>>,
}

impl<S> Impatient<S> {
    /// Watches `stream`, which has just been opened: the first request is
    /// waited for as the head of one.
    pub fn new(stream: S, activity: Arc<Activity>, patience: Patience) -> Self {
        let deadline = Instant::now() + patience.head;
        Self {
            stream,
            activity,
            patience,
            finished_seen: 0,
            head_begun: true,
            deadline,
            timer: Box::pin(tokio::time::sleep_until(deadline)),
            stuck: None,
        }
    }

    fn restart(&mut self, limit: Duration) {
        self.deadline = Instant::now() + limit;
    }

    /// What came of writing, or an error once it has waited for too long.
    fn watched<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_ready() {
            self.stuck = None;
            return written;
        }
        let limit = self.patience.write;
        let begin = || Box::pin(tokio::time::sleep(limit));
        let stuck = self.stuck.get_or_insert_with(begin);
        let is_over = stuck.as_mut().poll(context).is_ready();
        match is_over {
            true => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            false => Poll::Pending,
        }
    }
}

/// hyper doubles a connection's buffer whenever a read fills it, up to 400 KiB that no budget
/// counts. It also allocates another buffer while the body's reader still holds a chunk. Shorter
/// reads keep each buffer at 16 KiB, and still let a longer head through.
fn read_some(
    stream: &mut (impl AsyncRead + Unpin),
    context: &mut Context<'_>,
    buffer: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    const BYTES_MAX: usize = 15 << 10;
    if buffer.remaining() <= BYTES_MAX {
        return Pin::new(stream).poll_read(context, buffer);
    }
    let mut part = ReadBuf::new(buffer.initialize_unfilled_to(BYTES_MAX));
    let result = Pin::new(stream).poll_read(context, &mut part);
    let length = part.filled().len();
    buffer.advance(length);
    result
}

impl<S: AsyncRead + Unpin> AsyncRead for Impatient<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        this.activity.reader.register(context.waker());
        let (in_flight, finished) = this.activity.counts();
        if finished != this.finished_seen {
            this.finished_seen = finished;
            this.head_begun = false;
            let idle = this.patience.idle;
            this.restart(idle);
        }
        let before = buffer.filled().len();
        if read_some(&mut this.stream, context, buffer)?.is_ready() {
            let progressed = buffer.filled().len() > before;
            if progressed && in_flight == 0 && !this.head_begun {
                this.head_begun = true;
                let head = this.patience.head;
                this.restart(head);
            }
            return Poll::Ready(Ok(()));
        }
        if 0 < in_flight {
            return Poll::Pending;
        }
        if this.timer.deadline() != this.deadline {
            this.timer.as_mut().reset(this.deadline);
        }
        this.timer.as_mut().poll(context).map(Ok)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Impatient<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.watched(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = Pin::new(&mut self.stream).poll_flush(context);
        self.watched(context, written)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let written = Pin::new(&mut self.stream).poll_shutdown(context);
        self.watched(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.watched(context, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn patience(write: Duration) -> Patience {
        let (idle, head) = (Duration::ZERO, Duration::ZERO);
        Patience { idle, head, write }
    }

    #[tokio::test]
    async fn answer_that_nobody_takes_ends_the_connection() {
        let (client, server) = tokio::io::duplex(10);
        let limit = Duration::from_millis(50);
        let mut server = Impatient::new(server, Arc::default(), patience(limit));
        let error = server.write_all(&[7; 11]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(client);
    }

    #[tokio::test]
    async fn answer_that_is_taken_slowly_is_written_whole() {
        let (mut client, server) = tokio::io::duplex(10);
        let limit = Duration::from_millis(500);
        let mut server = Impatient::new(server, Arc::default(), patience(limit));
        let reader = tokio::spawn(async move {
            let mut piece = [0; 10];
            for _ in 0..12 {
                tokio::time::sleep(limit / 10).await;
                client.read_exact(&mut piece).await.unwrap();
            }
        });
        server.write_all(&[7; 120]).await.unwrap();
        reader.await.unwrap();
    }
}
