//! Logs and snapshots as a crash may leave them beside each other.

use std::path::{Path, PathBuf};

use holdfast_node::directory::error::{NodeError, is_corruption};
use holdfast_node::directory::identity::DirectoryIdentity;
use holdfast_node::monitor::opening::{OpeningBoard, OpeningPhase};
use holdfast_node::recovery::Recovery;
use holdfast_node::repair::diagnosis::Diagnosis;
use holdfast_node::snapshots::Snapshots;

use super::*;
use crate::codec::encode_command;
use crate::disk::{Disk, MemoryDisk};
use crate::types::{
    ClusterId, Command, HardState, LogWrite, Member, Membership, NodeId, Operation, SnapshotMeta,
    Term, Transaction,
};
use crate::wal::{Identity, Wal, WalOptions};

struct Directory {
    memory: MemoryDisk,
    disk: Arc<dyn Disk>,
    wal: PathBuf,
    identity: DirectoryIdentity,
    snapshots: Arc<Snapshots>,
    cluster: std::cell::Cell<ClusterId>,
    options: WalOptions,
}

const CLUSTER: ClusterId = ClusterId([7; 16]);

impl Directory {
    fn new() -> Self {
        let memory = MemoryDisk::new();
        let disk: Arc<dyn Disk> = Arc::new(memory.clone());
        let base = Path::new("/data");
        disk.create_dir_all(base).unwrap();
        let identity = DirectoryIdentity::open_or_create(disk.as_ref(), base, "n1").unwrap();
        let folder = super::Directory::new(&disk, base, identity.clone(), &Settings::default());
        let options = WalOptions {
            segment_bytes: 64 << 10,
            prepare_in_background: false,
            ..WalOptions::default()
        };
        let snapshots = Snapshots::open(&folder, None).unwrap();
        Self {
            memory,
            disk,
            wal: base.join("wal"),
            identity,
            snapshots,
            cluster: CLUSTER.into(),
            options,
        }
    }

    /// A log with these entries, `commit` of them known to be committed.
    fn write_log(&self, entries: &[Entry], commit: u64) -> Wal {
        let identity = Identity {
            cluster: CLUSTER,
            node: self.identity.id,
            incarnation: self.identity.incarnation,
        };
        let mut wal =
            Wal::create(Arc::clone(&self.disk), &self.wal, identity, self.options).unwrap();
        wal.append(&[LogWrite {
            hard_state: Some(HardState {
                term: Term(2),
                vote: None,
                commit_index: LogIndex(commit),
            }),
            entries: entries.to_vec(),
            ..LogWrite::default()
        }])
        .unwrap();
        wal
    }

    /// A snapshot of the state after these entries.
    fn write_snapshot(&self, entries: &[Entry]) {
        let mut store = Store::new();
        for entry in entries {
            store.apply(entry);
        }
        self.save(&store.view());
    }

    fn save(&self, view: &View) {
        let target = Target {
            snapshots: &self.snapshots,
            cluster: self.cluster.get(),
            meta: &view.meta(),
            is_stopping: &|| false,
        };
        self.snapshots
            .add(
                || self.owners().extension.write_snapshot(view, &target),
                || view.applied_index(),
            )
            .unwrap();
    }

    fn owners(&self) -> Owners<StoreMachine> {
        let settings = Settings {
            wal: self.options,
            ..Settings::default()
        };
        let directory = super::Directory::new(
            &self.disk,
            Path::new("/data"),
            self.identity.clone(),
            &settings,
        );
        Arc::new(StoreExtension::new(Tables::new(&self.snapshots, u64::MAX)))
            .owners(settings, directory)
    }

    fn recover(&self) -> Result<(Store, Recovery), NodeError> {
        self.recover_watched(&OpeningBoard::default())
    }

    fn recover_watched(&self, board: &OpeningBoard) -> Result<(Store, Recovery), NodeError> {
        let owners = self.owners();
        let mut state = State::empty(&*owners.extension);
        let recovery = owners.loader(board).recover(&mut state)?;
        Ok((state.machine.store, recovery.expect("there is a log")))
    }

