//! The store on a stepped node.

use std::sync::Arc;

use holdfast_node::directory::error::NodeError;
use holdfast_node::lifecycle::opening::Owners;
use holdfast_node::snapshots::Snapshots;
use holdfast_node::stepped::Setup;

use super::autopilot::state::Autopilot;
pub use super::autopilot::state::ConductedRestore;
use super::extension::StoreExtension;
pub use super::state::machine::{StoreMachine, payload};
use super::state::tables::Tables;
use crate::membership::AutopilotConfig;

/// Keeps the leader from discarding the restore with this id, until the guard is dropped.
pub type Conductor = Box<dyn Fn(u128) -> ConductedRestore + Send + Sync>;

pub fn owners(
    setup: &Setup,
    config: &AutopilotConfig,
) -> Result<(Owners<StoreMachine>, Conductor), NodeError> {
    let (directory, autopilot) = (setup.open()?, Autopilot::new(config, false));
    let store = Arc::new(StoreExtension {
        autopilot: Arc::clone(&autopilot),
        trusts_peer_version: true,
        ..StoreExtension::new(Tables::new(&Snapshots::open(&directory, None)?, 0))
    });
    let conductor = Box::new(move |id| autopilot.conduct_restore(id));
    Ok((store.owners(setup.settings.clone(), directory), conductor))
}
