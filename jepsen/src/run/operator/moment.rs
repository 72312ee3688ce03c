//! Converts between the harness's clock and the times in the API.

use std::time::{Duration, SystemTime};

use holdfast_formats::timestamp::Timestamp;
use serde_json::Value;

/// Reads an RFC 3339 time. Anything else, such as an empty field, counts as 1970.
pub fn parse(text: &Value) -> SystemTime {
    let time = text.as_str().and_then(Timestamp::parse).unwrap_or_default();
    SystemTime::UNIX_EPOCH + Duration::new(time.seconds.try_into().unwrap_or(0), time.nanoseconds)
}

/// The inverse of [`parse`].
pub fn print(time: SystemTime) -> String {
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let time = Timestamp {
        seconds: since.as_secs().cast_signed(),
        nanoseconds: since.subsec_nanos(),
    };
    time.to_string()
}

/// Whether `time` lies at least `seconds` back.
pub fn is_older(time: SystemTime, seconds: u64) -> bool {
    time + Duration::from_secs(seconds) <= SystemTime::now()
}

/// Whether `time` lies at least `seconds` ahead.
pub fn is_ahead(time: SystemTime, seconds: u64) -> bool {
    SystemTime::now() + Duration::from_secs(seconds) <= time
}
