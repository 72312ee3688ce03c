//! Bodies: the one type used everywhere, and reading them within bounds of size
//! and time.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Empty, Full};
use hyper::Request;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::header::EXPECT;

use super::patience::InFlight;

/// Why a body broke off.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// A request or response body.
pub type Body = UnsyncBoxBody<Bytes, BodyError>;

/// A body of these bytes.
pub fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// No body.
#[must_use]
pub fn empty() -> Body {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

/// Why a body was not taken.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// 413.
    #[error("http: request body too large")]
    TooLarge,
    /// 408: the client is too slow.
    #[error("request body did not arrive in time")]
    TimedOut,
    /// 400: the connection or the encoding broke.
    #[error("failed to read request body: {0}")]
    Broken(String),
    /// 500: the temporary file.
    #[error("failed to buffer request body: {0}")]
    Spool(#[source] std::io::Error),
    /// 507: the disk for the temporary file.
    #[error(
        "not enough space: {bytes} bytes are needed for the archive, {free} are free on the \
         disk, and {reserve} must stay free"
    )]
    NoRoom {
        /// Still to come, as far as their number was told.
        bytes: u64,
        /// On the file system of the folder.
        free: u64,
        /// For everything else on it.
        reserve: u64,
    },
}

/// Reads a whole body of at most `bytes_max` within `time_max`.
///
/// # Errors
/// See [`ReadError`]; a declared length over the limit is refused unread.
pub async fn read(body: Body, bytes_max: usize, time_max: Duration) -> Result<Bytes, ReadError> {
    let mut body = body;
    if body.size_hint().lower() > bytes_max as u64 {
        return Err(ReadError::TooLarge);
    }
    within(time_max, read_bounded(&mut body, bytes_max)).await?
}

/// A request as it arrives. Its body is read on a little when nobody wants the
/// rest, as after an early refusal: closing with bytes unread would reset the
/// connection, and the client might never see why. The connection is `in_flight`
/// until then.
pub(super) fn received(request: Request<Incoming>, in_flight: InFlight) -> Request<Body> {
    // Such a client sends nothing before it is asked to.
    let is_held_back = request.headers().contains_key(EXPECT);
    request.map(|body| {
        Received {
            body: Some((body, in_flight)),
            is_held_back,
        }
        .boxed_unsync()
    })
}

struct Received {
    /// None once dropped.
    body: Option<(Incoming, InFlight)>,
    is_held_back: bool,
}

impl HttpBody for Received {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.is_held_back = false;
        let Some((body, _)) = &mut self.body else {
            return Poll::Ready(None);
        };
        Pin::new(body).poll_frame(context).map_err(Into::into)
    }

    fn is_end_stream(&self) -> bool {
        self.body
            .as_ref()
            .is_none_or(|(body, _)| body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let body = self.body.as_ref();
        body.map_or_else(SizeHint::new, |(body, _)| body.size_hint())
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        let rest = self.body.take().filter(|(body, _)| !body.is_end_stream());
        let runtime = tokio::runtime::Handle::try_current();
        if let (Some((rest, in_flight)), Ok(runtime), false) = (rest, runtime, self.is_held_back) {
            runtime.spawn(async move {
                discard(rest).await;
                drop(in_flight);
            });
        }
    }
}

async fn discard(mut body: Incoming) {
    let discarding = async {
        let mut bytes_left = DISCARD_BYTES_MAX;
        while let Ok(Some(Ok(frame))) = within(DISCARD_PAUSE_MAX, body.frame()).await {
            let length = frame.data_ref().map_or(0, Bytes::len);
            match bytes_left.checked_sub(length) {
                Some(left) => bytes_left = left,
                None => return,
            }
        }
    };
    let _ = tokio::time::timeout(DISCARD_TIME_MAX, discarding).await;
}

const DISCARD_BYTES_MAX: usize = 64 << 20;
const DISCARD_TIME_MAX: Duration = Duration::from_secs(5);
const DISCARD_PAUSE_MAX: Duration = Duration::from_millis(500);

async fn read_bounded(body: &mut Body, bytes_max: usize) -> Result<Bytes, ReadError> {
    let mut first = Bytes::new();
    let mut whole = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| ReadError::Broken(error.to_string()))?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if first.len() + whole.len() + data.len() > bytes_max {
            return Err(ReadError::TooLarge);
        }
        // Most bodies are one frame: no copy for them.
        if first.is_empty() && whole.is_empty() {
            first = data;
        } else {
            whole.extend_from_slice(&std::mem::take(&mut first));
            whole.extend_from_slice(&data);
        }
    }
    Ok(if whole.is_empty() {
        first
    } else {
        whole.freeze()
    })
}

pub(super) async fn within<T>(
    limit: Duration,
    future: impl Future<Output = T>,
) -> Result<T, ReadError> {
    tokio::time::timeout(limit, future)
        .await
        .map_err(|_| ReadError::TimedOut)
}
