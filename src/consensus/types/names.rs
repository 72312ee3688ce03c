//! Members as operators know them: by `node_id`, never by [`NodeId`].

use super::{Membership, NodeId};

/// Replaces each [`NodeId`] that `text` displays with its quoted `node_id`. It is for the errors
/// of the core, the WAL and the transport, which hold only the number.
pub fn with_names<'a>(text: &str, names: impl IntoIterator<Item = (NodeId, &'a str)>) -> String {
    names.into_iter().fold(text.to_owned(), |text, (id, name)| {
        text.replace(&id.to_string(), &format!("{name:?}"))
    })
}

/// The number and `node_id` of each member.
pub fn member_names(membership: &Membership) -> impl Iterator<Item = (NodeId, &str)> {
    let members = membership.members.iter();
    members.map(|(id, member)| (*id, member.name.as_str()))
}

/// The `node_id`s of the voters and of the non-voters, each sorted and joined by commas.
#[must_use]
pub fn names_by_suffrage(membership: &Membership) -> (String, String) {
    let list = |is_voter: bool| {
        let chosen = member_names(membership).filter(|it| membership.is_voter(it.0) == is_voter);
        let mut names: Vec<&str> = chosen.map(|(_, name)| name).collect();
        names.sort_unstable();
        names.join(",")
    };
    (list(true), list(false))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{ChangeError, Mismatch, Rejection, TargetError};
    use crate::types::{LogIndex, Member};

    const FOURTH: NodeId = NodeId(0x2fdf_c42e_0000_0004);

    fn membership() -> Membership {
        let member = |name: &str| Member {
            name: name.to_owned(),
            ..Member::default()
        };
        let members = [(NodeId(8), "n2"), (NodeId(9), "n1"), (FOURTH, "n4")];
        Membership {
            voters: [NodeId(8), NodeId(9)].into(),
            learners: [FOURTH].into(),
            members: members.map(|(id, name)| (id, member(name))).into(),
            ..Membership::default()
        }
    }

    #[test]
    fn errors_of_the_core_get_names() {
        let (peer, index) = (FOURTH, LogIndex(1));
        let lagging = Rejection::NotCaughtUp {
            id: peer,
            match_index: index,
            last_index: index,
        };
        let mismatch = Mismatch {
            peer,
            index,
            own: u128::MAX,
            theirs: u128::MAX,
        };
        for text in [
            lagging.to_string(),
            mismatch.to_string(),
            ChangeError::RebornVoter(peer).to_string(),
            TargetError::NoVoter(peer).to_string(),
            TargetError::Silent(peer).to_string(),
        ] {
            let named = with_names(&text, member_names(&membership()));
            assert!(named.contains(" \"n4\" "), "{named}");
        }
    }

    #[test]
    fn members_are_listed_by_name() {
        let expected = ("n1,n2".to_owned(), "n4".to_owned());
        assert_eq!(names_by_suffrage(&membership()), expected);
    }
}
