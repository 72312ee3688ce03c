//! When a secondary tries again after a failure. Fetching changes that it cannot store would
//! only load the primary, so it first checks locally whether the obstacle is gone.

use std::time::{Duration, Instant};

use super::Replication;
use crate::physical::PhysicalError;
use crate::vault::storage::Session;
use crate::vault::{Result, VaultError};

pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Why this cluster cannot store what its primary sends.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Obstacle {
    Disk,
    Quota,
    KeyService,
}

impl Obstacle {
    pub(super) fn of(error: &VaultError) -> Option<Self> {
        use PhysicalError::{DiskFull, MemoryFull, VotersFull};
        match error {
            VaultError::Physical(DiskFull { .. } | VotersFull { .. }) => Some(Self::Disk),
            VaultError::Physical(MemoryFull { .. }) => Some(Self::Quota),
            _ => None,
        }
    }

    /// Fails while the obstacle remains. The quota is compared with the primary's size later.
    pub(super) async fn probe(self, replication: &Replication, session: &Session) -> Result<()> {
        match self {
            Self::Disk => Ok(replication.storage.log()?.check_room_to_restore(0)?),
            Self::Quota => Ok(()),
            Self::KeyService => replication.seal.seal_in_use(session).await.map(drop),
        }
    }

    pub(super) fn remedy(self) -> &'static str {
        match self {
            Self::Disk => "DR replication is paused until this cluster has free disk space",
            Self::Quota => {
                "DR replication is paused until the primary's data fits this cluster's \
                 memory_quota_bytes"
            }
            Self::KeyService => "DR replication is paused until this cluster's key service works",
        }
    }
}

/// Reset by a completed round, and by the operator's changes.
#[derive(Default)]
pub(super) struct Retry {
    pub(super) obstacle: Option<Obstacle>,
    /// The primary has begun to send a round that is not stored yet.
    pub(super) is_fetching: bool,
    wasted_rounds: u32,
    not_before: Option<Instant>,
}

impl Retry {
    pub(super) fn is_due(&self) -> bool {
        self.not_before.is_none_or(|time| time <= Instant::now())
    }

    pub(super) fn back_off(&mut self) {
        let mut delay = self.obstacle.map_or(Duration::ZERO, |_| PROBE_INTERVAL);
        if std::mem::take(&mut self.is_fetching) {
            let factor = 2u32.saturating_pow(self.wasted_rounds);
            delay = delay.max(RETRY_INTERVAL * factor).min(BACKOFF_MAX);
            self.wasted_rounds = self.wasted_rounds.saturating_add(1);
        }
        self.not_before = Some(Instant::now() + delay);
    }
}
