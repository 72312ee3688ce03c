//! What the simulator needs to know about a state machine, and how the store supplies it.

use std::sync::Arc;

use holdfast_node::StateMachine;
use holdfast_node::board::Published;
use holdfast_node::events::Output;
use holdfast_node::lifecycle::opening::Owners;
use holdfast_node::stepped::{Setup, SteppedNode};

use super::clients::{ClientValue, command};
use super::options::NodeSettings;
use super::server::DEAD_SECONDS;
use crate::membership::{AutopilotConfig, GoDuration};
use crate::node::NodeError;
use crate::node::stepped::{Conductor, StoreMachine, owners, payload};
use crate::store::View;
use crate::types::{EntryPayload, Outcome};

pub(super) type Node<A> = SteppedNode<<A as Application>::Machine>;
pub(super) type State<A> = Arc<Published<<A as Application>::Machine>>;
pub(super) type Opened<M> = Result<(Owners<M>, Option<Conductor>), NodeError>;

pub(super) trait Application {
    type Machine: StateMachine;
    /// Only the store has keys, tables and restores.
    const IS_STORE: bool = false;

    fn owners(&self, setup: &Setup, settings: &NodeSettings) -> Opened<Self::Machine>;

    /// The entry for a client's write.
    fn command(&self, key: u64, expected: Option<ClientValue>, value: ClientValue) -> EntryPayload;

    /// Returns a hash of the node's state, or why that state is invalid.
    fn inspect(&self, node: &Node<Self>) -> Result<u64, String>;

    fn outcome(_: Output<Self::Machine>) -> Outcome {
        Outcome::Applied
    }

    fn as_store(_: &Arc<<Self::Machine as StateMachine>::View>) -> Option<&Arc<View>> {
        None
    }
}

pub(super) struct Store;

impl Application for Store {
    type Machine = StoreMachine;
    const IS_STORE: bool = true;

    fn owners(&self, setup: &Setup, settings: &NodeSettings) -> Opened<StoreMachine> {
        let autopilot = AutopilotConfig {
            server_stabilization_time: GoDuration::from_milliseconds(
                settings.stabilization_milliseconds,
            ),
            last_contact_threshold: GoDuration::from_seconds(2),
            max_trailing_logs: 20,
            cleanup_dead_servers: settings.cleans_up,
            dead_server_last_contact_threshold: GoDuration::from_seconds(DEAD_SECONDS),
            min_quorum: 3,
            disable_upgrade_migration: false,
        };
        owners(setup, &autopilot).map(|(owners, conductor)| (owners, Some(conductor)))
    }

    fn command(&self, key: u64, expected: Option<ClientValue>, value: ClientValue) -> EntryPayload {
        payload(&command(key, expected, value))
    }

    fn inspect(&self, node: &Node<Self>) -> Result<u64, String> {
        Ok(super::tale::digest(&node.view()))
    }

    fn outcome(output: Option<Outcome>) -> Outcome {
        output.unwrap_or(Outcome::Applied)
    }

    fn as_store(view: &Arc<View>) -> Option<&Arc<View>> {
        Some(view)
    }
}
