//! Connects the transport's snapshot streams to the snapshot folder. Everything here may block.

use std::sync::{Arc, Mutex};

use holdfast_formats::error::chain;

use super::files::Snapshots;
use crate::lock::Lock;
use crate::snapshot::format::TAIL_BYTES;
use crate::snapshot::{
    SnapshotBytes, SnapshotDirectory, SnapshotError, SnapshotInfo, SnapshotReceiver, TableCare,
};
use crate::transport::{
    SinkError, SnapshotId, SnapshotOffer, SnapshotSink, SnapshotSource, SourceError,
};
use crate::types::SnapshotMeta;

/// A snapshot that is being sent. It stays readable even if it is pruned.
pub struct Outgoing {
    info: SnapshotInfo,
    bytes: SnapshotBytes,
}

impl Outgoing {
    /// For a manifest, this reads the whole state to compute the digest that the offer names.
    pub fn open(files: &SnapshotDirectory, mut info: SnapshotInfo) -> Result<Self, SnapshotError> {
        let is_manifest = files.is_manifest(&info);
        let bytes = files.bytes(&info)?;
        if is_manifest {
            let tail = bytes.read(info.bytes - TAIL_BYTES as u64, TAIL_BYTES)?;
            info.sha256 = *tail.first_chunk().expect("the tail begins with it");
        }
        Ok(Self { info, bytes })
    }
}

impl SnapshotSource for Outgoing {
    fn offer(&self) -> SnapshotOffer {
        SnapshotOffer {
            id: SnapshotId {
                index: self.info.meta.index,
                term: self.info.meta.term,
                sha256: self.info.sha256,
            },
            bytes: self.info.bytes,
            meta: self.info.meta.clone(),
        }
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), SourceError> {
        let (end, wanted) = (self.info.bytes, buffer.len());
        let read = (self.bytes.read(offset, wanted)).map_err(|it| SourceError(chain(&it)))?;
        if read.len() != wanted {
            let reason = format!("snapshot ends at {end}, {wanted} bytes wanted from {offset}");
            return Err(SourceError(reason));
        }
        buffer.copy_from_slice(&read);
        Ok(())
    }
}

/// The received part of an interrupted stream. Any leader with the same snapshot can resume it.
#[derive(Clone, Default)]
pub struct Incoming(Arc<Mutex<Option<(SnapshotId, SnapshotReceiver)>>>);

impl Incoming {
    /// A sink for `offer`, which may already hold a part of it.
    pub fn begin(
        &self,
        snapshots: &Arc<Snapshots>,
        offer: &SnapshotOffer,
    ) -> Result<Box<dyn SnapshotSink>, SinkError> {
        let kept = self.0.locked().take();
        let receiver = match kept {
            Some((id, kept)) if id == offer.id && kept.expected_bytes() == offer.bytes => kept,
            // Dropping the other one removes its file.
            _ => snapshots.files.receiver(offer.bytes).map_err(sink_error)?,
        };
        snapshots.count_arriving(1);
        Ok(Box::new(Sink {
            id: offer.id,
            meta: offer.meta.clone(),
            receiver: Some(receiver),
            incoming: self.clone(),
            snapshots: Arc::clone(snapshots),
        }))
    }

    /// Removes the file.
    pub fn discard(&self) {
        self.0.locked().take();
    }
}

struct Sink {
    id: SnapshotId,
    meta: SnapshotMeta,
    /// `None` after an error or the end.
    receiver: Option<SnapshotReceiver>,
    incoming: Incoming,
    snapshots: Arc<Snapshots>,
}

impl Sink {
    fn take(&mut self) -> Result<SnapshotReceiver, SinkError> {
        (self.receiver.take()).ok_or_else(|| SinkError("an earlier write failed".into()))
    }
}

impl SnapshotSink for Sink {
    fn held(&self) -> u64 {
        self.receiver.as_ref().map_or(0, SnapshotReceiver::offset)
    }

    fn append(&mut self, offset: u64, bytes: &[u8]) -> Result<(), SinkError> {
        let mut receiver = self.take()?;
        receiver.append(offset, bytes).map_err(sink_error)?;
        self.receiver = Some(receiver);
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<(), SinkError> {
        let staged = self.take()?.finish(&self.id.sha256).map_err(sink_error)?;
        if staged.info().meta != self.meta {
            let reason = "the snapshot's metadata does not match the offer";
            return Err(SinkError(reason.into()));
        }
        self.snapshots.stage(staged);
        Ok(())
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.snapshots.count_arriving(-1);
        if let Some(receiver) = self.receiver.take() {
            *self.incoming.0.locked() = Some((self.id, receiver));
        }
    }
}

/// Accepts a snapshot of this length that the node has already applied, without receiving it.
pub struct AlreadyApplied(pub u64);

impl SnapshotSink for AlreadyApplied {
    fn held(&self) -> u64 {
        self.0
    }

    fn append(&mut self, _offset: u64, _bytes: &[u8]) -> Result<(), SinkError> {
        Err(SinkError("this node does not need the snapshot".to_owned()))
    }

    fn finish(self: Box<Self>) -> Result<(), SinkError> {
        Ok(())
    }
}

fn sink_error(error: SnapshotError) -> SinkError {
    SinkError(chain(&error))
}

#[cfg(test)]
mod tests;
