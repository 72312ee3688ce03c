//! What a token may do: the rules of all its policies, by path. Pure: whoever asks
//! has read the policies and knows the time.
//!
//! One rule decides about a path, the most specific one. A path written out comes
//! before patterns; of patterns the one whose first wildcard stands furthest right,
//! then one without `*` at its end, with fewer `+`, the longer one. Rules for the
//! same path are one: they grant together, and any denial wins.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Map, Value, json};

pub(crate) use self::explanation::{Candidate, Outcome};
use super::capabilities::Capabilities;
use super::patterns::candidates;
use super::permissions::Permissions;
use super::rules::{Pattern, Rule};
use crate::logical::glob::matches as matches_glob;
use crate::membership::timestamp::Timestamp;
use crate::vault::object;

const UNRESOLVED: &str = "permission denied: a templated policy rule may deny this path, and \
                          Holdfast cannot resolve its identity template for this token";

/// What is to be done with a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    /// A write of what was not there, where that can be told.
    Create,
    Read,
    /// Any other write.
    Update,
    /// Allowed only if both `Create` and `Update` are.
    Upsert,
    Delete,
    List,
    Scan,
    Patch,
}

/// What somebody wants to do.
#[derive(Clone, Debug)]
pub(crate) struct Ask<'a> {
    pub(crate) operation: Operation,
    /// After `/v1/`; of a list it may end in `/`.
    pub(crate) path: &'a str,
    /// Fields of the body; of reads and lists, those of the query.
    pub(crate) parameters: Cow<'a, Map<String, Value>>,
    /// For how long the answer is to be wrapped, if it is.
    pub(crate) wrap_ttl: Option<Duration>,
}

impl<'a> Ask<'a> {
    /// Without parameters.
    pub(crate) fn new(operation: Operation, path: &'a str) -> Self {
        Self {
            operation,
            path,
            parameters: Cow::default(),
            wrap_ttl: None,
        }
    }
}

/// The answer to an [`Ask`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    /// Paths that need `sudo` need it besides.
    pub(crate) is_allowed: bool,
    pub(crate) has_sudo: bool,
    /// How much of a list may be told; 0: all.
    pub(crate) page_max: u64,
    /// The restriction that denies the request because it cannot be enforced.
    pub(crate) unenforceable: Option<&'static str>,
}

/// The rights of a token.
#[derive(Debug, Default)]
pub(crate) struct Acl {
    /// When the first of its rules or policies expires.
    pub(crate) until: Option<Timestamp>,
    is_root: bool,
    exact: BTreeMap<String, Permissions>,
    /// By what comes before the `*`.
    prefixes: BTreeMap<String, Permissions>,
    /// With `+` for whole segments, and perhaps a `*` at the end.
    segments: BTreeMap<String, Permissions>,
    /// Upper limits by glob: they grant nothing, and deny what they do not allow.
    unresolved: BTreeMap<String, Permissions>,
    /// A glob can span segments, so a [`Caseless`] copy folds all of it, and all of a path.
    glob_fold: Option<Fold>,
    caseless: Mutex<BTreeMap<(Segments, Fold), Arc<Caseless>>>,
}

/// A token's rules, with the segments of a name that ignores case in lowercase.
#[derive(Debug)]
pub(crate) struct Caseless {
    pub(crate) rules: Acl,
    denials: Acl,
}

impl Caseless {
    /// Whether any `deny` matches `path`, even if a narrower rule decides.
    pub(crate) fn has_denial(&self, path: &str, is_list: bool) -> bool {
        self.denials.deciding(path, is_list).is_some() || self.denials.limits(path).next().is_some()
    }
}

impl Acl {
    /// May do everything.
    pub(crate) fn root() -> Self {
        Self {
            is_root: true,
            ..Self::default()
        }
    }

