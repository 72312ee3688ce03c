//! Reading an answer's body without trusting its length.

use http_body_util::BodyExt as _;
use hyper::body::{Body, Incoming};

/// A body that was not read.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The server sends more than an answer of this API can be.
    #[error("the response exceeds {bytes_max} bytes")]
    TooLarge {
        /// As much would have been read.
        bytes_max: usize,
    },
    /// The connection failed.
    #[error("failed to read the response")]
    Read(#[source] hyper::Error),
}

/// Reads the whole body, at most `bytes_max`.
pub async fn read(mut body: Incoming, bytes_max: usize) -> Result<Vec<u8>, BodyError> {
    if (bytes_max as u64) < body.size_hint().lower() {
        return Err(BodyError::TooLarge { bytes_max });
    }
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(BodyError::Read)?;
        if let Some(data) = frame.data_ref() {
            if bytes_max < bytes.len() + data.len() {
                return Err(BodyError::TooLarge { bytes_max });
            }
            bytes.extend_from_slice(data);
        }
    }
    Ok(bytes)
}
