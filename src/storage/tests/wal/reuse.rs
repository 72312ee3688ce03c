//! Purged segments are written again, over what they held: nothing of that is
//! ever taken for the log, and no end of the log for another one.

use holdfast_consensus::types::{EntryPayload, LogIndex};
use holdfast_disk::{Disk, Mapped, MemoryDisk};
use holdfast_storage::wal::{Scrubbed, Verdict, Wal, WalScrub};

use crate::crashes::{Script, Step, enumerate, enumerate_from};
use crate::faults::{History, sweep};
use crate::model::{Model, create, dir, open, options};

/// The log goes round several times: all its segments were others before.
fn worn() -> History {
    let mut history = History::new();
    for round in 1..16 {
        history.append(|m| m.append(round, &[5000, 10]));
        history.append(|m| m.append(round, &[3]));
        let last = history.states.last().unwrap().last().0;
        history
            .wal
            .purge(LogIndex(last.0.saturating_sub(6)))
            .unwrap();
    }
    let count = crate::model::segment_paths(&history.disk).len();
    assert!(count > 1);
    assert_eq!(reused(&history.disk), count);
    history
}

/// How many segments say that their file was one before.
fn reused(disk: &MemoryDisk) -> usize {
    let version = |path| disk.map(path).unwrap().bytes()[8];
    let paths = crate::model::segment_paths(disk);
    paths.iter().filter(|path| version(path) == 3).count()
}

#[test]
fn retired_entries_stay_in_no_file() {
    let mut history = worn();
    history.append(|m| m.append(20, &[5000]));
    let secret = history
        .states
        .last()
        .unwrap()
        .entries
        .last()
        .unwrap()
        .clone();
    let EntryPayload::Command(bytes) = &secret.payload else {
        panic!("the model appends commands");
    };
    let is_on_disk = |disk: &MemoryDisk| {
        let holds = |name: &String| {
            let file = disk.map(&dir().join(name)).unwrap();
            file.bytes().windows(64).any(|it| *it == bytes[100..164])
        };
        disk.list(dir()).unwrap().iter().any(holds)
    };
    let needed = history.wal.retire(secret.index).unwrap();
    assert_eq!(needed, Some(secret.index));
    assert!(is_on_disk(&history.disk));
    history.wal.purge(secret.index).unwrap();
    assert_eq!(history.wal.retire(secret.index).unwrap(), None);
    assert!(!is_on_disk(&history.disk));
}

#[test]
fn log_in_steady_use_takes_no_new_files() {
    let mut history = worn();
    for _ in 0..100 {
        history.append(|m| m.append(20, &[5000, 10]));
        let last = history.states.last().unwrap().last().0;
        history.wal.purge(LogIndex(last.0 - 4)).unwrap();
        // Up to three of the log, three kept.
        assert!(history.disk.list(dir()).unwrap().len() <= 6);
    }
    drop(history.wal);
    let (_, opened) = open(&history.disk, options(8)).unwrap();
    assert_eq!(opened.verdict, Verdict::Clean);
    assert!(history.states.last().unwrap().matches_entries(&opened));
}

#[test]
fn crash_while_writing_over_purged_segments() {
    let mut script = Script::new();
    script
        .append([&|m| m.append(1, &[3000; 3])])
        .append([&|m| m.append(1, &[3000; 3])])
        .append([&|m| m.append(1, &[3000; 3])])
        .step(Step::Purge(LogIndex(6)))
        .append([&|m| m.append(2, &[3000; 3])])
        .append([&|m| m.replace(11, 3, &[10])])
        .step(Step::Reopen)
        .append([&|m| m.hard_state(4, Some(3), 9), &|m| m.append(4, &[9000])])
        .append([&|m| m.append(4, &[1])]);
    let whole = MemoryDisk::new();
    crate::crashes::run(&whole, &script, options(8));
    assert!(reused(&whole) > 0);
    enumerate("writing over purged segments", &script, options(8));
}

