//! How a server has its memory: locked, because secrets must not reach the swap,
//! and in large pages, because a large state is spread over all of it.

use std::env;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use mimalloc::sys::mi_option_allow_thp;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{
    DumpableBehavior, Resource, Rlimit, getrlimit, set_dumpable_behavior, setrlimit,
};
use rustix::thread::{
    CapabilitySet, capabilities, disable_transparent_huge_pages,
    transparent_huge_pages_are_disabled,
};

/// Keeps the process's memory out of core dumps.
pub fn disable_core_dumps() -> std::io::Result<()> {
    setrlimit(
        Resource::Core,
        Rlimit {
            current: Some(0),
            maximum: Some(0),
        },
    )?;
    // The kernel ignores the limit when it pipes dumps to a program.
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// The bytes that this process may lock, unless it may lock any amount.
pub(super) fn lock_limit() -> Option<u64> {
    // The capability has no effect within a user namespace. The first one has this inode.
    let namespace = fs::read_link("/proc/self/ns/user");
    let is_exempt = namespace.is_ok_and(|it| it.as_os_str() == "user:[4026531837]")
        && capabilities(None).is_ok_and(|it| it.effective.contains(CapabilitySet::IPC_LOCK));
    getrlimit(Resource::Memlock).current.filter(|_| !is_exempt)
}

/// Locks all memory, now and later. When that is not possible the log says
/// what to do, and the server runs all the same.
pub fn lock() {
    // With a limit, memory asked for later would be refused and the process
    // with it: worse than a page in the swap.
    if let Some(bytes) = lock_limit() {
        tracing::warn!(
            limit_bytes = bytes,
            "memory is not locked and may be swapped to disk: RLIMIT_MEMLOCK is limited; grant \
             CAP_IPC_LOCK, run with `ulimit -l unlimited` (systemd: LimitMEMLOCK=infinity), or set \
             disable_mlock = true if the host has no swap"
        );
        return;
    }
    match mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT) {
        Ok(()) => tracing::info!("memory is locked"),
        Err(error) => tracing::warn!(
            %error,
            "memory could not be locked and may be swapped to disk: set disable_mlock = true if \
             the host has no swap"
        ),
    }
}

/// Starts this program anew, with the same process id, in large pages: a search
/// in a large state misses fewer translations, and memory that is new costs a
/// fraction. The C library takes that from its environment only, at its start.
/// Returns where it is done, impossible or not wanted.
pub fn use_large_pages() {
    holdfast_disk::restart_with_huge_pages();
}

/// mimalloc returns free pages to the kernel only while it frees others, so a server would
/// stay at its peak size after a burst. A thread does it, because a large purge is slow.
pub(super) fn return_free_pages_periodically() -> std::io::Result<()> {
    let purge = || {
        loop {
            thread::sleep(Duration::from_secs(1));
            mimalloc::collect(true);
        }
    };
    thread::Builder::new().name("purge".into()).spawn(purge)?;
    Ok(())
}

static HUGE_PAGES_ARE_DEFERRED: AtomicBool = AtomicBool::new(false);

/// mimalloc asks for huge pages, which would double the memory of a small server and gain
/// it nothing. `main` calls this before it allocates.
#[doc(hidden)]
pub fn defer_huge_pages() {
    let is_deferred = transparent_huge_pages_are_disabled() == Ok(false)
        && disable_transparent_huge_pages(true).is_ok();
    HUGE_PAGES_ARE_DEFERRED.store(is_deferred, Ordering::Relaxed);
    purge_only_whole_huge_pages(false);
}

/// Purging only whole huge pages avoids splitting them, but keeps most of a small heap's
/// free memory.
fn purge_only_whole_huge_pages(is_on: bool) {
    if mimalloc::option_is_enabled(mi_option_allow_thp) {
        mimalloc::option_set(mi_option_allow_thp, if is_on { 2 } else { 1 });
    }
}

pub(super) fn use_huge_pages_once_large() {
    let is_wanted = env::var_os("HOLDFAST_LARGE_PAGES").is_none_or(|value| value != "off");
    if is_wanted && HUGE_PAGES_ARE_DEFERRED.load(Ordering::Relaxed) {
        tokio::spawn(enable_huge_pages_once_large());
    }
}

async fn enable_huge_pages_once_large() {
    // Above what a flood of requests or a restore takes, which huge pages would enlarge and keep.
    const RESIDENT_KIB_MIN: u64 = 384 << 10;
    let resident_kib = || {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let (_, rest) = status.split_once("RssAnon:")?;
        rest.split_whitespace().next()?.parse::<u64>().ok()
    };
    // Often at first, while the state is being loaded.
    let mut pause = Duration::from_millis(10);
    while resident_kib().is_some_and(|kib| kib < RESIDENT_KIB_MIN) {
        tokio::time::sleep(pause).await;
        pause = (pause * 5 / 4).min(Duration::from_secs(1));
    }
    let _ = disable_transparent_huge_pages(false);
    purge_only_whole_huge_pages(true);
}