    /// A look at the damage, and what is certain of the state.
    fn examine(&self) -> (Diagnosis<StoreMachine>, Store) {
        let owners = self.owners();
        let mut state = State::empty(&*owners.extension);
        let diagnosis = Diagnosis::of(&owners.loader(&OpeningBoard::default()), &mut state);
        (diagnosis.unwrap(), state.machine.store)
    }
}

/// Appends entries, a batch each, and promises that they are durable.
fn write_each(wal: &mut Wal, entries: &[Entry]) {
    for entry in entries {
        wal.append(&[LogWrite {
            entries: vec![entry.clone()],
            ..LogWrite::default()
        }])
        .unwrap();
    }
    wal.mark_idle().unwrap();
}

/// The first is the membership, the others put their own number.
fn entries(count: u64, term: u64) -> Vec<Entry> {
    let entry = |index| {
        let payload = if index == 1 {
            EntryPayload::Membership(Arc::new(Membership::default()))
        } else {
            EntryPayload::Command(encode_command(&Command::Transaction(Transaction {
                preconditions: Vec::new(),
                operations: vec![Operation::Put {
                    key: format!("k/{index}"),
                    value: vec![1],
                }],
            })))
        };
        Entry {
            index: LogIndex(index),
            term: Term(term),
            payload,
        }
    };
    (1..=count).map(entry).collect()
}

#[test]
fn committed_entries_are_applied_and_the_rest_is_not() {
    let directory = Directory::new();
    drop(directory.write_log(&entries(9, 2), 6));
    let (store, recovery) = directory.recover().unwrap();
    assert_eq!(store.applied_index(), LogIndex(6));
    assert_eq!(recovery.recovered.entries.len(), 9);
    assert_eq!(recovery.recovered.applied_index, LogIndex(6));
}

#[test]
fn own_snapshot_is_loaded_and_the_log_after_it_applied() {
    let directory = Directory::new();
    drop(directory.write_log(&entries(9, 2), 8));
    directory.write_snapshot(&entries(5, 2));
    let (store, recovery) = directory.recover().unwrap();
    assert_eq!(store.applied_index(), LogIndex(8));
    assert_eq!(recovery.recovered.snapshot.unwrap().index, LogIndex(5));
    assert_eq!(recovery.recovered.entries.len(), 9);
}

#[test]
fn long_log_before_tables_is_not_held_in_memory() {
    let directory = Directory::new();
    let mut log = entries(900, 2);
    for entry in &mut log[1..] {
        let (key, value) = (format!("k/{}", entry.index), vec![1; 4096]);
        entry.payload = EntryPayload::Command(encode_command(&Command::Transaction(Transaction {
            preconditions: Vec::new(),
            operations: vec![Operation::Put { key, value }],
        })));
    }
    let mut wal = directory.write_log(&[], 0);
    write_each(&mut wal, &log);
    drop(wal);
    let mut saved = Store::new();
    crate::store::make_incremental(&mut saved);
    for part in [&log[..800], &log[800..850]] {
        part.iter().for_each(|entry| drop(saved.apply(entry)));
        directory.save(&saved.view());
    }
    let (store, recovery) = directory.recover().unwrap();
    assert_eq!(store.checkpoint(), saved.checkpoint());
    // Eight segments of 64 KiB before the older snapshot, and everything from it on.
    let kept = recovery.recovered.entries;
    assert!((220..230).contains(&kept.len()), "{}", kept.len());
    assert!(log.ends_with(&kept));
    assert_eq!(recovery.wal.reader().bounds().0, LogIndex(1));
}

#[test]
fn whoever_waits_is_told_how_far_it_is() {
    let directory = Directory::new();
    drop(directory.write_log(&entries(9, 2), 8));
    directory.write_snapshot(&entries(5, 2));
    let board = OpeningBoard::default();
    assert_eq!(board.newest().phase, OpeningPhase::Starting);
    directory.recover_watched(&board).unwrap();
    let told = board.newest();
    assert_eq!(told.phase, OpeningPhase::ReplayingLog);
    assert_eq!((told.done, told.total), (3, 3));
}

