//! The user's state machine, with a record of what it has applied.

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use holdfast_node::{Command, SnapshotReader, SnapshotWriter, StateMachine};

/// The kind of state machine that is under test.
pub struct Subject<M: StateMachine> {
    pub new: Arc<dyn Fn() -> M + Send + Sync>,
    /// `None` if outputs are not compared.
    pub outputs: Option<Outputs<M::Output>>,
}

impl<M: StateMachine> Subject<M> {
    /// Makes every machine, both for the cluster and for a replay.
    pub fn machine(&self) -> Recorded<M> {
        Recorded {
            machine: (self.new)(),
            copy: self.outputs.as_ref().map(|it| it.copy),
            applied: RefCell::default(),
        }
    }

    /// Prints both outputs if they differ.
    pub fn contrast(&self, left: &M::Output, right: &M::Output) -> Option<[String; 2]> {
        (self.outputs.as_ref()?.contrast)(left, right)
    }
}

impl<M: StateMachine> Clone for Subject<M> {
    fn clone(&self) -> Self {
        Self {
            new: Arc::clone(&self.new),
            outputs: self.outputs.as_ref().map(|it| Outputs { ..*it }),
        }
    }
}

/// The functions of the traits that [`StateMachine`] does not require of an output.
pub struct Outputs<O> {
    copy: Copier<O>,
    pub contrast: fn(&O, &O) -> Option<[String; 2]>,
}

type Copier<O> = fn(&O) -> O;

impl<O: Clone + PartialEq + Debug> Outputs<O> {
    pub fn new() -> Self {
        let contrast = |left: &O, right: &O| {
            let texts = (left != right).then(|| [left, right].map(|it| format!("{it:?}")))?;
            // An output that holds a NaN is not equal to its own copy.
            (*left == left.clone() || texts[0] != texts[1]).then_some(texts)
        };
        Self {
            copy: O::clone,
            contrast,
        }
    }
}

pub struct Recorded<M: StateMachine> {
    machine: M,
    copy: Option<Copier<M::Output>>,
    applied: RefCell<Vec<Applied<M::Output>>>,
}

/// A command that a machine has applied.
pub struct Applied<O> {
    pub index: u64,
    pub bytes: Vec<u8>,
    /// `None` if outputs are not compared.
    pub output: Option<O>,
}

/// What replicas must agree on after each command.
#[derive(PartialEq, Hash)]
pub enum State {
    Digest(u128),
    Saved(Vec<u8>),
}

impl<M: StateMachine> Recorded<M> {
    /// What it has applied since the last call.
    pub fn take_applied(&self) -> Vec<Applied<M::Output>> {
        self.applied.take()
    }

    /// `view` must be this machine's current one.
    pub fn state(&self, view: &M::View) -> io::Result<State> {
        let saved = || Self::saved(view).map(State::Saved);
        self.digest().map_or_else(saved, |it| Ok(State::Digest(it)))
    }

    pub fn saved(view: &M::View) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        M::save(view, &mut SnapshotWriter::new(&mut bytes))?;
        Ok(bytes)
    }
}

impl<M: StateMachine> StateMachine for Recorded<M> {
    type View = M::View;
    type Output = M::Output;

    fn apply(&mut self, command: Command<'_>) -> io::Result<M::Output> {
        let output = self.machine.apply(command)?;
        self.applied.get_mut().push(Applied {
            index: command.index(),
            bytes: command.bytes().to_vec(),
            output: self.copy.map(|copy| copy(&output)),
        });
        Ok(output)
    }

    fn view(&self) -> M::View {
        self.machine.view()
    }

    fn save(view: &M::View, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        M::save(view, to)
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        self.machine.load(from)
    }

    fn digest(&self) -> Option<u128> {
        self.machine.digest()
    }
}
