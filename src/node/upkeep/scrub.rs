//! Reads the closed log segments and then the snapshots at a bounded rate, to find corruption
//! while other copies exist.

use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use crate::machine::StateMachine;
use crate::monitor::corruption::Finding;
use crate::session::Session;
use crate::snapshot::{SnapshotInfo, SnapshotScrub, SnapshotScrubbed};
use crate::wal::{Scrubbed, WalScrub};

pub struct Scrub<'a, M: StateMachine> {
    session: &'a Session<M>,
    log: WalScrub,
    snapshots: SnapshotScrub,
    /// This round has reached the end of the log.
    is_log_done: bool,
    next_round: Instant,
}

impl<'a, M: StateMachine> Scrub<'a, M> {
    pub fn new(session: &'a Session<M>) -> Self {
        Self {
            session,
            log: WalScrub::new(&session.log),
            snapshots: SnapshotScrub::new(session.snapshots.files.clone()),
            is_log_done: false,
            next_round: Instant::now() + session.settings.scrub_pause,
        }
    }

    /// Reads as much as `interval` allows. Returns a snapshot that failed to verify.
    pub fn step(&mut self, interval: Duration) -> Option<SnapshotInfo> {
        let (settings, mut suspect) = (&self.session.settings, None);
        if settings.scrub_bytes_per_second == 0 || Instant::now() < self.next_round {
            return None;
        }
        let bytes = (interval.as_millis() as u64 * settings.scrub_bytes_per_second / 1000).max(1);
        let (read, ends_round) = match self.is_log_done {
            false => self.step_log(bytes),
            true => self.step_snapshots(bytes, &mut suspect),
        };
        (self.session.monitor.corruption).count_scrubbed(read, ends_round);
        if ends_round {
            (self.is_log_done, self.next_round) = (false, Instant::now() + settings.scrub_pause);
        }
        suspect
    }

    /// Returns the bytes read, and whether the round ends.
    fn step_log(&mut self, bytes: u64) -> (u64, bool) {
        match self.log.step(bytes) {
            Ok((Scrubbed::Flaw(damage), read)) => {
                (self.session.monitor.corruption).add(Finding::Log(damage.clone()));
                let _ = self.session.corrupt_log.send(damage);
                (read, false)
            }
            Ok((result, read)) => {
                self.is_log_done = matches!(result, Scrubbed::End);
                (read, false)
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "failed to scrub the log");
                (0, true)
            }
        }
    }

    fn step_snapshots(&mut self, bytes: u64, suspect: &mut Option<SnapshotInfo>) -> (u64, bool) {
        match self.snapshots.step(bytes) {
            Ok((SnapshotScrubbed::Flaw(info, error), read)) => {
                let message = "scrub found an error in a snapshot; verifying it again";
                tracing::warn!(error = chain(&error), "{message}");
                *suspect = Some(SnapshotInfo::clone(&info));
                (read, false)
            }
            Ok((result, read)) => (read, matches!(result, SnapshotScrubbed::End)),
            Err(error) => {
                tracing::warn!(error = chain(&error), "failed to scrub a snapshot");
                (0, true)
            }
        }
    }
}