#[test]
fn snapshot_with_a_bad_sector_gives_way_to_the_one_before() {
    for block in [0, 1] {
        let directory = Directory::new();
        drop(directory.write_log(&entries(9, 2), 8));
        directory.write_snapshot(&entries(5, 2));
        directory.write_snapshot(&entries(7, 2));
        let newest = directory.snapshots.newest_first().remove(0);
        let made = directory.memory.make_unreadable(&newest.path, block);
        made.unwrap();
        let (store, recovery) = directory.recover().unwrap();
        assert_eq!(store.applied_index(), LogIndex(8));
        assert_eq!(recovery.recovered.snapshot.unwrap().index, LogIndex(5));
        assert_eq!(directory.snapshots.files.broken().len(), 1);
    }
}

/// A running node covered a rotten segment with a new snapshot, and starts
/// again: the snapshot before cannot be read, and is not needed.
#[test]
fn older_snapshot_with_a_bad_sector_does_not_stop_a_repair() {
    let directory = Directory::new();
    let all = entries(11, 2);
    let mut wal = directory.write_log(&all[..9], 9);
    write_each(&mut wal, &all[9..]);
    drop(wal);
    directory.write_snapshot(&all[..5]);
    directory.write_snapshot(&all);
    let segment = directory.wal.join("0000000000000001.wal");
    let rotten = [0xee; 100];
    directory.memory.overwrite(&segment, 4096, &rotten).unwrap();
    let error = directory.recover().err().unwrap();
    assert!(is_corruption(&error), "{error}");
    let older = directory.snapshots.newest_first().remove(1);
    directory.memory.make_unreadable(&older.path, 1).unwrap();
    let (patient, store) = directory.examine();
    assert!(patient.repair.is_complete());
    assert_eq!(patient.repair.snapshot().0, LogIndex(11));
    assert_eq!(store.applied_index(), LogIndex(11));
    assert_eq!(directory.snapshots.newest_first().len(), 1);
}

/// A member that is being removed may hold the only other copy: it is asked
/// until its leaving is committed.
#[test]
fn members_are_asked_until_their_leaving_is_committed() {
    for (commit, asked) in [(6, [2, 3].as_slice()), (7, &[3])] {
        let directory = Directory::new();
        let own = directory.identity.id;
        let naming = |others: &[u64]| {
            let ids = others.iter().map(|id| NodeId(*id)).chain([own]);
            EntryPayload::Membership(Arc::new(Membership {
                members: ids.map(|id| (id, Member::default())).collect(),
                ..Membership::default()
            }))
        };
        let mut all = entries(9, 2);
        all[0].payload = naming(&[2, 3]);
        all[6].payload = naming(&[3]);
        let mut wal = directory.write_log(&all[..1], commit);
        write_each(&mut wal, &all[1..]);
        drop(wal);
        let (segment, fifth) = (directory.wal.join("0000000000000001.wal"), 5 * 4096);
        directory
            .memory
            .overwrite(&segment, fifth, &[0xee; 100])
            .unwrap();
        let (mut patient, _store) = directory.examine();
        let words = patient.repair.round();
        let ids: Vec<u64> = words.iter().map(|(id, _)| id.0).collect();
        assert_eq!(ids, asked, "{commit} entries are committed");
    }
}

/// A snapshot came from the leader and was published; power failed before the
/// log's record of it. The log ends before it, or holds another history.
#[test]
fn published_snapshot_without_its_record_is_resumed() {
    for (log, commit) in [(entries(3, 1), 2), (entries(40, 1), 0)] {
        let directory = Directory::new();
        drop(directory.write_log(&log, commit));
        directory.write_snapshot(&entries(20, 2));
        let (store, recovery) = directory.recover().unwrap();
        assert_eq!(store.applied_index(), LogIndex(20));
        assert!(recovery.recovered.entries.is_empty());
        let state = recovery.recovered.hard_state;
        assert_eq!((state.term, state.commit_index), (Term(2), LogIndex(20)));
        drop(recovery);
        // The record is durable now: the next start finds it.
        let (store, recovery) = directory.recover().unwrap();
        assert_eq!(store.applied_index(), LogIndex(20));
        assert_eq!(recovery.recovered.snapshot.unwrap().index, LogIndex(20));
    }
}

