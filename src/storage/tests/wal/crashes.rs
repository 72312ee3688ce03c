//! A power cut at every call that changes the disk.
//!
//! For each script, each call and each choice of what survives of the
//! unsynced: the log opens, holds everything acknowledged and nothing that was
//! not asked for, and opening it again — also when the power fails during the
//! first opening, at each of its calls and with each choice again — finds the same.
//!
//! Many choices leave the same bytes. Opening depends on nothing else, so each
//! image is opened once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_consensus::types::{HardState, LogIndex, LogWrite, NodeId, Term};
use holdfast_disk::{Disk, Fate, MemoryDisk, Unsynced};
use holdfast_storage::wal::{Opened, Verdict, Wal, WalError, WalOptions};

use crate::model::{Model, create, dir, each_mode, image, open, options};

/// One step of a script: a group of writes, or upkeep.
pub enum Step {
    Append(Vec<LogWrite>),
    Purge(LogIndex),
    Mark,
    Reopen,
}

/// A script and the states it passes through, one after each write.
pub struct Script {
    steps: Vec<Step>,
    pub states: Vec<Model>,
    /// Each group is assembled while the one before it is written.
    is_behind: bool,
}

impl Script {
    pub fn new() -> Self {
        Self {
            steps: Vec::new(),
            states: vec![Model::default()],
            is_behind: false,
        }
    }

    /// The same, but nobody waits for an append before the next.
    pub fn behind(mut self) -> Self {
        self.is_behind = true;
        self
    }

    fn state(&self) -> &Model {
        self.states.last().expect("there is a first state")
    }

    pub fn append<const N: usize>(
        &mut self,
        writes: [&dyn Fn(&Model) -> LogWrite; N],
    ) -> &mut Self {
        let writes = writes.map(|make| {
            let mut model = self.state().clone();
            let write = make(&model);
            model.apply(&write);
            self.states.push(model);
            write
        });
        self.steps.push(Step::Append(writes.into()));
        self
    }

    pub fn step(&mut self, step: Step) -> &mut Self {
        self.steps.push(step);
        self
    }
}

/// How far a run came before the power failed.
#[derive(Default)]
pub struct Progress {
    /// States acknowledged; the next ones may or may not be there.
    pub acknowledged: usize,
    /// States begun.
    pub begun: usize,
}

pub fn run(disk: &MemoryDisk, script: &Script, options: WalOptions) -> Progress {
    let mut begun = 0;
    let acknowledged = Arc::new(AtomicUsize::new(0));
    // The log ends with this, and whatever it was busy with.
    let _: Result<(), WalError> = (|| {
        let mut wal: Wal = create(disk, options)?;
        for step in &script.steps {
            match step {
                Step::Append(writes) => {
                    begun += writes.len();
                    let (state, acknowledged) = (begun, Arc::clone(&acknowledged));
                    let then = move |written: Result<(), WalError>| {
                        if written.is_ok() {
                            let before = acknowledged.swap(state, Ordering::SeqCst);
                            assert!(before < state, "{before}, then {state}");
                        }
                    };
                    if script.is_behind {
                        wal.append_behind(writes, Box::new(then))?;
                    } else {
                        wal.append(writes)?;
                        then(Ok(()));
                    }
                }
                Step::Purge(through) => wal.purge(*through)?,
                Step::Mark => wal.mark_idle()?,
                Step::Reopen => {
                    drop(wal);
                    wal = open(disk, options)?.0;
                }
            }
        }
        Ok(())
    })();
    Progress {
        acknowledged: acknowledged.load(Ordering::SeqCst),
        begun,
    }
}

/// Which of a block's eight sectors survive: a write cut anywhere, and some that
/// were done in another order.
const TEARS: [u8; 10] = [
    0b1,
    0b11,
    0b111,
    0b1111,
    0b1_1111,
    0b11_1111,
    0b111_1111,
    0b1111_1110,
    0b1000_0000,
    0b0101_0101,
];

