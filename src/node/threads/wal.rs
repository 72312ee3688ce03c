//! The thread that owns the WAL. It makes everything in its queue durable with one write, and
//! reports the last mark (group commit). It writes a large group in the background and assembles
//! the next one meanwhile.
//!
//! If the disk has no space for another segment, the thread waits and acknowledges nothing, so
//! peers see a slow disk. Any other error stops the node (D-004), because the state of a file after
//! a failed sync is unknown.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::events::{Event, RetireReply};
use crate::extension::Extension;
use crate::machine::StateMachine;
use crate::raft::Input;
use crate::session::Session;
use crate::sync::queue::{self, Nothing, Receiver, Sender};
use crate::transport::DurableEnd;
use crate::types::{Entry, LogIndex, LogWrite, Mark};
use crate::wal::{BEHIND_BYTES_MIN, Wal, WalError};

/// The pause before the next attempt on a full disk.
const SPACE_PAUSE: Duration = Duration::from_millis(500);
/// After this long without a write, the thread marks the last batch as durable.
const IDLE_BEFORE_MARK: Duration = Duration::from_millis(20);
/// The most entry bytes in a group. One write always fits.
const GROUP_BYTES_MAX: usize = 16 << 20;

pub enum WalCommand {
    /// The thread reports [`Input::Durable`] with this mark or a later one.
    Write(Mark, LogWrite),
    /// The node no longer needs the log up to this index.
    Purge(LogIndex),
    /// See [`Wal::retire`]. On a full disk there is no reply.
    Retire(LogIndex, RetireReply),
}

/// Commands that take one durable write, and then one purge.
#[derive(Default)]
pub struct WalGroup {
    writes: Vec<LogWrite>,
    bytes: usize,
    pub last_mark: Option<Mark>,
    purge: Option<LogIndex>,
    retire: Option<(LogIndex, RetireReply)>,
}

impl WalGroup {
    fn add(&mut self, command: WalCommand) {
        match command {
            WalCommand::Write(mark, write) => {
                assert!(self.last_mark.map(|it| it.sequence) < Some(mark.sequence));
                self.bytes += write.entries.iter().map(Entry::size).sum::<usize>();
                self.writes.push(write);
                self.last_mark = Some(mark);
            }
            WalCommand::Purge(through) => self.purge = Some(through),
            WalCommand::Retire(index, reply) => self.retire = Some((index, reply)),
        }
    }

    /// Whether it keeps the device busy for a while.
    fn is_large(&self) -> bool {
        BEHIND_BYTES_MIN <= self.bytes
    }
}

/// It ends when the sender of its commands is dropped.
pub struct WalThread<M: StateMachine> {
    session: Arc<Session<M>>,
    extension: Arc<dyn Extension<M>>,
    pub wal: Wal,
    pub commands: Receiver<WalCommand>,
    /// The group that waits for disk space.
    pub stalled: Option<WalGroup>,
    /// The durable end once all submitted writes are durable.
    submitted: DurableEnd,
    /// No later batch shows that the last one was durable, so corruption of it could pass for a
    /// torn write (`docs/internals/wal.md`).
    pub is_unmarked: bool,
}

impl<M: StateMachine> WalThread<M> {
    pub(super) fn new(
        session: &Arc<Session<M>>,
        extension: &Arc<dyn Extension<M>>,
        wal: Wal,
    ) -> (Self, Sender<WalCommand>) {
        let (sender, commands) = queue::channel();
        let thread = Self {
            session: Arc::clone(session),
            extension: Arc::clone(extension),
            wal,
            commands,
            stalled: None,
            submitted: session.directory.durable.now(),
            is_unmarked: true,
        };
        (thread, sender)
    }

    pub fn run(mut self) {
        if let Err(reason) = self.serve() {
            self.session.fail(&reason);
        }
    }

    fn serve(&mut self) -> Result<(), String> {
        while self.await_space()?
            && let Some(first) = self.await_command()?
        {
            let mut group = WalGroup::default();
            group.add(first);
            // An idle device gets a first part while the rest is assembled.
            match self.wal.is_busy() {
                true => self.fill(&mut group, GROUP_BYTES_MAX),
                false => self.fill(&mut group, BEHIND_BYTES_MIN),
            };
            if !group.is_large() {
                // What arrives until the device is free joins the group.
                self.settle()?;
                self.fill(&mut group, GROUP_BYTES_MAX);
            }
            self.write(group)?;
        }
        self.mark_idle()
    }

