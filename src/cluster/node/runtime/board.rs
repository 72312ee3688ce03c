//! What the apply thread publishes after each batch: an immutable picture that
//! any number of readers share.

use std::sync::Arc;
use std::time::Duration;

use crate::physical::feed::Feed;
use crate::physical::{
    BoxFuture, ChangeMark, EntryIterator, PhysicalError, Reader, Salvaged, Scanned,
};
use crate::store::{Layers, Loss, ReadError, View};
use crate::sync::ArcSwap;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::types::{LogIndex, Pair, StoredValue, Term};

impl Reader for View {
    fn value<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>> {
        match value_in(self, key) {
            Err(_) if 1 < self.membership().members.len() => Box::pin(healed_value(self, key)),
            value => Box::pin(std::future::ready(value)),
        }
    }

    fn has_lost(&self, key: &str) -> bool {
        self.state().pair(key).is_err() && self.state().check_writable(key).is_ok()
    }

    fn salvage(&self) -> Option<Salvaged> {
        Some(Box::new(self.state().salvage("")))
    }

    fn lost_ranges(&self) -> Vec<(String, String)> {
        let ranges = self.state().losses().filter_map(|loss| match loss {
            Loss::Range(first, last) if first != last => Some((first, last)),
            _ => None,
        });
        ranges.collect()
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        Reader::list_from(self, prefix, "", usize::MAX)
    }

    fn list_from<'a>(
        &'a self,
        prefix: &'a str,
        from: &'a str,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        let names = self.state().list(prefix, from, limit);
        Box::pin(std::future::ready(names.map_err(unreadable)))
    }

    fn folder_digest(&self, prefix: &str) -> Option<u128> {
        View::folder_digest(self, prefix)
    }

    fn control_digest(&self) -> Option<u128> {
        Some(View::control_digest(self))
    }

    fn change_mark(&self) -> Option<ChangeMark> {
        Some(Arc::new(self.state().mark()))
    }

    fn changed_since(&self, mark: &ChangeMark, prefix: &str, limit: usize) -> Option<Vec<String>> {
        self.state()
            .changed_since(mark.downcast_ref()?, prefix, limit)
    }

    fn restore_epoch(&self) -> u64 {
        View::restore_epoch(self)
    }

    fn applied_index(&self) -> u64 {
        View::applied_index(self).0
    }

    fn applied_term(&self) -> Option<Term> {
        Some(View::applied_term(self))
    }

    fn digest(&self) -> Option<u128> {
        Some(self.entries_digest())
    }

    fn state_bytes(&self) -> Option<u64> {
        Some(self.bytes())
    }

    fn entries(&self) -> Option<EntryIterator> {
        Some(Box::new(self.scan()))
    }

    fn try_entries(&self) -> Option<Scanned<Pair>> {
        Some(Box::new(
            self.state().scan().map(|it| it.map_err(unreadable)),
        ))
    }

    fn sizes(&self) -> Option<Scanned<(String, usize)>> {
        Some(Box::new(
            self.state().sizes().map(|it| it.map_err(unreadable)),
        ))
    }
}

/// As [`View::value`], with an error for a corrupt table.
pub(crate) fn value_in(view: &View, key: &str) -> Result<Option<StoredValue>, PhysicalError> {
    let pair = view.state().pair(key).map_err(unreadable)?;
    Ok(pair.as_ref().map(Pair::stored))
}

/// Gives the healer a second to fetch a lost value from a peer.
async fn healed_value(view: &View, key: &str) -> Result<Option<StoredValue>, PhysicalError> {
    if tokio::runtime::Handle::try_current().is_ok() {
        for _ in 0..50 {
            tokio::time::sleep(Duration::from_millis(20)).await;
            if view.state().pair(key).is_ok() {
                break;
            }
        }
    }
    value_in(view, key)
}

/// The log names the file. A client only needs to know that another node may do better.
pub(crate) fn unreadable(error: ReadError) -> PhysicalError {
    tracing::debug!(%error, "failed to read the state");
    let reason =
        "this node failed to read stored data: try again, use another node, or see sys/health"
            .into();
    PhysicalError::Unavailable { reason }
}

/// Where the newest picture is found.
pub(crate) struct Board {
    newest: ArcSwap<View>,
    /// Its applied index; written after the picture, so whoever reads this
    /// finds a picture at least as new.
    applied: AtomicU64,
    is_blocked: AtomicBool,
    /// Filled before the view that includes its commands is published.
    pub feed: Arc<Feed>,
    /// The core's newest [`leader_position`](crate::raft::Raft::leader_position).
    pub leader_position: ArcSwap<Option<(Term, LogIndex)>>,
}

impl Board {
    /// Starts with this picture.
    pub fn new(view: View) -> Self {
        Self::with_feed(view, Arc::default())
    }

    /// `feed` holds the commands that were replayed to reach `view`.
    pub fn with_feed(view: View, feed: Arc<Feed>) -> Self {
        let applied = AtomicU64::new(view.applied_index().0);
        Self {
            newest: ArcSwap::from_pointee(view),
            applied,
            is_blocked: AtomicBool::new(false),
            feed,
            leader_position: ArcSwap::from_pointee(None),
        }
    }

    /// The newest picture.
    pub fn newest(&self) -> Arc<View> {
        self.newest.load_full()
    }

    /// A leader's view at its commit index, without ReadIndex. Waits for `applied` to give
    /// that index, because a follower may already have served a read there.
    pub async fn tentative<F>(&self, applied: impl FnOnce(LogIndex) -> F) -> Option<Arc<View>>
    where
        F: Future<Output = Option<Arc<View>>>,
    {
        let (term, commit_index) = (**self.leader_position.load())?;
        let mut view = self.newest();
        if view.applied_index() < commit_index {
            view = applied(commit_index).await?;
        }
        (view.applied_term() == term).then_some(view)
    }

    /// Replaces the picture; gives back the old one, whose last owner pays for
    /// freeing what only it held.
    pub fn publish(&self, view: Arc<View>) -> Arc<View> {
        let applied = view.applied_index().0;
        let old = self.newest.swap(view);
        self.applied.store(applied, Ordering::Release);
        old
    }

    /// Whether the next entry cannot be applied until a table is repaired.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    /// Returns the previous value.
    pub fn set_blocked(&self, is_blocked: bool) -> bool {
        self.is_blocked.swap(is_blocked, Ordering::Relaxed)
    }

    /// The newest picture is at least this new.
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Acquire))
    }
}