/// The choices of what survives that are tried: every subset of up to
/// `SUBSETS_MAX` things, and every single block torn in each way.
pub fn fates(unsynced: &[Unsynced]) -> Vec<Vec<Fate>> {
    const SUBSETS_MAX: usize = 8;
    let count = unsynced.len();
    let mut choices = Vec::new();
    if count <= SUBSETS_MAX {
        choices.extend((0..1u32 << count).map(|subset| {
            let fate = |item: usize| {
                if subset >> item & 1 == 1 {
                    Fate::Kept
                } else {
                    Fate::Lost
                }
            };
            (0..count).map(fate).collect()
        }));
    } else {
        choices.push(vec![Fate::Lost; count]);
        choices.push(vec![Fate::Kept; count]);
    }
    for (item, what) in unsynced.iter().enumerate() {
        if matches!(what, Unsynced::Block { .. }) {
            for others in [Fate::Lost, Fate::Kept] {
                choices.extend(TEARS.iter().map(|&sectors| {
                    let mut choice = vec![others; count];
                    choice[item] = Fate::Torn(sectors);
                    choice
                }));
            }
        }
    }
    choices
}

pub fn crash(disk: &MemoryDisk, choice: &[Fate]) -> MemoryDisk {
    let mut fates = choice.iter();
    disk.crash(|_| *fates.next().expect("a fate for everything unsynced"))
}

#[derive(Default, Debug)]
struct Counts {
    crash_points: u64,
    crashes: u64,
    crashes_in_recovery: u64,
    /// One for each different image.
    recoveries: usize,
    torn: u64,
    /// Torn writes that an interrupted recovery made whole.
    completed: u64,
}

/// Which state a recovered log is in; it must be an acknowledged one or a later
/// one that was begun.
pub fn check_recovered(opened: &Opened, script: &Script, progress: &Progress) -> usize {
    let candidates = progress.acknowledged..=progress.begun;
    let found = candidates.clone().rev().find(|&state| {
        let model = &script.states[state];
        model.matches_entries(opened) && opened.hard_state.term >= model.hard_state.term
    });
    let Some(state) = found else {
        panic!("{opened:?}\nis none of {:?}", &script.states[candidates]);
    };
    let least = script.states[progress.acknowledged].hard_state;
    let most = script.states[progress.begun].hard_state;
    let vote = |state: &HardState| -> (Term, Option<NodeId>) { (state.term, state.vote) };
    assert!(vote(&opened.hard_state) >= vote(&least), "{opened:?}");
    assert!(vote(&opened.hard_state) <= vote(&most), "{opened:?}");
    assert!(opened.hard_state.commit_index <= script.states[state].last().0);
    assert!(opened.hard_state.commit_index >= least.commit_index);
    state
}

/// Recovers, without a further crash, and checks that the log works.
fn recover(disk: &MemoryDisk, script: &Script, progress: &Progress, options: WalOptions) -> Opened {
    let (mut wal, opened) = match open(disk, options) {
        Ok(opened) => opened,
        Err(error) => panic!("{error}: {:?}", disk.list(dir())),
    };
    let state = check_recovered(&opened, script, progress);
    let (again, reopened) = open(&disk.duplicate(), options).unwrap();
    drop(again);
    assert_eq!(reopened.entries, opened.entries);
    assert_eq!(reopened.hard_state, opened.hard_state);
    assert_eq!(reopened.base, opened.base);
    purge_all(&disk.duplicate(), &opened, options);
    // It goes on from there.
    let mut model = script.states[state].clone();
    let write = model.append(opened.hard_state.term.0.max(model.last().1.0), &[100]);
    wal.append(std::slice::from_ref(&write)).unwrap();
    model.apply(&write);
    drop(wal);
    let (_, extended) = open(disk, options).unwrap();
    assert!(model.matches_entries(&extended), "{extended:?}");
    opened
}

/// Whatever a crash left, a purge leaves a log that knows where it begins.
fn purge_all(disk: &MemoryDisk, opened: &Opened, options: WalOptions) {
    let end = opened
        .entries
        .last()
        .map_or(opened.base.0, |entry| entry.index);
    let (mut wal, _) = open(disk, options).unwrap();
    wal.purge(end).unwrap();
    drop(wal);
    let (_, purged) = open(disk, options).unwrap();
    let kept = opened
        .entries
        .iter()
        .filter(|entry| entry.index > purged.base.0);
    assert!(purged.base.0 >= opened.base.0);
    assert!(purged.entries.iter().eq(kept));
    assert_eq!(purged.base.0.0 + purged.entries.len() as u64, end.0);
    assert_eq!(purged.hard_state, opened.hard_state);
    assert_eq!(purged.snapshot, opened.snapshot);
}

pub fn enumerate(name: &str, script: &Script, options: WalOptions) {
    for options in each_mode(options) {
        enumerate_from(0, name, script, options);
    }
}

