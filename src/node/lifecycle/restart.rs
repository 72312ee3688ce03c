//! Prepares a running node for a restart of Raft that repairs its log (D-031) or its state.
//!
//! If the log is corrupt, the state is valid, so a new snapshot replaces all that the closed segments hold. The restart
//! then finds the log corrupt and rewrites it after that snapshot. It needs peers only if the
//! newest entries become corrupt at the same time.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use holdfast_formats::error::chain;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::directory::{DIVERGED_FOLDER, SNAPSHOT_FOLDER};
use crate::events::Event;
use crate::extension::{Extension, State};
use crate::machine::StateMachine;
use crate::requests::{Client, Running};
use crate::types::LogIndex;
use crate::wal::{Position, rehearse};

/// For a snapshot to begin, and for another voter to take over.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The log changes during a dry run, so that may need several attempts.
const DRY_RUNS_MAX: usize = 10;
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    RewriteLog,
    /// Replaces a damaged state. The log begins after this index.
    Reload(LogIndex),
    /// Replaces a wrong state with a peer's.
    Replace,
}

impl fmt::Display for Purpose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RewriteLog => "rewrite the log",
            Self::Reload(_) => "reload the state",
            Self::Replace => "replace the state",
        })
    }
}

/// The restart of one session. Its steps fail if that session ends meanwhile.
pub(super) struct Restart<'a, M: StateMachine> {
    client: &'a Client<M>,
    pub running: Arc<Running<M>>,
}

impl<'a, M: StateMachine> Restart<'a, M> {
    pub fn of(client: &'a Client<M>) -> Result<Self, String> {
        let running = client.running().map_err(|error| error.to_string())?;
        Ok(Self { client, running })
    }

    pub fn check_current(&self) -> Result<(), String> {
        match self.client.running() {
            Ok(current) if Arc::ptr_eq(&current, &self.running) => Ok(()),
            _ => Err("the node was stopped".into()),
        }
    }

    /// Waits for a valid snapshot of the whole log. Writing one may take any time.
    pub async fn cover_log(&self) -> Result<(), String> {
        let session = &self.running.session;
        let last = session.monitor.status.newest().0.last_index;
        let (mut deadline, mut is_requested) = (Instant::now() + TIMEOUT, false);
        loop {
            self.check_current()?;
            if session.snapshots.is_writing() {
                deadline = Instant::now() + TIMEOUT;
            }
            if last <= session.snapshots.newest_index() {
                // It may be corrupt too, and a single node has no peer to ask.
                let files = session.snapshots.files.clone();
                let verified = spawn_blocking(move || files.newest_verified()).await;
                let verified = verified
                    .map_err(|it| chain(&it))?
                    .map_err(|it| chain(&it))?;
                if last <= verified.map(|it| it.meta.index).unwrap_or_default() {
                    return Ok(());
                }
                is_requested = false;
            }
            if deadline < Instant::now() {
                return Err(format!("entries up to {last} are not in a snapshot yet"));
            }
            if !is_requested && last <= session.board.applied() {
                session.events.send(Event::TakeSnapshot);
                is_requested = true;
            }
            sleep(PAUSE).await;
        }
    }

    /// Checks that the log can be rewritten. Otherwise the node would never start again.
    pub async fn dry_run(&self) -> Result<(), String> {
        let mut attempts = 1..DRY_RUNS_MAX;
        loop {
            let context = Arc::clone(&self.client.context);
            let result = spawn_blocking(move || dry_run(&context)).await;
            match result.map_err(|error| chain(&error))? {
                Err(_) if attempts.next().is_some() => sleep(PAUSE).await,
                result => return result,
            }
        }
    }

    /// Transfers leadership, unless this node is the only voter.
    pub async fn step_down(&self) -> Result<(), String> {
        let (session, deadline) = (&self.running.session, Instant::now() + TIMEOUT);
        while session.monitor.leadership.borrow().is_leader
            && session.monitor.status.newest().0.membership.voters.len() != 1
        {
            self.check_current()?;
            if deadline < Instant::now() {
                return Err("no other voter took over leadership".into());
            }
            let _ = session.events.transfer(None).await;
            sleep(PAUSE).await;
        }
        Ok(())
    }
}

fn dry_run<M: StateMachine>(context: &Context<M>) -> Result<(), String> {
    let (disk, path) = (&*context.directory.disk, context.directory.wal_path());
    let newest = context.snapshots.files.newest();
    let snapshot = newest.map_or_else(Position::default, |it| (it.meta.index, it.meta.term));
    let plan = rehearse(disk, &path, snapshot, &context.directory.wal).map_err(|it| chain(&it))?;
    if let Some(wanted) = plan.missing.first() {
        return Err(format!("entry {} is not in any snapshot", wanted.first));
    }
    let (bytes, free) = (plan.bytes, disk.free_bytes(&path).map_err(|it| chain(&it))?);
    let shortage = || format!("the new log needs {bytes} bytes, but only {free} are free");
    (bytes <= free).then_some(()).ok_or_else(shortage)
}

/// Empties `state` if a received snapshot from `least` on has taken the place of its files, and
/// returns whether. Blocks.
pub(super) fn replace_state<M: StateMachine>(
    context: &Context<M>,
    extension: &dyn Extension<M>,
    state: &mut State<M>,
    least: LogIndex,
) -> Result<bool, String> {
    let (disk, parent) = (
        &context.directory.disk,
        context.directory.path.join(DIVERGED_FOLDER),
    );
    let mut number = 1;
    while (disk.exists(&parent.join(number.to_string()))).map_err(|it| chain(&it))? {
        number += 1;
    }
    let folder = parent.join(number.to_string()).join(SNAPSHOT_FOLDER);
    let is_replaced =
        (context.snapshots).replace_all(least, &folder, &|it| extension.before_install(it))?;
    if is_replaced {
        state.clear(extension).map_err(|it| chain(&it))?;
        tracing::warn!(old_files = %folder.display(), "replaced this node's state with another member's");
    }
    Ok(is_replaced)
}
