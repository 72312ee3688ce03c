//! The thread that owns the log on disk. It takes everything queued, makes it
//! durable with one call, and answers with the last mark: while one sync runs,
//! the next group gathers. A large group is written behind its back, and the next
//! one assembled meanwhile: one is with the device, one ready.
//!
//! A disk that has no room for another log segment is waited for: what is
//! queued keeps, nothing is acknowledged, and the others see a slow disk.
//!
//! Any other error ends the thread and the node (D-004): what a failed sync
//! left behind is unknown, so nothing may be written after it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::peer::{DurableEnd, OwnDurableEnd};
use crate::sync::queue::{Nothing, Receiver};
use crate::types::{LogIndex, LogWrite, Mark};
use crate::wal::{BEHIND_BYTES_MIN, Then, Wal, WalError};

use super::event::{Event, EventSender, RetireReply};
use super::failure::Failure;
use crate::node::snapshotting::snapshots::Snapshots;
use crate::node::status::tally::Tally;

/// What the WAL thread is told.
pub(crate) enum WalCommand {
    /// Make durable; answered by `Event::Durable`.
    Write(Mark, LogWrite),
    /// The log up to here is no longer needed.
    Purge(LogIndex),
    /// See [`Wal::retire`]. A full disk leaves it unanswered.
    Retire(LogIndex, RetireReply),
}

/// Commands carried out together: one durable write for all writes, then one
/// purge.
#[derive(Default)]
pub(crate) struct WalGroup {
    writes: Vec<LogWrite>,
    /// Of their entries.
    bytes: usize,
    pub last_mark: Option<Mark>,
    purge: Option<LogIndex>,
    retire: Option<(LogIndex, RetireReply)>,
}

impl WalGroup {
    /// Whether the device is busy with it for a while.
    fn is_large(&self) -> bool {
        BEHIND_BYTES_MIN <= self.bytes
    }

    /// Adds what was queued later.
    fn absorb(&mut self, later: Self) {
        self.writes.extend(later.writes);
        self.bytes += later.bytes;
        self.last_mark = later.last_mark.or(self.last_mark);
        self.purge = later.purge.or(self.purge);
        self.retire = later.retire.or(self.retire.take());
    }
}

/// Everything the thread owns. It ends when the sending side is dropped.
pub(crate) struct WalThread {
    pub wal: Wal,
    pub commands: Receiver<WalCommand>,
    pub events: EventSender,
    pub snapshots: Arc<Snapshots>,
    pub failure: Arc<Failure>,
    /// Begun, and waiting for room on the disk.
    pub stalled: Option<WalGroup>,
    pub tally: Arc<Tally>,
    /// Told of every durable write before anybody else is.
    pub durable: Arc<OwnDurableEnd>,
    /// The durable end once everything begun is durable.
    pub begun: DurableEnd,
}

impl WalThread {
    pub fn run(mut self) {
        if let Err(reason) = self.serve() {
            self.failure.report(&reason);
            // The core must not go on leading over a dead disk.
            self.events.send(Event::Stop);
        }
    }

    fn serve(&mut self) -> Result<(), String> {
        // Whether the last batch on disk lacks a later promise (wal.md: the one
        // ambiguous batch).
        let mut unmarked = true;
        loop {
            if let Some(group) = self.stalled.take() {
                std::thread::sleep(ROOM_PAUSE);
                unmarked |= self.carry_out(group)?;
                if let Some(mut group) = self.stalled.take() {
                    match self.commands.try_recv() {
                        Ok(command) => group.absorb(self.gather(command)),
                        Err(Nothing::Yet) => {}
                        // Nothing of it was acknowledged.
                        Err(Nothing::Ever) => break,
                    }
                    self.stalled = Some(group);
                    continue;
                }
            }
            let first = if unmarked {
                let mut next = self.commands.recv_timeout(IDLE_BEFORE_MARK);
                if matches!(next, Err(Nothing::Yet)) {
                    // That long a write is no rest.
                    self.settle()?;
                    next = self.commands.try_recv();
                }
                match next {
                    Ok(command) => command,
                    Err(Nothing::Yet) => {
                        unmarked = !self.mark_idle()?;
                        self.wal.replenish();
                        continue;
                    }
                    Err(Nothing::Ever) => break,
                }
            } else {
                match self.commands.recv() {
                    Some(command) => command,
                    None => break,
                }
            };
            let mut group = match self.wal.is_busy() {
                true => self.gather(first),
                // So that the device has something to do while the rest is assembled.
                false => self.gather_up_to(BEHIND_BYTES_MIN, first),
            };
            if !group.is_large() {
                // What comes until the device is free goes with it.
                self.settle()?;
                if let Ok(next) = self.commands.try_recv() {
                    group.absorb(self.gather(next));
                }
            }
            unmarked |= self.carry_out(group)?;
        }
        if unmarked {
            self.mark_idle()?;
        }
        Ok(())
    }

    fn settle(&mut self) -> Result<(), String> {
        self.wal.settle().map_err(|error| chain(&error))
    }

