//! Finds the version that a KV version 2 secret had at an earlier time, from its metadata alone.

use holdfast_formats::timestamp::Timestamp;
use serde_json::Value;

/// What the metadata says about a secret at one time.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Then {
    /// Its first version is later.
    Absent,
    /// This version was current, but already deleted.
    Deleted(u64),
    /// This version was current and readable. It may have been deleted since.
    Live {
        number: u64,
        /// `delete_version_after`, and not a client, set its deletion time.
        expires: bool,
    },
    /// The versions cannot give the data, for this reason.
    Lost(String),
}

pub(super) fn version_at(metadata: &Value, at: Timestamp) -> Then {
    let time = |version: &Value, name| Timestamp::parse(version[name].as_str()?);
    let versions = metadata["versions"].as_object().into_iter().flatten();
    let mut versions = Vec::from_iter(versions.filter_map(|(number, version)| {
        Some((
            number.parse::<u64>().ok()?,
            time(version, "created_time")?,
            version,
        ))
    }));
    versions.sort_by_key(|version| version.0);
    let count = versions.iter().take_while(|it| it.1 <= at).count();
    if versions[count..].iter().any(|it| it.1 <= at) {
        return Then::Lost("the versions' times are out of order".to_owned());
    }
    let Some(&(number, created, version)) = versions[..count].last() else {
        let is_later = time(metadata, "created_time").is_some_and(|it| at < it);
        return match versions.first() {
            Some((2.., ..)) if !is_later => {
                Then::Lost("max_versions has removed the versions of that time".to_owned())
            }
            _ => Then::Absent,
        };
    };
    match time(version, "deletion_time") {
        Some(deleted) if deleted <= at => Then::Deleted(number),
        _ if version["destroyed"] == true => Then::Lost(format!(
            "version {number} was current then, but is destroyed"
        )),
        deleted => Then::Live {
            number,
            // An expiry is a whole number of seconds after the creation.
            expires: deleted.is_some_and(|it| it.nanoseconds == created.nanoseconds),
        },
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn versions_in_another_order_than_their_times_give_no_answer() {
        let time = |second| format!("2026-01-01T00:00:{second}.5Z");
        let version = |second| json!({"created_time": time(second), "deletion_time": ""});
        let versions = json!({"9": version(10), "10": version(30), "11": version(20)});
        let metadata = json!({"created_time": time(10), "versions": versions});
        let at = |second| version_at(&metadata, Timestamp::parse(&time(second)).unwrap());
        let live = |number| Then::Live {
            number,
            expires: false,
        };
        assert_eq!((at(15), at(35)), (live(9), live(11)));
        assert!(matches!(at(25), Then::Lost(_)));
    }
}
