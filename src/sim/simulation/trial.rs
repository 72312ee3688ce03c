//! One seed of a [`Simulation`]: its cluster, and the commands that this has committed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use holdfast_node::StateMachine;
use holdfast_node::envelope;
use holdfast_node::host::machine::{Host, Reply};
use holdfast_node::lifecycle::opening::Owners;
use holdfast_node::snapshots::Snapshots;
use holdfast_node::stepped::Setup;

use super::super::application::{Application, Node, Opened, State};
use super::super::{
    ClientAction, ClientOperation, ClientValue, Dice, Failure, NodeSettings, Outcome, Plan,
    run_with,
};
use super::folders::Folders;
use super::recorded::{Applied, Recorded, Source};
use super::referee::Referee;
use super::sessions::Clients;
use super::{Simulation, replay};
use crate::types::EntryPayload;

/// The kind of failure in which replicas disagree, as the checker of states names it.
const MISMATCH: &str = "StateMachine";
/// A persistent machine loses its files before one start in so many.
const STARTS_PER_LOSS: u64 = 8;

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
    clients: RefCell<Clients>,
    /// The first output of each request of a session.
    first_outputs: BTreeMap<u64, M::Output>,
    folders: Folders,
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
            clients: RefCell::default(),
            first_outputs: BTreeMap::new(),
            folders: Folders::default(),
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
        match replay::blame(&self.simulation.subject, &|view| self.check(view), commands) {
            Some(found) => found,
            None if failure.kind == MISMATCH => format!(
                "A replay of the {} committed commands on new machines, with and without `save` \
                 and `load`, did not reproduce this. {}Look for rare nondeterminism, or for state \
                 that machines share.\n",
                self.committed.len(),
                match self.simulation.subject.source {
                    Source::Memory(_) => "",
                    Source::Disk(..) => "Check that `commit` stores and removes every record. ",
                }
            ),
            None => String::new(),
        }
    }

    fn check(&self, view: &M::View) -> Result<(), String> {
        (self.simulation.invariants.iter()).try_for_each(|check| check(view))
    }

    fn command_for(&self, random: u64) -> Arc<[u8]> {
        Arc::clone(&self.commands.borrow()[&random])
    }

    /// The applied commands, a line for each.
    pub fn log(&self) -> String {
        let line = |(index, (applied, _)): (&u64, &(Applied<M::Output>, String))| {
            let output = applied
                .output
                .as_ref()
                .and_then(|it| self.simulation.subject.show(it));
            let output = output
                .map(|it| format!(" returns {it}"))
                .unwrap_or_default();
            format!(
                "index {index}: {}{output}\n",
                replay::readable(&applied.bytes)
            )
        };
        self.committed.iter().map(line).collect()
    }

    /// Checks that a repeated request has its first output.
    fn note_recorded(&mut self, write: u64, output: M::Output) -> Result<(), Failure> {
        let request = self
            .clients
            .get_mut()
            .request_of(write)
            .expect("it has a session");
        let first = self.first_outputs.get(&request);
        match first.and_then(|it| self.simulation.subject.contrast(it, &output)) {
            Some([first, later]) => Err(session_failure(format!(
                "a request returned {first}, and its repetition {later}"
            ))),
            None => {
                self.first_outputs.insert(request, output);
                Ok(())
            }
        }
    }
}

impl<M: StateMachine> Application for &mut Trial<'_, M> {
    type Machine = Host<Recorded<M>>;

    fn owners(&self, setup: &Setup, volume: &str, _: &NodeSettings) -> Opened<Self::Machine> {
        let (directory, is_lost) = (setup.open()?, setup.run_id.is_multiple_of(STARTS_PER_LOSS));
        let hosting = (self.simulation.subject).hosting(|| self.folders.of(volume, is_lost));
        let owners = Owners {
            settings: setup.settings.clone(),
            snapshots: Snapshots::open(&directory, None)?,
            directory,
            monitor: Arc::default(),
            extension: Arc::new(hosting),
        };
        Ok((owners, None))
    }

    fn prepare(&self, write: u64, node: &Node<Self>) {
        let new = || (self.simulation.command)(&node.view().view, write).into();
        self.commands.borrow_mut().entry(write).or_insert_with(new);
    }

    fn command(&self, _: u64, _: Option<ClientValue>, random: ClientValue) -> EntryPayload {
        let write = random.expect("a write has a value");
        EntryPayload::Command(match M::SESSIONS {
            Some(_) => (self.clients.borrow_mut()).entry(write, || self.command_for(write)),
            None => envelope::plain(self.command_for(write)),
        })
    }

    fn inspect(&self, node: &Node<Self>) -> Result<u64, String> {
        let whole = node.view();
        let view = &*whole.view;
        self.check(view)?;
        let state = node.parts.apply.state.machine.machine.state(view);
        let state = state.map_err(|it| format!("failed to save a view: {it}"))?;
        Ok(BuildHasherDefault::<DefaultHasher>::new().hash_one((state, whole.saved_sessions())))
    }

    fn compare_outputs(&mut self, name: &str, node: &Node<Self>) -> Result<(), Failure> {
        for applied in node.parts.apply.state.machine.machine.take_applied() {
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

    fn wrote(
        &mut self,
        operation: usize,
        action: ClientAction,
        reply: &Option<Reply<Recorded<M>>>,
    ) -> Result<(), Failure> {
        let (ClientAction::Write(Some(write)), Some(reply)) = (action, reply) else {
            return Ok(());
        };
        match reply {
            Reply::Output(output) => self
                .referee
                .iter_mut()
                .for_each(|it| it.wrote(operation, output)),
            Reply::Opened(first) => self.clients.get_mut().opened(*first),
            Reply::Refused(_) => self.clients.get_mut().refused(write),
            Reply::Recorded(record) => {
                let output = Reply::<M>::Recorded(Arc::clone(record)).into_output();
                let output = output.map_err(|error| session_failure(error.to_string()))?;
                self.referee
                    .iter_mut()
                    .for_each(|it| it.wrote(operation, &output));
                return self.note_recorded(write, output);
            }
        }
        Ok(())
    }

    fn read(&mut self, operation: usize, state: &State<Self>) {
        if let Some(referee) = &mut self.referee {
            referee.read(
                operation,
                state.meta.index.0,
                self.dice.roll(),
                &state.view.view,
            );
        }
    }

    fn judge(&mut self, operations: &[Option<ClientOperation>]) -> Result<(), Failure> {
        let Some(mut referee) = self.referee.take() else {
            return Ok(());
        };
        let log = Vec::from_iter(self.committed.values().map(|(it, _)| it));
        let mut operations = operations.to_vec();
        if M::SESSIONS.is_some() {
            self.clients.get_mut().merge(&mut operations);
        }
        let verdict = referee.judge(&operations, &|random| self.command_for(random), &log);
        verdict.map_err(|error| Failure {
            kind: "Linearizability".into(),
            details: error.to_string(),
        })
    }
}

fn session_failure(details: String) -> Failure {
    Failure {
        kind: "Session".into(),
        details,
    }
}
