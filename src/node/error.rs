//! Why a request to a node failed.

use holdfast_formats::error::chain;

use crate::raft::{ChangeError, Rejection};
use crate::types::{Membership, member_names, with_names};

/// Why a request failed. A proposal or a membership change may have taken effect only after
/// [`Error::OutcomeUnknown`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Send the request to the leader.
    #[error("node is not the leader")]
    NotLeader,
    /// Too many requests are pending, or another membership change is. Retry.
    #[error("too many requests in flight: try again")]
    Busy,
    /// The cluster cannot serve the request now, for example during an election.
    #[error("{0}")]
    Unavailable(String),
    /// The entry may have been committed, or may still be.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
    /// The request is invalid, or something is in its way, such as a name or a port that is in use.
    #[error("{0}")]
    Refused(String),
    /// After the membership change, too few voters would respond.
    #[error("{0}")]
    CostsQuorum(String),
    /// No member has this name.
    #[error("{0:?} is not a member")]
    UnknownMember(String),
    /// The node belongs to no cluster yet, is repairing its log, or was stopped.
    #[error("raft is not running")]
    NotRunning,
    /// The node has stopped for good, after a fault of its disk or its state machine.
    #[error("the node has failed: {0}")]
    Failed(String),
    /// The cluster has evicted the session. This attempt had no effect, but an earlier one with the
    /// same id may have had. Open a new session.
    #[error("the session has expired: open a new one")]
    SessionExpired,
}

impl Error {
    pub(crate) fn refused(error: impl std::error::Error) -> Self {
        Self::Refused(chain(&error))
    }

    pub(crate) fn failed(error: impl std::error::Error) -> Self {
        Self::Failed(chain(&error))
    }

    /// `membership` supplies the names.
    pub(crate) fn rejected(rejection: Rejection, membership: &Membership) -> Self {
        let reason = || with_names(&rejection.to_string(), member_names(membership));
        match rejection {
            Rejection::NotLeader { .. } => Self::NotLeader,
            Rejection::Busy { .. } | Rejection::ChangeInProgress { .. } => Self::Busy,
            // The caller found it by name, so a concurrent change has removed it.
            Rejection::InvalidChange(ChangeError::UnknownMember(_)) => {
                Self::Refused("membership change refused: the node is no longer a member".into())
            }
            Rejection::InvalidChange(_) | Rejection::InvalidTarget(_) => Self::Refused(reason()),
            Rejection::Diverged(_) => Self::Failed(reason()),
            Rejection::NotCaughtUp { .. }
            | Rejection::Transferring
            | Rejection::Unconfirmed
            | Rejection::Removed => Self::Unavailable(reason()),
        }
    }
}
