//! Tells a client's writes from the source's own, by comparing two of its snapshots.
//!
//! A change is the source's own if it is to bookkeeping, or to an entry that was due: an expired
//! lease, a token whose ancestor expired, a password at the end of its period. Any other change
//! counts as a client's. The later snapshot holds both kinds, so the verdict decides only whether
//! the clients are held.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

const LEASES: &str = "sys/expire/id/";
const TOKENS: &str = "sys/token/id/";
/// `<token>/<hash>` holds the id of a secret's lease, which ends with that token.
const LEASES_BY_TOKEN: &str = "sys/expire/token/";
/// `<parent>/<child>`.
const CHILDREN: &str = "sys/token/parent/";

/// A storage path and its encrypted value.
pub(super) type Entry = (String, Vec<u8>);

/// A mount, under the prefix of its storage paths.
pub(super) type Mounts = BTreeMap<String, Mount>;

pub(super) struct Mount {
    pub path: String,
    pub kind: String,
}

/// The differences whose author depends on due times.
#[derive(Default)]
pub(super) struct Changes {
    /// The earlier values, and the later ones of leases, in key order.
    pub entries: Vec<Entry>,
    /// Paths that the source changes only along with a due entry below the second path.
    consequences: Vec<(String, String)>,
    /// The tokens with a changed entry, lease or index.
    tokens: BTreeSet<String>,
    /// By child, in the earlier snapshot.
    parents: BTreeMap<String, String>,
}

#[derive(Clone, Copy, PartialEq)]
enum Change {
    Added,
    Modified,
    Deleted,
}

enum Author {
    Source,
    SourceIfDue,
    /// If a due entry below this storage path changed too.
    SourceWith(String),
    Client,
}

impl Changes {
    /// Compares two lists in key order. The inner error is the first path that only a client changes.
    pub fn between<E>(
        mut earlier: impl Iterator<Item = Result<Entry, E>>,
        mut later: impl Iterator<Item = Result<Entry, E>>,
        mounts: &Mounts,
    ) -> Result<Result<Self, String>, E> {
        let mut changes = Self::default();
        let (mut old, mut new) = (earlier.next().transpose()?, later.next().transpose()?);
        while let Some(path) = old.iter().chain(&new).map(|it| it.0.clone()).min() {
            let before = old.take_if(|it| it.0 == path).map(|it| it.1);
            let after = new.take_if(|it| it.0 == path).map(|it| it.1);
            if before.is_some() {
                old = earlier.next().transpose()?;
                if let Some((parent, child)) = pair_below(CHILDREN, &path) {
                    changes.parents.insert(child.to_owned(), parent.to_owned());
                }
            }
            if after.is_some() {
                new = later.next().transpose()?;
            }
            if before != after && !changes.note(&path, before, after, mounts) {
                return Ok(Err(path));
            }
        }
        let lineages = changes.tokens.iter().flat_map(|it| changes.lineage(it));
        changes.tokens = lineages.map(str::to_owned).collect();
        Ok(Ok(changes))
    }

    /// Returns whether the source may have made this change.
    fn note(
        &mut self,
        path: &str,
        before: Option<Vec<u8>>,
        after: Option<Vec<u8>>,
        mounts: &Mounts,
    ) -> bool {
        let change = match (&before, &after) {
            (None, _) => Change::Added,
            (_, None) => Change::Deleted,
            _ => Change::Modified,
        };
        self.tokens.extend(token_of(path).map(str::to_owned));
        match author(path, change, mounts) {
            Author::Source => {}
            Author::SourceIfDue => {
                // A lease that was renewed at the last moment was due only before.
                let after = after.filter(|_| path.starts_with(LEASES));
                let values = before.into_iter().chain(after);
                self.entries.extend(values.map(|it| (path.to_owned(), it)));
            }
            Author::SourceWith(below) => self.consequences.push((path.to_owned(), below)),
            Author::Client => return false,
        }
        true
    }

    /// Whether [`Self::by_client`] needs any other entry of the earlier snapshot.
    pub fn has_causes(&self) -> bool {
        !self.tokens.is_empty()
    }

    /// Whether this entry of the earlier snapshot may explain the end of a token or its leases.
    pub fn is_cause(&self, path: &str) -> bool {
        token_of(path).is_some_and(|token| self.tokens.contains(token))
    }

