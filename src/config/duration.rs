//! Durations as Go writes them.

use std::time::Duration;

use crate::membership::GoDuration;

pub(super) const EXPECTED: &str = "a duration such as \"10s\" or \"1h30m\"";

/// `1h30m`, `500ms`, `2d`; a bare number is seconds. `None` for anything else,
/// negative ones and those beyond Go's 292 years. The result is capped at a hundred
/// years, so that it can be added to a timestamp.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    const MAX: Duration = Duration::from_secs(100 * 366 * 86_400);
    let text = text.trim();
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    // The prefix lets the text be empty, and rules out a sign.
    let go = |text: &str| {
        let nanoseconds = GoDuration::parse(&format!("0h{text}")).ok()?.nanoseconds;
        Some(Duration::from_nanos(nanoseconds.try_into().ok()?))
    };
    let mut total = Duration::ZERO;
    // Go has neither days nor bare seconds.
    for part in text.split_inclusive('d') {
        total = total.checked_add(match part.strip_suffix('d') {
            Some(part) => {
                let (before, days) = part.split_at(part.trim_end_matches(is_number).len());
                go(before)? + go(&format!("{days}h"))? * 24
            }
            None if text.chars().all(is_number) => go(&format!("{part}s"))?,
            None => go(part)?,
        })?;
    }
    (!text.is_empty() && i64::try_from(total.as_nanos()).is_ok()).then_some(total.min(MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_as_go_does() {
        for (text, milliseconds) in [
            ("10s", Some(10_000)),
            ("1h30m", Some(5_400_000)),
            ("1.5s", Some(1500)),
            ("500ms", Some(500)),
            ("2d", Some(172_800_000)),
            ("1h1.5d1s", Some(133_201_000)),
            ("d", None),
            ("1d5", None),
            ("0", Some(0)),
            ("0s", Some(0)),
            ("90", Some(90_000)),
            ("", None),
            ("s", None),
            ("10x", None),
            ("1h30", None),
            ("-5s", None),
            ("1e9h", None),
            ("99999999999h", None),
        ] {
            assert_eq!(
                parse(text).map(|value| value.as_millis()),
                milliseconds,
                "{text}"
            );
        }
    }
}
