//! Event streams (`docs/internals/events.md`).
//!
//! ```text
//! engine ─note─► log ─apply─► feed ─dispatcher─► registry ─wake─► subscription ─ACL─► client
//! ```
//!
//! Every node applies the same notes at the same indexes, so a stream can resume on any of them.
//! While there are streams, one task decrypts each note and wakes those that it concerns. Nothing
//! on the write path waits for that task, and the task waits for no client.

mod audience;
mod expression;
mod grants;
mod message;
mod registry;
mod scopes;
mod subscription;

use std::hash::RandomState;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::logical::bad;
use crate::physical::measure::Metric;
use crate::vault::events::{Event, Subscriber};
use crate::vault::storage::{Session, Storage};
use crate::vault::tasks::{TICK, Tasks, Wake, When};
use crate::vault::tokens::Tokens;
use crate::vault::{Result, lock};
use message::Change;
pub use message::{Cursor, Message};
use registry::Registry;
use scopes::Scopes;
pub use subscription::{Gone, Subscription};

const SEALED: &str = "the node is sealed";
const BATCH_ENTRIES_MAX: usize = 256;
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// Longer than an election, so that streams outlive a change of leader.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the decrypted changes outlive the last stream, for a client that reconnects.
const LINGER: Duration = Duration::from_secs(60);

pub(super) struct Watch {
    storage: Arc<Storage>,
    tokens: Arc<Tokens>,
    registry: Mutex<Registry>,
    /// Tells the dispatcher of a new stream.
    wanted: Arc<Notify>,
    hasher: RandomState,
}

impl Subscriber for Watch {
    fn on_event(&self, event: Event) {
        if event == Event::Sealed {
            lock(&self.registry).clear(SEALED);
        }
    }
}

impl Watch {
    pub(super) fn new(storage: &Arc<Storage>, tokens: &Arc<Tokens>) -> Arc<Self> {
        Arc::new(Self {
            storage: Arc::clone(storage),
            tokens: Arc::clone(tokens),
            registry: Mutex::default(),
            wanted: Arc::default(),
            hasher: RandomState::new(),
        })
    }

    pub(super) fn start(self: &Arc<Self>, tasks: &Tasks) {
        let wake = Wake::OnSignal(Arc::clone(&self.wanted), TICK);
        let task = ("event dispatch", When::Unsealed, wake);
        tasks.spawn(task, self, |watch, ()| Box::pin(watch.follow_log()));
        let task = ("event progress", When::Always, Wake::Every(SWEEP_INTERVAL));
        tasks.spawn(task, self, |watch, last_used: &mut Option<Instant>| {
            let (mut registry, now) = (lock(&watch.registry), Instant::now());
            registry.sweep(now);
            match registry.count() {
                0 if last_used.is_none_or(|it| it + LINGER <= now) => registry.clear(""),
                0 => {}
                _ => *last_used = Some(now),
            }
            Box::pin(async { Ok(()) })
        });
        let task = ("event quorum check", When::Unsealed, Wake::Every(TICK));
        tasks.spawn(task, self, |watch, ()| Box::pin(watch.check_quorum()));
    }

    pub(super) fn metric(&self) -> Metric {
        let about = "Open event streams on this node.";
        Metric::gauge("holdfast.events.streams", about, self.count() as f64)
    }

    fn count(&self) -> usize {
        lock(&self.registry).count()
    }

    /// Ends all streams and refuses new ones.
    pub(super) fn close(&self) {
        let mut registry = lock(&self.registry);
        registry.is_closed = true;
        registry.clear("the node is stopping");
    }

    /// A node that is cut off, or far behind, would otherwise look like one without changes.
    async fn check_quorum(&self) -> Result<()> {
        let confirmed = async {
            while 0 < self.count() && self.storage.session().await.is_err() {
                sleep(SWEEP_INTERVAL).await;
            }
        };
        if timeout(QUORUM_TIMEOUT, confirmed).await.is_err() {
            lock(&self.registry).clear("the node cannot reach a quorum");
        }
        Ok(())
    }

    async fn follow_log(&self) -> Result<()> {
        let (mut scopes, mut awaited) = (Scopes::default(), None);
        lock(&self.registry).unscope_all();
        while 0 < self.count() {
            let position = self.dispatch(&mut scopes).await.inspect_err(|_| {
                lock(&self.registry).clear("the node failed to read its events");
            })?;
            // The streams go first, because the next wait runs the Raft loop and wakes a thread.
            tokio::task::yield_now().await;
            if position < self.storage.backend().local().applied_index() {
                continue;
            }
            // The node keeps an abandoned wait until the next entry, so this one is reused.
            let log = self.storage.log()?;
            let applied = || log.await_applied(position + 1);
            tokio::select! {
                applied = awaited.get_or_insert_with(applied) => applied?,
                () = self.wanted.notified() => continue,
            }
            awaited = None;
        }
        Ok(())
    }

    /// Moves the next entries from the feed to the registry, and returns the index of the last.
    async fn dispatch(&self, scopes: &mut Scopes) -> Result<u64> {
        let position = lock(&self.registry).position();
        let mut session = self.session().await?;
        let log = self.storage.log()?;
        let entries = log.notes_from(position.index, &*session.reader, BATCH_ENTRIES_MAX);
        let oldest = self.nearest(&session, 0)?;
        let [from, to] =
            [entries.first(), entries.last()].map(|it| it.map_or(oldest, Cursor::from));
        let decrypt = |entry| Change::of(entry, &session.unsealed.barrier);
        let changes = Vec::from_iter(entries.iter().skip(1).filter_map(decrypt));
        self.scope(&mut session, scopes).await;
        let spans = scopes.audience.of(&changes).collect();
        let mut registry = lock(&self.registry);
        // The registry may have been cleared meanwhile.
        if 0 < registry.count() && registry.position() == position {
            registry.append([oldest, from, to], changes, spans);
        }
        Ok(registry.position().index)
    }

    /// Gives the audience each stream's ACL in `session`, so that a new grant covers the next event.
    /// A stream whose token fails here is woken for everything, and checks the token itself.
    async fn scope(&self, session: &mut Session, scopes: &mut Scopes) {
        let Ok(outdated) = scopes.outdated(session).await else {
            *scopes = Scopes::default();
            return lock(&self.registry).unscope_all();
        };
        let (ended, streams) = {
            let mut registry = lock(&self.registry);
            (registry.take_ended(), registry.unscope(&outdated))
        };
        let removed = ended.into_iter().chain(outdated);
        let _old_acls = Vec::from_iter(removed.filter_map(|id| scopes.remove(id)));
        for (id, watcher) in streams {
            if watcher.admitted_at <= session.reader.applied_index()
                && let Ok(until) = scopes.add((id, &watcher), &self.tokens, session).await
            {
                lock(&self.registry).scope(id, until);
            }
            tokio::task::consume_budget().await;
        }
    }

    /// The node's own view. Opening it fails if the keys rotate at that moment.
    async fn session(&self) -> Result<Session> {
        match self.storage.local_session().await {
            Err(_) => self.storage.local_session().await,
            session => session,
        }
    }

    /// The position nearest to `index` from which this node can stream.
    fn nearest(&self, session: &Session, index: u64) -> Result<Cursor> {
        match &self.storage.log()?.notes_from(index, &*session.reader, 1)[..] {
            [entry, ..] => Ok(entry.into()),
            [] => bad("events need raft storage"),
        }
    }
}
