//! Drops repeated header lines from a subscription, before hyper counts them.
//!
//! At each reconnection, `vault proxy` appends its current token and namespace to the headers of
//! all earlier attempts. A day's outage gives 17,000 lines, of which only the last token is valid.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use hyper::Request;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, BufReader, ReadBuf};

const SUBSCRIPTION: &[u8] = b"GET /v1/sys/events/subscribe/";
const REPEATED: [&[u8]; 2] = [b"x-vault-token:", b"x-vault-namespace:"];
/// Weeks of attempts. The listener's time limit for a head applies too.
const READ_BYTES_MAX: u64 = 64 << 20;
/// For one line, and for all that are kept. hyper judges a longer head as it came.
const KEPT_BYTES_MAX: usize = 64 << 10;

/// A connection whose first bytes were read ahead.
pub(super) struct Replayed<S> {
    first: Bytes,
    stream: S,
}

/// If the connection's first request is a subscription, keeps the last of each repeated line.
pub(super) async fn drop_repeats<S: AsyncRead + Unpin>(mut stream: S) -> io::Result<Replayed<S>> {
    let mut first = Vec::with_capacity(1024);
    while first.len() < SUBSCRIPTION.len()
        && SUBSCRIPTION.starts_with(&first)
        && 0 < stream.read_buf(&mut first).await?
    {}
    if first.starts_with(SUBSCRIPTION) {
        first = read_head(&first, &mut stream).await?;
    }
    let first = first.into();
    Ok(Replayed { first, stream })
}

/// Whether a refusal of `request` must close its connection, so that the next attempt comes first.
pub(super) fn is_subscription<B>(request: &Request<B>) -> bool {
    request
        .uri()
        .path()
        .as_bytes()
        .starts_with(&SUBSCRIPTION[b"GET ".len()..])
}

/// The head that begins with `first`, followed by whatever was read beyond it.
async fn read_head(first: &[u8], stream: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut input = BufReader::new(AsyncReadExt::chain(first, stream.take(READ_BYTES_MAX)));
    let (mut head, mut last) = (Vec::new(), REPEATED.map(|_| Vec::new()));
    let ending = loop {
        let (mut line, mut bounded) = (Vec::new(), (&mut input).take(KEPT_BYTES_MAX as u64));
        bounded.read_until(b'\n', &mut line).await?;
        if !line.ends_with(b"\n") || line.len() <= 2 || KEPT_BYTES_MAX < head.len() {
            break line;
        }
        let names =
            |name: &&[u8]| (line.get(..name.len())).is_some_and(|it| it.eq_ignore_ascii_case(name));
        match REPEATED.iter().position(names) {
            Some(position) => last[position] = line,
            None => head.extend(line),
        }
    };
    let unread = input.get_ref().get_ref().0;
    Ok([&head, &last.concat(), &ending, input.buffer(), unread].concat())
}

impl<S: AsyncRead + Unpin> AsyncRead for Replayed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.first.is_empty() {
            return Pin::new(&mut self.stream).poll_read(context, buffer);
        }
        let count = self.first.len().min(buffer.remaining());
        buffer.put_slice(&self.first[..count]);
        self.first.advance(count);
        if self.first.is_empty() {
            self.first = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Replayed<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn passed(text: &str, split: usize) -> String {
        let (one, other) = text.as_bytes().split_at(split.min(text.len()));
        let (stream, mut read) = (AsyncReadExt::chain(one, other), String::new());
        let mut replayed = drop_repeats(stream).await.unwrap();
        replayed.read_to_string(&mut read).await.unwrap();
        read
    }

    #[tokio::test]
    async fn only_the_head_of_a_subscription_changes() {
        let line = "GET /v1/sys/events/subscribe/kv* HTTP/1.1\r\n";
        let rest = "X-Vault-Token: a\r\nHost: h\r\nx-vault-token: b\r\n\r\nX-Vault-Token: c\r\n";
        let kept = "Host: h\r\nx-vault-token: b\r\n\r\nX-Vault-Token: c\r\n";
        let long = format!("{line}A: {}\r\n{rest}", "a".repeat(KEPT_BYTES_MAX));
        for split in 0..130 {
            assert_eq!(
                passed(&[line, rest].concat(), split).await,
                [line, kept].concat()
            );
            for same in [
                "",
                "GET",
                &line[..35],
                &format!("GET /v1/kv/a\r\n{rest}"),
                &long,
            ] {
                assert_eq!(passed(same, split).await, same);
            }
        }
    }
}
