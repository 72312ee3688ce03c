//! A state machine's access to the content of a snapshot file.
//!
//! The file holds sorted records. A state machine writes either its own records or a byte stream.
//! A stream becomes numbered records of `CHUNK_BYTES`, which go to the disk as they fill.

use std::io::{self, Read, Write};

use holdfast_formats::error::chain;

use super::files::Snapshots;
use crate::snapshot::format::UNCOUNTED;
use crate::snapshot::{self, SnapshotError, SnapshotInfo};
use crate::types::{ClusterId, Pair, Record, SnapshotMeta, StateHeader};

const CHUNK_BYTES: usize = 256 << 10;
/// Marks a file that holds a stream. A state machine with its own records has a lower version.
const STREAM_VERSION: u16 = 0x8001;
/// The stream starts with the client sessions. An older release refuses it.
const SESSIONS_VERSION: u16 = 0x8002;

/// Where a snapshot goes.
pub struct Target<'a> {
    pub snapshots: &'a Snapshots,
    pub cluster: ClusterId,
    pub meta: &'a SnapshotMeta,
    pub is_stopping: &'a dyn Fn() -> bool,
}

/// The buffered output of [`StateMachine::save`](crate::StateMachine::save).
pub struct SnapshotWriter<'a>(Sink<'a>);

enum Sink<'a> {
    Memory(&'a mut Vec<u8>),
    File(Box<FileSink<'a>>),
}

struct FileSink<'a> {
    target: &'a Target<'a>,
    /// Created with the first chunk, when it is known whether others follow.
    file: Option<snapshot::SnapshotWriter>,
    chunk: Vec<u8>,
    chunk_count: u64,
    version: u16,
    /// The state machine has written its own records.
    is_finished: bool,
    /// The stream lacks a chunk, even if the state machine ignores the error.
    has_failed: bool,
}

/// A fault of the state machine. Unlike a full disk, it would recur, and the log would grow for ever.
#[derive(Debug, thiserror::Error)]
#[error("the state machine failed to save a snapshot: {0}")]
pub struct SaveError(io::Error);

/// Writes a snapshot file with the output of `save`.
pub fn write(
    target: &Target,
    save: impl FnOnce(&mut SnapshotWriter) -> io::Result<()>,
) -> io::Result<()> {
    let mut to = SnapshotWriter(Sink::File(Box::new(FileSink {
        target,
        file: None,
        chunk: Vec::new(),
        chunk_count: 0,
        version: STREAM_VERSION,
        is_finished: false,
        has_failed: false,
    })));
    let saved = save(&mut to);
    let Sink::File(mut sink) = to.0 else {
        return Err(io::Error::other("the state machine replaced its writer"));
    };
    match saved {
        Ok(()) if !sink.is_finished => sink.end_chunk(1)?,
        Err(error) if !sink.has_failed && !sink.is_finished => {
            return Err(io::Error::other(SaveError(error)));
        }
        result => return result,
    }
    let file = sink.file.expect("the first chunk has created it");
    file.finish().map(drop).map_err(io::Error::other)
}

/// Must precede the first write.
pub fn announce_sessions(to: &mut SnapshotWriter) {
    if let Sink::File(to) = &mut to.0 {
        assert!(to.file.is_none());
        to.version = SESSIONS_VERSION;
    }
}

/// Writes the whole file from `records`, in place of a stream.
pub fn write_records(
    to: &mut SnapshotWriter,
    header: StateHeader,
    mut records: impl Iterator<Item = Record>,
) -> io::Result<()> {
    assert!(header.state_machine_version < STREAM_VERSION);
    let Sink::File(to) = &mut to.0 else {
        return Err(io::Error::other("records need a snapshot file"));
    };
    assert!(!to.is_finished);
    to.is_finished = true;
    let mut file = to.target.create(header)?;
    records.try_for_each(|record| {
        to.target.check_running()?;
        file.add(&record).map_err(io::Error::other)
    })?;
    file.finish().map(drop).map_err(io::Error::other)
}

impl Target<'_> {
    fn create(&self, header: StateHeader) -> io::Result<snapshot::SnapshotWriter> {
        let file = (self.snapshots).writer(self.cluster, self.meta.clone(), header);
        file.map_err(io::Error::other)
    }

    fn check_running(&self) -> io::Result<()> {
        match (self.is_stopping)() {
            true => Err(io::Error::other("the node is stopping")),
            false => Ok(()),
        }
    }
}

impl<'a> SnapshotWriter<'a> {
    /// A writer that appends to `bytes`, for a test of `save`.
    pub fn new(bytes: &'a mut Vec<u8>) -> Self {
        Self(Sink::Memory(bytes))
    }
}

impl FileSink<'_> {
    /// `entry_count` goes into the header, if this is the first chunk.
    fn end_chunk(&mut self, entry_count: u64) -> io::Result<()> {
        if std::mem::replace(&mut self.has_failed, true) {
            return Err(io::Error::other("an earlier write failed"));
        }
        self.target.check_running()?;
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(self.target.create(StateHeader {
                state_machine_version: self.version,
                entry_count,
                ..StateHeader::default()
            })?),
        };
        let key = format!("{:016x}", self.chunk_count);
        let (pair, staged) = (Pair::new(&key, &self.chunk), false);
        (file.add(&Record { pair, staged })).map_err(io::Error::other)?;
        self.chunk.clear();
        (self.chunk_count, self.has_failed) = (self.chunk_count + 1, false);
        Ok(())
    }
}

