//! Letting joiners in, as the layers above a leader ask for it.

use std::sync::Arc;

use crate::node::NodeError;
use crate::node::data::identity::DirectoryIdentity;
use crate::node::runtime::event::{EventSender, ProposalResult};
use crate::physical::{JoinRequest, PhysicalError};
use crate::store::View;
use crate::sync::oneshot;
use crate::types::{LogIndex, Member, Membership};

use super::{Answer, ManualNode, ManualOptions, Ticket};

/// Notes in a directory where a leader let it in.
///
/// # Errors
/// The disk failed.
pub fn remember_join(options: &ManualOptions, index: LogIndex) -> Result<(), NodeError> {
    let (disk, directory) = (options.disk.as_ref(), &options.directory);
    if let Some(identity) = DirectoryIdentity::read(disk, directory)? {
        identity.mark_joined(disk, directory, index)?;
    }
    Ok(())
}

/// What became of a request to let somebody in.
pub enum Admitted {
    /// A committed membership names the joiner: that one, and its position.
    Member(LogIndex, Arc<Membership>),
    /// Another change is in the way: to be asked again.
    Busy,
    /// No, and why.
    Refused(String),
    /// Nobody knows.
    Unknown,
}

/// Someone waiting to be let in, and then for a confirmed membership.
pub struct Admission {
    change: Result<oneshot::Receiver<ProposalResult>, PhysicalError>,
    events: EventSender,
    view: Option<Ticket<Arc<View>>>,
}

impl Admission {
    /// The answer, once it is there.
    pub fn poll(&mut self) -> Option<Admitted> {
        if let Some(view) = &mut self.view {
            return Some(match view.poll()? {
                Answer::Done(view) => {
                    Admitted::Member(view.membership_index(), Arc::clone(view.membership()))
                }
                Answer::Refused | Answer::Unknown => Admitted::Unknown,
            });
        }
        let result = match &mut self.change {
            Ok(receiver) => match receiver.try_recv() {
                Ok(result) => result.map(|_| ()),
                Err(oneshot::error::TryRecvError::Empty) => return None,
                Err(oneshot::error::TryRecvError::Closed) => return Some(Admitted::Unknown),
            },
            Err(error) => Err(error.clone()),
        };
        Some(match result {
            Ok(()) => {
                self.view = Some(Ticket::from(self.events.read()));
                return None;
            }
            Err(PhysicalError::Busy) => Admitted::Busy,
            Err(PhysicalError::OutcomeUnknown { .. } | PhysicalError::Failed { .. }) => {
                Admitted::Unknown
            }
            Err(error) => Admitted::Refused(error.to_string()),
        })
    }
}

impl ManualNode {
    /// Asks a leader to let a joiner in that has proved itself.
    pub fn admit(&self, joiner: &Member) -> Admission {
        let request = JoinRequest {
            node_id: joiner.name.clone(),
            cluster_address: joiner.address.clone(),
            incarnation: joiner.incarnation.0,
            non_voter: joiner.non_voter,
        };
        Admission {
            change: self.events.admit(request),
            events: self.events.clone(),
            view: None,
        }
    }

    /// Whether it has learned that it was removed: its directory is of no use
    /// any more.
    pub fn is_removed(&self) -> bool {
        self.parts.raft.belonging.is_removed()
    }
}
