//! Makes, opens and commits an application's state machine.
//!
//! A persistent machine stores the node's records in its own transactions. Record 0 holds its
//! position, and each other one a session. Position 0 marks a state that is being replaced.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

use holdfast_formats::error::chain;

use super::machine::{Host, guarded};
use super::pace::{Meter, Pace};
use crate::codec;
use crate::directory::Directory;
use crate::extension::{Extension, Shape, State, Workers};
use crate::lock::Lock;
use crate::machine::StateMachine;
use crate::persistent::{Batch, Persistent};
use crate::session::Session;
use crate::types::{Incarnation, LogIndex, SnapshotMeta};

/// In the data directory, so that emptying that removes the state too.
const MACHINE_FOLDER: &str = "machine";
const POSITION_KEY: u64 = 0;
/// Starts the position, and stands for the format of all records.
const RECORDS_VERSION: u8 = 1;

pub struct Hosting<M> {
    source: Source<M>,
    pace: Option<Arc<Pace>>,
}

enum Source<M> {
    Memory(Box<dyn Fn() -> M + Send + Sync>),
    Disk(OnDisk<M>),
}

type Open<M> = Box<dyn FnOnce(&Path) -> io::Result<M> + Send>;
type Stored = Vec<(u64, Vec<u8>)>;

/// The methods of [`Persistent`], for code that knows only [`StateMachine`].
struct OnDisk<M> {
    open: Mutex<Option<Open<M>>>,
    commit: fn(&mut M, &Batch) -> io::Result<()>,
    records: fn(&M) -> io::Result<Stored>,
    clear: fn(&mut M) -> io::Result<()>,
    /// The log's owner, which a rename keeps. The machine's index means nothing in another log.
    incarnation: OnceLock<Incarnation>,
}

impl<M: StateMachine> Hosting<M> {
    pub fn in_memory(new: impl Fn() -> M + Send + Sync + 'static) -> Self {
        Self {
            source: Source::Memory(Box::new(new)),
            pace: None,
        }
    }

    pub fn persistent(open: impl FnOnce(&Path) -> io::Result<M> + Send + 'static) -> Self
    where
        M: Persistent,
    {
        let disk = OnDisk {
            open: Mutex::new(Some(Box::new(open))),
            commit: M::commit,
            records: M::records,
            clear: M::clear,
            incarnation: OnceLock::new(),
        };
        Self {
            source: Source::Disk(disk),
            pace: None,
        }
    }

    /// Times the commands.
    pub fn paced(self, pace: &Arc<Pace>) -> Self {
        Self {
            pace: Some(Arc::clone(pace)),
            ..self
        }
    }

    fn host(&self, machine: M) -> Host<M> {
        Host::new(machine, self.pace.clone().map(Meter::new))
    }

    fn open_on_disk(&self, disk: &OnDisk<M>, directory: &Directory) -> io::Result<State<Host<M>>> {
        let (folder, own) = (
            directory.path.join(MACHINE_FOLDER),
            directory.identity.log_owner().1,
        );
        directory
            .disk
            .create_dir_all(&folder)
            .map_err(io::Error::other)?;
        disk.incarnation.get_or_init(|| own);
        let open = disk.open.locked().take().expect("a node opens once");
        let (mut machine, mut position) = (self.host(guarded(|| open(&folder))?), None);
        for (key, bytes) in machine.call(|it| (disk.records)(it))? {
            match key {
                POSITION_KEY => position = Some(decode_position(&bytes, own)?),
                _ => machine.sessions.restore(key, &bytes)?,
            }
        }
        drop(machine.sessions.take_changes());
        let is_half_replaced = position.as_ref().is_some_and(|it| it.index == LogIndex(0));
        let meta = position.unwrap_or_default();
        machine.committed = Some((meta.index, false));
        let mut state = State { machine, meta };
        if is_half_replaced {
            state.clear(self)?;
        }
        Ok(state)
    }
}

impl<M: StateMachine> Extension<Host<M>> for Hosting<M> {
    fn machine(&self) -> Host<M> {
        match &self.source {
            Source::Memory(new) => self.host(new()),
            Source::Disk(_) => unreachable!("a persistent machine has one instance"),
        }
    }

