//! What the simulator needs to know about a state machine.

use std::any::Any;
use std::sync::Arc;

use holdfast_node::StateMachine;
use holdfast_node::board::Published;
use holdfast_node::directory::error::NodeError;
use holdfast_node::events::Output;
use holdfast_node::lifecycle::opening::Owners;
use holdfast_node::stepped::{Setup, SteppedNode};

use super::clients::{ClientAction, ClientOperation, ClientValue};
use super::options::NodeSettings;
use super::world::Failure;
use crate::store::View;
use crate::types::{EntryPayload, Outcome};

// The store's implementation must agree with the simulator on these.
pub use super::clients::command;
pub use super::server::DEAD_SECONDS;
pub use super::tale::digest;

pub type Node<A> = SteppedNode<<A as Application>::Machine>;
pub type State<A> = Arc<Published<<A as Application>::Machine>>;
pub type Opened<M> = Result<(Owners<M>, Option<Conductor>), NodeError>;
/// Keeps the leader from discarding the restore with this id, until the result is dropped.
pub type Conductor = Box<dyn Fn(u128) -> Box<dyn Any>>;

pub trait Application {
    type Machine: StateMachine;
    /// Only the store has keys, tables and restores.
    const IS_STORE: bool = false;

    /// `volume` names the simulated disk. It changes when that is replaced.
    fn owners(&self, setup: &Setup, volume: &str, settings: &NodeSettings)
    -> Opened<Self::Machine>;

    /// A client is about to send the write with this value to `node`.
    fn prepare(&self, _value: u64, _node: &Node<Self>) {}

    /// The entry for a client's write.
    fn command(&self, key: u64, expected: Option<ClientValue>, value: ClientValue) -> EntryPayload;

    /// Returns a hash of the node's state, or why that state is invalid.
    fn inspect(&self, node: &Node<Self>) -> Result<u64, String>;

    /// Checks what a member has applied since the last call or since its start.
    fn compare_outputs(&mut self, _name: &str, _: &Node<Self>) -> Result<(), Failure> {
        Ok(())
    }

    /// The write with this number in the clients' history has its response.
    fn wrote(
        &mut self,
        _operation: usize,
        _: ClientAction,
        _: &Output<Self::Machine>,
    ) -> Result<(), Failure> {
        Ok(())
    }

    /// The read with this number has its view.
    fn read(&mut self, _operation: usize, _: &State<Self>) {}

    /// Checks the clients' history at the end. An operation that had no effect is `None`.
    fn judge(&mut self, _operations: &[Option<ClientOperation>]) -> Result<(), Failure> {
        Ok(())
    }

    fn outcome(_: Output<Self::Machine>) -> Outcome {
        Outcome::Applied
    }

    fn as_store(_: &Arc<<Self::Machine as StateMachine>::View>) -> Option<&Arc<View>> {
        None
    }

    /// What a joiner with this name must answer to the leader's process with this salt.
    fn answer(salt: u64, name: &str) -> Vec<u8> {
        format!("{salt} {name}").into_bytes()
    }

    fn accepts(salt: u64, name: &str, answer: &[u8]) -> bool {
        Self::answer(salt, name) == answer
    }
}
