//! What the Raft log knows about the cluster's database. Pure.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::database::Identity;
use super::fence::Fence;

/// Databases that the record remembers having left, besides earlier timelines.
const LEFT_MAX: usize = 16;

/// Orders a cluster's fences. Each write has a later position than every acknowledged one, even
/// after a rollback, so a database lacks such a write exactly if its fence is earlier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) term: u64,
    pub(super) sequence: u64,
}

impl Position {
    /// A database without a fence is earlier than any other.
    pub(super) fn of(fence: Option<&Fence>) -> Self {
        fence.map_or_else(Self::default, |fence| Self {
            term: fence.term,
            sequence: fence.sequence,
        })
    }
}

/// The only entry in the Raft log of an HA-only cluster, as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) database: Identity,
    left: Vec<Identity>,
    /// The fork of the members that use `database`. A copy for a drill has another.
    pub(super) fork: u32,
    /// The members that have `on_rollback = "stop"`. One that is down still counts.
    pub(super) stoppers: BTreeSet<String>,
    /// The position of the last write, which lags by up to a second unless `is_replicated`.
    pub(super) mark: Position,
    /// The database was once seen with a replica. From then on a write is acknowledged only when
    /// `mark` covers it, and a read confirms `mark` with a quorum.
    pub(super) is_replicated: bool,
    /// The cluster was initialized.
    pub(super) has_keys: bool,
    /// When the cluster last went on without acknowledged writes, in seconds since 1970, unless an
    /// operator has acknowledged that.
    pub(super) lost_at: Option<u64>,
    /// Since when the cluster waits for an operator, under `on_rollback = "stop"`.
    pub(super) stopped_at: Option<u64>,
    /// The `mark` that a database may lack without counting as a new loss.
    accepted: Option<Position>,
}

impl Record {
    pub(super) fn of(database: Identity) -> Self {
        Self {
            database,
            ..Self::default()
        }
    }

    /// Whether the cluster has moved on from this database.
    pub(super) fn has_left(&self, identity: &Identity) -> bool {
        !self.database.matches(identity)
            && (identity.precedes(&self.database)
                || self.left.iter().any(|it| it.matches(identity)))
    }

    /// Takes note of the database that a leader is about to seize.
    pub(super) fn note_found(&mut self, found: Position, must_stop: bool, now: u64) {
        if self.mark <= found || self.accepted == Some(self.mark) {
            self.stopped_at = None;
        } else if must_stop {
            self.stopped_at.get_or_insert(now);
        } else {
            self.lost_at = self.stopped_at.take().or(Some(now));
            self.accepted = Some(self.mark);
        }
    }

    pub(super) fn note_seized(&mut self, database: &Identity, position: Position) {
        let former = std::mem::replace(&mut self.database, database.clone());
        if !former.matches(database) && !former.precedes(database) {
            self.left.insert(0, former);
        }
        self.left.retain(|it| !it.matches(database));
        self.left.truncate(LEFT_MAX);
        (self.mark, self.accepted) = (position, None);
    }

    /// An operator accepts the losses so far.
    pub(super) fn acknowledge(&mut self) {
        self.lost_at = None;
        if self.stopped_at.take().is_some() {
            self.accepted = Some(self.mark);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, sequence: u64) -> Position {
        Position { term, sequence }
    }

    fn database(system: &str, timeline: u32) -> Identity {
        Identity {
            system: system.into(),
            timeline,
            name: "vault".into(),
        }
    }

    fn seized(position: Position) -> Record {
        let mut record = Record::default();
        record.note_seized(&database("a", 2), position);
        record
    }

    #[test]
    fn cluster_has_left_earlier_timelines_and_former_databases() {
        let mut record = seized(at(2, 0));
        for (system, timeline, has_left) in [
            ("a", 1, true),
            ("", 1, true),
            ("a", 2, false),
            ("a", 0, false),
            ("a", 3, false),
            ("b", 1, false),
        ] {
            let found = record.has_left(&database(system, timeline));
            assert_eq!(found, has_left, "{system} {timeline}");
        }
        record.note_seized(&database("b", 1), at(3, 0));
        assert!(record.has_left(&database("a", 2)));
        record.note_seized(&database("a", 2), at(4, 0));
        assert!(!record.has_left(&database("a", 2)) && record.has_left(&database("b", 1)));
    }

    #[test]
    fn loss_is_noted_once_however_often_the_seize_is_interrupted() {
        let mut record = seized(at(2, 9));
        record.note_found(at(3, 0), false, 1);
        assert_eq!(record.lost_at, None);
        record.note_found(at(2, 8), false, 2);
        assert_eq!(record.lost_at, Some(2));
        record.acknowledge();
        record.note_found(at(2, 8), true, 3);
        assert_eq!((record.lost_at, record.stopped_at), (None, None));
        record.note_seized(&database("a", 2), at(3, 0));
        record.note_found(at(2, 8), false, 4);
        assert_eq!(record.lost_at, Some(4));
    }

    #[test]
    fn stop_ends_with_an_acknowledgement_the_whole_database_or_the_setting() {
        let mut stopped = seized(at(2, 9));
        stopped.note_found(at(2, 8), true, 1);
        stopped.note_found(at(2, 8), true, 2);
        assert_eq!((stopped.lost_at, stopped.stopped_at), (None, Some(1)));
        let [mut acknowledged, mut returned, mut unset] = [(); 3].map(|()| stopped.clone());
        acknowledged.acknowledge();
        acknowledged.note_found(at(2, 8), true, 3);
        returned.note_found(at(2, 9), true, 3);
        unset.note_found(at(2, 8), false, 3);
        let state = |it: Record| (it.lost_at, it.stopped_at);
        let expected = [(None, None), (None, None), (Some(1), None)];
        assert_eq!([acknowledged, returned, unset].map(state), expected);
    }
}
