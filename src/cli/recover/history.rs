//! Detects data directories that were restored from images of different ages.

use serde::{Deserialize, Serialize};

use super::report::Report;

/// An outline of a log. Empty in the reports of older releases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    /// Each term of the retained log with its first retained index, ascending.
    terms: Vec<(u64, u64)>,
    /// Term and index of the last write to storage, or an upper bound. The entry
    /// that every new leader appends is not a write.
    pub last_write: (u64, u64),
}

/// What a node's rollback and clone guards remember of a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerRecord {
    /// Identifies the peer's directory.
    pub incarnation: String,
    /// The peer's latest start.
    pub starts: u64,
    /// The highest term and index that the peer acknowledged.
    pub acknowledged: (u64, u64),
}

impl History {
    /// The log, which ended at index `end`, now ends at this term and index.
    pub(super) fn continue_from(&mut self, end: u64, (term, index): (u64, u64)) {
        if index <= end && self.term_at(index) == Some(term) {
            self.terms.retain(|(_, first)| *first <= index);
            self.last_write = self.last_write.min((term, index));
        } else {
            // A snapshot stands for everything up to here.
            (self.terms, self.last_write) = (vec![(term, index)], (term, index));
        }
    }

    /// Notes the next entry.
    pub(super) fn append(&mut self, (term, index): (u64, u64)) {
        if self.terms.last().is_none_or(|(last, _)| *last != term) {
            self.terms.push((term, index));
        }
    }

    /// `None` before the retained log. `index` must not exceed the log's end.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        let run = self.terms.iter().rfind(|(_, first)| *first <= index);
        run.map(|(term, _)| *term)
    }
}

impl Report {
    /// Whether this log lacks an entry that `other` has committed. A log that is
    /// compacted past that entry does not: its snapshot replaces the other's state.
    pub(super) fn lacks_commit_of(&self, other: &Self) -> bool {
        let index = other.commit_index;
        let terms = self
            .history
            .term_at(index)
            .zip(other.history.term_at(index));
        self.last_index < index || terms.is_some_and(|(own, theirs)| own != theirs)
    }

    /// Whether `other` has seen this directory in a later state, and refuses it.
    pub(super) fn is_refused_by(&self, other: &Self) -> bool {
        other.peers_seen.iter().any(|seen| {
            let is_behind = (self.term, self.last_index) < seen.acknowledged;
            let lost_starts = self.starts.is_some_and(|starts| starts < seen.starts);
            seen.incarnation == self.incarnation && (is_behind || lost_starts)
        })
    }
}