    /// Covers the last write by a promise; whether there was room for one.
    fn mark_idle(&mut self) -> Result<bool, String> {
        match self.wal.mark_idle() {
            Ok(()) => Ok(true),
            Err(WalError::NoRoom { .. }) => Ok(false),
            Err(error) => Err(chain(&error)),
        }
    }

    /// `first` and what is queued behind it.
    pub fn gather(&self, first: WalCommand) -> WalGroup {
        self.gather_up_to(GROUP_BYTES_MAX, first)
    }

    fn gather_up_to(&self, bytes_max: usize, first: WalCommand) -> WalGroup {
        let mut group = WalGroup::default();
        let mut next = Some(first);
        while let Some(command) = next {
            match command {
                WalCommand::Write(mark, write) => {
                    let entries = write.entries.iter();
                    group.bytes += entries.map(crate::types::Entry::size).sum::<usize>();
                    group.writes.push(write);
                    group.last_mark = Some(mark);
                }
                WalCommand::Purge(through) => group.purge = Some(through),
                WalCommand::Retire(index, reply) => group.retire = Some((index, reply)),
            }
            if bytes_max <= group.bytes {
                break;
            }
            next = self.commands.try_recv().ok();
        }
        group
    }

    /// Makes a group durable and says so; whether anything was written. What
    /// there is no room for is kept in `stalled`, to be tried again.
    ///
    /// # Errors
    /// The disk failed.
    pub fn carry_out(&mut self, mut group: WalGroup) -> Result<bool, String> {
        for meta in group
            .writes
            .iter()
            .filter_map(|write| write.reset_to.as_ref())
        {
            // Rule 8: the snapshot under its final name, and only then the
            // record that makes the log begin after it.
            self.snapshots.publish_claimed(meta)?;
        }
        if let Some(mark) = group.last_mark {
            let end = group.writes.iter().fold(self.begun, end_after);
            let then = self.durable_then(mark, end);
            let written = match group.is_large() && self.wal.has_background() {
                true => self.wal.append_behind(&group.writes, then),
                false => self.wal.append(&group.writes).map(|()| then(Ok(()))),
            };
            match written {
                Ok(()) => {
                    self.begun = end;
                    self.tally.set_log_lacks_space(false);
                }
                Err(WalError::NoRoom { done, source }) => {
                    if !self.tally.set_log_lacks_space(true) {
                        let error = chain(&source);
                        tracing::error!(error, "log writes are waiting for free disk space");
                    }
                    let durable = group.writes.drain(..done);
                    self.begun = durable.fold(self.begun, |end, write| end_after(end, &write));
                    self.durable.set(self.begun);
                    self.purge(group.purge.take())?;
                    self.stalled = Some(group);
                    return Ok(done > 0);
                }
                Err(error) => return Err(chain(&error)),
            }
        }
        self.purge(group.purge)?;
        if let Some((index, reply)) = group.retire {
            match self.wal.retire(index) {
                Ok(left) => drop(reply.send(left)),
                Err(WalError::NoRoom { .. }) => {}
                Err(error) => return Err(chain(&error)),
            }
        }
        Ok(group.last_mark.is_some())
    }

    /// What is done once a group is durable, up to `end`.
    fn durable_then(&self, mark: Mark, end: DurableEnd) -> Then {
        let (durable, events) = (Arc::clone(&self.durable), self.events.clone());
        let (tally, failure) = (Arc::clone(&self.tally), Arc::clone(&self.failure));
        let begun = Instant::now();
        Box::new(move |written| {
            if let Err(error) = written {
                // The WAL thread may be waiting for something to do.
                failure.report(&chain(&error));
                events.send(Event::Stop);
                return;
            }
            let took = begun.elapsed();
            // Before anybody else hears of it.
            durable.set(end);
            events.send(Event::Durable(mark));
            // Whoever reads the numbers may hold them: nobody waits for that.
            tally.log_writes.note(took.as_secs_f64() * 1000.0);
        })
    }

    fn purge(&mut self, through: Option<LogIndex>) -> Result<(), String> {
        let Some(through) = through else {
            return Ok(());
        };
        match self.wal.purge(through) {
            // The next one purges more.
            Ok(()) | Err(WalError::NoRoom { .. }) => Ok(()),
            Err(error) => Err(chain(&error)),
        }
    }
}

/// The durable end once `write` is durable.
fn end_after(mut end: DurableEnd, write: &LogWrite) -> DurableEnd {
    if let Some(hard_state) = &write.hard_state {
        end.term = hard_state.term;
    }
    if let Some(from) = write.truncate_from {
        end.index = from.previous();
    }
    if let Some(meta) = &write.reset_to {
        end.index = meta.index;
    }
    if let Some(last) = write.entries.last() {
        end.index = last.index;
    }
    end
}

/// How long to wait for room before another try.
const ROOM_PAUSE: Duration = Duration::from_millis(500);
/// After this long without a write the last batch gets its promise.
const IDLE_BEFORE_MARK: Duration = Duration::from_millis(20);
/// Entry bytes made durable by one call, at most (one write always fits).
const GROUP_BYTES_MAX: usize = 16 << 20;
