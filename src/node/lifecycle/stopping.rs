//! Waits for the threads of a session, but not for one that is stuck.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use crate::context::Context;
use crate::directory::DirectoryLock;
use crate::extension::State;
use crate::machine::StateMachine;
use crate::threads::Threads;

/// A stop gives up after this many seconds in which no thread has made progress.
const STUCK_SECONDS: u32 = 10;
pub(super) const STUCK: &str =
    "the node failed to stop, because its disk or its state machine is stuck";

/// Returns the state once the threads have ended. Blocks. Threads that are left behind may still
/// write, so `lock` stays held until they end.
pub(super) fn join<M: StateMachine>(
    context: &Arc<Context<M>>,
    threads: Threads<M>,
    lock: Option<DirectoryLock>,
) -> Result<State<M>, String> {
    let ((ended, result), shared) = (channel(), Arc::clone(context));
    let join = move || {
        shared.directory.witness_file.write();
        // The next start finds the same again, if this fails.
        let _ = shared.directory.verdict.write();
        let state = threads.join();
        drop((shared, lock));
        let _ = ended.send(state);
    };
    let joiner = std::thread::Builder::new().name("stop".into()).spawn(join);
    joiner.map_err(|error| format!("failed to start thread stop: {error}"))?;
    let (monitor, health) = (&context.monitor, &context.monitor.health);
    let progress = || {
        let log = (context.board.applied(), monitor.log_writes.count());
        (
            log,
            health.snapshotter.progress(),
            health.loaded_records.load(Relaxed),
        )
    };
    let (mut last, mut seconds) = (progress(), 0);
    while seconds < STUCK_SECONDS {
        match result.recv_timeout(Duration::from_secs(1)) {
            Err(RecvTimeoutError::Timeout) => seconds += 1,
            ended => return ended.ok().flatten().ok_or("a node thread panicked".into()),
        }
        if std::mem::replace(&mut last, progress()) != last {
            seconds = 0;
        }
    }
    Err(STUCK.into())
}
