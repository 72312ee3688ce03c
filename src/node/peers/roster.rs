//! The nodes that the transport connects to.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::types::{LogIndex, Member, NodeId};

/// A removed member stays connected this long, because the core must tell it of its removal.
pub const GRACE: Duration = Duration::from_secs(5);

/// Holds both the active and the committed membership. A leader may have begun to remove a member
/// that then becomes the next leader.
#[derive(Default)]
pub struct Roster {
    /// The index of the active membership.
    pub index: LogIndex,
    pub active: BTreeMap<NodeId, Member>,
    pub committed: BTreeMap<NodeId, Member>,
    /// The active membership is from before this node joined, so its members get no [`GRACE`].
    pub predates_join: bool,
    removed: BTreeMap<NodeId, (Member, Instant)>,
}

impl Roster {
    /// Applies `change`, and returns whether a removed member is still listed.
    pub fn change(&mut self, change: impl FnOnce(&mut Self)) -> bool {
        let before = match self.predates_join {
            true => BTreeMap::new(),
            false => self.members(),
        };
        change(self);
        let (after, now) = (self.members(), Instant::now());
        (self.removed).extend(before.into_iter().map(|(id, member)| (id, (member, now))));
        self.removed.retain(|id, _| !after.contains_key(id));
        !self.removed.is_empty()
    }

    /// The members, and those removed within [`GRACE`].
    pub fn current(&mut self) -> BTreeMap<NodeId, Member> {
        self.removed.retain(|_, (_, since)| since.elapsed() < GRACE);
        let removed = self.removed.iter().map(|(id, it)| (*id, it.0.clone()));
        self.members().into_iter().chain(removed).collect()
    }

    fn members(&self) -> BTreeMap<NodeId, Member> {
        let mut members = self.committed.clone();
        members.extend(self.active.clone());
        members
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The old leader had begun to remove the next one, and so ignored it.
    #[test]
    fn member_stays_connected_until_its_removal_is_committed() {
        let members = |ids: &[u64]| -> BTreeMap<NodeId, Member> {
            let ids = ids.iter().map(|id| (NodeId(*id), Member::default()));
            ids.collect()
        };
        let mut roster = Roster::default();
        let begun = roster.change(|known| {
            known.active = members(&[1, 2]);
            known.committed = members(&[1, 2]);
        });
        assert!(!begun);
        assert!(!roster.change(|known| known.active = members(&[1])));
        assert_eq!(roster.members(), members(&[1, 2]));
        assert!(roster.change(|known| known.committed = members(&[1])));
        assert_eq!(roster.members(), members(&[1]));
        assert!(roster.removed.contains_key(&NodeId(2)));
    }

    #[test]
    fn members_from_before_the_join_are_dropped_at_once() {
        let only = |id| BTreeMap::from([(NodeId(id), Member::default())]);
        let mut roster = Roster::default();
        roster.change(|it| (it.active, it.predates_join) = (only(1), true));
        roster.change(|it| (it.active, it.predates_join) = (only(2), false));
        assert_eq!(roster.current(), only(2));
    }
}