/// Only the crashes after the write that leads to state `first` was begun.
pub fn enumerate_from(first: usize, name: &str, script: &Script, options: WalOptions) {
    let whole = MemoryDisk::new();
    assert_eq!(
        run(&whole, script, options).acknowledged,
        script.states.len() - 1
    );
    let mut counts = Counts::default();
    for call in 0..whole.calls() {
        let disk = MemoryDisk::new();
        disk.power_off_at(call);
        let progress = run(&disk, script, options);
        if progress.begun < first {
            continue;
        }
        counts.crash_points += 1;
        let (mut left, mut recovered) = (BTreeSet::new(), BTreeMap::new());
        let mut recover_once = |disk: &MemoryDisk| {
            let recover = || Found::of(&recover(disk, script, &progress, options));
            *recovered.entry(image(disk, dir())).or_insert_with(recover)
        };
        for choice in fates(&disk.unsynced()) {
            let survivor = crash(&disk, &choice);
            counts.crashes += 1;
            if !left.insert(image(&survivor, dir())) {
                continue;
            }
            if progress.begun == 0 && matches!(open(&survivor, options), Err(WalError::Missing(_)))
            {
                drop(create(&survivor, options).unwrap());
                continue;
            }
            crash_recovery(&survivor, options, &mut recover_once, &mut counts);
        }
        counts.recoveries += recovered.len();
    }
    println!("{name}, {:?}: {counts:?}", options.append);
    assert!(counts.torn > 0, "no crash of {name} tore anything");
}

/// What a recovery found, in short: the last entry names all before it.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Found {
    hard_state: HardState,
    last: (LogIndex, Term),
}

impl Found {
    fn of(opened: &Opened) -> Self {
        let last = opened.entries.last();
        Self {
            hard_state: opened.hard_state,
            last: last.map_or(opened.base, |entry| (entry.index, entry.term)),
        }
    }
}

/// Recovers without a power cut, then with one at each call of the recovery.
fn crash_recovery(
    disk: &MemoryDisk,
    options: WalOptions,
    recover: &mut impl FnMut(&MemoryDisk) -> Found,
    counts: &mut Counts,
) {
    let expected = recover(&disk.duplicate());
    let undisturbed = disk.duplicate();
    let (_, opened) = open(&undisturbed, options).unwrap();
    let is_torn = opened.verdict != Verdict::Clean;
    counts.torn += u64::from(is_torn);
    for call in 0..undisturbed.calls() {
        let interrupted = disk.duplicate();
        interrupted.power_off_at(call);
        assert!(open(&interrupted, options).is_err());
        for choice in fates(&interrupted.unsynced()) {
            counts.crashes_in_recovery += 1;
            let found = recover(&crash(&interrupted, &choice));
            // Of the SEAL only zeros arrived, and the torn write lacked only zeros.
            let is_completed = is_torn
                && matches!(choice[..], [Fate::Torn(sectors)] if sectors & 1 == 0)
                && found.hard_state == expected.hard_state
                && found.last > expected.last;
            counts.completed += u64::from(is_completed);
            assert!(
                found == expected || is_completed,
                "call {call} of the recovery, {choice:?}: {found:?}, not {expected:?}"
            );
        }
    }
}

#[test]
fn crash_while_appending_and_voting() {
    let mut script = Script::new();
    script
        .append([&|m| m.hard_state(1, Some(1), 0)])
        .append([&|m| m.append(1, &[10, 3000])])
        .append([
            &|m| m.append(1, &[5]),
            &|m| m.hard_state(2, None, 2),
            &|m| m.append(2, &[6]),
        ])
        .append([&|m| m.hard_state(2, Some(9), 3)])
        .step(Step::Mark)
        .step(Step::Reopen)
        .append([&|m| m.append(2, &[5000])]);
    enumerate("appending and voting", &script, options(16));
}

#[test]
fn crash_while_the_next_group_is_assembled() {
    let mut script = Script::new();
    script
        .append([&|m| m.append(1, &[10, 3000])])
        .append([&|m| m.append(1, &[5]), &|m| m.hard_state(2, Some(3), 2)])
        .append([&|m| m.append(2, &[5000])])
        .append([&|m| m.replace(4, 3, &[6, 7])])
        .append([&|m| m.append(3, &[9000])])
        .append([&|m| m.append(3, &[1])])
        .step(Step::Purge(LogIndex(3)))
        .append([&|m| m.append(3, &[2])])
        .append([&|m| m.reset(50, 3, &[10])])
        .append([&|m| m.append(3, &[3])]);
    enumerate("assembling ahead", &script.behind(), options(8));
}

