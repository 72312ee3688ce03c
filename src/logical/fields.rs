//! Fields of a logical request, converted as leniently as real servers do:
//! numbers may come as text, text as numbers, durations as seconds or as Go
//! writes them. Errors are in their words.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::GoDuration;
use super::VaultError;

/// Commas make many items of little text, and each takes far more memory than its text.
const ITEMS_MAX: usize = 100_000;

/// The fields of one request.
#[derive(Clone, Copy)]
pub struct Fields<'a> {
    body: Option<&'a Map<String, Value>>,
}

impl<'a> Fields<'a> {
    /// Of a body; without one every field is absent.
    pub fn of(body: Option<&'a Map<String, Value>>) -> Self {
        Self { body }
    }

    fn raw(self, name: &str) -> Option<&'a Value> {
        self.body?.get(name)
    }

    /// Whether it was sent, whatever it says.
    pub fn has(self, name: &str) -> bool {
        self.raw(name).is_some()
    }

    /// Whether a duration was sent. As in Vault, null leaves a duration unchanged.
    pub fn has_duration(self, name: &str) -> bool {
        self.raw(name).is_some_and(|value| !value.is_null())
    }

    /// Text; empty when absent.
    ///
    /// # Errors
    /// `BadRequest`, as of all below.
    pub fn text(self, name: &str) -> Result<String, VaultError> {
        match self.raw(name) {
            None | Some(Value::Null) => Ok(String::new()),
            Some(Value::String(text)) => Ok(text.clone()),
            Some(Value::Number(number)) => Ok(number.to_string()),
            Some(Value::Bool(value)) => Ok(u8::from(*value).to_string()),
            Some(other) => Err(unconvertible(name, "string", other)),
        }
    }

    /// A boolean; `None` when absent.
    pub fn boolean(self, name: &str) -> Result<Option<bool>, VaultError> {
        let text = match self.raw(name) {
            None => return Ok(None),
            Some(Value::Null) => return Ok(Some(false)),
            Some(Value::Bool(value)) => return Ok(Some(*value)),
            Some(Value::String(text)) => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            Some(other) => return Err(unconvertible(name, "bool", other)),
        };
        match text.as_str() {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Some(true)),
            "" | "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Some(false)),
            _ => Err(invalid(
                name,
                "'' cannot parse value as 'bool': strconv.ParseBool: invalid syntax",
            )),
        }
    }

    /// A count; 0 when absent.
    pub fn count(self, name: &str) -> Result<u64, VaultError> {
        let parsed = self.integer(name)?;
        u64::try_from(parsed).map_err(|_| negative(name, parsed))
    }

    /// A number, negative or not; 0 when absent.
    pub fn integer(self, name: &str) -> Result<i64, VaultError> {
        let text = match self.raw(name) {
            None | Some(Value::Null) => return Ok(0),
            Some(Value::Bool(value)) => return Ok(i64::from(*value)),
            Some(Value::String(text)) if text.is_empty() => return Ok(0),
            Some(Value::String(text)) => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            Some(other) => return Err(unconvertible(name, "int", other)),
        };
        integer(&text).map_err(|reason| {
            let text = format!("'' cannot parse value as 'int': strconv.ParseInt: {reason}");
            invalid(name, &text)
        })
    }

    /// A list of texts; one alone is a list, too. Empty when absent.
    pub fn texts(self, name: &str) -> Result<Vec<String>, VaultError> {
        match self.raw(name) {
            None | Some(Value::Null) => Ok(Vec::new()),
            Some(Value::Array(values)) => {
                let texts = values.iter().map(|value| match value {
                    Value::String(text) => Ok(text.clone()),
                    Value::Number(number) => Ok(number.to_string()),
                    other => Err(unconvertible(name, "string", other)),
                });
                texts.collect()
            }
            Some(Value::String(text)) if text.is_empty() => Ok(Vec::new()),
            Some(_) => Ok(vec![self.text(name)?]),
        }
    }

    /// A list; `None` when absent. Commas separate the items of a text, but not those of an
    /// array. Blank items stay, so that a restriction does not become an empty list.
    pub fn items(self, name: &str) -> Result<Option<Vec<String>>, VaultError> {
        if !self.has(name) {
            return Ok(None);
        }
        let texts = self.texts(name)?;
        let is_text = self.raw(name).is_some_and(Value::is_string);
        let parts = texts
            .iter()
            .flat_map(|text| text.split(move |letter| is_text && letter == ','));
        let items = Vec::from_iter(parts.take(ITEMS_MAX + 1).map(|part| part.trim().to_owned()));
        match items.len() <= ITEMS_MAX {
            true => Ok(Some(items)),
            false => Err(invalid(name, &format!("more than {ITEMS_MAX} items"))),
        }
    }

    /// The [`items`](Self::items) that are not blank.
    pub fn comma_texts(self, name: &str) -> Result<Option<Vec<String>>, VaultError> {
        Ok(self
            .items(name)?
            .map(|items| items.into_iter().filter(|item| !item.is_empty()).collect()))
    }

    /// Names with a text each: an object, or `name=text`. `None` when absent.
    pub fn pairs(self, name: &str) -> Result<Option<BTreeMap<String, String>>, VaultError> {
        let Some(Value::Object(fields)) = self.raw(name) else {
            let texts = self.texts(name)?;
            let pairs = texts.iter().map(|text| {
                let (key, value) = text
                    .split_once('=')
                    .ok_or_else(|| invalid(name, "expected an object or key=value pairs"))?;
                Ok((key.to_owned(), value.to_owned()))
            });
            let pairs: BTreeMap<_, _> = pairs.collect::<Result<_, VaultError>>()?;
            return Ok(Some(pairs).filter(|pairs| !pairs.is_empty()));
        };
        let values = Fields::of(Some(fields));
        let pairs = fields
            .keys()
            .map(|key| Ok((key.clone(), values.text(key)?)));
        pairs.collect::<Result<_, VaultError>>().map(Some)
    }

    /// Whole seconds; 0 when absent.
    pub fn seconds(self, name: &str) -> Result<u64, VaultError> {
        let text = match self.raw(name) {
            None | Some(Value::Null) => return Ok(0),
            Some(Value::String(text)) if text.is_empty() => return Ok(0),
            Some(Value::String(text)) => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            Some(_) => return Err(invalid(name, "could not parse duration from input")),
        };
        let seconds = seconds(&text).map_err(|reason| invalid(name, &reason))?;
        u64::try_from(seconds).map_err(|_| negative(name, seconds))
    }
}

