//! Letting joiners in, as the layers above a leader ask for it.

use std::sync::Arc;

use crate::node::NodeError;
use crate::store::View;
use crate::types::{LogIndex, Member, Membership};
use holdfast_node::Error;
use holdfast_node::directory::identity::DirectoryIdentity;
use holdfast_node::events::{Change, Event, Events};

use super::{Answer, ManualNode, ManualOptions, StoreMachine, Ticket};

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
    change: Ticket<()>,
    events: Arc<Events<StoreMachine>>,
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
        Some(match self.change.0()? {
            Ok(()) => {
                self.view = Some(Ticket::new(Ok(self.events.request(Event::Read)), |it| {
                    it.view.clone()
                }));
                return None;
            }
            Err(Error::Busy) => Admitted::Busy,
            Err(Error::OutcomeUnknown(_) | Error::Failed(_)) => Admitted::Unknown,
            Err(error) => Admitted::Refused(error.to_string()),
        })
    }
}

impl ManualNode {
    /// Asks a leader to let a joiner in that has proved itself.
    pub fn admit(&self, joiner: &Member) -> Admission {
        let events = self.0.session.events.clone();
        Admission {
            change: Ticket::new(Ok(events.change(Change::Admit(joiner.clone()))), drop),
            events,
            view: None,
        }
    }

    /// Whether it has learned that it was removed: its directory is of no use
    /// any more.
    pub fn is_removed(&self) -> bool {
        self.0.session.monitor.leadership.borrow().removed
    }
}
