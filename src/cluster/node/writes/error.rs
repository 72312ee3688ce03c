//! Converts the node's errors to the released type.

use holdfast_node::Error;

use crate::physical::PhysicalError;

pub(crate) fn physical(error: Error) -> PhysicalError {
    match error {
        Error::NotLeader => PhysicalError::NotLeader,
        Error::Busy => PhysicalError::Busy,
        Error::NotRunning => PhysicalError::NotRunning,
        Error::Unavailable(reason) => PhysicalError::Unavailable { reason },
        Error::OutcomeUnknown(reason) => PhysicalError::OutcomeUnknown { reason },
        Error::Refused(reason) => PhysicalError::Refused { reason },
        Error::CostsQuorum(reason) => PhysicalError::CostsQuorum { reason },
        Error::UnknownMember(node_id) => PhysicalError::UnknownServer { node_id },
        Error::Failed(reason) => PhysicalError::Failed { reason },
        other => physical(Error::Failed(other.to_string())),
    }
}

pub(crate) fn refused(error: impl std::error::Error) -> PhysicalError {
    physical(Error::Refused(holdfast_formats::error::chain(&error)))
}
