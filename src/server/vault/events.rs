//! The lifecycle events. `Storage` announces each to every owner, which clears its own state.

/// A change of this node that makes state in memory invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Unsealed,
    /// Also sent when a sealed node starts over.
    Sealed,
    BecameActive,
    /// Also sent before `BecameActive` when the node goes from one term straight to another.
    SteppedDown,
    DrRoleChanged,
    /// By a restore, a DR copy or a database rollback. It precedes the first session on the new
    /// state. With shared storage, every change of leader counts as one.
    StateReplaced,
}

/// An owner of state.
pub(crate) trait Subscriber: Send + Sync {
    /// Must not block, or call `Storage::observe`. Work that began earlier may still be running.
    fn on_event(&self, event: Event);
}
