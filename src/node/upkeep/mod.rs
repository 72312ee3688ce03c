//! The threads that work beside Raft. One measures the disk, compacts and scrubs, and the other
//! runs the application's healer. Stopping a node does not wait for them.

mod compaction;
pub mod replacement;
mod reseed;
mod scrub;

use std::time::Duration;

use compaction::Compaction;
use replacement::Replacement;
use reseed::Reseed;
use scrub::Scrub;

use crate::clock::Clock;
use crate::extension::{Extension, Healer, Need};
use crate::machine::StateMachine;
use crate::session::Session;
use crate::sync::queue::{Nothing, Receiver};
use crate::threads::ports::Inbound;
use crate::types::LogIndex;

const INTERVAL: Duration = Duration::from_millis(250);
const HEALER_PAUSE: Duration = Duration::from_millis(50);

/// Takes the first measurement of the disk, before a burst of writes can use up its reserve.
pub fn measure<M: StateMachine>(session: &Session<M>, extension: &dyn Extension<M>) {
    // A new cluster must be able to store its first keys.
    if LogIndex(1) < session.log.bounds().1 {
        let mut compaction = Compaction::new(session, extension);
        compaction.measure(&compaction.footprint().1);
    }
}

/// Runs until the sender of `stop` is dropped. Calls `replace` when a peer's snapshot has arrived
/// to replace a wrong state.
pub fn run<M: StateMachine>(
    session: &Session<M>,
    extension: &dyn Extension<M>,
    mut application: impl FnMut(),
    stop: &Receiver<()>,
    replace: impl Fn(),
) {
    let (mut compaction, mut scrub) = (Compaction::new(session, extension), Scrub::new(session));
    let (files, corruption) = (&session.snapshots.files, &session.monitor.corruption);
    let mut replacement = Replacement::new(files, corruption, &session.events);
    let mut reseed = Reseed::new(session);
    while stop.recv_timeout(INTERVAL) == Err(Nothing::Yet) {
        // First, because a slow step below may outlast this session.
        replacement.check_tables();
        if reseed.step() {
            replace();
        }
        replacement.retry(session.snapshots.is_failing() && !session.snapshots.is_writing());
        compaction.step();
        application();
        replacement.finish();
        replacement.ensure_two(session.log.bounds().0..=session.board.applied());
        if let Some(suspect) = scrub.step(INTERVAL) {
            replacement.replace(&suspect);
        }
    }
}

/// Runs until the Raft loop ends. `reload` gets the index of [`Need::Reload`].
pub fn heal(
    healer: &mut dyn Healer,
    inbox: &Receiver<Inbound>,
    clock: Clock,
    reload: impl Fn(LogIndex),
) {
    loop {
        let need = healer.step(clock.now());
        if let Need::Reload(base) = need {
            reload(base);
        }
        let inbound = match need {
            Need::Step => inbox.try_recv(),
            _ => inbox.recv_timeout(HEALER_PAUSE),
        };
        match inbound {
            Ok((from, message, _)) => healer.receive(from, &message),
            Err(Nothing::Yet) => {}
            Err(Nothing::Ever) => return,
        }
    }
}
