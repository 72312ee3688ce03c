//! The seal's phase and its one transition function. `docs/internals/seal.md` has the table.

use super::successor::Successor;
use crate::seal::Progress;

/// Where a node stands between its start and serving requests.
pub(super) enum Phase {
    /// The node waits for key shares or for its auto seal.
    Sealed(Sealed),
    /// The node has the cluster's current key and runs Raft, and waits for the storage that the
    /// key opens.
    CatchingUp(Cause, Intent),
    Unsealed(Intent),
}

#[derive(Default)]
pub(super) struct Sealed {
    pub(super) cause: Cause,
    pub(super) intent: Intent,
    /// The key shares that were provided so far.
    pub(super) progress: Option<Progress>,
    /// Raft still runs, so that the entry that sealed this node reaches the other members.
    pub(super) is_replicating: bool,
}

/// Why a node is sealed.
#[derive(Clone, Default)]
pub(super) enum Cause {
    /// Nothing keeps the auto seal from unsealing the node.
    #[default]
    Start,
    /// The node waits for key shares or a restart, even if it has an auto seal.
    Request,
    /// The node's keys no longer open its storage.
    KeysReplaced,
    /// The node asks for the shares of the storage that replaced its own.
    Restored(Successor),
    /// The operator has to unseal the node with `-migrate`.
    MigrationPending,
}

/// The options of the unseal that is in progress, or that opened the node.
#[derive(Clone, Copy, Default)]
pub(super) struct Intent {
    /// Recovery keys stand in for the key service.
    pub(super) is_emergency: bool,
    pub(super) may_migrate: bool,
}

/// What can change the phase.
pub(super) enum Input {
    /// An unseal step says whether recovery keys stand in for the key service.
    Emergency(bool),
    /// The combined shares are right, and came with or without `-migrate`.
    KeyAccepted {
        migrate: bool,
    },
    SharesDiscarded,
    MigrationFound,
    CatchUpBegan,
    /// The key of a catch-up is no longer the cluster's.
    KeyRetired,
    /// A catch-up failed, or an operator canceled it or the wait for a successor's shares.
    Abandoned,
    Opened,
    /// A configured seal opens the storage of an unsealed node.
    SealWorks,
    Closed(Cause),
    RaftStopped,
}

impl Default for Phase {
    fn default() -> Self {
        Self::Sealed(Sealed::default())
    }
}

impl Phase {
    /// An input that does not apply to the phase leaves it unchanged.
    pub(super) fn next(self, input: Input) -> Self {
        let is_held = matches!(self.cause(), Some(Cause::Request));
        match (self, input) {
            (phase, Input::Opened) => Self::Unsealed(phase.intent()),
            (_, Input::Closed(Cause::Start)) if is_held => Self::sealed(Cause::Request),
            (_, Input::Closed(cause)) => Self::Sealed(Sealed {
                is_replicating: matches!(cause, Cause::KeysReplaced),
                cause,
                ..Sealed::default()
            }),
            (Self::Sealed(_) | Self::CatchingUp(..), Input::Abandoned) => match is_held {
                true => Self::sealed(Cause::Request),
                false => Self::sealed(Cause::Start),
            },
            (Self::Sealed(it), Input::CatchUpBegan) => Self::CatchingUp(it.cause, it.intent),
            (Self::Sealed(mut it), input) => {
                match input {
                    Input::Emergency(is_emergency) => it.intent.is_emergency = is_emergency,
                    Input::KeyAccepted { migrate } => it.intent.may_migrate = migrate,
                    Input::SharesDiscarded => it.progress = None,
                    Input::MigrationFound if it.cause.allows_auto_unseal() => {
                        it.cause = Cause::MigrationPending;
                    }
                    Input::RaftStopped => it.is_replicating = false,
                    _ => {}
                }
                Self::Sealed(it)
            }
            (Self::CatchingUp(cause, _), Input::KeyRetired) => Self::sealed(cause),
            (Self::CatchingUp(cause, mut intent), Input::Emergency(is_emergency)) => {
                intent.is_emergency = is_emergency;
                Self::CatchingUp(cause, intent)
            }
            (Self::Unsealed(mut intent), Input::SealWorks) => {
                intent.is_emergency = false;
                Self::Unsealed(intent)
            }
            (phase, _) => phase,
        }
    }

