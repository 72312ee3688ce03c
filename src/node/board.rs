//! The views that the apply thread publishes for readers.

use std::sync::Arc;

use crate::machine::StateMachine;
use crate::sync::ArcSwap;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::types::{LogIndex, SnapshotMeta, Term};

/// A view, with its index, term and membership.
pub struct Published<M: StateMachine> {
    pub meta: SnapshotMeta,
    pub view: Arc<M::View>,
}

/// Holds the newest view.
pub struct Board<M: StateMachine> {
    newest: ArcSwap<Published<M>>,
    /// Stored after the view, so a thread that reads it finds a view at least as new.
    applied: AtomicU64,
    is_blocked: AtomicBool,
    /// The core's newest [`leader_position`](crate::raft::Raft::leader_position).
    pub leader_position: ArcSwap<Option<(Term, LogIndex)>>,
}

impl<M: StateMachine> Board<M> {
    pub fn new(first: Published<M>) -> Self {
        Self {
            applied: AtomicU64::new(first.meta.index.0),
            newest: ArcSwap::from_pointee(first),
            is_blocked: AtomicBool::new(false),
            leader_position: ArcSwap::from_pointee(None),
        }
    }

    pub fn newest(&self) -> Arc<Published<M>> {
        self.newest.load_full()
    }

    pub fn view(&self) -> Arc<M::View> {
        Arc::clone(&self.newest.load().view)
    }

    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Acquire))
    }

    /// A leader's view at its commit index, without ReadIndex. Waits for `applied` to reach
    /// that index, because a follower may already have served a read there.
    pub async fn tentative<F>(&self, applied: impl FnOnce(LogIndex) -> F) -> Option<Arc<M::View>>
    where
        F: Future<Output = Option<Arc<Published<M>>>>,
    {
        let (term, commit_index) = (**self.leader_position.load())?;
        let mut newest = self.newest();
        if newest.meta.index < commit_index {
            newest = applied(commit_index).await?;
        }
        (newest.meta.term == term).then(|| Arc::clone(&newest.view))
    }

    /// Returns the previous view, which may be expensive to drop.
    pub fn publish(&self, next: Published<M>) -> Arc<M::View> {
        let applied = next.meta.index.0;
        let old = self.newest.swap(Arc::new(next));
        self.applied.store(applied, Ordering::Release);
        Arc::clone(&old.view)
    }

    /// Whether the next entry cannot be applied until the state machine's files are repaired.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    /// Returns the previous value.
    pub fn set_blocked(&self, is_blocked: bool) -> bool {
        self.is_blocked.swap(is_blocked, Ordering::Relaxed)
    }
}
