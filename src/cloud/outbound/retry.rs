//! The one retry policy for outside services: exponential backoff with jitter.

use std::io::Read as _;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, RETRY_AFTER};
use http::{Request, Response};
use http_body_util::Full;
use object_store::{BackoffConfig, RetryConfig};

use super::exchange::receive;
use super::{ClientError, Remote, pool};

const RETRIES: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// A server that asks for a longer pause is not retried, because a client is waiting.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// AWS reports these with status 400.
const THROTTLED: [&str; 3] = [
    "Throttling",
    "RequestLimitExceeded",
    "LimitExceededException",
];

/// Sends a request that is safe to repeat, over a pooled connection, and repeats it after a
/// transient failure. `body_bytes_max` bounds the response, also after decompression.
pub async fn call(
    remote: &Remote,
    request: Request<Bytes>,
    body_bytes_max: usize,
) -> Result<Response<Vec<u8>>, ClientError> {
    let mut retries = 0;
    loop {
        let response = pool::send(remote, request.clone().map(Full::new));
        let result = receive(&remote.origin, response, body_bytes_max).await;
        match pause(&result, retries) {
            Some(pause) => tokio::time::sleep(pause).await,
            None => {
                return decompressed(result?, body_bytes_max).ok_or_else(|| ClientError::Shape {
                    origin: remote.origin.clone(),
                    what: "the gzip body, within its size limit,",
                });
            }
        }
        retries += 1;
    }
}

/// The same policy for object_store, which retries by itself.
pub(crate) fn for_object_store() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: PAUSE_MIN,
            max_backoff: PAUSE_MAX,
            base: 2.0,
        },
        max_retries: RETRIES as usize,
        retry_timeout: Duration::from_secs(120),
    }
}

/// How long to wait before the next attempt; `None` if `result` is final.
fn pause(result: &Result<Response<Vec<u8>>, ClientError>, retries: u32) -> Option<Duration> {
    let asked = match result {
        Ok(response) if is_transient(response) => response.headers().get(RETRY_AFTER),
        Err(ClientError::Connect { .. } | ClientError::Http { .. }) => None,
        _ => return None,
    };
    let seconds = asked.and_then(|value| value.to_str().ok()?.parse().ok());
    let mut jitter = [0];
    aws_lc_rs::rand::fill(&mut jitter).ok()?;
    let backoff = PAUSE_MIN * (1 << retries) * (256 + u32::from(jitter[0])) / 512;
    let pause = backoff.max(Duration::from_secs(seconds.unwrap_or(0)));
    (retries < RETRIES && pause <= PAUSE_MAX).then_some(pause)
}

fn is_transient(response: &Response<Vec<u8>>) -> bool {
    match response.status().as_u16() {
        408 | 429 | 500 | 502..=504 => true,
        400 => {
            let text = String::from_utf8_lossy(response.body());
            THROTTLED.iter().any(|code| text.contains(code))
        }
        _ => false,
    }
}

/// Some servers compress a response although the request does not offer it.
fn decompressed(mut response: Response<Vec<u8>>, bytes_max: usize) -> Option<Response<Vec<u8>>> {
    let encoding = response.headers_mut().remove(CONTENT_ENCODING);
    if encoding.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"gzip")) {
        let compressed = std::mem::take(response.body_mut());
        let mut decoder = flate2::read::GzDecoder::new(&*compressed).take(bytes_max as u64 + 1);
        decoder.read_to_end(response.body_mut()).ok()?;
    }
    (response.body().len() <= bytes_max).then_some(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_failures_are_retried_and_not_for_ever() {
        let pause = |status: u16, after: &str, body: &str, retries| {
            let response = Response::builder()
                .status(status)
                .header(RETRY_AFTER, after);
            pause(&Ok(response.body(body.into()).unwrap()), retries)
        };
        assert!(pause(400, "", "ThrottlingException", 0).unwrap() <= PAUSE_MIN);
        assert!(4 * PAUSE_MIN <= pause(503, "", "", RETRIES - 1).unwrap());
        assert_eq!(pause(429, "2", "", 0), Some(Duration::from_secs(2)));
        assert_eq!(pause(429, "3600", "", 0), None);
        assert_eq!(pause(503, "", "", RETRIES), None);
        for status in [200, 400, 403, 404, 501] {
            assert_eq!(pause(status, "1", "", 0), None);
        }
    }
}
