//! A store over tables must equal one in memory, whatever happens to the files.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use proptest::prelude::*;

mod damage;

use super::*;
use crate::codec;
use crate::disk::{BLOCK_BYTES, Disk, Fate, MemoryDisk};
use crate::snapshot::{SnapshotScrub, SnapshotScrubbed, TableCare, table};
use crate::store::{ReadError, Ready};
use crate::types::{
    Command, Entry, EntryPayload, Operation, Pair, Precondition, RestoreStep, Term, Transaction,
};

const FOLDER: &str = "/data/snapshots";
const CLUSTER: ClusterId = ClusterId(*b"cluster-identity");

/// The apply thread and the snapshotter of one node, beside a store that stays in memory.
struct Node {
    disk: MemoryDisk,
    directory: SnapshotDirectory,
    checkpoints: Checkpoints,
    store: Store,
    /// Every entry, and the state in memory after it.
    history: Vec<(Entry, View)>,
    oracle: Store,
    due: Option<View>,
    /// What the apply thread has not been told yet.
    saved: Vec<Vec<Saved>>,
}

#[derive(Clone, Debug)]
enum Step {
    Apply(Command),
    Capture,
    Write,
    Rebase,
    Merge(u64),
    Restart,
    Import,
}

fn open(disk: &MemoryDisk) -> SnapshotDirectory {
    SnapshotDirectory::open(Arc::new(disk.clone()), Path::new(FOLDER)).unwrap()
}

impl Node {
    fn new() -> Self {
        let disk = MemoryDisk::new();
        let directory = open(&disk);
        Self {
            checkpoints: Checkpoints::new(directory.clone(), None),
            disk,
            directory,
            store: Store::new(),
            history: Vec::new(),
            oracle: Store::new(),
            due: None,
            saved: Vec::new(),
        }
    }

    fn step(&mut self, step: &Step) -> Result<(), SnapshotError> {
        match step {
            Step::Apply(command) => self.apply(command),
            Step::Capture => {
                store::make_incremental(&mut self.store);
                self.due = Some(self.store.view());
            }
            Step::Write => {
                if let Some(view) = self.due.take() {
                    self.saved
                        .push(self.checkpoints.write(CLUSTER, &view, || false)?);
                    self.directory.prune(2)?;
                }
            }
            Step::Rebase => {
                for saved in self.saved.drain(..) {
                    store::rebase(&mut self.store, &saved);
                }
            }
            Step::Merge(bytes) => {
                if let Merging::Done(saved) = self.checkpoints.merge(*bytes)? {
                    self.saved.push(saved);
                }
            }
            Step::Restart => self.restart(self.disk.duplicate()),
            Step::Import => {
                let info = write_full(&self.directory, &self.oracle.view())?;
                self.checkpoints.import(&info, || {})?;
                (self.store, self.due) = (self.checkpoints.load(&info).unwrap(), None);
            }
        }
        self.directory.remove_unused_tables()
    }

    fn run(&mut self, steps: &[Step]) -> Result<(), SnapshotError> {
        steps.iter().try_for_each(|step| self.step(step))
    }

    fn apply(&mut self, command: &Command) {
        let entry = Entry {
            index: self.oracle.applied_index().next(),
            term: Term(1),
            payload: EntryPayload::Command(codec::encode_command(command)),
        };
        assert_eq!(self.store.apply(&entry), self.oracle.apply(&entry));
        self.history.push((entry, self.oracle.view()));
    }

    fn checkpoint(&mut self) {
        self.run(&[Step::Capture, Step::Write, Step::Rebase])
            .unwrap();
    }

    fn merge_all(&mut self) -> Result<(), SnapshotError> {
        while let Merging::Done(saved) = self.checkpoints.merge(u64::MAX)? {
            store::rebase(&mut self.store, &saved);
        }
        self.directory.remove_unused_tables()
    }

    /// Loads the newest snapshot and replays the log. Every snapshot must hold its state.
    fn restart(&mut self, disk: MemoryDisk) {
        self.directory = open(&disk);
        assert_eq!(self.directory.broken(), []);
        self.checkpoints = Checkpoints::new(self.directory.clone(), None);
        (self.disk, self.store, self.due) = (disk, Store::new(), None);
        self.saved.clear();
        for info in self.directory.all() {
            if !self.directory.is_manifest(&info) {
                self.checkpoints.import(&info, || {}).unwrap();
            }
            self.store = self.checkpoints.load(&info).unwrap();
            let then = info
                .meta
                .index
                .0
                .checked_sub(1)
                .map(|at| &self.history[at as usize].1);
            assert_same(&self.store.view(), then.unwrap_or(&Store::new().view()));
        }
        for (entry, _) in &self.history[self.store.applied_index().0 as usize..] {
            self.store.apply(entry);
        }
    }

