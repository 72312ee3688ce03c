//! Finds the version that a KV version 2 secret had at an earlier time, without an archive.

use holdfast_formats::duration::GoDuration;
use holdfast_formats::timestamp::Timestamp;
use http::StatusCode;
use serde_json::{Map, Value, json};

use super::call::{find, has_status};
use super::kv::Key;
use crate::cli::client::Client;

pub(super) const NEEDS_ARCHIVE: &str =
    "-snapshot with an earlier backup, or -at with continuous archiving";
pub(super) const RACED: &str = "another client wrote meanwhile";

/// The time to recover and the present, on the server's clock.
#[derive(Clone, Copy)]
pub(super) struct Times {
    pub at: Timestamp,
    pub now: Timestamp,
}

/// A secret's earlier state.
pub(super) enum Earlier {
    /// A version's number, or 0 if there was none, and its data unless it was deleted or has expired.
    Version(u64, Option<Map<String, Value>>),
    /// This version is still the newest. It cannot be read, because a client has deleted it since.
    Undeletable(u64),
    /// The versions cannot give it, for this reason.
    Failed(String),
}

pub(super) fn read_at(
    client: &Client,
    key: &Key,
    secret: &str,
    times: Times,
) -> anyhow::Result<Earlier> {
    let read = |segment, query: &Value| -> anyhow::Result<Value> {
        let response = find(client, &key.path_of(secret, segment), query)?;
        Ok(response.unwrap_or_default()["data"].take())
    };
    let metadata = read("metadata", &Value::Null)?;
    let (number, created, expires) = match version_at(&metadata, times.at) {
        Then::Live {
            number,
            created,
            expires,
        } => (number, created, expires),
        Then::Absent => return Ok(Earlier::Version(0, None)),
        Then::Deleted(number) => return Ok(Earlier::Version(number, None)),
        Then::Lost(reason) => {
            return Ok(Earlier::Failed(format!(
                "{reason}; it needs {NEEDS_ARCHIVE}"
            )));
        }
    };
    let version = read("data", &json!({"version": number}))?;
    // The secret may have been removed and written again since its metadata was read.
    if time(&version["metadata"], "created_time") != Some(created) {
        return Ok(Earlier::Failed(RACED.to_owned()));
    }
    if version["data"].is_object() || expires {
        return Ok(Earlier::Version(
            number,
            version["data"].as_object().cloned(),
        ));
    }
    // An undelete would give an expired version a new lifetime.
    let config = match find(
        client,
        &format!("{}/config", key.mount_path()),
        &Value::Null,
    ) {
        Err(error) if has_status(&error, StatusCode::FORBIDDEN) => None,
        config => Some(config?.unwrap_or_default()["data"].take()),
    };
    let has_expired = [&metadata].into_iter().chain(&config).any(|settings| {
        let lifetime = settings["delete_version_after"]
            .as_str()
            .and_then(|it| GoDuration::parse(it).ok());
        let seconds = lifetime
            .map_or(0, |it| it.as_milliseconds() / 1000)
            .cast_signed();
        0 < seconds && created.seconds.saturating_add(seconds) <= times.now.seconds
    });
    let deleted = format!("version {number} was current then, but is deleted");
    let undelete = format!("run `holdfast kv undelete -versions={number}` on the secret");
    Ok(match config {
        _ if has_expired => Earlier::Version(number, None),
        None => Earlier::Failed(format!(
            "{deleted}, and the token may not read the mount's config to see whether it has \
             expired; to bring it back anyway, {undelete}"
        )),
        _ if metadata["current_version"] == number => Earlier::Undeletable(number),
        _ => Earlier::Failed(format!("{deleted}; {undelete}, and try again")),
    })
}

/// What the metadata says about a secret at one time.
enum Then {
    /// Its first version is later.
    Absent,
    /// This version was current, but already deleted.
    Deleted(u64),
    /// This version was current and readable. It may have been deleted since.
    Live {
        number: u64,
        created: Timestamp,
        /// `delete_version_after`, and not a client, set its deletion time.
        expires: bool,
    },
    /// The versions cannot give the data, for this reason.
    Lost(String),
}

fn time(fields: &Value, name: &str) -> Option<Timestamp> {
    Timestamp::parse(fields[name].as_str()?)
}

fn version_at(metadata: &Value, at: Timestamp) -> Then {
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
            created,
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
        assert!(matches!(at(15), Then::Live { number: 9, .. }));
        assert!(matches!(at(35), Then::Live { number: 11, .. }));
        assert!(matches!(at(25), Then::Lost(_)));
    }
}
