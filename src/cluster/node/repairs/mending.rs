//! Repairing the log of a running node, when scrubbing finds that a closed
//! segment has decayed (D-031).
//!
//! The state in memory is sound, so nothing is lost yet: a new snapshot makes
//! all that the closed segments hold superfluous. If the log can be written anew
//! then (a copy of it is salvaged to find out), the node hands leadership over, stops consensus, and starts again as after a restart: the log is found
//! damaged, and written anew behind the snapshot before consensus begins. Peers
//! are asked only for what the snapshot does not cover, which is nothing, unless
//! the newest entries decay in the same moment.
//!
//! The healer asks for the same restart when it has a snapshot to replace the state with.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_formats::error::chain;
use tokio::sync::mpsc::{Receiver, UnboundedReceiver};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::node::data::sizing;
use crate::physical::PhysicalError;
use crate::types::LogIndex;
use crate::wal::{Damage, Position, rehearse};

use crate::node::api::handle::{Inner, Running};
use crate::node::data::upkeep::Finding;
use crate::node::runtime::event::Event;
use crate::node::startup::lifecycle::Lifecycle;

impl Inner {
    /// Mends the log whenever a flaw is found in it, until the node stops.
    pub(crate) fn mend(
        node: Weak<Self>,
        mut flaws: UnboundedReceiver<Damage>,
    ) -> BoxFuture<'static, ()> {
        // Boxed: mending starts the node, which begins to be mended.
        Box::pin(async move {
            while let Some(flaw) = flaws.recv().await {
                let segment = flaw.segment;
                let is_new = node.upgrade().is_some_and(|node| {
                    node.scrub.add(Finding::Log(flaw));
                    node.scrub.begin_repair(segment)
                });
                if is_new {
                    Self::mend_in_the_end(&node, &flaws).await;
                }
            }
        })
    }

    /// What cannot be done now may be later: when a follower has caught up and can
    /// lead, or there is room. Once the node is stopped, its next start does it.
    async fn mend_in_the_end(node: &Weak<Self>, flaws: &UnboundedReceiver<Damage>) {
        let mut pause = RETRY_PAUSE_MIN;
        while !flaws.is_closed()
            && let Some(node) = node.upgrade()
        {
            let Err(reason) = node.mend_log().await else {
                return;
            };
            drop(node);
            tracing::warn!(reason, retry_in = ?pause, "failed to repair the corrupt log; will retry");
            sleep(pause).await;
            pause = (2 * pause).min(RETRY_PAUSE_MAX);
        }
    }

    async fn mend_log(self: &Arc<Self>) -> Result<(), String> {
        let text = |error: PhysicalError| chain(&error);
        let running = self.running().map_err(text)?;
        self.cover_log(&running).await?;
        self.rehearse().await?;
        self.restart(running, None).await
    }

    /// Reloads the state whenever the healer sends the index after which the log begins.
    pub(crate) fn reload(
        node: Weak<Self>,
        mut requests: Receiver<LogIndex>,
    ) -> BoxFuture<'static, ()> {
        // Boxed: a reload starts the node, which calls this.
        Box::pin(async move {
            while let Some(base) = requests.recv().await
                && let Some(node) = node.upgrade()
                && let Ok(running) = node.running()
            {
                let Err(reason) = node.restart(running, Some(base)).await else {
                    return;
                };
                tracing::warn!(reason, "failed to reload the state; will retry");
            }
        })
    }

    /// Stops Raft and starts it again, which repairs what recovery finds corrupt. With the `base` of
    /// the log, it first replaces the state.
    async fn restart(
        self: &Arc<Self>,
        running: Arc<Running>,
        base: Option<LogIndex>,
    ) -> Result<(), String> {
        let purpose = base.map_or("rewrite the log", |_| "reload the state");
        self.hand_over(&running).await?;
        let mut lifecycle = self.lifecycle.lock().await;
        let Some(network) = &running.network else {
            return Err("the node has no cluster transport".into());
        };
        self.check_runs(&running)?;
        tracing::warn!("pausing raft to {purpose}");
        let keys = network.tls.keys();
        let keys = keys.ok_or("the node is being sealed")?;
        drop(running);
        self.stop_threads(&mut lifecycle).await;
        let started = match self.fall_back(&mut lifecycle, base).await {
            Ok(()) => self
                .start_network(&mut lifecycle, keys, &[])
                .await
                .map_err(|it| chain(&it)),
            failed => failed,
        };
        if let Err(error) = started {
            // It took itself out of service: it must not stay so unnoticed.
            let reason = format!("failed to restart to {purpose}: {error}");
            self.failure.report(&reason);
            return Err(reason);
        }
        self.scrub.add_repaired();
        Ok(())
    }

    async fn fall_back(
        &self,
        lifecycle: &mut Lifecycle,
        base: Option<LogIndex>,
    ) -> Result<(), String> {
        let (Lifecycle::Stopped { store, .. }, Some(base)) = (lifecycle, base) else {
            return Ok(());
        };
        let (mut next, snapshots) = (std::mem::take(store), Arc::clone(&self.snapshots));
        self.board.feed.clear();
        let work = move || snapshots.fall_back(&mut next, base).map(|_| next);
        *store = spawn_blocking(work).await.map_err(|it| chain(&it))??;
        Ok(())
    }

    /// Whether this is still what runs.
    fn check_runs(&self, running: &Arc<Running>) -> Result<(), String> {
        match self.running.load_full() {
            Some(now) if Arc::ptr_eq(&now, running) => Ok(()),
            _ => Err("the node was stopped".into()),
        }
    }

    /// Has a snapshot taken that covers every entry there is now. One that is
    /// being written takes as long as it takes.
    async fn cover_log(&self, running: &Arc<Running>) -> Result<(), String> {
        let last = self.status.newest().0.last_index;
        let mut deadline = Instant::now() + PATIENCE;
        let mut is_asked = false;
        loop {
            self.check_runs(running)?;
            if self.snapshots.is_writing() {
                deadline = Instant::now() + PATIENCE;
            }
            if last <= self.newest_snapshot() {
                if last <= self.newest_sound_snapshot().await? {
                    return Ok(());
                }
                is_asked = false;
            }
            if deadline < Instant::now() {
                return Err(format!("entries up to {last} are not in a snapshot yet"));
            }
            if !is_asked && last <= self.board.applied() {
                is_asked = running.events.send(Event::TakeSnapshot);
            }
            sleep(PAUSE).await;
        }
    }

    fn newest_snapshot(&self) -> LogIndex {
        let newest = self.snapshots.directory().newest();
        newest.map_or(LogIndex(0), |info| info.meta.index)
    }

    /// It may have decayed, too: a node alone has nobody else to ask.
    async fn newest_sound_snapshot(&self) -> Result<LogIndex, String> {
        let directory = self.snapshots.directory().clone();
        let verified = spawn_blocking(move || directory.newest_verified());
        let verified = verified.await.map_err(|error| chain(&error))?;
        let newest = verified.map_err(|error| chain(&error))?;
        Ok(newest.map_or(LogIndex(0), |info| info.meta.index))
    }

    /// Whether the node would come back: what cannot be salvaged or has no room
    /// would keep it out of service for good. Tried more than once, since the
    /// log is being written meanwhile.
    async fn rehearse(&self) -> Result<(), String> {
        let mut outcome = self.rehearse_once().await;
        for _ in 1..REHEARSALS_MAX {
            if outcome.is_ok() {
                break;
            }
            sleep(PAUSE).await;
            outcome = self.rehearse_once().await;
        }
        outcome
    }

    async fn rehearse_once(&self) -> Result<(), String> {
        let (disk, path) = (Arc::clone(&self.disk), self.wal_path.clone());
        let options = sizing::initial(self.options.wal);
        let newest = self.snapshots.directory().newest();
        let snapshot =
            newest.map_or_else(Position::default, |info| (info.meta.index, info.meta.term));
        let rehearsed = spawn_blocking(move || {
            let rehearsal = rehearse(&*disk, &path, snapshot, &options);
            let rehearsal = rehearsal.map_err(|error| chain(&error))?;
            if let Some(wanted) = rehearsal.missing.first() {
                return Err(format!("entry {} is not in any snapshot", wanted.first));
            }
            let free = disk.free_bytes(&path).map_err(|error| chain(&error))?;
            match rehearsal.bytes <= free {
                true => Ok(()),
                false => Err(format!(
                    "the new log needs {} bytes, but only {free} are free",
                    rehearsal.bytes
                )),
            }
        });
        rehearsed.await.map_err(|error| chain(&error))?
    }

    /// Has another member lead, if there is one that can.
    async fn hand_over(&self, running: &Arc<Running>) -> Result<(), String> {
        let deadline = Instant::now() + PATIENCE;
        while self.leadership.borrow().is_leader {
            self.check_runs(running)?;
            if self.status.newest().0.membership.voters.len() == 1 {
                return Ok(());
            }
            if deadline < Instant::now() {
                return Err("no other voter took over leadership".into());
            }
            if let Ok(answer) = running.events.transfer(None) {
                // Refused: it is asked again.
                let _ = answer.await;
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }
}

/// For a snapshot to begin, and for a successor.
const PATIENCE: Duration = Duration::from_secs(60);
/// Tries to find the log between two writes.
const REHEARSALS_MAX: usize = 10;
const PAUSE: Duration = Duration::from_millis(50);
/// Each attempt may take a snapshot, and copies the log.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(3600);