    fn tables(&self) -> Vec<PathBuf> {
        let names = self.disk.list(Path::new(FOLDER)).unwrap().into_iter();
        let tables = names.filter(|name| name.ends_with(".tbl"));
        tables.map(|name| Path::new(FOLDER).join(name)).collect()
    }

    fn length(&self, path: &Path) -> u64 {
        self.disk.open(path).unwrap().length().unwrap()
    }

    /// Overwrites part of some pages.
    fn corrupt(&self, path: &Path, pages: Range<u64>) {
        for page in pages {
            let offset = page * BLOCK_BYTES as u64 + page * 97 % 4090;
            self.disk.overwrite(path, offset, b"rotten").unwrap();
        }
    }

    fn scan(&self) -> Result<Vec<Pair>, ReadError> {
        self.store.state().scan().collect()
    }
}

fn write_full(directory: &SnapshotDirectory, view: &View) -> Result<SnapshotInfo, SnapshotError> {
    let mut writer = directory.writer(CLUSTER, view.meta(), view.header())?;
    view.records().try_for_each(|record| writer.add(&record))?;
    writer.finish()
}

fn assert_same(view: &View, oracle: &View) {
    assert!(view.records().eq(oracle.records()));
    assert_eq!(
        (view.header(), view.meta()),
        (oracle.header(), oracle.meta())
    );
    let totals = |view: &View| view.parts().map(Layered::totals).collect::<Vec<_>>();
    assert_eq!(totals(view), totals(oracle));
    for pair in oracle.scan() {
        assert_eq!(view.value(pair.key()), Some(pair.stored()));
    }
    let sizes = oracle
        .scan()
        .map(|pair| Ok((pair.key().to_owned(), pair.value().len())));
    assert!(view.state().sizes().eq(sizes));
    for (prefix, from) in [("", ""), ("", "a/"), ("a/", ""), ("a/", "b"), ("b/a/", "")] {
        assert_eq!(
            view.list_from(prefix, from, 9),
            oracle.list_from(prefix, from, 9)
        );
    }
}

/// The exported bytes, read from the end backwards as resumed transfers would, must be those of
/// a full snapshot.
fn assert_exports(node: &Node, info: &SnapshotInfo) {
    let other = open(&MemoryDisk::new());
    let full = write_full(&other, &node.history[info.meta.index.0 as usize - 1].1).unwrap();
    assert_eq!(info.bytes, full.bytes);
    let (exported, expected) = (
        node.directory.bytes(info).unwrap(),
        other.bytes(&full).unwrap(),
    );
    for offset in (0..info.bytes.div_ceil(300_007))
        .rev()
        .map(|it| it * 300_007)
    {
        assert!(exported.read(offset, 300_007).unwrap() == expected.read(offset, 300_007).unwrap());
    }
}

fn write(operations: impl IntoIterator<Item = (String, Option<Vec<u8>>)>) -> Command {
    let operation = |(key, value)| match value {
        Some(value) => Operation::Put { key, value },
        None => Operation::Delete { key },
    };
    Command::Transaction(Transaction {
        preconditions: Vec::new(),
        operations: operations.into_iter().map(operation).collect(),
    })
}

fn fill(keys: Range<usize>, bytes: usize) -> Command {
    write(keys.map(|key| (format!("a/{key:06}"), Some(vec![key as u8; bytes]))))
}

/// A node with one table of `count` entries.
fn filled(count: usize, bytes: usize) -> Node {
    let mut node = Node::new();
    node.apply(&fill(0..count, bytes));
    node.checkpoint();
    node
}

