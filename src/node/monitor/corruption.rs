//! The corruption that a node has found, and the progress of its repair.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use super::timeline::{EventKind, Timeline};
use crate::lock::Lock;
use crate::types::{LogIndex, Term};
use crate::wal::Damage;

/// The most findings that a node keeps.
pub const FINDINGS_MAX: usize = 100;

/// Corruption in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// In a closed segment of the log.
    Log(Damage),
    /// In a snapshot.
    Snapshot {
        /// The file.
        path: PathBuf,
        /// The last index that it covers.
        index: LogIndex,
        /// The term of that entry.
        term: Term,
        /// What is wrong with it.
        reason: String,
    },
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Log(damage) => write!(f, "log: {damage}"),
            Self::Snapshot { reason, .. } => write!(f, "{reason}"),
        }
    }
}

/// The results of the scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScrubStatus {
    /// Bytes read since the node started.
    pub bytes: u64,
    /// Complete passes over all files.
    pub rounds: u64,
    /// Distinct findings, at most [`FINDINGS_MAX`].
    pub findings: Vec<Finding>,
    /// How often the node has replaced a snapshot or rewritten its log.
    pub repaired: u64,
}

/// The progress of a log repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairProgress {
    /// Entries found to be lost, at the start or since.
    pub lost: u64,
    /// Entries that are still missing.
    pub missing: u64,
    /// Entries taken from peers.
    pub fetched: u64,
    /// The first missing index.
    pub first_missing: Option<LogIndex>,
    /// Consecutive rounds of requests without progress.
    pub idle_rounds: u64,
}

impl fmt::Display for RepairProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (missing, lost, fetched) = (self.missing, self.lost, self.fetched);
        write!(
            f,
            "{missing} of {lost} lost entries missing, {fetched} fetched"
        )?;
        match self.first_missing {
            Some(first) => write!(f, ", the first is {first}"),
            None => Ok(()),
        }
    }
}

#[derive(Default)]
pub struct Corruption {
    scrub: Mutex<ScrubStatus>,
    repair: Mutex<Option<RepairProgress>>,
    timeline: Arc<Timeline>,
}

impl Corruption {
    pub fn new(timeline: Arc<Timeline>) -> Self {
        Self {
            timeline,
            ..Self::default()
        }
    }

    pub fn scrub(&self) -> ScrubStatus {
        self.scrub.locked().clone()
    }

    pub fn count_scrubbed(&self, bytes: u64, ends_round: bool) {
        let mut status = self.scrub.locked();
        status.bytes += bytes;
        status.rounds += u64::from(ends_round);
    }

    /// Records and logs a finding, unless it is known.
    pub fn add(&self, finding: Finding) {
        // The scrub and a reader describe one place of the log differently.
        let is_same = |known: &Finding| match (known, &finding) {
            (Finding::Log(a), Finding::Log(b)) => (a.segment, a.offset) == (b.segment, b.offset),
            _ => *known == finding,
        };
        let findings = &mut self.scrub.locked().findings;
        if findings.len() < FINDINGS_MAX && !findings.iter().any(is_same) {
            tracing::error!(%finding, "scrub detected corruption");
            self.record(&format!("this node found corruption: {finding}"));
            findings.push(finding);
        }
    }

    pub fn add_repaired(&self) {
        self.scrub.locked().repaired += 1;
        self.record("this node replaced a corrupt file");
    }

    /// `None` unless the node is repairing its log from peers.
    pub fn repair(&self) -> Option<RepairProgress> {
        *self.repair.locked()
    }

    pub fn set_repair(&self, next: Option<RepairProgress>) {
        match (std::mem::replace(&mut *self.repair.locked(), next), next) {
            (None, Some(_)) => self.record("this node began to repair its log from its peers"),
            (Some(_), None) => self.record("this node is no longer repairing its log"),
            _ => {}
        }
    }

    fn record(&self, message: &str) {
        self.timeline.record(EventKind::Repair, message.to_owned());
    }
}
