//! Writing what was assembled. Large writes are made by a thread of their own,
//! so that the next one is assembled meanwhile; small ones take less time than
//! waking it.
//!
//! Write depth: one write is with the device, one more at most is assembled and
//! follows it at once. So whatever a batch says of those before it is true when
//! it is written, as if there were one thread.

use std::sync::{Arc, PoisonError};

use crate::disk::{BlockBuffer, DiskError, DiskResult, SegmentIo};
use crate::sync::queue::{self, Receiver, Sender};
use crate::sync::thread::{Builder, JoinHandle};
use crate::sync::{Mutex, MutexGuard};

use super::batch::WriteBuffer;
use super::error::WalError;
use super::reader::Shared;
use super::segment::SegmentFile;

/// Called once the writes are durable, or why they are not known to be.
pub type Then = Box<dyn FnOnce(Result<(), WalError>) + Send>;

/// A segment open for appending, for both threads.
#[derive(Clone)]
pub(super) struct TailIo(Arc<Mutex<Box<dyn SegmentIo>>>);

/// Writes in the order given; after the first that fails, none.
#[derive(Default)]
pub(super) struct Writer {
    other: Option<Other>,
    /// Of writes that are done, for the next.
    memory: Vec<BlockBuffer>,
}

/// What is to be written, and who is to see it then.
pub(super) struct Write {
    pub io: TailIo,
    pub buffer: WriteBuffer,
    pub segment: Arc<SegmentFile>,
    pub shared: Arc<Shared>,
}

/// The other thread.
struct Other {
    /// Its queue ends with this.
    writes: Option<Sender<(Write, Then)>>,
    outcomes: Receiver<Outcome>,
    /// Given to it, and its outcome not taken.
    in_flight: usize,
    thread: Option<JoinHandle<()>>,
}

/// The memory of what is written.
type Outcome = Result<BlockBuffer, Arc<DiskError>>;

impl Writer {
    /// Memory of an earlier write, if it is free.
    pub fn memory(&mut self) -> Option<BlockBuffer> {
        self.memory.pop()
    }

    /// Gives back memory.
    pub fn keep(&mut self, memory: BlockBuffer) {
        self.memory.push(memory);
    }

    /// Makes a write durable, after all those before it.
    pub fn write(&mut self, write: Write) -> Result<(), Arc<DiskError>> {
        self.settle()?;
        let memory = write.carry_out()?;
        self.keep(memory);
        Ok(())
    }

    /// Has a write made durable by the other thread. Returns when that has begun
    /// with it, or done it. An error is that of an earlier write; `then` hears of
    /// it, too.
    pub fn write_behind(&mut self, write: Write, then: Then) -> Result<(), Arc<DiskError>> {
        if self.other.is_none() {
            self.other = Other::start();
        }
        let Some(other) = &mut self.other else {
            // No thread to be had: this one is as good.
            self.write(write)?;
            then(Ok(()));
            return Ok(());
        };
        let writes = other.writes.as_ref().expect("there until it is dropped");
        let sent = writes.send((write, then));
        assert!(sent.is_ok(), "the thread ends after its sender is dropped");
        other.in_flight += 1;
        self.settle_to(1)
    }

    /// Whether anything is on its way, as far as this thread knows.
    pub fn is_busy(&self) -> bool {
        self.other.as_ref().is_some_and(|other| 0 < other.in_flight)
    }

    /// Waits until everything begun is durable.
    pub fn settle(&mut self) -> Result<(), Arc<DiskError>> {
        self.settle_to(0)
    }

    fn settle_to(&mut self, left: usize) -> Result<(), Arc<DiskError>> {
        let Some(other) = &mut self.other else {
            return Ok(());
        };
        while left < other.in_flight {
            let outcome = other.outcomes.recv();
            other.in_flight -= 1;
            let memory = outcome.expect("every write has an outcome")?;
            self.memory.push(memory);
        }
        Ok(())
    }
}

impl Write {
    /// Makes it durable and shows it to readers.
    fn carry_out(self) -> Outcome {
        self.io.append(&self.buffer)?;
        let mut published = self.shared.published();
        published.add(&self.segment, self.buffer.closed());
        drop(published);
        Ok(self.buffer.into_memory())
    }
}

impl TailIo {
    pub fn new(io: Box<dyn SegmentIo>) -> Self {
        Self(Arc::new(Mutex::new(io)))
    }

    /// Makes a write durable: nothing else may be on its way.
    pub fn append(&self, write: &WriteBuffer) -> DiskResult<()> {
        self.io().append(write.offset(), write.bytes())
    }

    /// How it does that.
    pub fn way(&self) -> &'static str {
        self.io().way()
    }

    fn io(&self) -> MutexGuard<'_, Box<dyn SegmentIo>> {
        // Whoever panicked in an append wrote nothing after it.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Other {
    fn start() -> Option<Self> {
        let (writes, queue) = queue::channel();
        let (sender, outcomes) = queue::channel();
        let thread = Builder::new().name("wal-writer".into());
        let thread = thread.spawn(move || serve(&queue, &sender)).ok()?;
        Some(Self {
            writes: Some(writes),
            outcomes,
            in_flight: 0,
            thread: Some(thread),
        })
    }
}

fn serve(queue: &Receiver<(Write, Then)>, outcomes: &Sender<Outcome>) {
    let mut failed: Option<Arc<DiskError>> = None;
    while let Some((write, then)) = queue.recv() {
        let outcome = match &failed {
            None => write.carry_out(),
            // Nothing may be written after a failed sync (D-004).
            Some(error) => Err(Arc::clone(error)),
        };
        failed = outcome.as_ref().err().cloned();
        then(match &failed {
            None => Ok(()),
            Some(error) => Err(WalError::Poisoned(Arc::clone(error))),
        });
        // Nobody waits for it when the log is dropped.
        let _ = outcomes.send(outcome);
    }
}

impl Drop for Other {
    fn drop(&mut self) {
        self.writes = None;
        if let Some(thread) = self.thread.take() {
            // A panic was told where it happened.
            let _ = thread.join();
        }
    }
}