    /// Retries the stalled group. Returns `false` if the node stops first, which loses nothing
    /// that was acknowledged.
    fn await_space(&mut self) -> Result<bool, String> {
        while let Some(mut group) = self.stalled.take() {
            std::thread::sleep(SPACE_PAUSE);
            // A purge further back in the queue may free the space.
            let bytes_max = group.bytes + GROUP_BYTES_MAX;
            let is_open = self.fill(&mut group, bytes_max);
            self.write(group)?;
            if !is_open {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn await_command(&mut self) -> Result<Option<WalCommand>, String> {
        while self.is_unmarked {
            let mut next = self.commands.recv_timeout(IDLE_BEFORE_MARK);
            if matches!(next, Err(Nothing::Yet)) {
                // The time of a background write does not count as idle.
                self.settle()?;
                next = self.commands.try_recv();
            }
            if !matches!(next, Err(Nothing::Yet)) {
                return Ok(next.ok());
            }
            self.mark_idle()?;
            self.wal.replenish();
        }
        Ok(self.commands.recv())
    }

    fn settle(&mut self) -> Result<(), String> {
        self.wal.settle().map_err(|error| chain(&error))
    }

    /// Marks the last batch as durable, if there is space.
    pub fn mark_idle(&mut self) -> Result<(), String> {
        self.is_unmarked = self.is_unmarked && unless_full(self.wal.mark_idle())?.is_none();
        Ok(())
    }

    /// Takes what is queued, if anything is.
    pub fn gather(&self) -> Option<WalGroup> {
        let mut group = WalGroup::default();
        group.add(self.commands.try_recv().ok()?);
        self.fill(&mut group, GROUP_BYTES_MAX);
        Some(group)
    }

    /// Returns `false` if no command will follow.
    fn fill(&self, group: &mut WalGroup, bytes_max: usize) -> bool {
        while group.bytes < bytes_max {
            match self.commands.try_recv() {
                Ok(command) => group.add(command),
                Err(nothing) => return nothing == Nothing::Yet,
            }
        }
        true
    }

    /// Makes a group durable and reports that. What has no space stays in `stalled`.
    pub fn write(&mut self, mut group: WalGroup) -> Result<(), String> {
        assert!(self.stalled.is_none(), "groups are written in order");
        for meta in group.writes.iter().filter_map(|it| it.reset_to.as_ref()) {
            // The snapshot must be durable before the record that makes the log begin after it.
            let snapshots = &self.session.snapshots;
            snapshots.publish_claimed(meta, &|it| self.extension.before_install(it))?;
        }
        let is_written = self.append(&mut group).map_err(|error| chain(&error))?;
        if let Some(through) = group.purge.take() {
            // The next purge covers one that has no space.
            unless_full(self.wal.purge(through))?;
        }
        if !is_written {
            self.stalled = Some(group);
        } else if let Some((index, reply)) = group.retire {
            unless_full(self.wal.retire(index))?.map(|left| reply.send(left));
        }
        Ok(())
    }

    /// Returns `false` if the disk is full. The group then keeps the writes that are left.
    fn append(&mut self, group: &mut WalGroup) -> Result<bool, WalError> {
        let Some(mark) = group.last_mark else {
            assert!(group.writes.is_empty());
            return Ok(true);
        };
        let end = group.writes.iter().fold(self.submitted, end_after);
        let (session, begun) = (Arc::clone(&self.session), Instant::now());
        let is_background = group.is_large() && self.wal.has_background();
        let then = move |written: Result<(), WalError>| {
            if let Err(error) = written {
                // The WAL thread may be waiting for a command, and would not notice.
                return session.fail(&chain(&error));
            }
            let took = begun.elapsed();
            // First, so that no handshake reports less than a message has acknowledged.
            session.directory.durable.set(end);
            if is_background {
                // That thread must keep the device busy.
                session.events.input(Input::Durable(mark));
            } else {
                session.events.push(Event::Input(Input::Durable(mark)));
                session.events.flush();
            }
            // Last, because a reader of the metrics may hold their lock.
            session.monitor.log_writes.note(took.as_secs_f64() * 1000.0);
        };
        let written = match is_background {
            true => self.wal.append_behind(&group.writes, Box::new(then)),
            false => self.wal.append(&group.writes).map(|()| then(Ok(()))),
        };
        let lacks_space = &self.session.monitor.log_lacks_space;
        let Err(WalError::NoRoom { done, source }) = written else {
            lacks_space.store(false, Relaxed);
            (self.submitted, self.is_unmarked) = (end, true);
            return written.map(|()| true);
        };
        if !lacks_space.swap(true, Relaxed) {
            let error = chain(&source);
            tracing::error!(error, "log writes are waiting for free disk space");
        }
        for write in group.writes.drain(..done) {
            (self.submitted, self.is_unmarked) = (end_after(self.submitted, &write), true);
        }
        self.session.directory.durable.set(self.submitted);
        Ok(false)
    }
}

/// `None` if the disk is full.
fn unless_full<T>(result: Result<T, WalError>) -> Result<Option<T>, String> {
    match result {
        Err(WalError::NoRoom { .. }) => Ok(None),
        result => result.map(Some).map_err(|error| chain(&error)),
    }
}

/// The durable end once `write` is durable.
fn end_after(mut end: DurableEnd, write: &LogWrite) -> DurableEnd {
    if let Some(hard_state) = &write.hard_state {
        assert!(end.term <= hard_state.term);
        end.term = hard_state.term;
    }
    if let Some(from) = write.truncate_from {
        end.index = from.previous();
    }
    if let Some(meta) = &write.reset_to {
        end.index = meta.index;
    }
    if let Some(last) = write.entries.last() {
        assert_eq!(last.index.0, end.index.0 + write.entries.len() as u64);
        assert!(last.term <= end.term);
        end.index = last.index;
    }
    end
}
