//! The simulator for an application's own state machine.

use std::fmt;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;

use holdfast_node::extension::Extension;
use holdfast_node::lifecycle::opening::Owners;
use holdfast_node::plain::Plain;
use holdfast_node::snapshots::Snapshots;
use holdfast_node::stepped::Setup;
use holdfast_node::{SnapshotWriter, StateMachine};

use super::application::{Application, Node, Opened};
use super::run::run_with;
use super::{ClientValue, Failure, NodeSettings, Plan};
use crate::types::EntryPayload;

/// Runs a state machine on simulated clusters, under crashes, membership changes, and faults of
/// the network, the disks and the clocks. A seed determines the whole run.
///
/// It checks Raft's safety and liveness, that reads are fresh, and that replicas have equal states
/// at equal indexes. It compares [`StateMachine::digest`], or else the output of `save`, so
/// implement `digest` if equal states can save different bytes.
pub struct Simulation<M: StateMachine> {
    extension: Arc<dyn Extension<M>>,
    command: Box<dyn Fn(u64) -> Vec<u8> + Send + Sync>,
    invariants: Vec<Invariant<M::View>>,
}

type Invariant<V> = Box<dyn Fn(&V) -> Result<(), String> + Send + Sync>;

impl<M: StateMachine> Simulation<M> {
    /// `new` makes an empty state machine, and `command` makes a command from a random number.
    pub fn new(
        new: impl Fn() -> M + Send + Sync + 'static,
        command: impl Fn(u64) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        Self {
            extension: Arc::new(Plain(new)),
            command: Box::new(command),
            invariants: Vec::new(),
        }
    }

    /// Adds a check of a replica's view, after each batch of entries and each snapshot install.
    #[must_use]
    pub fn invariant(
        mut self,
        check: impl Fn(&M::View) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        self.invariants.push(Box::new(check));
        self
    }

    /// Runs one cluster for each seed, and stops at the first violation or panic.
    pub fn run(&self, seeds: impl IntoIterator<Item = u64>) -> Result<(), SimulationError> {
        seeds.into_iter().try_for_each(|seed| {
            let failure = run_with(self, &Plan::draw(seed), false).failure;
            failure.map_or(Ok(()), |failure| Err(SimulationError { seed, failure }))
        })
    }

    /// Runs one seed, and returns a line for each event. A write shows its random number.
    pub fn trace(&self, seed: u64) -> String {
        run_with(self, &Plan::draw(seed), true).story
    }
}

impl<M: StateMachine> Application for &Simulation<M> {
    type Machine = M;

    fn owners(&self, setup: &Setup, _: &NodeSettings) -> Opened<M> {
        let directory = setup.open()?;
        let owners = Owners {
            settings: setup.settings.clone(),
            snapshots: Snapshots::open(&directory, None)?,
            directory,
            monitor: Arc::default(),
            extension: Arc::clone(&self.extension),
        };
        Ok((owners, None))
    }

    fn command(&self, _: u64, _: Option<ClientValue>, random: ClientValue) -> EntryPayload {
        EntryPayload::Command((self.command)(random.expect("a write has a value")).into())
    }

    fn inspect(&self, node: &Node<Self>) -> Result<u64, String> {
        let (view, mut hasher) = (node.view(), DefaultHasher::new());
        self.invariants.iter().try_for_each(|check| check(&view))?;
        match node.parts.apply.state.machine.digest() {
            Some(digest) => hasher.write_u128(digest),
            None => {
                let mut bytes = Vec::new();
                let saved = M::save(&view, &mut SnapshotWriter::new(&mut bytes));
                saved.map_err(|it| format!("failed to save a view: {it}"))?;
                hasher.write(&bytes);
            }
        }
        Ok(hasher.finish())
    }
}

/// The first seed that failed, and the violation.
#[derive(Clone, thiserror::Error)]
#[error("seed {seed}: {}\nprint `simulation.trace({seed})` to see the events", .failure.details)]
#[non_exhaustive]
pub struct SimulationError {
    pub seed: u64,
    pub failure: Failure,
}

/// The same as `Display`, so that `unwrap` in a test prints the advice.
impl fmt::Debug for SimulationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests;
