//! A state machine and a data directory in memory, for the tests of all modules.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use crate::directory::Directory;
use crate::directory::identity::DirectoryIdentity;
use crate::disk::{Disk, MemoryDisk};
use crate::events::Events;
use crate::extension::State;
use crate::lifecycle::opening::Owners;
use crate::peers::Handshakes;
use crate::plain::Plain;
use crate::session::Session;
use crate::settings::Settings;
use crate::snapshot::SnapshotInfo;
use crate::snapshots::Snapshots;
use crate::snapshots::content::{self, Target};
use crate::types::{ClusterId, Entry, EntryPayload, LogIndex, SnapshotMeta, Term};
use crate::{Command, SnapshotReader, SnapshotWriter, StateMachine};

/// The concatenation of its commands.
#[derive(Default)]
pub struct Journal(pub Vec<u8>);

impl StateMachine for Journal {
    type View = Vec<u8>;
    type Output = usize;

    fn apply(&mut self, command: Command<'_>) -> io::Result<usize> {
        self.0.write(command.bytes())
    }

    fn view(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn save(view: &Vec<u8>, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        to.write_all(view)
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        from.read_to_end(&mut self.0).map(drop)
    }
}

pub fn owners(memory: &MemoryDisk) -> Owners<Journal> {
    let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(memory.clone()), Path::new("/data"));
    disk.create_dir_all(path).unwrap();
    let mut settings = Settings::default();
    (
        settings.wal.segment_bytes,
        settings.wal.prepare_in_background,
    ) = (64 << 10, false);
    let identity = DirectoryIdentity::open_or_create(&*disk, path, "n1").unwrap();
    let directory = Directory::new(&disk, path, identity, &settings);
    Owners {
        snapshots: Snapshots::open(&directory, None).unwrap(),
        settings,
        directory,
        monitor: Arc::default(),
        extension: Arc::new(Plain(Journal::default)),
    }
}

/// A session on an empty log, whose events go nowhere.
pub fn session(owners: Owners<Journal>) -> Arc<Session<Journal>> {
    owners
        .directory
        .create_log(ClusterId::default(), None)
        .unwrap();
    let mut state = State::empty(&*owners.extension);
    let recovery = owners.loader(&Default::default()).recover(&mut state);
    Arc::new(Session {
        context: owners.into_context(&state),
        events: Events::new().0,
        peers: Arc::new(Handshakes::default()),
        log: recovery.unwrap().unwrap().wal.reader(),
        corrupt_log: tokio::sync::mpsc::unbounded_channel().0,
    })
}

pub fn entry(index: u64) -> Entry {
    Entry {
        index: LogIndex(index),
        term: Term(1),
        payload: EntryPayload::Noop,
    }
}

pub fn write_snapshot(
    snapshots: &Snapshots,
    index: u64,
    save: impl Fn(&mut SnapshotWriter) -> io::Result<()>,
) -> io::Result<SnapshotInfo> {
    let meta = &SnapshotMeta {
        index: LogIndex(index),
        term: Term(1),
        ..SnapshotMeta::default()
    };
    let target = Target {
        snapshots,
        cluster: ClusterId::default(),
        meta,
        is_stopping: &|| false,
    };
    snapshots.add(|| content::write(&target, save), || LogIndex(0))?;
    Ok(snapshots.find(meta).unwrap())
}
