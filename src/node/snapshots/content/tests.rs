//! Byte streams in snapshot files.

use std::cell::Cell;

use super::*;
use crate::disk::MemoryDisk;
use crate::tests::{owners, write_snapshot};

#[test]
fn stream_of_any_length_reads_back() {
    let snapshots = owners(&MemoryDisk::new()).snapshots;
    let lengths = [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 5 * CHUNK_BYTES - 1];
    for (index, length) in (1..).zip(lengths) {
        let (bytes, mut back) = (
            Vec::from_iter((0..length).map(|it| (it % 251) as u8)),
            Vec::new(),
        );
        let info = write_snapshot(&snapshots, index, |to| to.write_all(&bytes)).unwrap();
        read(&snapshots, &info, &|| {}, |from| {
            from.read_to_end(&mut back).map(drop)
        })
        .unwrap();
        assert!(bytes == back, "{length}");
    }
}

#[test]
fn long_stream_is_saved_in_one_pass() {
    let (snapshots, calls) = (owners(&MemoryDisk::new()).snapshots, Cell::new(0));
    let save = |to: &mut SnapshotWriter| {
        calls.update(|count| count + 1);
        to.write_all(&vec![0; 3 * CHUNK_BYTES])
    };
    write_snapshot(&snapshots, 1, save).unwrap();
    assert_eq!(calls.get(), 1);
}

// Older releases can read version 2.
#[test]
fn only_a_long_stream_needs_format_version_4() {
    let snapshots = owners(&MemoryDisk::new()).snapshots;
    for (index, length, version) in [(1, CHUNK_BYTES, 2), (2, CHUNK_BYTES + 1, 4)] {
        let info = write_snapshot(&snapshots, index, |to| to.write_all(&vec![0; length])).unwrap();
        let header = snapshots.files.bytes(&info).unwrap().read(8, 2).unwrap();
        assert_eq!(*header, [version, 0]);
    }
}

#[test]
fn corruption_is_found_whatever_the_state_machine_does() {
    let disk = MemoryDisk::new();
    let snapshots = owners(&disk).snapshots;
    let info = write_snapshot(&snapshots, 1, |to| to.write_all(&vec![7; 3 << 20])).unwrap();
    disk.overwrite(&info.path, 5 << 19, b"corrupt").unwrap();
    let loads: [fn(&mut SnapshotReader) -> io::Result<()>; 3] = [
        |from| from.read_exact(&mut [0]),
        |from| io::copy(from, &mut io::sink()).map(drop).or(Ok(())),
        |from| io::copy(from, &mut io::sink()).map(drop),
    ];
    for load in loads {
        let error = read(&snapshots, &info, &|| {}, load).unwrap_err();
        assert!(corruption(&error).is_some(), "{error}");
    }
}

#[test]
fn load_must_read_everything() {
    let snapshots = owners(&MemoryDisk::new()).snapshots;
    let info = write_snapshot(&snapshots, 1, |to| to.write_all(b"ab")).unwrap();
    let error = read(&snapshots, &info, &|| {}, |from| from.read_exact(&mut [0])).unwrap_err();
    assert!(error.to_string().contains("unread"), "{error}");
}

#[test]
fn records_of_another_application_are_refused_but_not_corrupt() {
    let snapshots = owners(&MemoryDisk::new()).snapshots;
    let records =
        |to: &mut SnapshotWriter| write_records(to, StateHeader::default(), [].into_iter());
    let info = write_snapshot(&snapshots, 1, records).unwrap();
    let error = read(&snapshots, &info, &|| {}, |from| {
        from.read(&mut [0]).map(drop)
    })
    .unwrap_err();
    assert!(corruption(&error).is_none(), "{error}");
}
