//! Points in time as Go writes them in JSON (RFC 3339 with as many fractional
//! digits as are needed). The keyring only carries them; nothing replicated
//! reads a clock.

use std::fmt;

use chrono::{DateTime, Datelike as _, Timelike as _, Utc};

/// Seconds and nanoseconds since 1970-01-01T00:00:00Z.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp {
    /// Whole seconds, negative before 1970.
    pub seconds: i64,
    /// Fraction. Invariant: below 1_000_000_000.
    pub nanoseconds: u32,
}

impl Timestamp {
    /// Parses `2026-11-23T02:51:39.625493872Z`, with or without a fraction,
    /// with `Z` or a numeric offset. Digits past the ninth are dropped. `None`
    /// when it is anything else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let time = DateTime::parse_from_rfc3339(text).ok()?;
        let (seconds, nanoseconds) = (time.timestamp(), time.timestamp_subsec_nanos());
        // Unlike chrono, Go refuses lower case, a space and leap seconds.
        let is_strict = text.is_ascii() && !text.contains(['t', 'z', ' ']);
        (is_strict && nanoseconds < 1_000_000_000).then_some(Self {
            seconds,
            nanoseconds,
        })
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // chrono's calendar ends about 262,000 years either side of year 0.
        let (min, max) = (DateTime::<Utc>::MIN_UTC, DateTime::<Utc>::MAX_UTC);
        let limit = if self.seconds < 0 { min } else { max };
        let time = DateTime::from_timestamp(self.seconds, 0).unwrap_or(limit);
        let mut text = *b"-00-00T00:00:00.000000000";
        let (month, day) = (time.month(), time.day());
        let (hour, minute, second) = (time.hour(), time.minute(), time.second());
        let fields = [
            (1..3, month),
            (4..6, day),
            (7..9, hour),
            (10..12, minute),
            (13..15, second),
            (16..25, self.nanoseconds),
        ];
        for (place, mut number) in fields {
            for digit in text[place].iter_mut().rev() {
                (*digit, number) = (b'0' + (number % 10) as u8, number / 10);
            }
        }
        let text = str::from_utf8(&text).map_err(|_| fmt::Error)?;
        let text = text.trim_end_matches('0').trim_end_matches('.');
        write!(f, "{:04}{text}Z", time.year())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn known_instants_convert_both_ways() {
        for (text, seconds, nanoseconds) in [
            ("1970-01-01T00:00:00Z", 0, 0),
            ("2026-11-23T02:51:39.625493872Z", 1_795_402_299, 625_493_872),
            ("2000-02-29T23:59:59.5Z", 951_868_799, 500_000_000),
            ("1969-12-31T23:59:59Z", -1, 0),
        ] {
            let expected = Timestamp {
                seconds,
                nanoseconds,
            };
            assert_eq!(Timestamp::parse(text), Some(expected), "{text}");
            assert_eq!(expected.to_string(), text);
        }
    }

    #[test]
    fn offset_is_applied() {
        let utc = Timestamp::parse("2026-11-23T02:51:39Z");
        assert_eq!(Timestamp::parse("2026-11-23T04:51:39+02:00"), utc);
        assert_eq!(Timestamp::parse("2026-11-22T21:21:39-05:30"), utc);
    }

    #[test]
    fn malformed_text_is_refused() {
        for text in [
            "",
            "2026-11-23",
            "2026-13-01T00:00:00Z",
            "2025-02-29T00:00:00Z",
            "2026-11-23T24:00:00Z",
            "2026-11-23T02:51:39",
            "2026-11-23T02:51:39.Z",
            "2026-11-23T02:51:39+2:00",
            "2026-11-23 02:51:39Z",
            "2026-11-23t02:51:39z",
            "2016-12-31T23:59:60Z",
            "+026-11-23T02:51:39Z",
        ] {
            assert_eq!(Timestamp::parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn every_instant_survives_the_round_trip(
            seconds in -62_135_596_800_i64..253_402_300_800,
            nanoseconds in 0_u32..1_000_000_000,
        ) {
            let instant = Timestamp { seconds, nanoseconds };
            prop_assert_eq!(Timestamp::parse(&instant.to_string()), Some(instant));
        }

        #[test]
        fn any_text_is_answered(text in ".{0,40}") {
            let _ = Timestamp::parse(&text);
        }
    }
}
