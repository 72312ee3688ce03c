//! Allows one restore at a time, and reports its progress to a client that lost its connection.

use std::io;
use std::io::Read;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use serde_json::{Map, Value, json};

use super::Storage;
use super::dr::{is_local, key_of};
use crate::physical::PhysicalError;
use crate::types::Transaction;
use crate::vault::{Result, VaultError, lock, object, rfc3339};

/// The phase of the last restore on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RestorePhase {
    /// No restore has run since the process started.
    #[default]
    None,
    Verifying,
    Restoring,
    Done,
    /// Nothing was changed, unless the error says that it may have been.
    Failed,
}

/// The archive bytes that the current phase has read, and must read in total.
#[derive(Default)]
pub(crate) struct Progress {
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    /// Starts a phase of `total` bytes.
    pub(crate) fn expect(&self, total: u64) {
        self.done.store(0, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }

    /// Wraps `inner` to count the bytes read.
    pub(crate) fn of<R>(self: &Arc<Self>, inner: R) -> Counted<R> {
        let progress = Arc::clone(self);
        Counted { inner, progress }
    }
}

pub(crate) struct Counted<R> {
    inner: R,
    progress: Arc<Progress>,
}

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.progress
            .done
            .fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

/// The options of a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Accept the archive regardless of the keys that sealed it.
    pub force: bool,
    /// Put the restored cluster in drill mode.
    pub drill: bool,
    /// Keep what clients and databases depend on.
    pub preserve_external: bool,
    /// Keep credentials ended, and tokens renewed.
    pub preserve_revocations: bool,
    /// Accept an archive that lacks lost entries.
    pub partial: bool,
}

impl RestoreOptions {
    /// The name of an option that carries over a part of the present state, if any is set.
    pub(crate) fn preserving(self) -> Option<&'static str> {
        let revocations = self.preserve_revocations.then_some("preserve_revocations");
        revocations.or(self.preserve_external.then_some("preserve_external"))
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Restoring {
    pub(crate) options: RestoreOptions,
    /// The archive bootstraps a new cluster.
    pub(crate) founds: bool,
}

#[derive(Default)]
pub(super) struct RestoreTrace {
    phase: RestorePhase,
    progress: Arc<Progress>,
    restoring: Restoring,
    begun: Option<SystemTime>,
    ended: Option<SystemTime>,
    error: Option<String>,
    /// The fields that describe its effects outside the cluster.
    report: Map<String, Value>,
    pauses_writes: bool,
}

impl RestoreTrace {
    fn begin(&mut self, restoring: Restoring) -> Arc<Progress> {
        *self = Self {
            phase: RestorePhase::Verifying,
            restoring,
            begun: Some(SystemTime::now()),
            ..Self::default()
        };
        Arc::clone(&self.progress)
    }

    fn end(&mut self, error: Option<&VaultError>) {
        self.phase = match error {
            None => RestorePhase::Done,
            Some(_) => RestorePhase::Failed,
        };
        self.pauses_writes = false;
        self.ended = Some(SystemTime::now());
        self.error = error.map(ToString::to_string);
    }

    fn is_under_way(&self) -> bool {
        matches!(
            self.phase,
            RestorePhase::Verifying | RestorePhase::Restoring
        )
    }

    fn refuse_if_under_way(&self) -> Result<()> {
        if !self.is_under_way() {
            return Ok(());
        }
        Err(VaultError::BadRequest(
            "a restore is in progress: sys/storage/raft/restore/status reports its status"
                .to_owned(),
        ))
    }

    fn json(&self) -> Map<String, Value> {
        let phase = match self.phase {
            RestorePhase::None => "none",
            RestorePhase::Verifying => "verifying",
            RestorePhase::Restoring => "restoring",
            RestorePhase::Done => "done",
            RestorePhase::Failed => "failed",
        };
        let mut status = object(json!({
            "phase": phase,
            "bytes_done": self.progress.done.load(Ordering::Relaxed),
            "bytes_total": self.progress.total.load(Ordering::Relaxed),
            "force": self.restoring.options.force,
            "drill": self.restoring.options.drill,
            "preserve_revocations": self.restoring.options.preserve_revocations,
            "external": [],
            "preserved": [],
            "founds": self.restoring.founds,
            "begun": self.begun.map(rfc3339),
            "ended": self.ended.map(rfc3339),
            "error": self.error,
        }));
        status.extend(self.report.clone());
        status
    }
}

/// The exclusive right to restore. Dropping it before [`Self::end`] records a failure.
pub(crate) struct RestoreTurn {
    trace: Arc<Mutex<RestoreTrace>>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) founds: bool,
    has_ended: bool,
}