impl Write for SnapshotWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sink = match &mut self.0 {
            Sink::Memory(all) => return all.write(bytes),
            Sink::File(sink) => sink,
        };
        if sink.chunk.len() == CHUNK_BYTES {
            sink.end_chunk(UNCOUNTED)?;
        }
        let count = bytes.len().min(CHUNK_BYTES - sink.chunk.len());
        sink.chunk.write(&bytes[..count])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The buffered input of [`StateMachine::load`](crate::StateMachine::load). It returns only bytes
/// whose checksum is valid.
pub struct SnapshotReader<'a>(Source<'a>);

enum Source<'a> {
    Memory(&'a [u8]),
    File(Box<FileSource<'a>>),
}

struct FileSource<'a> {
    snapshots: &'a Snapshots,
    info: &'a SnapshotInfo,
    count: &'a (dyn Fn() + Sync),
    records: Option<snapshot::SnapshotReader>,
    chunk: io::Cursor<Vec<u8>>,
    /// Kept here, because the state machine may wrap or ignore the error that it gets.
    error: Option<SnapshotError>,
}

/// Passes a snapshot file to `load`, and calls `count` for each record. An error of the file holds
/// a [`SnapshotError`].
pub fn read(
    snapshots: &Snapshots,
    info: &SnapshotInfo,
    count: &(dyn Fn() + Sync),
    load: impl FnOnce(&mut SnapshotReader) -> io::Result<()>,
) -> io::Result<()> {
    let mut from = SnapshotReader(Source::File(Box::new(FileSource {
        snapshots,
        info,
        count,
        records: None,
        chunk: io::Cursor::default(),
        error: None,
    })));
    let mut loaded = load(&mut from);
    if loaded.is_ok() && is_stream(info) && matches!(from.read(&mut [0]), Ok(1)) {
        loaded = Err(io::Error::other("the state machine left bytes unread"));
    }
    let Source::File(from) = from.0 else {
        return Err(io::Error::other("the state machine replaced its reader"));
    };
    // The checksum of the whole file is at its end.
    let FileSource { records, error, .. } = *from;
    let rest = || records?.find_map(Result::err);
    (error.or_else(rest)).map_or(loaded, |error| Err(io::Error::other(error)))
}

/// The file and the progress counter, for a state machine that reads its own records.
pub fn source<'a>(
    from: &SnapshotReader<'a>,
) -> io::Result<(&'a SnapshotInfo, &'a (dyn Fn() + Sync))> {
    match &from.0 {
        Source::File(from) => Ok((from.info, from.count)),
        Source::Memory(_) => Err(io::Error::other("records need a snapshot file")),
    }
}

/// Whether the stream starts with the client sessions.
pub fn has_sessions(from: &SnapshotReader) -> bool {
    source(from).is_ok_and(|(info, _)| info.state.state_machine_version == SESSIONS_VERSION)
}

/// Describes an error of [`read`].
pub fn load_failure(info: &SnapshotInfo, error: &io::Error) -> String {
    format!(
        "failed to load the snapshot at index {}: {}",
        info.meta.index,
        chain(error)
    )
}

fn is_stream(info: &SnapshotInfo) -> bool {
    [STREAM_VERSION, SESSIONS_VERSION].contains(&info.state.state_machine_version)
}

/// The cause of an error of [`read`], if the file is corrupt and an older one may serve.
pub fn corruption(error: &io::Error) -> Option<&SnapshotError> {
    let cause: &SnapshotError = error.get_ref()?.downcast_ref()?;
    cause.is_about_content().then_some(cause)
}

impl<'a> SnapshotReader<'a> {
    /// A reader of `bytes`, for a test of `load`.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(Source::Memory(bytes))
    }
}

impl Read for SnapshotReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Source::Memory(bytes) => bytes.read(buffer),
            Source::File(file) => file.read(buffer),
        }
    }
}

impl FileSource<'_> {
    fn next_record(&mut self) -> Result<Option<Record>, SnapshotError> {
        let records = match &mut self.records {
            Some(records) => records,
            none => none.insert(self.snapshots.files.reader(self.info)?),
        };
        records.next().inspect(|_| (self.count)()).transpose()
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !is_stream(self.info) {
            return Err(io::Error::other("another application wrote this snapshot"));
        }
        if self.error.is_none() && self.chunk.position() == self.chunk.get_ref().len() as u64 {
            match self.next_record() {
                Ok(Some(record)) => self.chunk = io::Cursor::new(record.pair.value().to_vec()),
                Ok(None) => {}
                Err(error) => self.error = Some(error),
            }
        }
        match &self.error {
            Some(error) => Err(io::Error::other(error.to_string())),
            None => self.chunk.read(buffer),
        }
    }
}

#[cfg(test)]
mod tests;
