//! A state machine's access to the content of a snapshot file.
//!
//! The file holds sorted records, and its header counts them. A state machine writes either its own
//! records or a byte stream. A stream becomes numbered records of `CHUNK_BYTES`, so the writer
//! measures it in a first pass instead of holding it in memory.

use std::io::{self, Read, Write};

use super::files::Snapshots;
use crate::snapshot::{self, SnapshotError, SnapshotInfo};
use crate::types::{ClusterId, Pair, Record, SnapshotMeta, StateHeader};

const CHUNK_BYTES: usize = 256 << 10;
/// Marks a file that holds a stream. A state machine with its own records has a lower version.
const STREAM_VERSION: u16 = 0x8001;

/// Where a snapshot goes.
pub struct Target<'a> {
    pub snapshots: &'a Snapshots,
    pub cluster: ClusterId,
    pub meta: &'a SnapshotMeta,
    pub is_stopping: &'a dyn Fn() -> bool,
}

/// The buffered output of [`StateMachine::save`](crate::StateMachine::save).
pub struct SnapshotWriter<'a> {
    target: &'a Target<'a>,
    /// `None` while the stream is measured.
    file: Option<snapshot::SnapshotWriter>,
    chunk: Vec<u8>,
    chunk_bytes: usize,
    chunk_count: u64,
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
    save: impl Fn(&mut SnapshotWriter) -> io::Result<()>,
) -> io::Result<()> {
    let pass = |file| target.pass(file, CHUNK_BYTES, &save);
    let measured = pass(None)?;
    if measured.is_finished {
        return Ok(());
    }
    let mut written = pass(Some(target.create(StateHeader {
        state_machine_version: STREAM_VERSION,
        entry_count: measured.chunk_count + 1,
        ..StateHeader::default()
    })?))?;
    if !written.has_failed
        && !measured.has_failed
        && (written.chunk_count, written.chunk.len())
            != (measured.chunk_count, measured.chunk.len())
    {
        let error = io::Error::other("it wrote one view with two different lengths");
        return Err(io::Error::other(SaveError(error)));
    }
    written.end_chunk()?;
    let file = written.file.expect("the second pass has a file");
    file.finish().map(drop).map_err(io::Error::other)
}

/// Returns the stream that `save` writes, without creating a file.
#[cfg(feature = "sim")]
pub fn to_vec(
    snapshots: &Snapshots,
    save: impl Fn(&mut SnapshotWriter) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let target = Target {
        snapshots,
        cluster: ClusterId([0; 16]),
        meta: &SnapshotMeta::default(),
        is_stopping: &|| false,
    };
    Ok(target.pass(None, usize::MAX, save)?.chunk)
}

/// Writes the whole file from `records`, in place of a stream.
pub fn write_records(
    to: &mut SnapshotWriter,
    header: StateHeader,
    mut records: impl Iterator<Item = Record>,
) -> io::Result<()> {
    assert!(header.state_machine_version < STREAM_VERSION);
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
    fn pass(
        &self,
        file: Option<snapshot::SnapshotWriter>,
        chunk_bytes: usize,
        save: impl Fn(&mut SnapshotWriter) -> io::Result<()>,
    ) -> io::Result<SnapshotWriter<'_>> {
        let mut to = SnapshotWriter {
            target: self,
            file,
            chunk: Vec::new(),
            chunk_bytes,
            chunk_count: 0,
            is_finished: false,
            has_failed: false,
        };
        match save(&mut to) {
            Err(error) if !to.has_failed && !to.is_finished => {
                Err(io::Error::other(SaveError(error)))
            }
            result => result.map(|()| to),
        }
    }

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

impl SnapshotWriter<'_> {
    fn end_chunk(&mut self) -> io::Result<()> {
        if std::mem::replace(&mut self.has_failed, true) {
            return Err(io::Error::other("an earlier write failed"));
        }
        self.target.check_running()?;
        if let Some(file) = &mut self.file {
            let key = format!("{:016x}", self.chunk_count);
            let (pair, staged) = (Pair::new(&key, &self.chunk), false);
            (file.add(&Record { pair, staged })).map_err(io::Error::other)?;
        }
        self.chunk.clear();
        (self.chunk_count, self.has_failed) = (self.chunk_count + 1, false);
        Ok(())
    }
}

impl Write for SnapshotWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == self.chunk_bytes {
            self.end_chunk()?;
        }
        let count = bytes.len().min(self.chunk_bytes - self.chunk.len());
        self.chunk.write(&bytes[..count])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The buffered input of [`StateMachine::load`](crate::StateMachine::load). It returns only bytes
/// whose checksum is valid.
pub struct SnapshotReader<'a> {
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
    let mut from = SnapshotReader {
        snapshots,
        info,
        count,
        records: None,
        chunk: io::Cursor::default(),
        error: None,
    };
    let mut loaded = load(&mut from);
    let is_stream = info.state.state_machine_version == STREAM_VERSION;
    if loaded.is_ok() && is_stream && matches!(from.read(&mut [0]), Ok(1)) {
        loaded = Err(io::Error::other("the state machine left bytes unread"));
    }
    // The checksum of the whole file is at its end.
    let rest = || from.records?.find_map(Result::err);
    (from.error.or_else(rest)).map_or(loaded, |error| Err(io::Error::other(error)))
}

/// The file and the progress counter, for a state machine that reads its own records.
pub fn source<'a>(from: &SnapshotReader<'a>) -> (&'a SnapshotInfo, &'a (dyn Fn() + Sync)) {
    (from.info, from.count)
}

/// The cause of an error of [`read`], if the file is corrupt and an older one may serve.
pub fn corruption(error: &io::Error) -> Option<&SnapshotError> {
    let cause: &SnapshotError = error.get_ref()?.downcast_ref()?;
    cause.is_about_content().then_some(cause)
}

impl SnapshotReader<'_> {
    fn next_record(&mut self) -> Result<Option<Record>, SnapshotError> {
        let records = match &mut self.records {
            Some(records) => records,
            none => none.insert(self.snapshots.files.reader(self.info)?),
        };
        records.next().inspect(|_| (self.count)()).transpose()
    }
}

impl Read for SnapshotReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.info.state.state_machine_version != STREAM_VERSION {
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
