//! The simulator for an application's own state machine.

mod folders;
mod recorded;
mod referee;
mod replay;
mod sessions;
mod trial;

use std::fmt::{self, Debug};
use std::io;
use std::path::Path;
use std::sync::Arc;

use holdfast_node::{Persistent, StateMachine};

use self::recorded::{Outputs, Source, Subject};
use self::referee::{Referee, Responses, Translation};
use self::trial::Trial;
use super::{Failure, Model};

/// Runs a state machine on simulated clusters, under crashes, membership changes, and faults of
/// the network, the disks and the clocks. A seed determines the whole run.
///
/// It checks Raft's safety and liveness, that reads are fresh, and that replicas have equal outputs
/// and equal states at equal indexes. To compare states it uses [`StateMachine::digest`], or else
/// what `save` writes, so implement `digest` if equal states can save different bytes.
///
/// Clients write through any member. If the machine defines [`StateMachine::SESSIONS`], they use
/// sessions, and repeat some of their requests.
pub struct Simulation<M: StateMachine> {
    subject: Subject<M>,
    command: NewCommand<M::View>,
    invariants: Vec<Invariant<M::View>>,
    referee: Option<NewReferee<M>>,
}

type NewCommand<V> = Box<dyn Fn(&V, u64) -> Vec<u8> + Send + Sync>;
type NewReferee<M> = Box<dyn Fn() -> Box<dyn Referee<M>> + Send + Sync>;
type Invariant<V> = Box<dyn Fn(&V) -> Result<(), String> + Send + Sync>;

impl<M: StateMachine> Simulation<M> {
    /// `new` makes an empty state machine, and `command` makes a command from a random number.
    pub fn with_outputs(
        new: impl Fn() -> M + Send + Sync + 'static,
        command: impl Fn(u64) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self
    where
        M::Output: Clone + PartialEq + Debug,
    {
        Self::of(Source::Memory(Arc::new(new)), Some(Outputs::new()), command)
    }

    /// Like [`Simulation::with_outputs`], for a machine that keeps its state on disk.
    ///
    /// Each node calls `open` at each start, with a real temporary folder of its own. The folder is
    /// sometimes emptied between two starts, but has no other faults. The simulator drops a machine
    /// in good order and loses no write, so it does not test `must_sync`. If the machine syncs often,
    /// set `TMPDIR` to a folder in memory, such as `/dev/shm`.
    pub fn persistent(
        open: impl Fn(&Path) -> io::Result<M> + Send + Sync + 'static,
        command: impl Fn(u64) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self
    where
        M: Persistent<Output: Clone + PartialEq + Debug>,
    {
        Self::of(
            Source::persistent(Arc::new(open)),
            Some(Outputs::new()),
            command,
        )
    }

    /// Like [`Simulation::with_outputs`], for a machine whose outputs cannot be compared.
    #[deprecated(
        since = "0.4.0",
        note = "this compares only states, so it misses a clock in an output; use `with_outputs`"
    )]
    pub fn new(
        new: impl Fn() -> M + Send + Sync + 'static,
        command: impl Fn(u64) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        Self::of(Source::Memory(Arc::new(new)), None, command)
    }

    fn of(
        source: Source<M>,
        outputs: Option<Outputs<M::Output>>,
        command: impl Fn(u64) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        Self {
            subject: Subject { source, outputs },
            command: Box::new(move |_, random| command(random)),
            invariants: Vec::new(),
            referee: None,
        }
    }

    /// Makes each command from a view and a random number, in place of the constructor's function.
    ///
    /// Use it if commands need something from the state to succeed, such as a lock's token or a time
    /// that rises. The view is that of the client's node, and may be old.
    #[must_use]
    pub fn commands(
        mut self,
        command: impl Fn(&M::View, u64) -> Vec<u8> + Send + Sync + 'static,
    ) -> Self {
        self.command = Box::new(command);
        self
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

    /// Checks at the end of each seed that the clients' history is linearizable against a model,
    /// which begins as `initial`. This replaces an earlier model.
    ///
    /// `input` turns a command into the model's request, and `From` turns the machine's output into
    /// the model's response. `read` stands for a client's read: it gets a linearizable view and a
    /// random number, and returns a request that changes nothing, with that view's response to it.
    ///
    /// The history includes writes with an unknown outcome. If it is too hard to search, the model
    /// must instead agree with the machine in the order of the log, so each seed gets a verdict.
    #[must_use]
    pub fn linearizable<S>(
        mut self,
        initial: S,
        input: impl Fn(&[u8]) -> S::Input + Send + Sync + 'static,
        read: impl Fn(&M::View, u64) -> (S::Input, S::Output) + Send + Sync + 'static,
    ) -> Self
    where
        S: Model<Output: From<M::Output>> + Send + Sync + 'static,
        M::Output: Clone + PartialEq + Debug,
    {
        let model = Arc::new(Translation::<M, S> {
            initial,
            input: Box::new(input),
            output: |it| it.clone().into(),
            read: Box::new(read),
        });
        self.subject.outputs = Some(Outputs::new());
        self.referee = Some(Box::new(move || Box::new(Responses::new(&model))));
        self
    }

    /// Runs one cluster for each seed, and stops at the first violation or panic.
    ///
    /// After a failure, it replays the committed commands on new machines outside the cluster. If
    /// those disagree, the error says whether `apply`, or `save` and `load`, are at fault, and
    /// lists the few commands that show it. It does the same for a broken invariant. The replay pauses, so that a clock moves on, and can
    /// take some seconds.
    pub fn run(&self, seeds: impl IntoIterator<Item = u64>) -> Result<(), SimulationError> {
        seeds.into_iter().try_for_each(|seed| {
            let mut trial = Trial::new(self, seed);
            let Some(failure) = trial.run(false).failure else {
                return Ok(());
            };
            Err(SimulationError {
                seed,
                diagnosis: trial.diagnose(&failure),
                failure,
            })
        })
    }

    /// Runs one seed. Returns a line for each command that was applied, with its index and output,
    /// and then one for each event in the cluster. Read the first part to see whether your commands succeed.
    pub fn trace(&self, seed: u64) -> String {
        let mut trial = Trial::new(self, seed);
        let events = trial.run(true).story;
        format!("{}\n{events}", trial.log())
    }
}

/// The first seed that failed, and the violation. Its text also says what a replay has found.
#[derive(Clone, thiserror::Error)]
#[error(
    "seed {seed}: {}\n{diagnosis}print `simulation.trace({seed})` to see the commands and events",
    .failure.details
)]
#[non_exhaustive]
pub struct SimulationError {
    /// Run it again to get the same failure, unless the machine is nondeterministic.
    pub seed: u64,
    /// What the simulator saw in the cluster.
    pub failure: Failure,
    /// Whole lines, or nothing.
    diagnosis: String,
}

/// The same as `Display`, so that `unwrap` in a test prints the advice.
impl Debug for SimulationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests;
