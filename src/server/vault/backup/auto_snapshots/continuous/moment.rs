//! The text of `at`: an age, or a time as the API, the log, the metrics or the web UI print it.

use crate::logical::fields::nanoseconds;
use crate::membership::timestamp::Timestamp;

/// The result and `now` are in microseconds since 1970.
pub(super) fn parse(text: &str, now: u64) -> Option<u64> {
    // A bare number could also be a log index or a Unix time.
    if text.ends_with(['s', 'm', 'h', 'd']) {
        let age = u64::try_from(nanoseconds(text).ok()?).ok()?;
        return Some(now.saturating_sub(age / 1000));
    }
    let time = Timestamp::parse(text).or_else(|| with_spaces(text))?;
    let seconds = u64::try_from(time.seconds).unwrap_or(0);
    Some(seconds * 1_000_000 + u64::from(time.nanoseconds / 1000))
}

/// `2026-03-01 12:00:00 ZONE`. Without an offset, or with a name such as CST, it is ambiguous.
fn with_spaces(text: &str) -> Option<Timestamp> {
    let (date, rest) = text.split_once(' ')?;
    let (time, zone) = rest.split_at(rest.find([' ', '+', '-', 'Z'])?);
    let offset = match zone.trim_start() {
        "Z" | "UTC" | "GMT" | "+0000 UTC" => "Z".to_owned(),
        zone => {
            // Browsers print a typographic minus.
            let zone = zone.replace('\u{2212}', "-");
            let offset = zone.strip_prefix("UTC").or(zone.strip_prefix("GMT"));
            let (sign, digits) = offset.unwrap_or(&zone).split_at_checked(1)?;
            let (hours, minutes) = match digits.split_once(':') {
                Some(parts) => parts,
                None if digits.len() == 4 => digits.split_at_checked(2)?,
                None => (digits, "00"),
            };
            format!("{sign}{:02}:{minutes}", hours.parse::<u8>().ok()?)
        }
    };
    Timestamp::parse(&format!("{date}T{time}{offset}"))
}