    /// Of rules that are in force.
    pub(crate) fn of<'r>(rules: impl IntoIterator<Item = &'r Rule>) -> Self {
        let mut acl = Self::default();
        for rule in rules {
            let (table, path) = match &rule.pattern {
                Pattern::Exact(path) => (&mut acl.exact, path),
                Pattern::Prefix(path) => (&mut acl.prefixes, path),
                Pattern::Segments(path) => (&mut acl.segments, path),
                Pattern::Template(_) => continue,
                Pattern::Unresolved(glob) => (&mut acl.unresolved, glob),
            };
            add(table, path.clone(), &rule.permissions);
        }
        acl
    }

    pub(crate) fn is_root(&self) -> bool {
        self.is_root
    }

    /// Whether a request may be served.
    pub(crate) fn judge(&self, ask: &Ask<'_>) -> Verdict {
        if self.is_root {
            return Verdict {
                is_allowed: true,
                has_sudo: true,
                ..Verdict::default()
            };
        }
        if self.limits(ask.path).any(|limit| !limit.allow(ask)) {
            return Verdict {
                unenforceable: Some(UNRESOLVED),
                ..Verdict::default()
            };
        }
        let is_list = matches!(ask.operation, Operation::List | Operation::Scan);
        let Some(permissions) = self.deciding(ask.path, is_list) else {
            return Verdict::default();
        };
        let capabilities = self.limited(ask.path, permissions);
        let pages = self
            .limits(ask.path)
            .chain([permissions])
            .map(|rule| rule.page_max);
        Verdict {
            is_allowed: permissions.allow(ask),
            has_sudo: capabilities.grants() && capabilities.has(Capabilities::SUDO),
            page_max: pages.filter(|max| 0 < *max).min().unwrap_or(0),
            unenforceable: permissions.withheld(ask.operation),
        }
    }

    /// `name` locates a name that ignores case.
    pub(crate) fn caseless(&self, name: Segments, fold: Fold) -> Arc<Caseless> {
        let mut known = crate::vault::lock(&self.caseless);
        Arc::clone(known.entry((name, fold)).or_insert_with(|| {
            Arc::new(Caseless {
                rules: self.folded(name, fold, |_| true),
                denials: self.folded(name, fold, |rule| rule.capabilities.has(Capabilities::DENY)),
            })
        }))
    }

    fn folded(&self, name: Segments, kind: Fold, keeps: fn(&Permissions) -> bool) -> Self {
        let fold = |table: &BTreeMap<String, Permissions>, segments| {
            let mut folded = BTreeMap::new();
            for (path, permissions) in table.iter().filter(|(_, rule)| keeps(rule)) {
                add(&mut folded, kind.apply(path, segments), permissions);
            }
            folded
        };
        Self {
            until: self.until,
            is_root: self.is_root,
            exact: fold(&self.exact, name),
            prefixes: fold(&self.prefixes, name),
            segments: fold(&self.segments, name),
            unresolved: fold(&self.unresolved, ALL_SEGMENTS),
            glob_fold: Some(kind),
            caseless: Mutex::default(),
        }
    }

    /// Whether a client that may write `path` may also recover it from a snapshot.
    pub(crate) fn allows_recovery(&self, path: &str) -> bool {
        self.is_root
            || self
                .deciding(path, false)
                .is_some_and(Permissions::allow_recovery)
                && self.limits(path).all(Permissions::allow_recovery)
    }

    /// Whether a rule for `path` denies the parameter `names[0]`, or allows none of its `names`.
    pub(crate) fn denies_parameter(&self, path: &str, names: [&str; 2], value: &str) -> bool {
        let given = names.map(|name| Map::from_iter([(name.to_owned(), value.into())]));
        self.limits(path)
            .chain(self.deciding(path, true))
            .any(|rule| {
                rule.deny_parameter(names[0], &value.into())
                    || !given.iter().any(|it| rule.allow_given(it))
            })
    }

    /// Whether a subscriber may receive an event of this type about `path`.
    pub(crate) fn allows_event(&self, path: &str, event_type: &str) -> bool {
        let allows = |rule: &Permissions| rule.allow_event(event_type);
        self.is_root
            || self.deciding(path, false).is_some_and(allows) && self.limits(path).all(allows)
    }

    /// Every path for which [`Self::allows_event`] holds matches one of these patterns.
    pub(crate) fn event_patterns(&self) -> impl Iterator<Item = String> {
        let granting = self
            .rules()
            .filter(|(.., rule)| !rule.event_types.is_empty());
        let patterns = granting.map(|(path, end, _)| [path, end].concat());
        patterns.chain(self.is_root.then(|| "*".to_owned()))
    }

    /// The pattern of each rule that is meant for events, and what it lacks for these types.
    pub(crate) fn event_rules(
        &self,
        types: &[&str],
    ) -> impl Iterator<Item = (String, Vec<&'static str>)> {
        let rules = self.rules().filter_map(|(path, end, rule)| {
            let missing = rule.missing_for_events(types)?;
            Some(([path, end].concat(), missing))
        });
        rules.chain(self.is_root.then(|| ("*".to_owned(), Vec::new())))
    }

    /// The rules that can grant. Each pattern is in two parts.
    fn rules(&self) -> impl Iterator<Item = (&str, &str, &Permissions)> {
        let tables = [
            (&self.exact, ""),
            (&self.prefixes, "*"),
            (&self.segments, ""),
        ];
        (tables.into_iter())
            .flat_map(|(table, end)| table.iter().map(move |(path, rule)| (&**path, end, rule)))
    }

    /// What may be done with a path, in order: `["deny"]` where nothing may.
    pub(crate) fn capabilities(&self, path: &str) -> Vec<&'static str> {
        if self.is_root {
            return vec!["root"];
        }
        // As for a list: nobody says which of the two spellings is meant.
        let permissions = self.deciding(path, true);
        let capabilities = permissions.map(|permissions| self.limited(path, permissions));
        capabilities.unwrap_or(Capabilities::NONE).names()
    }

    /// Whether anything may be done with a mount (its path ends in `/`), or below.
    pub(crate) fn reaches(&self, mount: &str) -> bool {
        let grants = |permissions: &Permissions| permissions.capabilities.grants();
        let is_below = |table: &BTreeMap<String, Permissions>| {
            let from_there = table.range(mount.to_owned()..);
            let mut below = from_there.take_while(|(path, _)| path.starts_with(mount));
            below.any(|(_, permissions)| grants(permissions))
        };
        let crosses = |(pattern, permissions): (&String, &Permissions)| {
            let mut parts = pattern.split('/');
            let mut wanted = mount.trim_end_matches('/').split('/');
            grants(permissions)
                && wanted.all(|part| parts.next().is_some_and(|own| own == "+" || own == part))
        };
        self.is_root
            || self.deciding(mount, true).is_some_and(grants)
            || is_below(&self.exact)
            || is_below(&self.prefixes)
            || self.segments.iter().any(crosses)
    }

    /// As `sys/internal/ui/resultant-acl` tells it.
    pub(crate) fn told(&self) -> Map<String, Value> {
        if self.is_root {
            return object(json!({"root": true}));
        }
        let told = |table: &BTreeMap<String, Permissions>| -> Map<String, Value> {
            let rules = table.iter();
            rules
                .map(|(path, rule)| (path.clone(), rule.told()))
                .collect()
        };
        object(json!({
            "root": false,
            "exact_paths": told(&self.exact),
            "glob_paths": told(&self.prefixes),
        }))
    }

    fn limits(&self, path: &str) -> impl Iterator<Item = &Permissions> {
        let path = path.trim_start_matches('/');
        let path = match self.glob_fold.filter(|_| !self.unresolved.is_empty()) {
            Some(fold) => Cow::Owned(fold.apply(path, ALL_SEGMENTS)),
            None => Cow::Borrowed(path),
        };
        let covers =
            move |glob| matches_glob(glob, &path) || matches_glob(glob, path.trim_end_matches('/'));
        self.unresolved
            .iter()
            .filter_map(move |(glob, limit)| covers(glob).then_some(limit))
    }

    /// The capabilities of `permissions` that every limit on `path` has too.
    fn limited(&self, path: &str, permissions: &Permissions) -> Capabilities {
        self.limits(path)
            .fold(permissions.effective(), |left, limit| {
                left.without(left.without(limit.effective()))
            })
    }

    fn deciding(&self, path: &str, is_list: bool) -> Option<&Permissions> {
        let path = path.trim_start_matches('/');
        // A list is of a folder, which rules may name without its slash.
        let folder = path.strip_suffix('/').filter(|_| is_list);
        let exact = self.exact.get(path);
        exact
            .or_else(|| self.exact.get(folder?))
            .or_else(|| self.fitting(path))
            .or_else(|| self.fitting(folder?))
    }

    /// Whether any `+` pattern starts with a wildcard, or as `path` does.
    fn may_match_segments(&self, path: &str) -> bool {
        let first = path.chars().next().map_or(0, char::len_utf8);
        ["+", &path[..first]].into_iter().any(|start| {
            let from = (Bound::Included(start), Bound::Unbounded);
            let next = self.segments.range::<str, _>(from).next();
            next.is_some_and(|(pattern, _)| pattern.starts_with(start))
        })
    }

    /// The most specific pattern that fits.
    fn fitting(&self, path: &str) -> Option<&Permissions> {
        let prefix = longest_prefix(&self.prefixes, path);
        if !self.may_match_segments(path) {
            return prefix.map(|(_, permissions)| permissions);
        }
        let prefix = prefix.map(|(prefix, permissions)| (Rank::of_prefix(prefix), permissions));
        let parts: Vec<&str> = path.split('/').collect();
        let segments = candidates(&self.segments, &parts).into_iter();
        let segments = segments.filter(|(pattern, _)| segments_fit(pattern, &parts));
        segments
            .map(|(pattern, permissions)| (Rank::of_segments(pattern), permissions))
            .chain(prefix)
            .max_by(|(one, _), (other, _)| one.cmp(other))
            .map(|(_, permissions)| permissions)
    }
}