    /// A path that a client changed. `due` has the due time of each of `self.entries`, and then of
    /// each of `causes`. `now` is not before the later snapshot, on the source's clock.
    pub fn by_client(&self, causes: &[Entry], due: &[Value], now: i64) -> Option<&str> {
        let is_due = |due: &Value| due["time"].as_i64().is_some_and(|time| time <= now);
        let (of_entries, of_causes) = due.split_at(self.entries.len());
        let causes = || causes.iter().map(|it| it.0.as_str()).zip(of_causes);
        let expired = causes().filter(|(_, time)| is_due(time));
        let expired: BTreeSet<&str> = expired.filter_map(|(path, _)| token_of(path)).collect();
        let has_ended = |path: &str| {
            token_of(path).is_some_and(|it| self.lineage(it).any(|it| expired.contains(it)))
        };
        let ended = causes().filter(|(path, _)| has_ended(path));
        let ended: BTreeSet<&str> = ended
            .filter_map(|(_, due)| due["lease_id"].as_str())
            .collect();

        let mut previous = "";
        for ((path, _), time) in self.entries.iter().zip(of_entries) {
            let is_later_value = std::mem::replace(&mut previous, path) == path;
            let lease = path.strip_prefix(LEASES);
            let follows = has_ended(path) || lease.is_some_and(|it| ended.contains(it));
            if !is_due(time) && (is_later_value || !follows) {
                return Some(path);
            }
        }
        let has_changed = |below: &str| {
            let first = self.entries.partition_point(|it| *it.0 < *below);
            (self.entries.get(first)).is_some_and(|it| it.0.starts_with(below))
        };
        let mut consequences = self.consequences.iter();
        let unexplained = consequences.find(|(_, below)| !has_changed(below));
        unexplained.map(|(path, _)| path.as_str())
    }

    /// The token and its ancestors. Storage may hold a cycle.
    fn lineage<'a>(&'a self, token: &'a str) -> impl Iterator<Item = &'a str> {
        let parent = |token: &&str| self.parents.get(*token).map(String::as_str);
        std::iter::successors(Some(token), parent).take(self.parents.len() + 1)
    }
}

/// The mount or the system folder of a storage path. The rest may name a secret.
pub(super) fn place_of(path: &str, mounts: &Mounts) -> String {
    let prefix: String = path.split_inclusive('/').take(2).collect();
    mounts.get(&prefix).map_or(prefix, |it| it.path.clone())
}

/// The token that an entry belongs to. For a secret's lease, it is a name that no token has.
fn token_of(path: &str) -> Option<&str> {
    match path.starts_with(LEASES) || path.starts_with(TOKENS) {
        true => path.rsplit('/').next(),
        false => pair_below(LEASES_BY_TOKEN, path).map(|(token, _)| token),
    }
}

fn pair_below<'a>(prefix: &str, path: &'a str) -> Option<(&'a str, &'a str)> {
    path.strip_prefix(prefix)?.split_once('/')
}

fn author(path: &str, change: Change, mounts: &Mounts) -> Author {
    use Change::{Deleted, Modified};
    let segments: Vec<&str> = path.splitn(4, '/').collect();
    match (&segments[..], change) {
        (["core", table, ..], _) if CLIENT_TABLES.contains(table) => Author::Client,
        // Elections, key rotation, the end of a lockout, and statistics.
        (["core", ..] | ["sys", "counters" | "billing", ..], _) => Author::Source,
        (["sys", "expire" | "token", "id", _], Modified | Deleted) => Author::SourceIfDue,
        // Indexes, which go with the entries above.
        (["sys", "expire" | "token", ..], Deleted) => Author::Source,
        // Holdfast does not serve namespaces, so their expiries are not examined.
        (["namespaces", ..], Deleted) | (["namespaces", _, "sys" | "core", _], Modified) => {
            Author::Source
        }
        ([table, uuid, folder, ..], _) => match mounts.get(&format!("{table}/{uuid}/")) {
            Some(mount) => author_in(mount, (folder, segments.get(3).unwrap_or(&"")), change),
            None => Author::Client,
        },
        _ => Author::Client,
    }
}

