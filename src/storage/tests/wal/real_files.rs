//! The same log on real files, with the background thread and maps.

use std::sync::Arc;

use holdfast_consensus::types::{LogIndex, LogWrite};
use holdfast_disk::{AppendMode, Disk, MemoryDisk, RealDisk};
use holdfast_storage::wal::{Verdict, Wal, WalOptions};

use crate::model::{IDENTITY, Model, dir, image, options};

const REAL_MODES: [AppendMode; 3] = [AppendMode::Direct, AppendMode::Cached, AppendMode::Mapped];

fn check_on(folder: &std::path::Path) {
    for append in REAL_MODES {
        check_mode(&folder.join(format!("{append:?}")), append);
    }
}

fn check_mode(folder: &std::path::Path, append: AppendMode) {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::new());
    let dir = folder.join("raft/log");
    let options = WalOptions {
        segment_bytes: 256 << 10,
        append,
        ..WalOptions::default()
    };
    let mut wal = Wal::create(Arc::clone(&disk), &dir, IDENTITY, options).unwrap();
    let mut model = Model::default();
    let write = |wal: &mut Wal, model: &mut Model, make: &dyn Fn(&Model) -> LogWrite| {
        let next = make(model);
        wal.append(std::slice::from_ref(&next)).unwrap();
        model.apply(&next);
    };
    write(&mut wal, &mut model, &|m| m.hard_state(1, Some(5), 0));
    for round in 0..40 {
        write(&mut wal, &mut model, &|m| m.append(1, &[round * 500, 256]));
    }
    write(&mut wal, &mut model, &|m| m.append(1, &[1 << 20]));
    write(&mut wal, &mut model, &|m| m.hard_state(1, Some(5), 60));

    // A reader on another thread, while the log goes on.
    let reader = wal.reader();
    let expected = model.entries.clone();
    let thread = std::thread::spawn(move || {
        for _ in 0..20 {
            let read = reader
                .entries(LogIndex(1), LogIndex(81), usize::MAX)
                .unwrap();
            assert!(read == expected[..]);
        }
    });
    for _ in 0..50 {
        write(&mut wal, &mut model, &|m| m.append(1, &[3000]));
    }
    thread.join().unwrap();

    wal.purge(LogIndex(60)).unwrap();
    wal.mark_idle().unwrap();
    drop(wal);
    let (wal, opened) = Wal::open(disk, &dir, Some(IDENTITY), options).unwrap();
    assert_eq!(opened.verdict, Verdict::Clean);
    assert_eq!(opened.hard_state, model.hard_state);
    assert!(opened.base.0 > LogIndex(20));
    assert!(model.matches_entries(&opened));
    let first = opened.base.0.next();
    let read = wal
        .reader()
        .entries(first, model.last().0, usize::MAX)
        .unwrap();
    assert!(read == opened.entries);
}

#[test]
fn log_on_real_files_comes_back() {
    check_on(tempfile::tempdir().unwrap().path());
}

#[test]
fn log_in_a_memory_file_system_comes_back() {
    if let Ok(folder) = tempfile::tempdir_in("/dev/shm") {
        check_on(folder.path());
    }
}

/// So what is shown of logs on the disk in memory holds for real ones.
#[test]
fn each_way_of_appending_writes_the_same_bytes_as_in_memory() {
    for append in REAL_MODES {
        let folder = tempfile::tempdir().unwrap();
        let options = WalOptions {
            append,
            ..options(8)
        };
        let create = |disk: Arc<dyn Disk>, dir| Wal::create(disk, dir, IDENTITY, options).unwrap();
        let memory = MemoryDisk::new();
        let mut logs = [
            create(Arc::new(RealDisk), folder.path()),
            create(Arc::new(memory.clone()), dir()),
        ];
        let mut model = Model::default();
        for term in 1..40 {
            let last = model.last().0.0;
            let write = match term % 9 {
                3 => model.hard_state(term, Some(1), 0),
                5 => model.replace(last, term, &[4000, 1]),
                8 => model.reset(last + 10, term, &[10]),
                _ => model.append(term, &[300 * term as usize, 0]),
            };
            model.apply(&write);
            for wal in &mut logs {
                wal.append(std::slice::from_ref(&write)).unwrap();
                wal.purge(LogIndex(last.saturating_sub(4))).unwrap();
            }
            let real = image(&RealDisk, folder.path());
            assert_eq!(real, image(&memory, dir()), "{append:?}, write {term}");
        }
    }
}
