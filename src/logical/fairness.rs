//! Shares costly work fairly between client addresses.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Semaphore, SemaphorePermit};

use super::VaultError;

/// Who is charged for a request: an IPv4 address, or the /64 that an IPv6 host controls.
/// All clients with an unknown address are one source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Source(Option<IpAddr>);

impl From<Option<IpAddr>> for Source {
    fn from(address: Option<IpAddr>) -> Self {
        Self(address.map(|address| match address.to_canonical() {
            IpAddr::V6(host) => Ipv6Addr::from_bits(host.to_bits() >> 64 << 64).into(),
            v4 => v4,
        }))
    }
}

/// A semaphore that serves the waiting sources in turn, however many requests each has.
pub struct FairQueue {
    slots: Semaphore,
    /// Only the request that holds its source's gate waits for a slot.
    gates: Mutex<HashMap<Source, Weak<Gate>>>,
}

type Gate = tokio::sync::Mutex<()>;

impl FairQueue {
    /// At most `slots` requests run at once.
    pub fn new(slots: usize) -> Self {
        Self {
            slots: Semaphore::new(slots),
            gates: Mutex::default(),
        }
    }

    /// Waits for a slot, which is free again when the result is dropped.
    pub async fn enter(&self, source: Source) -> SemaphorePermit<'_> {
        let gate = self.gate(source);
        let _first_of_source = gate.lock().await;
        self.slots.acquire().await.expect("it is never closed")
    }

    fn gate(&self, source: Source) -> Arc<Gate> {
        let mut gates = self.gates.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(gate) = gates.get(&source).and_then(Weak::upgrade) {
            return gate;
        }
        if gates.len() == gates.capacity() {
            gates.retain(|_, gate| 0 < gate.strong_count());
        }
        let gate = Arc::default();
        gates.insert(source, Arc::downgrade(&gate));
        gate
    }
}

tokio::task_local! {
    static ABANDONED: ();
}

/// Continues a `request` whose client has gone. It gets no further turn at [`compute`].
pub fn abandoned<F: Future>(request: F) -> impl Future<Output = F::Output> {
    ABANDONED.scope((), request)
}

/// Runs `work`, such as key generation or signing, off the request threads. The sources take turns
/// at one slot per core, so use [`compute_all`] for a batch. It fails once the
/// client has gone, so call it only before the request has changed anything.
pub async fn compute<T: Send + 'static>(
    source: Source,
    work: impl FnOnce() -> Result<T, VaultError> + Send + 'static,
) -> Result<T, VaultError> {
    static CORES: LazyLock<FairQueue> = LazyLock::new(|| {
        FairQueue::new(std::thread::available_parallelism().map_or(2, usize::from))
    });
    let slot = CORES.enter(source).await;
    if ABANDONED.try_with(|()| ()).is_ok() {
        return Err(VaultError::Internal(
            "the client has closed its connection".to_owned(),
        ));
    }
    let done = tokio::task::spawn_blocking(move || {
        let _slot = slot;
        work()
    });
    let failed = |_| VaultError::Internal("a cryptographic operation was interrupted".to_owned());
    done.await.map_err(failed)?
}

/// Computes the lazy `items` of a batch, and gives way to other requests between them.
pub async fn compute_all<T: Send + 'static>(
    source: Source,
    items: impl Iterator<Item = T> + Send + 'static,
) -> Result<Vec<T>, VaultError> {
    const TURN: Duration = Duration::from_millis(10);
    let (mut rest, mut done) = (Some(items), Vec::new());
    while let Some(mut items) = rest {
        let turn = move || {
            let start = Instant::now();
            while let Some(item) = items.next() {
                done.push(item);
                if TURN <= start.elapsed() {
                    return Ok((Some(items), done));
                }
            }
            Ok((None, done))
        };
        (rest, done) = compute(source, turn).await?;
    }
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(text: &str) -> Source {
        text.parse().ok().into()
    }

    #[tokio::test]
    async fn latecomer_waits_for_one_request_of_a_busy_source() {
        let (queue, served) = (Arc::new(FairQueue::new(1)), Arc::<Mutex<Vec<_>>>::default());
        let held = queue.enter(Source::default()).await;
        let mut tasks = tokio::task::JoinSet::new();
        for client in ["10.0.0.1"; 20].into_iter().chain(["10.0.0.2"]) {
            let (queue, served) = (Arc::clone(&queue), Arc::clone(&served));
            tasks.spawn(async move {
                let _slot = queue.enter(source(client)).await;
                served.lock().unwrap().push(client);
            });
            tokio::task::yield_now().await;
        }
        drop(held);
        tasks.join_all().await;
        assert_eq!(
            served.lock().unwrap()[..3],
            ["10.0.0.1", "10.0.0.2", "10.0.0.1"]
        );
    }

    #[tokio::test]
    async fn endless_batches_give_way_and_stop_once_abandoned() {
        let endless = || {
            let items = std::iter::repeat_with(|| std::thread::sleep(Duration::from_millis(1)));
            compute_all(Source::default(), items)
        };
        let cores = std::thread::available_parallelism().unwrap().get();
        let _batches = tokio::task::JoinSet::from_iter((0..=cores).map(|_| endless()));
        tokio::task::yield_now().await;
        assert_eq!(
            compute_all(Source::default(), 0..3).await.unwrap(),
            [0, 1, 2]
        );
        assert!(abandoned(endless()).await.is_err());
    }

    #[test]
    fn ipv6_hosts_are_grouped_by_prefix() {
        assert_eq!(source("2001:db8::1"), source("2001:db8::ffff:2"));
        assert_ne!(source("2001:db8::1"), source("2001:db8:0:1::1"));
        assert_ne!(source("::ffff:10.0.0.1"), source("::ffff:10.0.0.2"));
    }
}
