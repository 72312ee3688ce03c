//! Finds the streams that a change concerns, at a cost that does not grow with the others.
//!
//! Streams with the same filter form a group, and groups are indexed by the patterns of the paths
//! that they may see. This only decides which streams wake up: each authorizes its events again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::expression::Expression;
use super::message::Change;
use crate::logical::glob;
use crate::vault::mounts::note::reset_paths;
use crate::vault::policies::Acl;
use crate::vault::policies::patterns::{candidates, narrowed};

/// A group with more is indexed by its request's prefix alone.
const PATTERNS_MAX: usize = 256;

/// The changes that a request asks for.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Interest {
    /// A glob over event types.
    pub(super) types: String,
    pub(super) prefix: String,
    pub(super) expression: Expression,
}

#[derive(Clone)]
pub(super) struct Filter {
    pub(super) interest: Arc<Interest>,
    pub(super) acl: Arc<Acl>,
}

/// The address of the ACL, which the group keeps alive, and the interest.
type Key = (usize, Arc<Interest>);
/// The indexes of the first and the last change that concern a stream.
pub(super) type Span = (u64, u64);

impl Filter {
    pub(super) fn passes(&self, change: &Change) -> bool {
        let Some(path) = &change.subject else {
            let mut mounts = reset_paths(&change.note).peekable();
            let reaches = |mount| {
                let is_below = |pattern: String| narrowed(&pattern, mount).is_some();
                self.patterns().into_iter().any(is_below) && self.acl.event_patterns().any(is_below)
            };
            return mounts.peek().is_none() || mounts.any(reaches);
        };
        path.starts_with(&self.interest.prefix)
            && glob::matches(&self.interest.types, change.kind)
            && self.interest.expression.holds(change)
            && self.acl.allows_event(path, change.kind)
    }

    fn key(&self) -> Key {
        (Arc::as_ptr(&self.acl).addr(), Arc::clone(&self.interest))
    }

    /// The subject of every event that passes matches one of these.
    fn patterns(&self) -> Vec<String> {
        if let Some(subjects) = self.interest.expression.subjects() {
            return subjects.into_iter().map(str::to_owned).collect();
        }
        let asked = self.interest.prefix.as_str();
        let granted = self.acl.event_patterns();
        match Vec::from_iter(granted.filter_map(|it| narrowed(&it, asked))) {
            all if all.len() <= PATTERNS_MAX => all,
            _ => vec![format!("{asked}*")],
        }
    }
}

#[derive(Default)]
pub(super) struct Audience {
    groups: BTreeMap<Key, BTreeSet<u64>>,
    by_pattern: BTreeMap<String, BTreeMap<Key, Filter>>,
}

impl Audience {
    pub(super) fn add(&mut self, stream: u64, filter: &Filter) {
        let members = self.groups.entry(filter.key()).or_insert_with(|| {
            for pattern in filter.patterns() {
                let groups = self.by_pattern.entry(pattern).or_default();
                groups.insert(filter.key(), filter.clone());
            }
            BTreeSet::new()
        });
        members.insert(stream);
    }

    pub(super) fn remove(&mut self, stream: u64, filter: &Filter) {
        let key = filter.key();
        if !(self.groups.get_mut(&key)).is_some_and(|it| it.remove(&stream) && it.is_empty()) {
            return;
        }
        self.groups.remove(&key);
        for pattern in filter.patterns() {
            let groups = self.by_pattern.get_mut(&pattern);
            if groups.is_some_and(|it| it.remove(&key).is_some() && it.is_empty()) {
                self.by_pattern.remove(&pattern);
            }
        }
    }

    /// Each stream that some of `changes` concern.
    pub(super) fn of(&self, changes: &[Change]) -> impl Iterator<Item = (u64, Span)> {
        let mut spans = BTreeMap::<&Key, Span>::new();
        for change in changes {
            let index = change.cursor.index;
            let mut extend = |key| spans.entry(key).or_insert((index, index)).1 = index;
            let Some(subject) = &change.subject else {
                // A reset is rare, and each stream tests it.
                self.groups.keys().for_each(&mut extend);
                continue;
            };
            let found = candidates(&self.by_pattern, &Vec::from_iter(subject.split('/')));
            let groups = found.into_iter().flat_map(|(_, groups)| groups);
            let passing = groups.filter(|(_, filter)| filter.passes(change));
            passing.for_each(|(key, _)| extend(key));
        }
        let members =
            |(key, span): (&Key, Span)| self.groups[key].iter().map(move |id| (*id, span));
        spans.into_iter().flat_map(members)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::vault::policies::Policy;

    fn filter((prefix, rules): (String, Vec<(String, bool)>)) -> Filter {
        let rule = |(path, grants): &(String, bool)| {
            let capability = if *grants { "subscribe" } else { "deny" };
            let body = format!(r#"capabilities = ["list", "{capability}"]"#);
            format!("path \"{path}\" {{\n{body}\nsubscribe_event_types = [\"*\"]\n}}\n")
        };
        let policy = Policy::parse(&String::from_iter(rules.iter().map(rule))).unwrap();
        let types = "*".to_owned();
        Filter {
            interest: Arc::new(Interest {
                types,
                prefix,
                ..Interest::default()
            }),
            acl: Arc::new(match rules.is_empty() {
                true => Acl::root(),
                false => Acl::of(&policy.rules),
            }),
        }
    }

    proptest! {
        #[test]
        fn index_finds_exactly_the_streams_whose_filters_pass(
            streams in vec(("[aé/]{0,4}", vec(("([aé+]/){0,2}[aé]?[*]?", any::<bool>()), 0..4)), 8),
            subject in proptest::option::of("([aé]/){1,2}[aé]{1,2}"),
        ) {
            let filters = Vec::from_iter((0..).zip(streams.into_iter().map(filter)));
            let (mut audience, (gone, kept)) = (Audience::default(), filters.split_at(2));
            filters.iter().for_each(|(id, it)| audience.add(*id, it));
            gone.iter().for_each(|(id, it)| audience.remove(*id, it));
            let changes = [Change { subject, ..Change::default() }];
            let expected = kept.iter().filter(|(_, it)| it.passes(&changes[0])).map(|it| it.0);
            let found = BTreeSet::from_iter(audience.of(&changes).map(|it| it.0));
            prop_assert_eq!(found, BTreeSet::from_iter(expected));
            kept.iter().for_each(|(id, it)| audience.remove(*id, it));
            prop_assert!(audience.groups.is_empty() && audience.by_pattern.is_empty());
        }
    }
}