fn any_step() -> impl Strategy<Value = Step> {
    let key = || "[ab/é]{0,4}";
    let bytes = prop_oneof![8 => 0..40_usize, 1 => 4000..9000_usize];
    let value = (any::<u8>(), bytes).prop_map(|(byte, bytes)| vec![byte; bytes]);
    let operations =
        prop::collection::vec((key(), prop::option::weighted(0.6, value.clone())), 0..9);
    let absent = key().prop_map(|key| {
        Command::Transaction(Transaction {
            preconditions: vec![Precondition {
                key: key.clone(),
                expected: None,
            }],
            operations: vec![Operation::Put {
                key,
                value: vec![1],
            }],
        })
    });
    let chunk = (0..2_u64, prop::collection::vec((key(), value), 0..9));
    let restore = prop_oneof![
        2 => Just(RestoreStep::Begin { id: 1 }),
        6 => chunk.prop_map(|(sequence, entries)| RestoreStep::Chunk { id: 1, sequence, entries }),
        3 => (0..3_u64).prop_map(|chunk_count| RestoreStep::Commit { id: 1, chunk_count }),
        1 => Just(RestoreStep::Abort { id: 1 }),
    ];
    prop_oneof![
        20 => operations.prop_map(|it| Step::Apply(write(it))),
        4 => absent.prop_map(Step::Apply),
        6 => restore.prop_map(|it| Step::Apply(Command::Restore(it))),
        20 => Just(Step::Capture),
        20 => Just(Step::Write),
        10 => Just(Step::Rebase),
        20 => prop_oneof![Just(1), Just(60), Just(u64::MAX)].prop_map(Step::Merge),
        1 => Just(Step::Restart),
        1 => Just(Step::Import),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn store_over_tables_equals_one_in_memory(steps in prop::collection::vec(any_step(), 0..250)) {
        let mut node = filled(40, 10);
        for step in &steps {
            node.step(step).unwrap();
            assert_same(&node.store.view(), &node.oracle.view());
        }
        for info in node.directory.all() {
            assert_exports(&node, &info);
        }
        node.restart(node.disk.crash(|_| Fate::Lost));
        prop_assert_eq!(node.store.checkpoint(), node.oracle.checkpoint());
    }
}

#[test]
fn export_equals_a_full_snapshot_wherever_chunks_end() {
    let chunk = crate::snapshot::format::CHUNK_PAYLOAD_BYTES_MAX;
    // A record of `a/000000` has 20 bytes beside its value.
    for bytes in [
        chunk - 21,
        chunk - 20,
        chunk - 26,
        chunk - 33,
        2 * chunk - 20,
        2 * chunk + 9,
    ] {
        let mut node = filled(1, bytes);
        assert_exports(&node, &node.directory.newest().unwrap());
        node.apply(&fill(1..3000, 100));
        node.checkpoint();
        let newest = node.directory.newest().unwrap();
        assert_exports(&node, &newest);
        assert_eq!(
            node.directory
                .reader(&newest)
                .unwrap()
                .map(Result::unwrap)
                .count(),
            3000
        );
    }
}

#[test]
fn checkpoint_writes_only_the_changes_and_frees_them() {
    let mut node = filled(2000, 1000);
    node.apply(&fill(7..9, 1001));
    assert_eq!(node.store.state().recent_count(), 2);
    node.checkpoint();
    node.merge_all().unwrap();
    assert_eq!(node.store.state().recent_count(), 0);
    let lengths: Vec<u64> = node.tables().iter().map(|it| node.length(it)).collect();
    assert!(
        matches!(lengths[..], [2_000_000..2_150_000, 8192]),
        "{lengths:?}"
    );
}

#[test]
fn purge_removes_a_single_overwritten_value() {
    let mut node = filled(2000, 1000);
    for command in [fill(7..8, 1), write([])] {
        node.apply(&command);
        node.checkpoint();
    }
    node.merge_all().unwrap();
    let before = node.tables();
    assert_eq!(before.len(), 2);
    let purge = node.store.applied_index().previous();
    node.checkpoints.set_conditions(Conditions {
        purge,
        ..Conditions::default()
    });
    assert!(node.checkpoints.purged() < purge);
    node.merge_all().unwrap();
    assert_eq!(node.checkpoints.purged(), purge);
    assert!(matches!(&node.tables()[..], [table] if !before.contains(table)));
    assert_same(&node.store.view(), &node.oracle.view());
}

#[test]
fn merge_frees_deleted_entries_once_no_view_needs_them() {
    let mut node = filled(2000, 1000);
    let before = node.store.view();
    node.apply(&write((1..2000).map(|key| (format!("a/{key:06}"), None))));
    for _ in 0..2 {
        node.checkpoint();
        node.apply(&write([]));
    }
    node.merge_all().unwrap();
    assert_eq!((before.scan().count(), node.tables().len()), (2000, 2));
    drop(before);
    node.directory.remove_unused_tables().unwrap();
    let lengths: Vec<u64> = node.tables().iter().map(|it| node.length(it)).collect();
    assert_eq!(lengths, [8192]);
}

/// Checkpoints, merges with and without tombstones, a restore and an import.
fn every_kind_of_write() -> Vec<Step> {
    let entries = vec![("restored".to_owned(), vec![1])];
    let (id, sequence, chunk_count) = (1, 0, 1);
    let mut commands: Vec<Command> = (0..5).map(|it| fill(it..it + 2, 3000)).collect();
    commands.push(write((0..5).map(|key| (format!("a/{key:06}"), None))));
    commands.push(Command::Restore(RestoreStep::Begin { id }));
    commands.push(Command::Restore(RestoreStep::Chunk {
        id,
        sequence,
        entries,
    }));
    commands.push(Command::Restore(RestoreStep::Commit { id, chunk_count }));
    let save = [
        Step::Capture,
        Step::Write,
        Step::Merge(1),
        Step::Merge(u64::MAX),
        Step::Rebase,
    ];
    let steps = commands
        .into_iter()
        .flat_map(|it| [Step::Apply(it)].into_iter().chain(save.clone()));
    steps
        .chain([Step::Apply(fill(0..2, 5)), Step::Import])
        .collect()
}

#[test]
fn power_cut_at_any_call_keeps_every_finished_snapshot() {
    let (steps, mut whole) = (every_kind_of_write(), Node::new());
    let first = whole.disk.calls();
    whole.run(&steps).unwrap();
    for call in first..whole.disk.calls() {
        let mut node = Node::new();
        node.disk.power_off_at(call);
        assert!(node.run(&steps).is_err());
        let (disk, durable) = (
            node.disk.clone(),
            node.directory.newest().map(|it| it.meta.index),
        );
        let crashes = [disk.crash(|_| Fate::Lost), disk.crash(|_| Fate::Kept)];
        for disk in crashes
            .into_iter()
            .chain((0..12).map(|seed| disk.crash_seeded(seed)))
        {
            node.restart(disk);
            assert!(
                durable <= node.directory.newest().map(|it| it.meta.index),
                "call {call}"
            );
            node.checkpoint();
            node.merge_all().unwrap();
            assert_same(&node.store.view(), &node.oracle.view());
        }
    }
}

#[test]
fn failure_of_any_call_loses_nothing() {
    let (mut steps, mut whole) = (every_kind_of_write(), Node::new());
    // After a failed import the node loads the snapshot into memory instead.
    steps.pop();
    let first = whole.disk.calls();
    whole.run(&steps).unwrap();
    for call in first..whole.disk.calls() {
        let mut node = Node::new();
        node.disk.fail_at(call);
        for step in &steps {
            if node.step(step).is_err() {
                node.directory.remove_unused_tables().unwrap();
                for disk in [node.disk.duplicate(), node.disk.crash(|_| Fate::Lost)] {
                    assert_eq!(open(&disk).broken(), [], "call {call}");
                }
            }
            assert_same(&node.store.view(), &node.oracle.view());
        }
        node.restart(node.disk.duplicate());
        assert_same(&node.store.view(), &node.oracle.view());
    }
}

#[test]
fn merges_that_fell_behind_catch_up_in_a_few_passes() {
    const CHECKPOINTS: usize = 200;
    let mut node = Node::new();
    // Each step merges as much as one checkpoint writes, which is too little to keep up.
    let step = 10 * table::weight(1, 108);
    for number in 0..CHECKPOINTS {
        node.apply(&fill(10 * number..10 * number + 10, 100));
        node.checkpoint();
        node.step(&Step::Merge(step)).unwrap();
        while node.checkpoints.is_behind() {
            node.step(&Step::Merge(step)).unwrap();
        }
        assert!(node.checkpoints.merges.len() <= 8);
    }
    let mut steps = 0;
    while !matches!(node.checkpoints.merge(step).unwrap(), Merging::Idle) {
        steps += 1;
    }
    assert!(steps <= 4 * CHECKPOINTS, "{steps}");
}

#[test]
fn merge_is_throttled_only_while_the_tables_are_few() {
    for (count, is_throttled) in [(TABLES_MAX, true), (TABLES_MAX + 1, false)] {
        let (mut node, looks) = (Node::new(), Arc::new(AtomicU64::new(0)));
        for number in 0..count {
            node.apply(&fill(number..number + 1, 100));
            node.checkpoint();
            // This merge then waits for the smaller one of the last tables.
            if number == count - 8 {
                node.checkpoints.merge(1).unwrap();
            }
        }
        let counter = Arc::clone(&looks);
        let log_writes = move || counter.fetch_add(1, Ordering::Relaxed);
        node.checkpoints.pace = Pace::beside(Arc::new(log_writes));
        node.checkpoints.merge(u64::MAX).unwrap();
        assert_eq!(node.checkpoints.merges.len(), 1);
        assert_eq!(1 < looks.load(Ordering::Relaxed), is_throttled);
    }
}

#[test]
fn eight_adjacent_bad_pages_are_restored_and_rewritten() {
    // One full stripe, and one of 20 pages.
    let sound = filled(1120, 1000);
    let (table, expected) = (sound.tables().remove(0), sound.scan());
    let pages = sound.length(&table) / BLOCK_BYTES as u64;
    for first in (0..10).chain(245..pages - 7) {
        let mut node = filled(1120, 1000);
        match first % 2 {
            0 => node.corrupt(&table, first..first + 8),
            _ => (first..first + 8).for_each(|it| node.disk.make_unreadable(&table, it).unwrap()),
        }
        node.directory = open(&node.disk);
        node.checkpoints = Checkpoints::new(node.directory.clone(), None);
        node.store = node
            .checkpoints
            .load(&node.directory.newest().unwrap())
            .unwrap();
        assert_eq!(node.scan(), expected, "page {first}");
        node.directory
            .verify(&node.directory.newest().unwrap())
            .unwrap();
        assert_eq!(node.directory.flawed_tables().len(), 1);
        node.merge_all().unwrap();
        assert!(node.directory.flawed_tables().is_empty() && !node.tables().contains(&table));
        node.restart(node.disk.duplicate());
    }
}

#[test]
fn page_in_the_wrong_place_is_not_served() {
    let node = filled(100, 1000);
    let (table, mut page) = (node.tables().remove(0), vec![0; BLOCK_BYTES]);
    node.disk
        .open(&table)
        .unwrap()
        .read_at(0, &mut page)
        .unwrap();
    node.disk
        .overwrite(&table, BLOCK_BYTES as u64, &page)
        .unwrap();
    assert_same(&node.store.view(), &node.oracle.view());
    assert_eq!(node.directory.flawed_tables().len(), 1);
}

#[test]
fn lost_page_is_never_served_merged_or_sent() {
    let mut node = filled(100, 1000);
    let table = node.tables().remove(0);
    node.apply(&fill(50..100, 2000));
    node.apply(&fill(50..100, 0));
    for _ in 0..2 {
        node.checkpoint();
        node.apply(&write([]));
    }
    node.corrupt(&table, 0..1);
    node.corrupt(&table, 8..9);
    assert!(node.merge_all().is_err() && node.tables().contains(&table));
    assert!(matches!(
        node.checkpoints.merge(u64::MAX),
        Ok(Merging::Idle)
    ));
    assert!(node.store.state().pair("a/000000").is_err() && node.scan().is_err());
    assert_eq!(
        node.store.view().value("a/000020").as_deref(),
        Some(&[20; 1000][..])
    );
    let newest = node.directory.newest().unwrap();
    assert!(node.store.damage().is_some() && node.directory.needs_damaged_table(&newest));
    assert!(node.directory.bytes(&newest).is_err());
    assert!(
        node.directory
            .verify(&newest)
            .unwrap_err()
            .is_about_content()
    );
}

#[test]
fn scrub_finds_a_flaw_in_every_page_and_in_the_manifest() {
    let sound = filled(30, 1000);
    let files = [
        sound.tables().remove(0),
        sound.directory.newest().unwrap().path,
    ];
    for path in files {
        for page in 0..sound.length(&path) / BLOCK_BYTES as u64 {
            let node = filled(30, 1000);
            node.corrupt(&path, page..page + 1);
            let (found, _) = SnapshotScrub::new(node.directory.clone())
                .step(u64::MAX)
                .unwrap();
            assert!(matches!(found, SnapshotScrubbed::Flaw(info, _) if info.path == path));
        }
    }
    let (found, read) = SnapshotScrub::new(sound.directory.clone())
        .step(u64::MAX)
        .unwrap();
    assert!(matches!(found, SnapshotScrubbed::End) && 30_000 < read);
}

#[test]
fn corrupt_manifest_is_quarantined_and_keeps_its_tables() {
    let node = filled(3, 10);
    let path = node.directory.newest().unwrap().path;
    let length = node.length(&path);
    for offset in (0..200).chain(BLOCK_BYTES as u64 - 8..length) {
        let (disk, mut byte) = (node.disk.duplicate(), [0]);
        disk.open(&path)
            .unwrap()
            .read_at(offset, &mut byte)
            .unwrap();
        disk.overwrite(&path, offset, &[byte[0] ^ 1]).unwrap();
        let directory = open(&disk);
        directory.remove_unused_tables().unwrap();
        assert_eq!(directory.newest(), None, "byte {offset}");
        disk.overwrite(&directory.broken()[0].path, offset, &byte)
            .unwrap();
        assert!(directory.reinstate(|_| true).unwrap());
    }
}

#[test]
fn table_of_another_state_is_refused() {
    let (node, mut other) = (filled(1, 10), Node::new());
    other.apply(&write([("a/000000".into(), Some(vec![9; 10]))]));
    other.checkpoint();
    let (table, mut bytes) = (node.tables().remove(0), vec![0; 2 * BLOCK_BYTES]);
    other
        .disk
        .open(&table)
        .unwrap()
        .read_at(0, &mut bytes)
        .unwrap();
    node.disk.overwrite(&table, 0, &bytes).unwrap();
    assert_eq!(open(&node.disk).newest(), None);
}

#[test]
fn view_that_a_loaded_snapshot_overtook_is_not_saved() {
    let mut node = Node::new();
    node.run(&[Step::Apply(fill(0..1, 1)), Step::Capture])
        .unwrap();
    let stale = node.due.take().unwrap();
    node.run(&[Step::Apply(fill(1..2, 1)), Step::Import])
        .unwrap();
    assert!(node.checkpoints.write(CLUSTER, &stale, || false).is_err());
    node.apply(&fill(2..3, 1));
    node.checkpoint();
    node.restart(node.disk.duplicate());
}

#[test]
fn remnant_has_the_tables_that_are_left() {
    let mut node = filled(3, 10);
    node.apply(&fill(3..4, 10));
    node.checkpoint();
    let table = node.tables().remove(0);
    node.disk.remove(&table.with_extension("keys")).unwrap();
    node.disk.remove(&table).unwrap();
    let directory = open(&node.disk);
    assert_eq!(directory.newest(), None);
    assert_eq!(directory.remnant().unwrap().view().list("a/"), ["000003"]);
}

proptest! {
    /// What the caches above rely on, between any two views of one node.
    #[test]
    fn changes_between_views_are_never_missed(steps in prop::collection::vec(any_step(), 0..40)) {
        let (mut node, mut views) = (Node::new(), Vec::new());
        for step in &steps {
            node.step(step).unwrap();
            views.push(node.store.view());
        }
        for (before, after) in views.iter().flat_map(|one| views.iter().map(move |other| (one, other))) {
            if before.control_digest() == after.control_digest() {
                prop_assert!(before.scan().eq(after.scan()));
            }
            if let Some(changed) = after.state().changed_since(&before.state().mark(), "a/", 3) {
                let others = |view: &View| {
                    let mut names = view.list("a/");
                    names.retain(|name| !changed.contains(name));
                    names
                };
                prop_assert_eq!(others(before), others(after));
            }
        }
    }
}

#[test]
fn changes_are_known_until_a_checkpoint_drops_them() {
    let mut node = filled(3, 1);
    let mark = node.store.state().mark();
    let keys = ["a/000001", "a/b/c", "a/b/d", "b"];
    node.apply(&write(
        keys.map(|key| (key.to_owned(), (key != keys[0]).then(Vec::new))),
    ));
    let changed = |node: &Node, limit| node.store.state().changed_since(&mark, "a/", limit);
    assert_eq!(changed(&node, 2).unwrap(), ["000001", "b/"]);
    assert_eq!(changed(&node, 1), None);
    node.checkpoint();
    assert_eq!(changed(&node, 2), None);
}

#[test]
fn delete_before_the_first_checkpoint_is_not_missed() {
    let mut node = Node::new();
    node.apply(&fill(0..2, 1));
    let mark = node.store.state().mark();
    node.apply(&write([("a/000000".to_owned(), None)]));
    node.checkpoint();
    assert_eq!(node.store.state().changed_since(&mark, "a/", 9), None);
}
