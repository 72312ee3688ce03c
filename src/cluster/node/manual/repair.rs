//! A repair whose thread is given its turns by hand.

use std::sync::Arc;

use holdfast_node::directory::error::{NodeError, is_corruption};
use holdfast_node::monitor::corruption::RepairProgress;
use holdfast_node::stepped::SteppedRepair;
use holdfast_node::transport::{
    Goodbye, Handler, PeerMessage, Refuser, SnapshotOffer, SnapshotSink, SnapshotSource,
};

use super::{Happening, ManualOptions, StoreMachine, happenings};
use crate::types::{Incarnation, LogIndex, NodeId, RepairMessage, SnapshotMeta};

/// See the module.
pub struct ManualRepair(SteppedRepair<StoreMachine>);

impl ManualRepair {
    /// Whether a node that does not open for this reason may be repaired.
    pub fn is_for(error: &NodeError) -> bool {
        is_corruption(error)
    }

    /// Looks at a damaged data directory as `RaftNode` does.
    ///
    /// # Errors
    /// Damage beyond repair, or the disk.
    pub fn open(options: &ManualOptions) -> Result<Self, NodeError> {
        SteppedRepair::open(options.owners()?.0).map(Self)
    }

    /// What the turns did outside since the last call.
    pub fn take_happenings(&self) -> Vec<Happening> {
        happenings(&self.0.port)
    }

    /// Everybody is asked again.
    ///
    /// # Errors
    /// The disk failed.
    pub fn round(&mut self) -> Result<(), String> {
        self.0.thread.round()
    }

    /// Handles what is queued.
    ///
    /// # Errors
    /// This node was removed from its cluster.
    pub fn turn(&mut self) -> Result<(), String> {
        self.0.turn()
    }

    /// Whether nothing is missing.
    pub fn is_whole(&self) -> bool {
        self.0.thread.repair.is_complete()
    }

    /// How far it has come.
    pub fn progress(&self) -> RepairProgress {
        self.0.thread.repair.progress()
    }

    /// Writes the log anew.
    ///
    /// # Errors
    /// The disk failed.
    pub fn finish(&self) -> Result<(), String> {
        self.0.thread.finish()
    }

    /// A peer speaks of lost entries.
    pub fn deliver(&self, from: NodeId, message: RepairMessage) {
        self.0
            .port
            .handler
            .message(from, Incarnation(0), PeerMessage::Repair(message));
    }

    /// A peer refuses to speak with this node.
    pub fn refused(&self, peer: NodeId, goodbye: &Goodbye) {
        self.0.port.handler.refused(peer, goodbye, Refuser::Peer);
    }

    /// Why the process must end, if it must.
    pub fn failure(&self) -> Option<String> {
        Some(self.0.thread.context.monitor.failure.error()?.to_string())
    }

    /// The newest snapshot, for a peer that needs at least this much.
    pub fn newest_snapshot(&self, least: LogIndex) -> Option<Arc<dyn SnapshotSource>> {
        self.0.port.newest_snapshot(least)
    }

    /// As of a node.
    pub fn doubt_snapshot(&self, meta: &SnapshotMeta) -> bool {
        let snapshots = &self.0.port.handler.context.snapshots;
        snapshots.quarantine_if_corrupt(meta).unwrap_or(false)
    }

    /// A peer offers a snapshot.
    ///
    /// # Errors
    /// It is of no use here, or the disk failed.
    pub fn accept_snapshot(
        &self,
        from: NodeId,
        offer: &SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, String> {
        let sink = self.0.port.handler.snapshot(from, offer);
        sink.map_err(|error| error.0)
    }
}
