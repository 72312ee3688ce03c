//! What a node reports about itself. Nothing here decides anything.

pub mod corruption;
pub mod failure;
pub mod opening;
pub mod series;
pub mod status;
pub mod timeline;
pub mod transitions;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use corruption::Corruption;
use failure::{Failure, FailureHook};
use series::Series;
use status::{Leadership, StatusBoard};
use timeline::Timeline;
use tokio::sync::watch;

use crate::clock::Clock;
use crate::health::Health;

pub struct Monitor {
    pub clock: Clock,
    pub status: StatusBoard,
    pub leadership: watch::Sender<Leadership>,
    pub failure: Failure,
    pub corruption: Corruption,
    pub health: Health,
    pub timeline: Arc<Timeline>,
    /// Milliseconds per WAL write.
    pub log_writes: Arc<Series>,
    /// Milliseconds per snapshot.
    pub snapshot_writes: Arc<Series>,
    /// A WAL write is waiting for disk space.
    pub log_lacks_space: AtomicBool,
}

impl Monitor {
    /// With a `former` incarnation in this process, takes over its subscribers and its history.
    pub fn new(on_failure: FailureHook, on_refusal: FailureHook, former: Option<&Self>) -> Self {
        let timeline: Arc<Timeline> = former.map(|it| it.timeline.clone()).unwrap_or_default();
        Self {
            clock: Clock::start(),
            status: StatusBoard::default(),
            leadership: former.map(|it| it.leadership.clone()).unwrap_or_default(),
            failure: Failure::new(on_failure, on_refusal),
            corruption: Corruption::new(Arc::clone(&timeline)),
            health: Health::default(),
            timeline,
            log_writes: former.map(|it| it.log_writes.clone()).unwrap_or_default(),
            snapshot_writes: (former.map(|it| it.snapshot_writes.clone())).unwrap_or_default(),
            log_lacks_space: AtomicBool::new(false),
        }
    }

    pub fn log_lacks_space(&self) -> bool {
        (self.log_lacks_space).load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Default for Monitor {
    /// Calls no hook on a failure.
    fn default() -> Self {
        Self::new(Arc::new(|_| {}), Arc::new(|_| {}), None)
    }
}
