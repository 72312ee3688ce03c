//! What autopilot shares with the layers above. It outlives each start and stop of Raft.

use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use holdfast_node::lock::Lock;

use crate::membership::{AutopilotConfig, Labels, Stability};

#[derive(Default)]
pub(crate) struct Autopilot {
    pub config: ArcSwap<AutopilotConfig>,
    /// Autopilot only gives votes to joiners.
    pub is_off: bool,
    /// The stored labels, for members that have had no handshake with this node.
    pub recorded: ArcSwap<Labels>,
    /// The health of the members at the last review.
    pub observed: ArcSwap<Stability>,
    /// The restore whose steps this node proposes, perhaps since an earlier term.
    pub restoring: Mutex<Option<u128>>,
}

impl Autopilot {
    pub fn new(config: &AutopilotConfig, is_off: bool) -> Arc<Self> {
        Arc::new(Self {
            config: ArcSwap::from_pointee(config.clone()),
            is_off,
            ..Self::default()
        })
    }

    /// Keeps the leader from discarding a restore, until the guard is dropped.
    pub fn conduct_restore(self: &Arc<Self>, id: u128) -> ConductedRestore {
        *self.restoring.locked() = Some(id);
        ConductedRestore(Arc::clone(self), id)
    }
}

/// A restore whose steps this node proposes.
#[doc(hidden)]
pub struct ConductedRestore(Arc<Autopilot>, u128);

impl Drop for ConductedRestore {
    fn drop(&mut self) {
        self.0.restoring.locked().take_if(|id| *id == self.1);
    }
}
