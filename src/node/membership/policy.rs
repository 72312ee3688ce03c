//! The application's say in membership.

use crate::error::Error;
use crate::raft::Status;
use crate::transport::PeerMessage;
use crate::types::{EntryPayload, Member, MembershipChange, Millis, NodeId};

/// Decides which nodes join and vote. It runs in the Raft loop, and must not block.
pub trait Policy: Send {
    /// Runs four times a second, in every role.
    fn review(&mut self, now: Millis, raft: &mut dyn Control);

    /// The change that admits an authenticated joiner.
    fn admit(
        &mut self,
        now: Millis,
        status: &Status,
        joiner: &Member,
    ) -> Result<MembershipChange, Error>;

    /// Sees each message before the node handles it.
    fn observe(&mut self, _from: NodeId, _message: &PeerMessage) {}
}

/// A policy's access to the core. Each call takes effect before it returns.
pub trait Control {
    fn status(&self) -> Status;
    /// Returns whether the core appended the change. `reason` is for the log.
    fn change(&mut self, changes: Vec<MembershipChange>, reason: &str) -> bool;
    fn transfer(&mut self, target: NodeId);
    fn propose(&mut self, payload: EntryPayload);
}