    fn sealed(cause: Cause) -> Self {
        Self::Sealed(Sealed {
            cause,
            ..Sealed::default()
        })
    }

    /// `None` if the node is unsealed.
    pub(super) fn cause(&self) -> Option<&Cause> {
        match self {
            Self::Sealed(Sealed { cause, .. }) | Self::CatchingUp(cause, _) => Some(cause),
            Self::Unsealed(_) => None,
        }
    }

    pub(super) fn intent(&self) -> Intent {
        match self {
            Self::Sealed(Sealed { intent, .. })
            | Self::CatchingUp(_, intent)
            | Self::Unsealed(intent) => *intent,
        }
    }

    pub(super) fn successor(&self) -> Option<&Successor> {
        match self.cause()? {
            Cause::Restored(successor) => Some(successor),
            _ => None,
        }
    }

    pub(super) fn progress(&self) -> Option<&Progress> {
        match self {
            Self::Sealed(sealed) => sealed.progress.as_ref(),
            _ => None,
        }
    }

    pub(super) fn has_shares(&self) -> bool {
        self.progress().is_some_and(|it| it.count() != 0)
    }

    pub(super) fn is_catching_up(&self) -> bool {
        matches!(self, Self::CatchingUp(..))
    }

    pub(super) fn is_replicating(&self) -> bool {
        matches!(self, Self::Sealed(sealed) if sealed.is_replicating)
    }

    /// The options that the node was opened with. A sealed node has none.
    pub(super) fn opened_with(&self) -> Intent {
        match self {
            Self::Unsealed(intent) => *intent,
            _ => Intent::default(),
        }
    }
}

impl Cause {
    pub(super) fn allows_auto_unseal(&self) -> bool {
        !matches!(self, Self::Request | Self::Restored(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after<const N: usize>(inputs: [Input; N]) -> Phase {
        inputs.into_iter().fold(Phase::default(), Phase::next)
    }

    #[test]
    fn only_an_unseal_ends_an_operators_seal() {
        let held = after([
            Input::Closed(Cause::Request),
            Input::MigrationFound,
            Input::CatchUpBegan,
            Input::KeyRetired,
            Input::CatchUpBegan,
            Input::Abandoned,
            Input::Closed(Cause::Start),
        ]);
        assert!(!held.cause().unwrap().allows_auto_unseal());
        let reopened = held.next(Input::Opened).next(Input::Closed(Cause::Start));
        assert!(reopened.cause().unwrap().allows_auto_unseal());
    }

    #[test]
    fn options_of_an_unseal_count_from_the_opening_until_the_next_seal() {
        let asked = after([
            Input::Emergency(true),
            Input::KeyAccepted { migrate: true },
            Input::SealWorks,
            Input::CatchUpBegan,
        ]);
        assert!(!asked.opened_with().may_migrate);
        let opened = asked.next(Input::Opened).next(Input::Emergency(false));
        assert!(opened.opened_with().is_emergency && opened.opened_with().may_migrate);
        let again = opened.next(Input::Closed(Cause::Start)).next(Input::Opened);
        assert!(!again.opened_with().is_emergency && !again.opened_with().may_migrate);
    }

    #[test]
    fn node_that_a_restore_sealed_replicates_until_raft_stops() {
        let sealed = after([Input::Closed(Cause::KeysReplaced), Input::MigrationFound]);
        assert!(sealed.is_replicating());
        assert!(!sealed.next(Input::RaftStopped).is_replicating());
    }
}