/// The positions of a name's first and last segment in a path.
type Segments = (usize, usize);
const ALL_SEGMENTS: Segments = (0, usize::MAX);

/// A way to give the spellings of a name one form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fold {
    /// Lowercases each letter, as Go does.
    Letters,
    /// Also covers routes that lowercase as Rust does, which turns a final `Σ` into `ς`, and `İ`
    /// into `i` and a combining dot. Some distinct names get the same form.
    Variants,
}

impl Fold {
    pub(crate) fn apply(self, path: &str, (first, last): Segments) -> String {
        let mut segment = 0;
        let fold = |letter: char| {
            segment += usize::from(letter == '/');
            match (self, letter) {
                _ if !(first..=last).contains(&segment) => Some(letter),
                (Self::Variants, 'ς') => Some('σ'),
                (Self::Variants, '\u{307}') => None,
                _ => letter.to_lowercase().next(),
            }
        };
        path.chars().filter_map(fold).collect()
    }
}

fn add(table: &mut BTreeMap<String, Permissions>, path: String, permissions: &Permissions) {
    let entry = table
        .entry(path)
        .and_modify(|known| known.merge(permissions));
    entry.or_insert_with(|| permissions.clone());
}

/// A prefix of `path` sorts before it, and is also a prefix of every key in between.
fn longest_prefix<'t, T>(
    table: &'t BTreeMap<String, T>,
    mut path: &str,
) -> Option<(&'t str, &'t T)> {
    loop {
        let before = (Bound::Unbounded, Bound::Included(path));
        let (key, permissions) = table.range::<str, _>(before).next_back()?;
        let mut pairs = path.char_indices().zip(key.chars());
        match pairs.find(|((_, one), other)| one != other) {
            Some(((common, _), _)) => path = &path[..common],
            None => return Some((key, permissions)),
        }
    }
}

