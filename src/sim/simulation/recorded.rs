//! The user's state machine, with a record of what it has applied.

use std::cell::RefCell;
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_node::host::hosting::Hosting;
use holdfast_node::{
    Batch, Command, Persistent, Sessions, SnapshotReader, SnapshotWriter, StateMachine,
};
use tempfile::TempDir;

/// The kind of state machine that is under test.
pub struct Subject<M: StateMachine> {
    pub source: Source<M>,
    /// `None` if outputs are not compared.
    pub outputs: Option<Outputs<M::Output>>,
}

pub enum Source<M> {
    Memory(Arc<dyn Fn() -> M + Send + Sync>),
    Disk(Open<M>, AsPersistent<M>),
}

type Open<M> = Arc<dyn Fn(&Path) -> io::Result<M> + Send + Sync>;

/// The methods of [`Persistent`], for code that knows only [`StateMachine`].
pub struct AsPersistent<M> {
    commit: fn(&mut M, &Batch) -> io::Result<()>,
    records: fn(&M) -> io::Result<Records>,
    clear: fn(&mut M) -> io::Result<()>,
}

type Records = Vec<(u64, Vec<u8>)>;

impl<M: Persistent> Source<M> {
    pub fn persistent(open: Open<M>) -> Self {
        Self::Disk(
            open,
            AsPersistent {
                commit: M::commit,
                records: M::records,
                clear: M::clear,
            },
        )
    }
}

impl<M: StateMachine> Subject<M> {
    /// How a node of the cluster gets its machine. A persistent one lives in `folder`.
    pub fn hosting(&self, folder: impl FnOnce() -> io::Result<PathBuf>) -> Hosting<Recorded<M>> {
        let subject = self.clone();
        match self.source {
            Source::Memory(_) => {
                Hosting::in_memory(move || subject.machine().expect("it opens no file"))
            }
            Source::Disk(..) => {
                let folder = folder();
                Hosting::persistent(move |_| subject.open(&folder?))
            }
        }
    }

    /// An empty machine. A persistent one removes its files when it is dropped.
    pub fn machine(&self) -> io::Result<Recorded<M>> {
        if let Source::Memory(_) = self.source {
            return self.open(Path::new(""));
        }
        let folder = tempfile::tempdir()?;
        let mut machine = self.open(folder.path())?;
        machine.folder = Some(folder);
        Ok(machine)
    }

    fn open(&self, folder: &Path) -> io::Result<Recorded<M>> {
        let (machine, persistent) = match &self.source {
            Source::Memory(new) => (new(), None),
            Source::Disk(open, methods) => (open(folder)?, Some(AsPersistent { ..*methods })),
        };
        Ok(Recorded {
            machine,
            persistent,
            folder: None,
            copy: self.outputs.as_ref().map(|it| it.copy),
            applied: RefCell::default(),
        })
    }

    /// Closes a persistent machine from [`Self::machine`], and opens it again.
    pub fn reopen(&self, mut old: Recorded<M>) -> io::Result<Recorded<M>> {
        let folder = old.folder.take().expect("it is persistent");
        drop(old);
        let mut machine = self.open(folder.path())?;
        machine.folder = Some(folder);
        Ok(machine)
    }

    pub fn show(&self, output: &M::Output) -> Option<String> {
        Some((self.outputs.as_ref()?.show)(output))
    }

    /// Prints both outputs if they differ.
    pub fn contrast(&self, left: &M::Output, right: &M::Output) -> Option<[String; 2]> {
        (self.outputs.as_ref()?.contrast)(left, right)
    }
}

impl<M: StateMachine> Clone for Subject<M> {
    fn clone(&self) -> Self {
        Self {
            source: match &self.source {
                Source::Memory(new) => Source::Memory(Arc::clone(new)),
                Source::Disk(open, it) => Source::Disk(Arc::clone(open), AsPersistent { ..*it }),
            },
            outputs: self.outputs.as_ref().map(|it| Outputs { ..*it }),
        }
    }
}

/// The functions of the traits that [`StateMachine`] does not require of an output.
pub struct Outputs<O> {
    copy: Copier<O>,
    show: fn(&O) -> String,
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
            show: |it| format!("{it:?}"),
            contrast,
        }
    }
}

pub struct Recorded<M: StateMachine> {
    machine: M,
    persistent: Option<AsPersistent<M>>,
    /// It is dropped after the machine.
    folder: Option<TempDir>,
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
    const SESSIONS: Option<Sessions<M::Output>> = M::SESSIONS;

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

/// For a machine in memory, these do nothing.
impl<M: StateMachine> Persistent for Recorded<M> {
    fn commit(&mut self, batch: &Batch) -> io::Result<()> {
        (self.persistent.as_ref()).map_or(Ok(()), |it| (it.commit)(&mut self.machine, batch))
    }

    fn records(&self) -> io::Result<Records> {
        (self.persistent.as_ref()).map_or(Ok(Vec::new()), |it| (it.records)(&self.machine))
    }

    fn clear(&mut self) -> io::Result<()> {
        (self.persistent.as_ref()).map_or(Ok(()), |it| (it.clear)(&mut self.machine))
    }
}
