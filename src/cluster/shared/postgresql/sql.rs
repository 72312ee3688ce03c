//! The statements, in OpenBao's table layout: an entry's path is taken apart
//! at its slashes.

use holdfast_postgresql::literal;

use super::super::database::{KEYRING_KEY, SEAL_CONFIG_KEY};
use super::super::fence::FENCE_KEY;
use super::super::{PAGE_BYTES, PAGE_ENTRIES_MAX};

/// Makes the current transaction's commit wait for fsync. It is part of every write
/// because a session setting does not survive a pooler in transaction mode.
const DURABLE: &str = "set_config('synchronous_commit', \
    replace(current_setting('synchronous_commit'), 'off', 'on'), true)";
/// Ends the current transaction if its node stops responding. Returns no row.
const IDLE_LIMIT: &str = "SELECT WHERE set_config('idle_in_transaction_session_timeout', \
    coalesce(nullif(current_setting('idle_in_transaction_session_timeout'), '0'), '60s'), \
    true) IS NULL;";

/// Statements for one table.
pub(super) struct Statements {
    /// Applies the connection string's run-time parameters; may be empty.
    pub(super) settings: String,
    pub(super) create: [String; 2],
    /// `path`, `key` → `value`.
    pub(super) value: String,
    /// Arrays of `path` and `key` → position from 1, `value`.
    pub(super) values: String,
    /// `path`, first name, limit → up to that many keys and that many folders.
    pub(super) list: String,
    /// `path` and `key` of an entry → those behind it: `path`, `key`, `value`.
    pub(super) page: String,
    /// Begins a picture; the fence and the seal configuration, in hexadecimal.
    pub(super) picture: String,
    /// Columns with the fence, and whether there is a keyring and a seal configuration.
    pub(super) survey: String,
    /// Fence expected, fence to be; then arrays: what goes (`path`, `key`),
    /// what is set (`parent_path`, `path`, `key`, `value`). One row if the
    /// fence was the one expected. A condition on the database goes between the two parts.
    pub(super) step: [String; 2],
    /// The fence, locked.
    pub(super) lock_fence: String,
    /// A fence in the place of a locked one.
    pub(super) replace_fence: String,
    /// A first fence; no row if there is one by now.
    pub(super) insert_fence: String,
    /// Of the table of OpenBao's lock: whether there is one; whether it is
    /// held.
    pub(super) foreign_lock: [String; 2],
}

/// Where an entry is: `parent_path`, `path` and `key`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) parent: String,
    pub(super) path: String,
    pub(super) key: String,
}

impl Place {
    pub(super) fn of(storage_path: &str) -> Self {
        let (folder, key) = match storage_path.rsplit_once('/') {
            Some((folder, key)) => (Some(folder), key),
            None => (None, storage_path),
        };
        let (parent, path) = match folder {
            None => (String::new(), "/".to_owned()),
            Some(folder) => {
                let parent = match folder.rsplit_once('/') {
                    Some((parent, _)) => format!("/{parent}/"),
                    None => "/".to_owned(),
                };
                (parent, format!("/{folder}/"))
            }
        };
        Self {
            parent,
            path,
            key: key.to_owned(),
        }
    }
}

/// The entry at a place.
pub(super) fn storage_path(path: &str, key: &str) -> String {
    format!("{}{key}", path.strip_prefix('/').unwrap_or(path))
}

/// An identifier as it is written, whatever is in it.
fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Names of a table's primary key and index: OpenBao's, of which the database
/// drops what exceeds its bound, unless the two would then be the same.
fn index_names(table: &str) -> [String; 2] {
    const NAME_BYTES_MAX: usize = 63;
    const SUFFIXES: [&str; 2] = ["_pkey", "_idx"];
    let mut end = table.len();
    if NAME_BYTES_MAX < end + "_p".len() {
        end = NAME_BYTES_MAX - SUFFIXES[0].len();
        while !table.is_char_boundary(end) {
            end -= 1;
        }
    }
    SUFFIXES.map(|suffix| format!("{}{suffix}", &table[..end]))
}

