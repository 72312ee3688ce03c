//! What a stream's folder holds, by its names alone. Memory grows with the holes, not the files.

use std::collections::{BTreeMap, BTreeSet};

use super::format::{base_index, batch_name, batch_range, name_before};
use crate::depot::{DepotError, Objects};

/// How many of the last batches a reader tries, if they are damaged.
const LAST_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Listing {
    pub(super) bases: BTreeSet<u64>,
    /// The `last` and `after` of the last batches.
    last: BTreeSet<(u64, u64)>,
    /// Disjoint ranges that batches cover: by the index after which each begins, the `last` and
    /// `after` of the batch that ends it.
    covered: BTreeMap<u64, (u64, u64)>,
}

/// Changes that no batch holds: those after `after`, up to and including `last`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Missing {
    pub(super) after: u64,
    pub(super) last: u64,
    /// The batch that ends at `after`, if there is one.
    pub(super) preceding: Option<String>,
}

impl Listing {
    /// Of the files that reach the index `from`.
    pub(super) async fn read(
        objects: &Objects,
        folder: &str,
        from: u64,
    ) -> Result<Self, DepotError> {
        (objects.scan((folder, &name_before(from)), Self::default(), Self::add)).await
    }

    fn add(&mut self, name: &str) {
        self.bases.extend(base_index(name));
        let Some((mut from, last)) = batch_range(name) else {
            return;
        };
        let mut end = (last, from);
        self.last.insert(end);
        if LAST_MAX < self.last.len() {
            self.last.pop_first();
        }
        while let Some((&start, &other)) = self.covered.range(..=end.0).next_back()
            && from <= other.0
        {
            self.covered.remove(&start);
            (from, end) = (from.min(start), end.max(other));
        }
        self.covered.insert(from, end);
    }

    /// The names of the last batches, newest first.
    pub(super) fn last_batches(&self) -> impl Iterator<Item = String> {
        (self.last.iter().rev()).map(|&(last, after)| batch_name(after, last))
    }

    pub(super) fn last_index(&self) -> Option<u64> {
        self.last.last().map(|(last, _)| *last)
    }

    /// What is missing after the index `from`, up to and including `to`.
    pub(super) fn missing(&self, from: u64, to: u64) -> Vec<Missing> {
        let (mut found, mut after, mut preceding) = (Vec::new(), from, None);
        for (&start, &(last, last_after)) in &self.covered {
            if after < start.min(to) {
                found.push(Missing {
                    after,
                    last: start.min(to),
                    preceding: preceding.take(),
                });
            }
            if after <= last {
                (after, preceding) = (last, Some(batch_name(last_after, last)));
            }
        }
        found.extend((after < to).then_some(Missing {
            after,
            last: to,
            preceding,
        }));
        found
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn missing_changes_are_those_that_no_batch_holds(
            batches in prop::collection::vec((0..40u64, 0..6u64), 0..20),
            (from, to) in (0..20u64, 20..50u64),
        ) {
            let mut listing = Listing::default();
            batches.iter().for_each(|(after, count)| listing.add(&batch_name(*after, after + count)));
            let is_held = |index: &u64| batches.iter().any(|(after, count)| (after + 1..=after + count).contains(index));
            let missing = listing.missing(from, to);
            let found = missing.iter().flat_map(|it| it.after + 1..=it.last);
            prop_assert!(found.eq((from + 1..=to).filter(|it| !is_held(it))));
            for Missing { after, preceding, .. } in missing {
                let end = preceding.map(|name| batch_range(&name).unwrap().1);
                prop_assert_eq!(end.unwrap_or(from), after);
            }
        }
    }
}