#[test]
fn log_that_begins_after_a_missing_snapshot_is_refused() {
    let directory = Directory::new();
    let mut wal = directory.write_log(&entries(3, 1), 2);
    let meta = SnapshotMeta {
        index: LogIndex(20),
        term: Term(2),
        ..SnapshotMeta::default()
    };
    wal.append(&[LogWrite {
        reset_to: Some(meta),
        ..LogWrite::default()
    }])
    .unwrap();
    drop(wal);
    let error = directory.recover().err().unwrap();
    assert!(matches!(error, NodeError::Gap { first, .. } if first == LogIndex(21)));
}

#[test]
fn log_of_another_directory_is_refused() {
    let mut directory = Directory::new();
    drop(directory.write_log(&entries(3, 1), 2));
    directory.identity.incarnation = crate::types::Incarnation(1);
    let error = directory.recover().err().unwrap();
    assert!(matches!(error, NodeError::ForeignLog { .. }), "{error}");
}

/// Its last write is incomplete: whoever owns it cuts that, nobody else.
#[test]
fn files_of_another_directory_are_left_as_they_are() {
    let mut directory = Directory::new();
    drop(directory.write_log(&entries(3, 1), 2));
    let files = |directory: &Directory| {
        let names = directory.disk.list(&directory.wal).unwrap();
        let read = |name: String| {
            let file = directory.disk.open(&directory.wal.join(&name)).unwrap();
            let mut bytes = vec![0; file.length().unwrap() as usize];
            file.read_at(0, &mut bytes).unwrap();
            (name, bytes)
        };
        names.into_iter().map(read).collect::<Vec<_>>()
    };
    let (name, bytes) = files(&directory).remove(0);
    let last = bytes
        .iter()
        .take(bytes.len() - 4096)
        .rposition(|it| *it != 0);
    let last = last.expect("entries") as u64;
    let path = directory.wal.join(name);
    directory.memory.overwrite(&path, last, &[0]).unwrap();
    let before = files(&directory);
    let own = std::mem::replace(
        &mut directory.identity.incarnation,
        crate::types::Incarnation(1),
    );
    assert!(matches!(
        directory.recover(),
        Err(NodeError::ForeignLog { .. })
    ));
    assert!(files(&directory) == before);
    directory.identity.incarnation = own;
    let (_, recovery) = directory.recover().unwrap();
    assert!(recovery.was_torn);
    assert!(files(&directory) != before);
}

/// Copied into the folder by mistake, it passed for one received before a crash: the
/// log was reset to it, and all that was acknowledged was gone.
#[test]
fn snapshot_of_another_cluster_is_refused_and_the_log_kept() {
    let directory = Directory::new();
    drop(directory.write_log(&entries(9, 2), 8));
    directory.cluster.set(ClusterId([8; 16]));
    directory.write_snapshot(&entries(20, 2));
    let error = directory.recover().err().unwrap();
    assert!(
        matches!(error, NodeError::ForeignSnapshot { .. }),
        "{error}"
    );
    directory.snapshots.files.prune(0).unwrap();
    let (_, recovery) = directory.recover().unwrap();
    assert_eq!(recovery.recovered.entries, entries(9, 2));
}

#[test]
fn snapshot_that_contradicts_a_committed_entry_is_refused() {
    let directory = Directory::new();
    drop(directory.write_log(&entries(9, 2), 8));
    directory.write_snapshot(&entries(5, 1));
    let error = directory.recover().err().unwrap();
    assert!(matches!(
        error,
        NodeError::ContradictingSnapshot(LogIndex(5))
    ));
}

/// A device stuttered during one start, and no later one looked at the file again.
#[test]
fn only_snapshot_that_could_not_be_read_for_a_while_serves_again() {
    let directory = Directory::new();
    drop(directory.write_log(&entries(3, 1), 2));
    directory.write_snapshot(&entries(20, 2));
    drop(directory.recover().unwrap());
    let only = directory.snapshots.newest_first().remove(0);
    directory.memory.fail_reads(&only.path, 1, 2).unwrap();
    assert!(matches!(directory.recover(), Err(NodeError::Gap { .. })));
    let (store, _) = directory.recover().unwrap();
    assert_eq!(store.applied_index(), LogIndex(20));
    assert_eq!(directory.snapshots.newest_first(), [only]);
    assert_eq!(directory.snapshots.files.broken(), []);
}
