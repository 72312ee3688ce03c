//! One seed of a [`Simulation`]: its cluster, and the commands that this has committed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use holdfast_node::StateMachine;
use holdfast_node::lifecycle::opening::Owners;
use holdfast_node::plain::Plain;
use holdfast_node::snapshots::Snapshots;
use holdfast_node::stepped::Setup;

use super::super::application::{Application, Node, Opened, State};
use super::super::{
    ClientOperation, ClientValue, Dice, Failure, NodeSettings, Outcome, Plan, run_with,
};
use super::recorded::{Applied, Recorded};
use super::referee::Referee;
use super::{Simulation, replay};
use crate::types::EntryPayload;

/// The kind of failure in which replicas disagree, as the checker of states names it.
const MISMATCH: &str = "StateMachine";

pub struct Trial<'a, M: StateMachine> {
    simulation: &'a Simulation<M>,
    seed: u64,
    /// By log index, with the name of the first node that applied it.
    committed: BTreeMap<u64, (Applied<M::Output>, String)>,
    /// By random number. The user's function may return another command when it is called again.
    commands: RefCell<BTreeMap<u64, Arc<[u8]>>>,
    referee: Option<Box<dyn Referee<M>>>,
    /// Only for reads, so that a seed has the same events with and without a model.
    dice: Dice,
}

impl<'a, M: StateMachine> Trial<'a, M> {
    pub fn new(simulation: &'a Simulation<M>, seed: u64) -> Self {
        Self {
            simulation,
            seed,
            committed: BTreeMap::new(),
            commands: RefCell::default(),
            referee: simulation.referee.as_ref().map(|new| new()),
            dice: Dice::new(seed, 7),
        }
    }

    pub fn run(&mut self, is_told: bool) -> Outcome {
        let plan = Plan::draw(self.seed);
        run_with(self, &plan, is_told)
    }

    /// What a replay finds, in whole lines. Any failure gets one, because a machine that has
    /// diverged may stop, panic or break an invariant before it is compared.
    pub fn diagnose(&self, failure: &Failure) -> String {
        let commands = self.committed.values().map(|(it, _)| it);
        match replay::blame(&self.simulation.subject, commands) {
            Some(found) => found,
            None if failure.kind == MISMATCH => format!(
                "A replay of the {} committed commands on new machines, with and without `save` \
                 and `load`, did not reproduce this. Look for rare nondeterminism, or for state \
                 that machines share.\n",
                self.committed.len()
            ),
            None => String::new(),
        }
    }

    fn command_for(&self, random: u64) -> Arc<[u8]> {
        let new = || (self.simulation.command)(random).into();
        Arc::clone(self.commands.borrow_mut().entry(random).or_insert_with(new))
    }
}

impl<M: StateMachine> Application for &mut Trial<'_, M> {
    type Machine = Recorded<M>;

    fn owners(&self, setup: &Setup, _: &NodeSettings) -> Opened<Recorded<M>> {
        let (directory, subject) = (setup.open()?, self.simulation.subject.clone());
        let owners = Owners {
            settings: setup.settings.clone(),
            snapshots: Snapshots::open(&directory, None)?,
            directory,
            monitor: Arc::default(),
            extension: Arc::new(Plain(move || subject.machine())),
        };
        Ok((owners, None))
    }

    fn command(&self, _: u64, _: Option<ClientValue>, random: ClientValue) -> EntryPayload {
        EntryPayload::Command(self.command_for(random.expect("a write has a value")))
    }

    fn inspect(&self, node: &Node<Self>) -> Result<u64, String> {
        let view = node.view();
        (self.simulation.invariants.iter()).try_for_each(|check| check(&view))?;
        let state = node.parts.apply.state.machine.state(&view);
        let state = state.map_err(|it| format!("failed to save a view: {it}"))?;
        Ok(BuildHasherDefault::<DefaultHasher>::new().hash_one(state))
    }

    fn compare_outputs(&mut self, name: &str, node: &Node<Self>) -> Result<(), Failure> {
        for applied in node.parts.apply.state.machine.take_applied() {
            let index = applied.index;
            let Some((first, other)) = self.committed.get(&index) else {
                self.committed.insert(index, (applied, name.to_owned()));
                continue;
            };
            if let (Some(left), Some(right)) = (&first.output, &applied.output)
                && let Some([left, right]) = self.simulation.subject.contrast(left, right)
            {
                return Err(Failure {
                    kind: MISMATCH.into(),
                    details: format!(
                        "the output at index {index} was {left} on {other}, and then {right} on {name}"
                    ),
                });
            }
        }
        Ok(())
    }

    fn wrote(&mut self, operation: usize, output: &Option<M::Output>) {
        if let (Some(referee), Some(output)) = (&mut self.referee, output) {
            referee.wrote(operation, output);
        }
    }

    fn read(&mut self, operation: usize, state: &State<Self>) {
        if let Some(referee) = &mut self.referee {
            referee.read(operation, state.meta.index.0, self.dice.roll(), &state.view);
        }
    }

    fn judge(&mut self, operations: &[Option<ClientOperation>]) -> Result<(), Failure> {
        let Some(mut referee) = self.referee.take() else {
            return Ok(());
        };
        let log = Vec::from_iter(self.committed.values().map(|(it, _)| it));
        let verdict = referee.judge(operations, &|random| self.command_for(random), &log);
        verdict.map_err(|error| Failure {
            kind: "Linearizability".into(),
            details: error.to_string(),
        })
    }
}
