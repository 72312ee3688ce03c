//! The thread that writes snapshots, one at a time, and merges files between them. After a disk
//! error, the node keeps its log, counts as sick and tries again.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Instant;

use holdfast_formats::error::chain;

use super::apply::ApplyCommand;
use crate::board::Published;
use crate::extension::{Extension, Merging};
use crate::machine::StateMachine;
use crate::raft::Input;
use crate::session::Session;
use crate::snapshots::content::{SaveError, Target};
use crate::sync::atomic::{AtomicBool, Ordering};
use crate::sync::queue::{Nothing, Receiver, Sender};

/// A merge looks for a due snapshot this often.
const MERGE_STEP_BYTES: u64 = 1 << 20;

/// It ends when the apply thread does.
pub struct Snapshotter<M: StateMachine> {
    pub(super) session: Arc<Session<M>>,
    pub(super) extension: Arc<dyn Extension<M>>,
    pub views: Receiver<Published<M>>,
    pub(super) apply: Sender<ApplyCommand<M>>,
    /// Aborts the current snapshot.
    pub(super) stopping: Arc<AtomicBool>,
}

impl<M: StateMachine> Snapshotter<M> {
    pub fn run(self) {
        while !self.is_stopping() {
            let view = match self.merge(MERGE_STEP_BYTES) {
                Merging::CatchUp => continue,
                Merging::Continue => self.views.try_recv(),
                Merging::Pause(pause) => self.views.recv_timeout(pause),
            };
            match view {
                Ok(view) if !self.is_stopping() => self.write(view),
                Err(Nothing::Yet) => {}
                _ => break,
            }
        }
    }

    pub fn merge(&self, bytes: u64) -> Merging {
        let (next, update) =
            (self.session.monitor.health.snapshotter).during(|| self.extension.merge(bytes));
        update.map(|it| self.apply.send(ApplyCommand::Update(it)));
        next
    }

    pub fn write(&self, Published { meta, view }: Published<M>) {
        let (session, begun, index) = (&self.session, Instant::now(), meta.index.0);
        assert!(0 < index);
        assert!(meta.membership_index <= meta.index);
        let cluster = session.directory.contents().cluster;
        let activity = &session.monitor.health.snapshotter;
        let target = Target {
            snapshots: &session.snapshots,
            cluster: cluster.expect("a running node has a log"),
            meta: &meta,
            is_stopping: &|| {
                activity.step();
                self.is_stopping()
            },
        };
        let write = || self.extension.write_snapshot(&view, &target);
        let written = activity.during(|| session.snapshots.add(write, || session.board.applied()));
        drop(view);
        (session.snapshots).set_failing(written.as_ref().is_err_and(|it| is_disk_failure(it)));
        match written {
            Ok(update) => {
                update.map(|it| self.apply.send(ApplyCommand::Update(it)));
                session.monitor.snapshot_writes.note_since(begun);
                tracing::info!(index, term = meta.term.0, "snapshot written");
                session.events.input(Input::SnapshotTaken(meta));
            }
            Err(error) if error.get_ref().is_some_and(|it| it.is::<SaveError>()) => {
                session.fail(&chain(&error))
            }
            Err(error) => {
                let reason = chain(&error);
                tracing::warn!(index, reason, "snapshot aborted");
                session.snapshots.note_aborted(reason);
            }
        }
        let _ = self.apply.send(ApplyCommand::SnapshotEnded);
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}

/// Whether the system reported the error, and not for lack of space, which has its own remedy.
fn is_disk_failure(error: &(dyn Error + 'static)) -> bool {
    let Some(error) = error.downcast_ref::<io::Error>() else {
        return error.source().is_some_and(is_disk_failure);
    };
    match error.get_ref() {
        Some(inner) => is_disk_failure(inner),
        None => !matches!(
            error.kind(),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded
        ),
    }
}
