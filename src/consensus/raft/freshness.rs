//! How old a follower's state may be, as far as it knows without asking.

use crate::types::{LogIndex, Millis};

/// Remembers one commit index that a leader told until it is applied here: then
/// this state was the leader's at the moment when it was told. Only then the next
/// is remembered, so that a constant stream of writes does not look like falling
/// behind.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Freshness {
    awaited: Option<(LogIndex, Millis)>,
    in_step_at: Option<Millis>,
}

impl Freshness {
    /// A leader told that it has committed this much.
    pub(super) fn told(&mut self, commit: LogIndex, applied: LogIndex, now: Millis) {
        self.awaited.get_or_insert((commit, now));
        self.applied(applied);
    }

    /// The store is so far.
    pub(super) fn applied(&mut self, applied: LogIndex) {
        if let Some((index, told_at)) = self.awaited
            && index <= applied
        {
            *self = Self {
                awaited: None,
                in_step_at: Some(told_at),
            };
        }
    }

    /// When this state was last known to be the leader's.
    pub(super) fn in_step_at(&self) -> Option<Millis> {
        self.in_step_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_as_old_as_the_newest_commit_index_that_is_applied() {
        let mut freshness = Freshness::default();
        let mut told = |commit, applied, now| {
            freshness.told(LogIndex(commit), LogIndex(applied), Millis(now));
            freshness.in_step_at()
        };
        assert_eq!(told(5, 3, 100), None);
        // Writes go on; the first of them decides.
        assert_eq!(told(9, 4, 200), None);
        assert_eq!(told(12, 5, 300), Some(Millis(100)));
        assert_eq!(told(15, 11, 400), Some(Millis(100)));
        // Idle: each heartbeat says that nothing is missing.
        assert_eq!(told(15, 15, 500), Some(Millis(400)));
        assert_eq!(told(15, 15, 600), Some(Millis(600)));
        freshness.told(LogIndex(16), LogIndex(15), Millis(700));
        freshness.applied(LogIndex(16));
        assert_eq!(freshness.in_step_at(), Some(Millis(700)));
    }
}