impl RestoreTurn {
    /// Starts a restore of an uploaded archive. Fails while another is in progress.
    fn take(trace: &Arc<Mutex<RestoreTrace>>, restoring: Restoring) -> Result<Self> {
        let mut last = lock(trace);
        last.refuse_if_under_way()?;
        Ok(Self {
            progress: last.begin(restoring),
            founds: restoring.founds,
            trace: Arc::clone(trace),
            has_ended: false,
        })
    }

    /// Records that the archive is verified and is replacing the state.
    pub(crate) fn replace(&self) {
        lock(&self.trace).phase = RestorePhase::Restoring;
    }

    /// Adds `report` to the status.
    pub(crate) fn report(&self, report: Map<String, Value>) {
        lock(&self.trace).report = report;
    }

    /// Refuses writes of client data until the restore ends. Those under way may still commit.
    pub(crate) fn pause_writes(&self) {
        lock(&self.trace).pauses_writes = true;
    }

    /// Records the outcome.
    pub(crate) fn end(mut self, error: Option<&VaultError>) {
        lock(&self.trace).end(error);
        self.has_ended = true;
    }
}

impl Drop for RestoreTurn {
    fn drop(&mut self) {
        if !self.has_ended {
            let error = VaultError::Internal("the restore was interrupted".to_owned());
            lock(&self.trace).end(Some(&error));
        }
    }
}

impl Storage {
    /// Fails while another restore is in progress.
    pub(crate) fn begin_restore(&self, restoring: Restoring) -> Result<RestoreTurn> {
        RestoreTurn::take(&self.last_restore, restoring)
    }

    pub(crate) fn is_restoring(&self) -> bool {
        lock(&self.last_restore).is_under_way()
    }

    /// Whether a verified archive may replace the state at any moment.
    pub(crate) fn is_replacing(&self) -> bool {
        lock(&self.last_restore).phase == RestorePhase::Restoring
    }

    pub(super) fn refuse_if_paused(&self, transaction: &Transaction) -> Result<(), PhysicalError> {
        let is_paused = lock(&self.last_restore).pauses_writes;
        if !is_paused || transaction.operations.iter().map(key_of).all(is_local) {
            return Ok(());
        }
        Err(PhysicalError::Unavailable {
            reason: "a preserving restore is replacing the state".to_owned(),
        })
    }

    pub(crate) fn refuse_during_restore(&self) -> Result<()> {
        lock(&self.last_restore).refuse_if_under_way()
    }

    /// `GET sys/storage/raft/restore/status`: the last restore on this node.
    pub(crate) fn restore_status(&self) -> Map<String, Value> {
        let mut status = lock(&self.last_restore).json();
        status.insert("node_id".to_owned(), self.backend.node_id().into());
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORCED: Restoring = Restoring {
        options: RestoreOptions {
            force: true,
            drill: false,
            preserve_external: false,
            preserve_revocations: false,
            partial: false,
        },
        founds: false,
    };

    #[test]
    fn turn_that_is_given_up_lets_others_restore() {
        let trace = Arc::default();
        let turn = RestoreTurn::take(&trace, Restoring::default()).unwrap();
        assert!(RestoreTurn::take(&trace, FORCED).is_err());
        assert_eq!(lock(&trace).json()["force"], false);
        drop(turn);
        assert_eq!(lock(&trace).json()["error"], "the restore was interrupted");
        RestoreTurn::take(&trace, FORCED).unwrap().end(None);
        assert_eq!(lock(&trace).json()["phase"], "done");
    }

    #[test]
    fn trace_tells_the_last_restore_only() {
        let mut trace = RestoreTrace::default();
        assert_eq!(trace.json()["phase"], "none");
        let progress = trace.begin(FORCED);
        progress.expect(10);
        let mut read = progress.of(&b"abcd"[..]);
        io::copy(&mut read, &mut io::sink()).unwrap();
        let verifying = trace.json();
        assert_eq!(verifying["phase"], "verifying");
        assert_eq!(
            (&verifying["bytes_done"], &verifying["bytes_total"]),
            (&json!(4), &json!(10))
        );
        trace.end(Some(&VaultError::BadRequest("no archive".into())));
        let failed = trace.json();
        assert_eq!(
            (&failed["phase"], &failed["force"]),
            (&json!("failed"), &json!(true))
        );
        assert_eq!(failed["error"], "no archive");
        trace.begin(Restoring::default());
        trace.end(None);
        let done = trace.json();
        assert_eq!(
            (&done["phase"], &done["error"]),
            (&json!("done"), &Value::Null)
        );
        assert!(done["begun"].is_string() && done["ended"].is_string());
    }
}