#[test]
fn crash_while_rotating() {
    let mut script = Script::new();
    script.append([&|m| m.hard_state(1, Some(4), 0)]);
    for _ in 0..4 {
        script.append([&|m| m.append(1, &[3000, 3000])]);
    }
    script
        .append([&|m| m.hard_state(2, Some(5), 4)])
        .append([&|m| m.append(2, &[9000]), &|m| m.append(2, &[1])]);
    enumerate("rotating", &script, options(6));
}

#[test]
fn crash_while_replacing_a_suffix() {
    let mut script = Script::new();
    script
        .append([&|m| m.append(1, &[100; 6])])
        .append([&|m| m.replace(4, 2, &[200, 4000])])
        .append([
            &|m| m.append(2, &[1]),
            &|m| m.replace(2, 3, &[7; 3]),
            &|m| m.replace(3, 4, &[8]),
        ])
        .append([&|m| m.hard_state(5, None, 3)])
        .append([&|m| m.replace(4, 5, &[])]);
    enumerate("replacing a suffix", &script, options(8));
}

#[test]
fn crash_while_one_write_spans_terms_and_batches() {
    let mixed = |model: &Model| {
        let mut write = model.append(1, &[10, 10]);
        let mut after = model.clone();
        after.apply(&write);
        write.entries.extend(after.append(2, &[20]).entries);
        after.apply(&after.append(2, &[20]));
        write.entries.extend(after.append(3, &[9000, 9000]).entries);
        write.hard_state = model
            .hard_state(3, Some(1), write.entries[2].index.0)
            .hard_state;
        write
    };
    let mut script = Script::new();
    script.append([&mixed]).append([&|m| m.append(3, &[1])]);
    enumerate("one write of several batches", &script, options(16));
}

#[test]
fn crash_while_resetting_and_purging() {
    let mut script = Script::new();
    script
        .append([&|m| m.append(1, &[3000; 3])])
        .append([&|m| m.append(1, &[3000; 3])])
        .step(Step::Purge(LogIndex(3)))
        .append([&|m| m.reset(50, 2, &[10])])
        .step(Step::Purge(LogIndex(50)))
        .append([&|m| m.append(2, &[8000])])
        .step(Step::Reopen)
        .append([&|m| m.append(2, &[8000])])
        .step(Step::Purge(LogIndex(53)));
    enumerate("resetting and purging", &script, options(8));
}

/// Found by a simulated cluster with the smallest segments (seed 586): a vote
/// torn by a power cut was still told by one of its two blocks, so the mark
/// that closes the torn tail was followed by a block that repeats the vote;
/// only the mark had been given room, the batch that closes a segment had none
/// left, and the next write or start failed.
#[test]
fn torn_vote_leaves_room_to_close_the_segment() {
    for seed in 0..400 {
        let disk = MemoryDisk::new();
        let mut wal = create(&disk, options(4)).expect("create");
        let vote = |term| LogWrite {
            hard_state: Some(HardState {
                term: Term(term),
                vote: Some(NodeId(term)),
                commit_index: LogIndex(0),
            }),
            ..LogWrite::default()
        };
        wal.append(&[vote(1)]).expect("append");
        disk.power_off_at(disk.calls() + seed % 16);
        let _ = wal.append(&[vote(2)]);
        let survivor = disk.crash_seeded(seed);
        let (mut wal, _) = open(&survivor, options(4)).expect("open after the cut");
        for term in 3..6 {
            wal.append(&[vote(term)]).expect("append after the cut");
        }
        drop(wal);
        let (_, opened) = open(&survivor, options(4)).expect("open again");
        assert_eq!(opened.hard_state.term, Term(5), "seed {seed}");
    }
}

/// Found by random histories: the first entry of a write joined an open batch
/// and the second needed one of its own, so that the write took a block more
/// than it was given room for; the repeated vote took what closes the segment.
#[test]
fn write_that_is_split_where_it_joins_leaves_room_to_close_the_segment() {
    for blocks in 8..12 {
        for first in (11_840..12_290).step_by(32) {
            for second in (4000..4200).step_by(8) {
                let disk = MemoryDisk::new();
                let mut wal = create(&disk, options(blocks)).expect("create");
                let mut model = Model::default();
                let mut group = vec![model.append(1, &[first])];
                model.apply(&group[0]);
                group.push(model.hard_state(2, None, 0));
                group.push(model.append(1, &[0, second]));
                wal.append(&group).expect("append");
                drop(wal);
                let (_, opened) = open(&disk, options(blocks)).expect("open");
                assert_eq!(opened.hard_state.term, Term(2));
            }
        }
    }
}