/// `+` fits any one segment; a `*` at the end fits the rest.
fn segments_fit(pattern: &str, path: &[&str]) -> bool {
    let (pattern, is_open) = match pattern.strip_suffix('*') {
        Some(pattern) => (pattern, true),
        None => (pattern, false),
    };
    let wanted: Vec<&str> = pattern.split('/').collect();
    let is_long_enough = match is_open {
        true => wanted.len() <= path.len(),
        false => wanted.len() == path.len(),
    };
    let last = wanted.len() - 1;
    let fits = |(position, (wanted, part)): (usize, (&&str, &&str))| {
        *wanted == "+" || wanted == part || is_open && position == last && part.starts_with(wanted)
    };
    is_long_enough && wanted.iter().zip(path).enumerate().all(fits)
}

/// The higher one decides.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    first_wildcard: usize,
    is_closed: bool,
    wildcards: Reverse<usize>,
    length: usize,
    text: &'a str,
}

impl<'a> Rank<'a> {
    fn of_prefix(prefix: &'a str) -> Self {
        Self {
            first_wildcard: prefix.len(),
            is_closed: false,
            wildcards: Reverse(0),
            length: prefix.len(),
            text: prefix,
        }
    }

    fn of_segments(pattern: &'a str) -> Self {
        let text = pattern.strip_suffix('*').unwrap_or(pattern);
        Self {
            first_wildcard: pattern.find('+').unwrap_or(pattern.len()),
            is_closed: text.len() == pattern.len(),
            wildcards: Reverse(text.split('/').filter(|part| *part == "+").count()),
            length: text.len(),
            text,
        }
    }
}

mod explanation;
#[cfg(test)]
mod tests;
