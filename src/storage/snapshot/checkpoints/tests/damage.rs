//! What parity cannot restore: a store keeps the rest, and takes the lost entries back.

use super::*;

impl Node {
    /// Starts again from the newest manifest, without a log.
    fn reopen(&mut self) {
        self.directory = open(&self.disk);
        self.checkpoints = Checkpoints::new(self.directory.clone(), None);
        let newest = self.directory.newest().unwrap();
        self.store = self.checkpoints.load(&newest).unwrap();
        self.directory.verify_loadable(&newest).unwrap();
    }

    /// Checks that every entry is right or reported as lost, and returns the lost ones.
    fn lost(&self) -> Vec<Pair> {
        let state = self.store.state();
        let is_lost = |it: &Pair| {
            let found = state.pair(it.key());
            found
                .map(|found| assert!(found.as_ref() == Some(it)))
                .is_err()
        };
        self.oracle.view().scan().filter(is_lost).collect()
    }

    fn assert_heals(&mut self, found: Vec<Pair>) {
        self.checkpoints.note_healed(found);
        self.checkpoint();
        self.merge_all().unwrap();
        assert_eq!(self.store.damage(), None);
        self.restart(self.disk.duplicate());
    }

    fn next_entry(&self, command: &Command) -> Entry {
        Entry {
            index: self.store.applied_index().next(),
            term: Term(1),
            payload: EntryPayload::Command(codec::encode_command(command)),
        }
    }
}

#[test]
fn any_one_extent_costs_only_values_and_never_the_keyring() {
    let build = || {
        let mut node = Node::new();
        node.apply(&fill(0..150, 1000));
        node.apply(&write([("core/keyring".into(), Some(vec![7; 99]))]));
        node.checkpoint();
        node
    };
    let sound = build();
    let table = sound.tables().remove(0);
    for path in [table.with_extension("keys"), table] {
        let pages = sound.length(&path) / BLOCK_BYTES as u64;
        for first in 0..pages {
            let mut node = build();
            node.corrupt(&path, first..pages.min(first + 16));
            node.reopen();
            let lost = node.lost();
            assert!(lost.len() < 70 && lost.iter().all(|it| it.key() != "core/keyring"));
            assert_eq!(node.store.state().list("a/", "", 999).unwrap().len(), 150);
            assert_eq!(node.store.losses().count(), lost.len());
            store::heal(&mut node.store, &lost);
            node.assert_heals(Vec::new());
        }
    }
}

#[test]
fn only_the_lost_value_is_taken_back() {
    let mut node = filled(100, 1000);
    node.corrupt(&node.tables()[0], 0..16);
    let lost = node.lost();
    store::heal(&mut node.store, &[Pair::new(lost[0].key(), &[9; 1000])]);
    assert!(node.lost() == lost);
    node.checkpoints.note_healed(Vec::new());
    node.checkpoint();
    assert!(node.merge_all().is_err() && node.lost() == lost);
}

/// This merge leaves the oldest table out, so the state's digest cannot show what it dropped.
#[test]
fn merge_of_newer_tables_stops_at_a_lost_value() {
    let mut node = filled(2000, 1000);
    let oldest = node.tables().remove(0);
    node.apply(&fill(2000..2100, 1000));
    node.checkpoint();
    let newer = node.tables().into_iter().find(|it| *it != oldest).unwrap();
    node.corrupt(&newer, 0..16);
    let lost = node.lost();
    assert!(!lost.is_empty());
    node.checkpoints.note_healed(Vec::new());
    node.checkpoint();
    assert!(node.merge_all().is_err() && node.lost() == lost);
}

#[test]
fn lost_keys_can_be_tested_overwritten_and_deleted() {
    let mut node = filled(100, 1000);
    node.corrupt(&node.tables()[0], 0..16);
    for (number, pair) in node.lost().iter().enumerate() {
        let key = pair.key().to_owned();
        for expected in [None, Some(vec![0xff; 1000]), Some(pair.value().to_vec())] {
            node.apply(&Command::Transaction(Transaction {
                preconditions: vec![Precondition {
                    key: key.clone(),
                    expected,
                }],
                operations: Vec::new(),
            }));
        }
        node.apply(&write([(key, (number % 2 == 0).then(|| vec![1]))]));
    }
    assert_same(&node.store.view(), &node.oracle.view());
    node.checkpoint();
    node.directory
        .verify(&node.directory.newest().unwrap())
        .unwrap();
    node.apply(&write([]));
    node.assert_heals(Vec::new());
}

#[test]
fn deleted_file_is_written_again_from_the_open_one() {
    for extension in ["tbl", "keys"] {
        let mut node = filled(100, 1000);
        node.disk
            .remove(&node.tables()[0].with_extension(extension))
            .unwrap();
        assert!(!node.directory.notice_deleted_files().unwrap());
        node.merge_all().unwrap();
        node.restart(node.disk.duplicate());
        node.directory.notice_deleted_files().unwrap();
        assert_eq!(node.directory.flawed_tables(), []);
    }
}

/// A table of 0.2.0 has no mirror either.
fn without_mirror(pages: Range<u64>) -> Node {
    let mut node = filled(1000, 1000);
    let table = node.tables().remove(0);
    node.corrupt(&table, pages);
    node.disk.remove(&table.with_extension("keys")).unwrap();
    node.reopen();
    node
}

#[test]
fn range_is_taken_back_only_if_the_digest_matches() {
    let is_range = |it: Loss| matches!(it, Loss::Range(first, last) if first < last);
    // The first extent that has a block's keys.
    let mut nodes = (0..20).map(|it| without_mirror(16 * it..16 * it + 24));
    let mut node = nodes
        .find(|it| !it.lost().is_empty() && it.store.losses().any(is_range))
        .unwrap();
    let lost = node.lost();
    assert!(node.store.state().list("a/", "", 9999).is_err());
    let entry = node.next_entry(&write([(lost[0].key().into(), None)]));
    assert!(store::try_apply(&mut node.store, Ready::new(&entry)).is_err());
    assert_eq!(node.store.checkpoint(), node.oracle.checkpoint());
    node.checkpoints.note_healed(lost[1..].to_vec());
    node.checkpoint();
    assert!(node.lost() == lost);
    node.assert_heals(lost);
}

#[test]
fn log_that_overwrites_every_loss_is_applied_without_their_hashes() {
    let mut node = without_mirror(0..9);
    let count = node.lost().len();
    let some = node.next_entry(&fill(0..2, 1));
    assert!(store::overwrite_losses(&mut node.store, &[some]).is_err());
    assert_eq!(node.lost().len(), count);
    let all = [node.next_entry(&fill(0..50, 1))];
    store::overwrite_losses(&mut node.store, &all).unwrap();
    node.oracle.apply(&all[0]);
    assert_same(&node.store.view(), &node.oracle.view());
}

#[test]
fn writers_wait_for_merges_so_that_tables_stay_within_three_states() {
    const KEYS: usize = 400;
    let (mut node, mut most) = (filled(KEYS, 4000), 0);
    for round in 0..200 {
        let first = round * 10 % KEYS;
        node.apply(&fill(first..first + 10, 4000));
        node.checkpoint();
        node.step(&Step::Merge(4000)).unwrap();
        while node.checkpoints.is_behind() {
            node.run(&[Step::Merge(4000), Step::Rebase]).unwrap();
        }
        node.step(&Step::Rebase).unwrap();
        most = most.max(node.directory.tables().bytes());
    }
    assert!(most < 3 * 4000 * KEYS as u64 * 11 / 10, "{most}");
}
