//! What several transactions come to when one step carries them all. Pure.
//!
//! The leader is the only writer, so what it read before the step still holds
//! when the step succeeds: preconditions are judged here, in order, each
//! transaction seeing what those before it did.

use std::collections::BTreeMap;

use crate::types::{Operation, Outcome, StoredValue, Transaction};

/// One entry that a step sets, or removes (`None`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// Storage path.
    pub key: &'a str,
    /// Its new value.
    pub value: Option<&'a [u8]>,
}

/// What to do, and what each transaction is told once it is done.
#[derive(Debug, PartialEq, Eq)]
pub struct Plan<'a> {
    /// One for each transaction.
    pub outcomes: Vec<Outcome>,
    /// In key order, each key once.
    pub changes: Vec<Change<'a>>,
}

/// Storage paths whose present values have to be known.
#[must_use]
pub fn keys_read(transactions: &[Transaction]) -> Vec<&str> {
    let preconditions = transactions.iter().flat_map(|t| &t.preconditions);
    let mut keys: Vec<&str> = preconditions.map(|one| one.key.as_str()).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

impl<'a> Plan<'a> {
    /// `stored` holds the values of [`keys_read`].
    #[must_use]
    pub fn new(
        transactions: &'a [Transaction],
        stored: &'a BTreeMap<&str, Option<StoredValue>>,
    ) -> Self {
        let mut changed: BTreeMap<&'a str, Option<&'a [u8]>> = BTreeMap::new();
        let mut outcomes = Vec::with_capacity(transactions.len());
        for transaction in transactions {
            let failed = transaction.preconditions.iter().find(|precondition| {
                let key = precondition.key.as_str();
                let present = match changed.get(key) {
                    Some(value) => *value,
                    None => stored.get(key).and_then(Option::as_deref),
                };
                present != precondition.expected.as_deref()
            });
            if let Some(precondition) = failed {
                let key = precondition.key.clone();
                outcomes.push(Outcome::PreconditionFailed { key });
                continue;
            }
            for operation in &transaction.operations {
                match operation {
                    Operation::Put { key, value } => changed.insert(key, Some(value)),
                    Operation::Delete { key } => changed.insert(key, None),
                };
            }
            outcomes.push(Outcome::Applied);
        }
        let changes = changed.into_iter();
        let changes = changes.map(|(key, value)| Change { key, value }).collect();
        Self { outcomes, changes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Pair, Precondition};

    fn transaction(
        expected: &[(&str, Option<&str>)],
        puts: &[(&str, Option<&str>)],
    ) -> Transaction {
        let bytes = |text: &str| text.as_bytes().to_vec();
        Transaction {
            preconditions: expected
                .iter()
                .map(|(key, value)| Precondition {
                    key: (*key).into(),
                    expected: value.map(bytes),
                })
                .collect(),
            operations: puts
                .iter()
                .map(|(key, value)| match value {
                    Some(value) => Operation::Put {
                        key: (*key).into(),
                        value: bytes(value),
                    },
                    None => Operation::Delete { key: (*key).into() },
                })
                .collect(),
        }
    }

    #[test]
    fn transactions_of_a_step_see_those_before_them() {
        let transactions = [
            transaction(&[("a", Some("1"))], &[("a", Some("2")), ("b", Some("x"))]),
            // Its expectation was true when it was made.
            transaction(&[("a", Some("1"))], &[("a", Some("3"))]),
            transaction(
                &[("a", Some("2")), ("c", None)],
                &[("b", None), ("c", Some("y"))],
            ),
            transaction(&[("c", None)], &[("a", None)]),
            transaction(&[], &[("d", Some("1")), ("d", Some("2"))]),
        ];
        assert_eq!(keys_read(&transactions), ["a", "c"]);
        let stored = BTreeMap::from([("a", Some(Pair::new("a", b"1").stored())), ("c", None)]);
        let plan = Plan::new(&transactions, &stored);
        let failed = |key: &str| Outcome::PreconditionFailed { key: key.into() };
        let applied = Outcome::Applied;
        assert_eq!(
            plan.outcomes,
            [
                applied.clone(),
                failed("a"),
                applied.clone(),
                failed("c"),
                applied
            ]
        );
        let changes: Vec<_> = plan.changes.iter().map(|c| (c.key, c.value)).collect();
        let expected: [(&str, Option<&[u8]>); 4] = [
            ("a", Some(b"2")),
            ("b", None),
            ("c", Some(b"y")),
            ("d", Some(b"2")),
        ];
        assert_eq!(changes, expected);
    }
}
