//! Requests to a stepped node, whose results the caller polls. The types are released.

use std::sync::Arc;

use holdfast_node::events::{Change, Event, Events, Response};
use holdfast_node::{Error, StateMachine};
use holdfast_storage::sync::oneshot::error::TryRecvError;

use crate::types::{LogIndex, Member, Membership, Outcome};

/// The result of a request.
#[derive(Clone, Debug)]
pub enum Answer<T> {
    Done(T),
    /// It had no effect.
    Refused,
    /// It may have taken effect, or may still.
    Unknown,
}

/// A pending request.
pub struct Ticket<T>(Box<dyn FnMut() -> Option<Result<T, Error>> + Send + Sync>);

pub fn ticket<R: Send + 'static, T: 'static>(
    mut sent: Result<Response<R>, Error>,
    convert: fn(R) -> T,
) -> Ticket<T> {
    let poll = move || match sent.as_mut().map(Response::try_recv) {
        Ok(Ok(result)) => Some(result.map(convert)),
        Ok(Err(TryRecvError::Empty)) => None,
        Ok(Err(TryRecvError::Closed)) => Some(Err(Error::OutcomeUnknown(String::new()))),
        Err(error) => Some(Err(error.clone())),
    };
    Ticket(Box::new(poll))
}

impl<T> Ticket<T> {
    /// Returns `None` while the request is pending.
    pub fn poll(&mut self) -> Option<Answer<T>> {
        Some(match self.0()? {
            Ok(value) => Answer::Done(value),
            Err(Error::OutcomeUnknown(_) | Error::Failed(_)) => Answer::Unknown,
            Err(_) => Answer::Refused,
        })
    }
}

/// A pending proposal that others must follow.
pub struct OrderedTicket {
    /// Done once the entry has its index.
    pub place: Ticket<()>,
    pub outcome: Ticket<Outcome>,
}

/// The result of a join request.
pub enum Admitted {
    /// The committed membership at this index names the joiner.
    Member(LogIndex, Arc<Membership>),
    /// Another membership change is pending. Retry.
    Busy,
    Refused(String),
    Unknown,
}

/// A pending join request.
pub struct Admission(Ticket<Admitted>);

/// Changes the membership, and then reads it linearizably.
pub fn admit<M: StateMachine>(events: &Arc<Events<M>>, joiner: &Member) -> Admission {
    let mut change = ticket(Ok(events.change(Change::Admit(joiner.clone()))), drop);
    let (events, mut read) = (Arc::clone(events), None::<Ticket<Admitted>>);
    Admission(Ticket(Box::new(move || {
        if let Some(read) = &mut read {
            return Some(read.0()?.or(Ok(Admitted::Unknown)));
        }
        if let Err(error) = change.0()? {
            return Some(Err(error));
        }
        read = Some(ticket(Ok(events.request(Event::Read)), |it| {
            Admitted::Member(it.meta.membership_index, it.meta.membership.clone())
        }));
        None
    })))
}

impl Admission {
    /// Returns `None` while the request is pending.
    pub fn poll(&mut self) -> Option<Admitted> {
        Some(self.0.0()?.unwrap_or_else(|error| match error {
            Error::Busy => Admitted::Busy,
            Error::OutcomeUnknown(_) | Error::Failed(_) => Admitted::Unknown,
            error => Admitted::Refused(error.to_string()),
        }))
    }
}