/// What statements call things themselves. Such a name hides a table of the same
/// name: these begin otherwise than the table's, whatever that is.
fn own_names(table: &str) -> [String; 5] {
    let first = if table.starts_with('a') { 'b' } else { 'a' };
    ["asked", "stored", "fenced", "gone", "put"].map(|name| format!("{first}_{name}"))
}

/// Reads the primary key in order, with one search for each folder, so the cost does not
/// depend on what the folders contain. `0` is the character after `/`.
fn list(t: &str, folders: &str) -> String {
    let next_folder = |first: &str| {
        format!(
            "SELECT split_part(substr(path, length($1) + 1), '/', 1) FROM {t} \
             WHERE path COLLATE \"C\" {first} AND path COLLATE \"C\" < left($1, -1) || '0' \
             ORDER BY path COLLATE \"C\" LIMIT 1"
        )
    };
    let first = next_folder("> $1 AND path COLLATE \"C\" >= $1 || $2");
    let next = next_folder(&format!(">= $1 || {folders}.name || '0'"));
    format!(
        "WITH RECURSIVE {folders} (name) AS (({first}) UNION ALL \
         SELECT ({next}) FROM {folders} WHERE name IS NOT NULL) \
         (SELECT key FROM {t} WHERE path = $1 AND key COLLATE \"C\" >= $2 \
         ORDER BY key COLLATE \"C\" LIMIT $3) UNION ALL \
         (SELECT name || '/' FROM {folders} WHERE name IS NOT NULL LIMIT $3)"
    )
}

fn page(t: &str) -> String {
    // The length of a value is known without reading it.
    format!(
        "SELECT path, key, value FROM (\
         SELECT path, key, value, sum(octet_length(value)) OVER (ORDER BY path, key) \
         - octet_length(value) AS bytes_ahead FROM (\
         SELECT path, key, coalesce(value, '') AS value FROM {t} WHERE (path, key) > ($1, $2) \
         ORDER BY path, key LIMIT {PAGE_ENTRIES_MAX}) AS behind) AS measured \
         WHERE bytes_ahead < {PAGE_BYTES} ORDER BY path, key"
    )
}

/// A subquery for the value at a fixed key.
fn value_of(t: &str, key: &str) -> String {
    let place = Place::of(key);
    let (path, key) = (literal(&place.path), literal(&place.key));
    format!("(SELECT value FROM {t} WHERE path = {path} AND key = {key} LIMIT 1)")
}

fn create(table: &str) -> [String; 2] {
    let (t, [primary, index]) = (quoted(table), index_names(table).map(|name| quoted(&name)));
    [
        format!(
            "CREATE TABLE IF NOT EXISTS {t} (\
                     parent_path TEXT COLLATE \"C\" NOT NULL, path TEXT COLLATE \"C\", \
                     key TEXT COLLATE \"C\", value BYTEA, \
                     CONSTRAINT {primary} PRIMARY KEY (path, key))"
        ),
        format!("CREATE INDEX IF NOT EXISTS {index} ON {t} (parent_path)"),
    ]
}

