//! Reads of tables that the page cache does not hold. They wait for the disk on the blocking pool,
//! because a hung disk must not take the asynchronous workers with it.
//!
//! That pool belongs to the process, and so does the record of these reads.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use holdfast_node::lock::Lock;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

use crate::disk::{observing_reads, without_waiting};
use crate::physical::PhysicalError;
use crate::store::View;

/// Leaves most of the pool to other work.
const READS_MAX: usize = 64;
/// For one page. A leader has handed over by then, and the router still holds the request for another attempt.
const TIMEOUT: Duration = Duration::from_millis(2700);
/// The only member has nobody to leave the request to.
const TIMEOUT_ALONE: Duration = Duration::from_secs(30);

static PERMITS: Semaphore = Semaphore::const_new(READS_MAX);
/// The running reads by their numbers.
static RUNNING: LazyLock<Mutex<BTreeMap<u64, Progress>>> = LazyLock::new(Mutex::default);

/// When a read last went on to another page. A list of a large folder may take any time.
#[derive(Clone)]
struct Progress(Arc<Mutex<Instant>>);

impl Progress {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    fn waited(&self) -> Duration {
        self.0.locked().elapsed()
    }

    /// Runs `read`, which meanwhile counts in [`longest_wait`].
    fn follow<T>(self, read: impl FnOnce() -> T) -> T {
        let _running = Running::begin(self.clone());
        observing_reads(move || *self.0.locked() = Instant::now(), read)
    }
}

struct Running(u64);

impl Running {
    fn begin(progress: Progress) -> Self {
        let mut running = RUNNING.locked();
        let number = running.last_key_value().map_or(0, |(last, _)| last + 1);
        running.insert(number, progress);
        Self(number)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.locked().remove(&self.0);
    }
}

/// The longest time for which a running read has waited for its page.
pub(crate) fn longest_wait() -> Duration {
    let longest = RUNNING.locked().values().map(Progress::waited).max();
    longest.unwrap_or_default()
}

/// Runs `read` on the blocking pool, after it has failed [`without_waiting`].
pub(crate) async fn read<T: Send + 'static>(
    view: &View,
    read: impl FnOnce(&View) -> T + Send + 'static,
) -> Result<T, PhysicalError> {
    let Ok(runtime) = Handle::try_current() else {
        return Ok(read(view));
    };
    let is_alone = view.membership().members.len() <= 1;
    let (limit, progress) = (
        if is_alone { TIMEOUT_ALONE } else { TIMEOUT },
        Progress::new(),
    );
    let mut work = std::pin::pin!(async {
        let (permit, view, progress) = (PERMITS.acquire().await, view.clone(), progress.clone());
        let read = move || {
            let _permit = permit;
            progress.follow(|| read(&view))
        };
        runtime.spawn_blocking(read).await
    });
    while let Some(left) = limit
        .checked_sub(progress.waited())
        .filter(|it| !it.is_zero())
    {
        if let Ok(done) = tokio::time::timeout(left, &mut work).await {
            return done.map_err(|_| unresponsive());
        }
    }
    Err(unresponsive())
}

fn unresponsive() -> PhysicalError {
    PhysicalError::Unavailable {
        reason: "this node's disk does not respond: try again, or use another node".into(),
    }
}

/// Runs `read` for a caller that cannot await. Another thread takes over the worker's tasks.
pub(crate) fn read_now<T>(read: impl Fn() -> T) -> T {
    without_waiting(&read).unwrap_or_else(|| {
        let read = || Progress::new().follow(&read);
        match Handle::try_current().map(|it| it.runtime_flavor()) {
            Ok(RuntimeFlavor::MultiThread) => block_in_place(read),
            _ => read(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk, RealDisk};

    #[test]
    fn wait_counts_from_the_last_page() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "page").unwrap();
        let table = RealDisk::new().open_mapped(file.path()).unwrap();
        let progress = Progress::new();
        let before_read = progress.clone().follow(|| {
            std::thread::sleep(Duration::from_millis(1));
            let now = Instant::now();
            table.read_at(0, &mut [0; 4]).unwrap();
            now
        });
        assert!(before_read <= *progress.0.locked());
    }
}