/// The last batch says what lies behind it: nothing is written for the end.
#[test]
fn file_keeps_what_it_held_behind_the_end() {
    let mut history = worn();
    let mut changed = Vec::new();
    for _ in 0..3 {
        let newest = crate::model::segment_paths(&history.disk).pop().unwrap();
        let before = history.disk.map(&newest).unwrap();
        history.append(|m| m.append(16, &[5000]));
        let after = history.disk.map(&newest).unwrap();
        let blocks = |map: &dyn Mapped| -> Vec<Vec<u8>> {
            map.bytes().chunks(4096).map(<[u8]>::to_vec).collect()
        };
        let both = blocks(&*before).into_iter().zip(blocks(&*after));
        changed.push(both.filter(|(before, after)| before != after).count());
    }
    // Two blocks a write, or a SEAL batch.
    assert!(
        changed.contains(&2) && changed.iter().all(|it| *it <= 2),
        "{changed:?}"
    );
}

/// What another process wrote is not known. Then zeros say where the log ends, and
/// a small write puts some there for the next ones, too.
#[test]
fn log_that_ends_in_zeros_of_an_earlier_write_ends_there() {
    let disk = MemoryDisk::new();
    let (mut wal, mut model) = (create(&disk, options(32)).unwrap(), Model::default());
    let mut append = |wal: &mut Wal, bytes| {
        let write = model.append(1, &[bytes]);
        model.apply(&write);
        wal.append(&[write]).unwrap();
        model.clone()
    };
    for index in 1..=60 {
        append(&mut wal, 12_000);
        wal.purge(LogIndex(index)).unwrap();
    }
    drop(wal);
    let (mut wal, _) = open(&disk, options(32)).unwrap();
    let mut zeros = Vec::new();
    for _ in 0..24 {
        let model = append(&mut wal, 10);
        let copy = disk.duplicate();
        let (_, opened) = open(&copy, options(32)).unwrap();
        assert_eq!(opened.verdict, Verdict::Clean);
        assert_eq!(opened.entries.last(), model.entries.last());

        let newest = crate::model::segment_paths(&disk).pop().unwrap();
        let bytes = disk.map(&newest).unwrap();
        let mut blocks = bytes.bytes().chunks(4096).map(|block| block == [0; 4096]);
        assert!(blocks.any(|is_zero| is_zero));
        zeros.push(1 + blocks.take_while(|is_zero| *is_zero).count());
    }
    // What the file held before goes on behind them.
    assert!(zeros.contains(&16));
    assert!(zeros.ends_with(&[7, 6, 5, 4, 3]), "{zeros:?}");
}

#[test]
fn crash_around_the_end_of_zeros_written_ahead() {
    let mut script = Script::new();
    for index in 1..=30 {
        script.append([&|m| m.append(1, &[12_000])]);
        script.step(Step::Purge(LogIndex(index)));
    }
    let first = script.states.len();
    script.step(Step::Reopen);
    for _ in 0..20 {
        script.append([&|m| m.append(2, &[10])]);
    }
    script.append([&|m| m.append(2, &[5000])]);
    script.append([&|m| m.append(2, &[10])]);
    let whole = MemoryDisk::new();
    crate::crashes::run(&whole, &script, options(32));
    assert!(reused(&whole) > 0);
    enumerate_from(first, "the end of zeros", &script, options(32));
}

#[test]
fn fault_in_a_log_over_purged_segments_is_damage_or_harmless() {
    let mut history = worn();
    let counts = sweep(&history, 1);
    println!("unpromised end over purged segments: {counts:?}");
    history.wal.mark_idle().unwrap();
    let counts = sweep(&history, 0);
    println!("promised end over purged segments: {counts:?}");
    assert_eq!(counts.last_batch_lost, 0);
    assert!(counts.damaged > counts.faults / 4);
}

/// Whoever has a segment open reads what it held, not what another one holds.
#[test]
fn segment_that_is_being_read_is_not_written_again() {
    let mut history = History::new();
    for _ in 0..6 {
        history.append(|m| m.append(1, &[5000, 10]));
    }
    let mut scrub = WalScrub::new(&history.wal.reader());
    assert!(matches!(scrub.step(1), Ok((Scrubbed::Sound, _))));
    history.wal.purge(LogIndex(8)).unwrap();
    for _ in 0..8 {
        history.append(|m| m.append(2, &[5000, 10]));
    }
    loop {
        match scrub.step(1).unwrap().0 {
            Scrubbed::Sound => {}
            Scrubbed::End => break,
            Scrubbed::Flaw(flaw) => panic!("{flaw}"),
        }
    }
}
