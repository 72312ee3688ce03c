//! How a restore goes: `GET sys/storage/raft/restore/status`, for whoever lost
//! the connection over which it was sent. And whose turn it is: one at a time.

use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use serde_json::{Map, Value, json};

use crate::vault::{VaultError, lock, object, rfc3339};

/// Where the last restore on this node stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::vault) enum RestorePhase {
    /// There was none since the start of the process.
    #[default]
    None,
    /// The archive is here and being verified.
    Verifying,
    /// The state is being replaced.
    Restoring,
    /// The state was replaced.
    Done,
    /// Nothing was changed, unless the error says that it may have been.
    Failed,
}

/// Bytes of the archive that a phase has read, and will have read.
#[derive(Default)]
pub(in crate::vault) struct Progress {
    done: AtomicU64,
    total: AtomicU64,
}

impl Progress {
    /// A phase begins.
    pub(in crate::vault) fn expect(&self, total: u64) {
        self.done.store(0, Ordering::Relaxed);
        self.total.store(total, Ordering::Relaxed);
    }

    /// Counts what is read.
    pub(in crate::vault) fn of<R>(self: &Arc<Self>, inner: R) -> Counted<R> {
        let progress = Arc::clone(self);
        Counted { inner, progress }
    }
}

/// An archive being read.
pub(in crate::vault) struct Counted<R> {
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

/// What was asked for.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::vault) struct Restoring {
    /// Whatever keys the archive was sealed with.
    pub(in crate::vault) force: bool,
    /// The archive becomes the state of a new cluster.
    pub(in crate::vault) founds: bool,
}

/// The last restore.
#[derive(Default)]
pub(in crate::vault) struct RestoreTrace {
    phase: RestorePhase,
    progress: Arc<Progress>,
    pub(in crate::vault) restoring: Restoring,
    begun: Option<SystemTime>,
    ended: Option<SystemTime>,
    error: Option<String>,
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
        self.ended = Some(SystemTime::now());
        self.error = error.map(ToString::to_string);
    }

    pub(in crate::vault) fn is_under_way(&self) -> bool {
        matches!(
            self.phase,
            RestorePhase::Verifying | RestorePhase::Restoring
        )
    }

    /// For what cannot be done beside a restore.
    pub(in crate::vault) fn refuse_if_under_way(&self) -> Result<(), VaultError> {
        if !self.is_under_way() {
            return Ok(());
        }
        Err(VaultError::BadRequest(
            "a restore is in progress: sys/storage/raft/restore/status reports its status"
                .to_owned(),
        ))
    }

    pub(in crate::vault) fn json(&self) -> Map<String, Value> {
        let phase = match self.phase {
            RestorePhase::None => "none",
            RestorePhase::Verifying => "verifying",
            RestorePhase::Restoring => "restoring",
            RestorePhase::Done => "done",
            RestorePhase::Failed => "failed",
        };
        object(json!({
            "phase": phase,
            "bytes_done": self.progress.done.load(Ordering::Relaxed),
            "bytes_total": self.progress.total.load(Ordering::Relaxed),
            "force": self.restoring.force,
            "founds": self.restoring.founds,
            "begun": self.begun.map(rfc3339),
            "ended": self.ended.map(rfc3339),
            "error": self.error,
        }))
    }
}

/// The right to restore. Given up before its end, the restore has failed.
pub(in crate::vault) struct RestoreTurn {
    trace: Arc<Mutex<RestoreTrace>>,
    pub(in crate::vault) progress: Arc<Progress>,
    pub(in crate::vault) founds: bool,
    has_ended: bool,
}

impl RestoreTurn {
    /// A restore begins: the archive is here.
    ///
    /// # Errors
    /// `BadRequest` while another one is under way.
    pub(in crate::vault) fn take(
        trace: &Arc<Mutex<RestoreTrace>>,
        restoring: Restoring,
    ) -> Result<Self, VaultError> {
        let mut last = lock(trace);
        last.refuse_if_under_way()?;
        Ok(Self {
            progress: last.begin(restoring),
            founds: restoring.founds,
            trace: Arc::clone(trace),
            has_ended: false,
        })
    }

    /// The archive is verified, and takes the place of the state.
    pub(in crate::vault) fn replace(&self) {
        lock(&self.trace).phase = RestorePhase::Restoring;
    }

    /// The state is replaced, or there was an error.
    pub(in crate::vault) fn end(mut self, error: Option<&VaultError>) {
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

#[cfg(test)]
mod tests {
    use super::*;

    const FORCED: Restoring = Restoring {
        force: true,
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