impl Statements {
    pub(super) fn new(table: &str, lock_table: &str, settings: String) -> Self {
        let (t, locks) = (quoted(table), quoted(lock_table));
        let fence = Place::of(FENCE_KEY);
        let (parent, path, key) = (
            literal(&fence.parent),
            literal(&fence.path),
            literal(&fence.key),
        );
        let at_fence = format!("path = {path} AND key = {key}");
        let [fence, keyring, seal] =
            [FENCE_KEY, KEYRING_KEY, SEAL_CONFIG_KEY].map(|it| value_of(&t, it));
        let [asked, stored, is_fenced, gone, put] = own_names(table);
        Self {
            create: create(table),
            value: format!("SELECT value FROM {t} WHERE path = $1 AND key = $2"),
            values: format!(
                "SELECT {asked}.position, {stored}.value \
                 FROM unnest($1, $2) WITH ORDINALITY AS {asked} (path, key, position) \
                 JOIN {t} AS {stored} USING (path, key)"
            ),
            list: list(&t, &asked),
            page: page(&t),
            picture: format!(
                "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {settings} {IDLE_LIMIT} \
                 SELECT encode({fence}, 'hex'), encode({seal}, 'hex')"
            ),
            survey: format!("{fence}, EXISTS {keyring}, EXISTS {seal}"),
            step: [
                format!(
                    "WITH {is_fenced} AS (UPDATE {t} SET value = $2 WHERE {at_fence} AND value = $1 AND "
                ),
                format!(
                    " RETURNING 1), \
                 {gone} AS (DELETE FROM {t} AS {stored} USING unnest($3, $4) AS {asked} (path, key) \
                 WHERE {stored}.path = {asked}.path AND {stored}.key = {asked}.key \
                 AND EXISTS (SELECT FROM {is_fenced})), \
                 {put} AS (INSERT INTO {t} AS {stored} (parent_path, path, key, value) \
                 SELECT * FROM unnest($5, $6, $7, $8) WHERE EXISTS (SELECT FROM {is_fenced}) \
                 ON CONFLICT (path, key) DO UPDATE SET value = excluded.value) \
                 SELECT {DURABLE} FROM {is_fenced}"
                ),
            ],
            lock_fence: format!("SELECT value FROM {t} WHERE {at_fence} FOR UPDATE"),
            replace_fence: format!(
                "UPDATE {t} SET value = $1 WHERE {at_fence} RETURNING {DURABLE}"
            ),
            insert_fence: format!(
                "INSERT INTO {t} (parent_path, path, key, value) \
                 VALUES ({parent}, {path}, {key}, $1) ON CONFLICT DO NOTHING RETURNING {DURABLE}"
            ),
            foreign_lock: [
                format!(
                    "SELECT 1 WHERE to_regclass({}) IS NOT NULL",
                    literal(&locks)
                ),
                format!("SELECT 1 FROM {locks} WHERE now() <= valid_until LIMIT 1"),
            ],
            settings,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_those_of_openbao() {
        for (storage_path, parent, path, key) in [
            ("entry", "", "/", "entry"),
            ("core/keyring", "/", "/core/", "keyring"),
            ("core/raft/tls", "/core/", "/core/raft/", "tls"),
            ("logical/a/b/c", "/logical/a/", "/logical/a/b/", "c"),
            ("logical/a/b/", "/logical/a/", "/logical/a/b/", ""),
        ] {
            let place = Place::of(storage_path);
            let seen = (&*place.parent, &*place.path, &*place.key);
            assert_eq!(seen, (parent, path, key), "{storage_path}");
            assert_eq!(super::storage_path(path, key), storage_path);
        }
    }

    #[test]
    fn names_are_quoted() {
        let sql = Statements::new("a\"b'; --", "l", String::new());
        assert!(sql.value.contains("FROM \"a\"\"b'; --\" WHERE"));
        assert!(sql.create[0].contains("CONSTRAINT \"a\"\"b'; --_pkey\""));
    }

    #[test]
    fn names_of_a_table_its_key_and_its_index_stay_apart() {
        for length in 1..=128 {
            let table = "t".repeat(length);
            let [primary, index] = index_names(&table);
            let names = [&table, &primary, &index].map(|name| &name[..name.len().min(63)]);
            assert!(names[0] != names[1] && names[1] != names[2] && names[2] != names[0]);
            // As OpenBao has them, wherever that has both.
            if length <= 61 {
                assert_eq!(primary, format!("{table}_pkey"));
                assert_eq!(index, format!("{table}_idx"));
            }
        }
        let [_, index] = index_names(&"\u{20ac}".repeat(64));
        assert_eq!(index, "\u{20ac}".repeat(19) + "_idx");
    }

    #[test]
    fn names_within_a_statement_are_never_the_tables() {
        for table in ["a_fenced", "b_fenced", "a_stored", "old", ""] {
            let sql = Statements::new(table, "l", String::new());
            for statement in [&sql.step.concat(), &sql.values] {
                let own = statement
                    .split([' ', '.', '(', ')'])
                    .filter(|word| word.starts_with("a_") || word.starts_with("b_"));
                let own: Vec<&str> = own.collect();
                assert!(!own.is_empty() && !own.contains(&table), "{statement}");
            }
        }
    }
}
