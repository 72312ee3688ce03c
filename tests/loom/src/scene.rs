//! A single node that already leads, so that no model spends its interleavings on an election.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use holdfast_disk::{Disk, MemoryDisk};
use holdfast_node::directory::Directory;
use holdfast_node::directory::identity::DirectoryIdentity;
use holdfast_node::events::Events;
use holdfast_node::extension::State;
use holdfast_node::lifecycle::opening::Owners;
use holdfast_node::peers::Handshakes;
use holdfast_node::plain::Plain;
use holdfast_node::session::Session;
use holdfast_node::settings::Settings;
use holdfast_node::snapshots::Snapshots;
use holdfast_node::threads::{Parts, Start};
use holdfast_node::{Command, SnapshotReader, SnapshotWriter, StateMachine};

use crate::types::{
    ClusterId, Entry, EntryPayload, LogIndex, Member, Membership, Millis, SnapshotMeta, Term,
};

/// What the node has applied when a model begins: its membership and the first entry of its term.
pub const BEGUN: LogIndex = LogIndex(2);
pub const SEGMENT_BYTES_MIN: u64 = 16 << 10;

/// Counts its commands.
#[derive(Default)]
pub struct Counter(pub u8);

impl StateMachine for Counter {
    type View = u8;
    type Output = ();

    fn apply(&mut self, _: Command<'_>) -> io::Result<()> {
        self.0 += 1;
        Ok(())
    }

    fn view(&self) -> u8 {
        self.0
    }

    fn save(view: &u8, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        to.write_all(&[*view])
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        from.read_exact(std::slice::from_mut(&mut self.0))
    }
}

/// Time stands still, and loom never lets a timeout expire. So no timer hides a lost wake-up.
pub fn clock() -> Millis {
    Millis(10_000)
}

/// An empty data directory.
pub fn owners(disk: &MemoryDisk, adjust: fn(&mut Settings)) -> Owners<Counter> {
    let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(disk.clone()), Path::new("/data"));
    disk.create_dir_all(path).unwrap();
    let identity = DirectoryIdentity::open_or_create(&*disk, path, "a").unwrap();
    let mut settings = Settings::default();
    (settings.raft.id, settings.raft.incarnation) = identity.log_owner();
    (
        settings.wal.segment_bytes,
        settings.wal.prepare_in_background,
    ) = (64 << 10, false);
    adjust(&mut settings);
    let directory = Directory::new(&disk, path, identity, &settings);
    Owners {
        snapshots: Snapshots::open(&directory, None).unwrap(),
        settings,
        directory,
        monitor: Arc::default(),
        extension: Arc::new(Plain(Counter::default)),
    }
}

/// A node before its threads run.
pub struct Node {
    disk: MemoryDisk,
    pub session: Arc<Session<Counter>>,
    pub parts: Parts<Counter>,
}

impl Node {
    /// It has applied [`BEGUN`], and has nothing to do.
    pub fn leading() -> Self {
        Self::with(|_| {})
    }

    pub fn with(adjust: fn(&mut Settings)) -> Self {
        let disk = MemoryDisk::new();
        let owners = owners(&disk, adjust);
        let (config, extension) = (owners.settings.raft.clone(), owners.extension.clone());
        let member = Member {
            name: "a".into(),
            incarnation: config.incarnation,
            ..Member::default()
        };
        let first = Membership {
            voters: [config.id].into(),
            members: [(config.id, member)].into(),
            ..Membership::default()
        };
        (owners
            .directory
            .create_log(ClusterId::default(), Some(first)))
        .unwrap();
        let (mut state, (events, queue)) = (State::empty(&*extension), Events::new());
        let recovery = owners.loader(&Default::default()).recover(&mut state);
        let recovery = recovery.unwrap().unwrap();
        let session = Arc::new(Session {
            context: owners.into_context(&state),
            events,
            peers: Arc::new(Handshakes::default()),
            log: recovery.wal.reader(),
            corrupt_log: tokio::sync::mpsc::unbounded_channel().0,
        });
        let (policy, now) = (extension.start(&session).policy, Millis(0));
        let start = Start {
            config,
            queue,
            policy,
            state,
            recovery,
            now,
        };
        let (mut parts, _) = Parts::new(&session, &extension, start).unwrap();
        parts.raft.begin(now);
        parts.raft.turn(clock);
        while let Some(group) = parts.wal.gather() {
            parts.wal.write(group).unwrap();
            parts.raft.turn(clock);
        }
        let first = parts.apply.commands.try_recv().unwrap();
        parts.apply.turn(first, usize::MAX).unwrap();
        assert!(session.monitor.leadership.borrow().is_leader);
        assert_eq!(session.board.applied(), BEGUN);
        Self {
            disk,
            session,
            parts,
        }
    }

    /// The next call that changes the disk fails.
    pub fn break_disk(&self) {
        self.disk.fail_at(self.disk.calls());
    }
}

pub fn command() -> EntryPayload {
    EntryPayload::Command([].into())
}

/// An entry of the node's term.
pub fn entry(index: u64) -> Entry {
    Entry {
        index: LogIndex(index),
        term: Term(2),
        payload: EntryPayload::Noop,
    }
}

pub fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta {
        index: LogIndex(index),
        term: Term(2),
        ..SnapshotMeta::default()
    }
}