    fn start(&self, session: &Arc<Session<Host<M>>>) -> Workers {
        crate::plain::workers(session)
    }

    fn is_persistent(&self) -> bool {
        matches!(self.source, Source::Disk(_))
    }

    fn open(&self, directory: &Directory) -> io::Result<State<Host<M>>> {
        match &self.source {
            Source::Memory(_) => Ok(State::empty(self)),
            Source::Disk(disk) => self
                .open_on_disk(disk, directory)
                .map_err(failed_to("open")),
        }
    }

    fn commit(&self, state: &mut State<Host<M>>, must_sync: bool) -> io::Result<()> {
        let (host, index) = (&mut state.machine, state.meta.index);
        host.meter.iter_mut().for_each(Meter::end_batch);
        let Source::Disk(disk) = &self.source else {
            drop(host.sessions.take_changes());
            return Ok(());
        };
        if host
            .committed
            .is_some_and(|(at, is_synced)| at == index && must_sync <= is_synced)
        {
            return Ok(());
        }
        let incarnation = disk.incarnation.get().expect("the machine is open");
        let position = codec::encode(&(RECORDS_VERSION, incarnation, &state.meta));
        let mut records = vec![(POSITION_KEY, Some(position))];
        records.extend(host.sessions.take_changes());
        let batch = Batch {
            index: index.0,
            records,
            must_sync,
        };
        // A sync for a snapshot or after a load is no cost of the commands.
        let begun = (host.meter.is_some() && !must_sync).then(Instant::now);
        let committed = host.call(|machine| (disk.commit)(machine, &batch));
        if let Some((meter, begun)) = host.meter.as_mut().zip(begun) {
            meter.count_commit(begun.elapsed());
        }
        committed.map_err(failed_to(&format!("commit entry {index}")))?;
        host.committed = Some((index, must_sync));
        Ok(())
    }

    /// The mark is durable first, so that no crash leaves a partial state under a valid position.
    fn clear(&self, state: &mut State<Host<M>>) -> io::Result<()> {
        let Source::Disk(disk) = &self.source else {
            unreachable!("the node replaces a machine in memory");
        };
        assert_eq!(state.meta.index, LogIndex(0));
        // What a failed call has left is removed with the rest.
        (state.machine.failure, state.machine.committed) = (None, None);
        state.machine.sessions.clear();
        self.commit(state, true)?;
        state
            .machine
            .call(disk.clear)
            .map_err(failed_to("clear its state"))?;
        state.machine.committed = None;
        self.commit(state, false)
    }

    fn shape(&self, host: &Host<M>) -> Shape {
        Shape {
            is_batch_full: host.meter.as_ref().is_some_and(Meter::is_batch_full),
            ..Shape::default()
        }
    }

    fn is_overloaded(&self, backlog: u64) -> bool {
        self.pace
            .as_ref()
            .is_some_and(|it| it.is_overloaded(backlog))
    }
}

fn decode_position(bytes: &[u8], own: Incarnation) -> io::Result<SnapshotMeta> {
    let Some((&RECORDS_VERSION, bytes)) = bytes.split_first() else {
        return Err(io::Error::other(
            "its record 0 is corrupt, or from a later release",
        ));
    };
    let (owner, meta): (Incarnation, _) =
        codec::decode("record 0", bytes).map_err(io::Error::other)?;
    let foreign = "its files belong to another data directory. Restore that directory, or move \
                   the files away and let this node join again";
    (owner == own)
        .then_some(meta)
        .ok_or_else(|| io::Error::other(foreign))
}

fn failed_to(action: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        io::Error::other(format!(
            "the state machine failed to {action}: {}",
            chain(&error)
        ))
    }
}