/// As Go's `ParseInt` with base 0.
pub fn integer(text: &str) -> Result<i64, &'static str> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    };
    let lower = digits.to_ascii_lowercase();
    let (radix, digits) = match lower.get(..2) {
        Some("0x") => (16, &lower[2..]),
        Some("0b") => (2, &lower[2..]),
        Some("0o") => (8, &lower[2..]),
        _ if lower.len() > 1 && lower.starts_with('0') => (8, &lower[1..]),
        _ => (10, lower.as_str()),
    };
    if digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return Err("invalid syntax");
    }
    i64::from_str_radix(&format!("{sign}{digits}"), radix).map_err(|_| "value out of range")
}

/// The same as [`nanoseconds`], cut to whole seconds.
fn seconds(text: &str) -> Result<i64, String> {
    Ok(nanoseconds(text)? / SECOND)
}

const SECOND: i64 = 1_000_000_000;

/// A span as real servers take it: seconds, days (`1d`), or as Go writes it.
/// Nothing is 0.
pub fn nanoseconds(text: &str) -> Result<i64, String> {
    let whole = |count: i64, seconds: i64| {
        let span = count.checked_mul(seconds * SECOND);
        span.ok_or_else(|| {
            "multiplication of durations resulted in overflow, one operand may be too large"
                .to_owned()
        })
    };
    if text.is_empty() {
        return Ok(0);
    }
    if let Ok(seconds) = text.parse::<i64>() {
        return whole(seconds, 1);
    }
    if let Some(days) = text.strip_suffix('d')
        && let Ok(days) = days.parse::<i64>()
    {
        return whole(days, 86_400);
    }
    let duration = GoDuration::parse(text).map_err(|error| error.to_string())?;
    Ok(duration.nanoseconds)
}

fn negative(name: &str, value: i64) -> VaultError {
    invalid(name, &format!("cannot provide negative value '{value}'"))
}

fn unconvertible(name: &str, wanted: &str, given: &Value) -> VaultError {
    let kind = match given {
        Value::Array(_) => "[]interface {}",
        _ => "map[string]interface {}",
    };
    let text = format!("'' expected type '{wanted}', got unconvertible type '{kind}'");
    invalid(name, &text)
}

fn invalid(name: &str, reason: &str) -> VaultError {
    VaultError::BadRequest(format!(
        "Field validation failed: error converting input for field \"{name}\": {reason}"
    ))
}

/// Seconds in the forms clients write: `90`, `"90"`, `"1h30m"`, `"2d"`.
pub fn seconds_of(value: &Value) -> Option<u64> {
    match value {
        Value::Number(number) => number.as_u64(),
        Value::String(text) => text_seconds(text.trim()),
        _ => None,
    }
}