fn author_in(mount: &Mount, (folder, name): (&str, &str), change: Change) -> Author {
    use Change::{Added, Deleted, Modified};
    match (mount.kind.as_str(), folder, change) {
        ("cubbyhole", _, Deleted) => Author::SourceWith(TOKENS.to_owned()),
        // Clients choose the folders of these.
        ("kv" | "generic" | "cubbyhole", ..) => Author::Client,
        (_, "static-role", Modified)
        | ("transit", "policy", Modified)
        | ("approle", "secret_id" | "secret_id_local", Deleted) => Author::SourceIfDue,
        // The first three go with the entries above.
        (_, "wal", _)
        | ("transit", "archive", Modified)
        | ("approle", "accessor" | "accessor_local", Deleted)
        | ("cert", "crls", Modified)
        | ("identity", "oidc_tokens", _) => Author::Source,
        ("pki", "revoked", Added) => Author::SourceWith(format!("{LEASES}{}", mount.path)),
        // Rebuilding CRLs, and tidying.
        ("pki", "crl" | "crls" | "unified-crls" | "delta-crl" | "delta-wal", _)
        | ("pki", "certs" | "revoked" | "acme", Deleted)
        | ("pki", "revoked", Modified) => Author::Source,
        ("pki", "config", _) if name == "auto-tidy-last-run" => Author::Source,
        _ => Author::Client,
    }
}

/// The folders of `core/` that clients change.
const CLIENT_TABLES: [&str; 8] = [
    "audit",
    "auth",
    "local-audit",
    "local-auth",
    "local-mounts",
    "mounts",
    "namespaces",
    "plugin-catalog",
];

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Entries are `path=value`. A value is its own due time, or a lease id, and the time is 10.
    #[track_caller]
    fn check(earlier: &str, later: &str, expected: Option<&str>) {
        let entries = |text: &str| -> BTreeMap<String, Vec<u8>> {
            let pairs = text.split_whitespace().filter_map(|it| it.split_once('='));
            pairs
                .map(|(key, value)| (key.into(), value.into()))
                .collect()
        };
        let mount = |kind: &str| {
            let (path, kind) = (format!("{kind}/"), kind.to_owned());
            (format!("logical/{path}"), Mount { path, kind })
        };
        let mounts = Mounts::from(["kv", "pki", "database"].map(mount));
        let [old, new] = [earlier, later].map(|it| entries(it).into_iter().map(Ok::<_, ()>));
        let found = Changes::between(old, new, &mounts).unwrap();
        let found = found.map_or_else(Some, |changes| {
            let mut causes = Vec::from_iter(entries(earlier));
            causes.retain(|(path, _)| changes.is_cause(path));
            let due = changes.entries.iter().chain(&causes).map(|(_, value)| {
                let text = str::from_utf8(value).unwrap();
                json!({"time": text.parse::<i64>().ok(), "lease_id": text})
            });
            let path = changes.by_client(&causes, &Vec::from_iter(due), 10);
            path.map(str::to_owned)
        });
        assert_eq!(found.as_deref(), expected);
    }

    #[test]
    fn lease_that_was_not_due_or_is_renewed_was_changed_by_a_client() {
        let lease = Some("sys/expire/id/x/a");
        check("sys/expire/id/x/a=10 sys/token/id/a=", "", None);
        check("sys/expire/id/x/a=11 sys/token/id/a=", "", lease);
        check("sys/expire/id/x/a=11", "sys/expire/id/x/a=9", lease);
        check("sys/expire/id/x/a=9", "sys/expire/id/x/a=11", lease);
        check("sys/token/id/root=", "", Some("sys/token/id/root"));
    }

    #[test]
    fn descendants_and_their_secrets_end_before_an_expired_ancestor() {
        let rest = "sys/token/parent/a/b= sys/token/parent/b/c= sys/expire/token/c/1=pki/1";
        for (due, expected) in [(9, None), (11, Some("sys/expire/id/pki/1"))] {
            let kept = format!("sys/expire/id/x/a={due} {rest}");
            check(
                &format!("{kept} sys/expire/id/x/c=99 sys/expire/id/pki/1=99"),
                &format!("{kept} sys/expire/id/pki/1=10 logical/pki/revoked/1="),
                expected,
            );
        }
    }

    #[test]
    fn engines_change_only_what_is_due_by_themselves() {
        let role = "logical/database/static-role/a";
        check(&format!("{role}=9"), &format!("{role}=99"), None);
        check(&format!("{role}=11"), &format!("{role}=99"), Some(role));
        for path in ["logical/pki/revoked/1", "logical/kv/wal/1", "core/mounts"] {
            check("", &format!("{path}= core/lock="), Some(path));
        }
    }
}
