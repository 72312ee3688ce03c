//! Files and connections that a server may have open. They are one number, and
//! clients must not use it up: a log that finds none left for its next segment
//! counts as a disk that failed.

use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Semaphore;

/// Asks for as many as this process may have; services are often started with a
/// thousand and may have more.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = Rlimit {
        current: Some(limit.maximum.unwrap_or(MANY)),
        ..limit
    };
    // Without a number there is no limit.
    if limit
        .current
        .is_some_and(|current| Some(current) < wanted.current)
        && let Err(error) = setrlimit(Resource::Nofile, wanted)
    {
        tracing::warn!(%error, "failed to raise RLIMIT_NOFILE");
    }
}

/// One permit for each descriptor that clients may use.
pub fn client_descriptors() -> Arc<Semaphore> {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(MANY);
    let spare = usize::try_from(descriptors.saturating_sub(OWN)).unwrap_or(usize::MAX);
    Arc::new(Semaphore::new(spare.clamp(32, Semaphore::MAX_PERMITS)))
}

/// Where there is no limit.
const MANY: u64 = 1 << 20;
/// For the log, snapshots, peers, and whatever else is not a client.
const OWN: u64 = 256;
