//! The parser of request bodies, compared with `serde_json`.

use holdfast::http::json::decode_object;
use serde_json::Value;

/// Valid JSON that Holdfast refuses on purpose.
const LIMITS: [&str; 4] = [
    "max depth",
    "too many values",
    "is reserved",
    "type float64",
];

/// Both parsers accept the same bodies with the same values, and an accepted body
/// survives being stored and read back.
pub fn json(bytes: &[u8]) {
    let ours = match decode_object(bytes) {
        Ok(object) => object.map_or(Value::Null, Value::Object),
        Err(error) => {
            let theirs = serde_json::from_slice(bytes);
            let is_valid = matches!(theirs, Ok(Value::Object(_) | Value::Null));
            let is_limit = LIMITS.iter().any(|limit| error.0.ends_with(limit));
            return assert!(is_limit || !is_valid, "refused valid JSON: {error}");
        }
    };
    let stored = ours.to_string();
    assert_eq!(serde_json::from_str::<Value>(&stored).expect(&stored), ours);
    // Like Go, Holdfast takes the first value and replaces unpaired surrogates.
    let mut first = serde_json::Deserializer::from_slice(bytes);
    match <Value as serde::Deserialize>::deserialize(&mut first) {
        Ok(theirs) => assert_eq!(ours, theirs),
        Err(_) if bytes.trim_ascii().is_empty() => assert_eq!(ours, Value::Null),
        Err(error) => assert!(
            error.to_string().contains("hex escape"),
            "accepted invalid JSON: {error}"
        ),
    }
}