fn text_seconds(text: &str) -> Option<u64> {
    const DAY_SECONDS: u64 = 86_400;
    if text.is_empty() {
        return Some(0);
    }
    if let Ok(seconds) = text.parse() {
        return Some(seconds);
    }
    if let Some(days) = text.strip_suffix('d')
        && let Ok(days) = days.parse::<u64>()
    {
        return days.checked_mul(DAY_SECONDS);
    }
    let duration = GoDuration::parse(text).ok()?;
    u64::try_from(duration.nanoseconds / 1_000_000_000).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fields(value: &Value) -> Fields<'_> {
        Fields::of(value.as_object())
    }

    fn refusal<T: std::fmt::Debug>(result: Result<T, VaultError>) -> String {
        let text = result.expect_err("must be refused").to_string();
        let prefix = "Field validation failed: error converting input for field \"x\": ";
        text.strip_prefix(prefix).expect(&text).to_owned()
    }

    // As a real OpenBao 2.7.2 was seen to take them.
    #[test]
    fn booleans() {
        for (given, expected) in [
            (json!({}), None),
            (json!({"x": null}), Some(false)),
            (json!({"x": true}), Some(true)),
            (json!({"x": "true"}), Some(true)),
            (json!({"x": 1}), Some(true)),
            (json!({"x": "1"}), Some(true)),
            (json!({"x": 0}), Some(false)),
            (json!({"x": ""}), Some(false)),
        ] {
            assert_eq!(fields(&given).boolean("x").unwrap(), expected, "{given}");
        }
        for (given, reason) in [
            (
                json!({"x": "maybe"}),
                "'' cannot parse value as 'bool': strconv.ParseBool: invalid syntax",
            ),
            (
                json!({"x": [1]}),
                "'' expected type 'bool', got unconvertible type '[]interface {}'",
            ),
            (
                json!({"x": {}}),
                "'' expected type 'bool', got unconvertible type 'map[string]interface {}'",
            ),
        ] {
            assert_eq!(refusal(fields(&given).boolean("x")), reason);
        }
    }

    #[test]
    fn counts() {
        for (given, expected) in [
            (json!({}), 0),
            (json!({"x": null}), 0),
            (json!({"x": ""}), 0),
            (json!({"x": 12}), 12),
            (json!({"x": "12"}), 12),
            (json!({"x": "0x10"}), 16),
            (json!({"x": true}), 1),
        ] {
            assert_eq!(fields(&given).count("x").unwrap(), expected, "{given}");
        }
        for (given, reason) in [
            (
                json!({"x": "abc"}),
                "'' cannot parse value as 'int': strconv.ParseInt: invalid syntax",
            ),
            (
                json!({"x": " 7"}),
                "'' cannot parse value as 'int': strconv.ParseInt: invalid syntax",
            ),
            (
                json!({"x": 1.5}),
                "'' cannot parse value as 'int': strconv.ParseInt: invalid syntax",
            ),
            (
                json!({"x": "99999999999999999999"}),
                "'' cannot parse value as 'int': strconv.ParseInt: value out of range",
            ),
            (
                json!({"x": []}),
                "'' expected type 'int', got unconvertible type '[]interface {}'",
            ),
            // A real server takes it for 2^64 - 5.
            (json!({"x": -5}), "cannot provide negative value '-5'"),
        ] {
            assert_eq!(refusal(fields(&given).count("x")), reason);
        }
    }

    #[test]
    fn durations_in_seconds() {
        for (given, expected) in [
            (json!({}), 0),
            (json!({"x": ""}), 0),
            (json!({"x": 5}), 5),
            (json!({"x": "5"}), 5),
            (json!({"x": "2m3s"}), 123),
            (json!({"x": "1d"}), 86_400),
            (json!({"x": "500ms"}), 0),
            (json!({"x": "1500ms"}), 1),
        ] {
            assert_eq!(fields(&given).seconds("x").unwrap(), expected, "{given}");
        }
        for (given, reason) in [
            (json!({"x": "bogus"}), "time: invalid duration \"bogus\""),
            (
                json!({"x": "1w"}),
                "time: unknown unit \"w\" in duration \"1w\"",
            ),
            (json!({"x": 1.5}), "time: missing unit in duration \"1.5\""),
            (json!({"x": -5}), "cannot provide negative value '-5'"),
            (json!({"x": "-5s"}), "cannot provide negative value '-5'"),
            (json!({"x": true}), "could not parse duration from input"),
            (json!({"x": {}}), "could not parse duration from input"),
            (
                json!({"x": "99999999999999999999"}),
                "time: invalid duration \"99999999999999999999\"",
            ),
            (
                json!({"x": 99_999_999_999_u64}),
                "multiplication of durations resulted in overflow, one operand may be too large",
            ),
        ] {
            assert_eq!(refusal(fields(&given).seconds("x")), reason);
        }
    }

    #[test]
    fn list_has_a_limit() {
        let items = |count| fields(&json!({"x": ",".repeat(count)})).items("x");
        assert_eq!(items(ITEMS_MAX - 1).unwrap().unwrap().len(), ITEMS_MAX);
        assert_eq!(refusal(items(ITEMS_MAX)), "more than 100000 items");
    }

    #[test]
    fn texts() {
        for (given, expected) in [
            (json!({}), ""),
            (json!({"x": null}), ""),
            (json!({"x": "a"}), "a"),
            (json!({"x": 5}), "5"),
            (json!({"x": 1.5}), "1.5"),
            (json!({"x": true}), "1"),
        ] {
            assert_eq!(fields(&given).text("x").unwrap(), expected, "{given}");
        }
        assert_eq!(
            refusal(fields(&json!({"x": ["a"]})).text("x")),
            "'' expected type 'string', got unconvertible type '[]interface {}'"
        );
    }
}
