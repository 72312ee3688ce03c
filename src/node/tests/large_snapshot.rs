//! A snapshot that is far larger than the memory that it may take. This test has its own process,
//! because it measures that memory. `SNAPSHOT_MEGABYTES` sets the size.

#[path = "library/site.rs"]
mod site;

use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use holdfast_node::*;
use site::Site;

const MEGABYTE: usize = 1 << 20;
/// For two nodes together, beyond what they take when idle.
const GROWTH_MEGABYTES_MAX: u64 = 150;

static SAVES: AtomicU64 = AtomicU64::new(0);

/// Stands for a state on disk of so many megabytes. Each starts with its number.
#[derive(Default)]
struct Volume(u64);

impl StateMachine for Volume {
    type View = u64;
    type Output = ();

    fn apply(&mut self, command: Command<'_>) -> io::Result<()> {
        self.0 += command.bytes().len() as u64;
        Ok(())
    }

    fn view(&self) -> u64 {
        self.0
    }

    fn save(view: &u64, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        SAVES.fetch_add(1, Relaxed);
        let rest = vec![7; MEGABYTE - 8];
        (0..*view).try_for_each(|it| to.write_all(&it.to_le_bytes()).and(to.write_all(&rest)))
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        let mut block = vec![0; MEGABYTE];
        while from.read_exact(&mut block).is_ok() {
            assert_eq!(block[..8], self.0.to_le_bytes());
            self.0 += 1;
        }
        Ok(())
    }
}

fn peak_megabytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status
        .lines()
        .find_map(|it| it.strip_prefix("VmHWM:"))
        .unwrap();
    line.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
}

#[tokio::test]
async fn large_snapshot_is_saved_once_sent_and_loaded_in_bounded_memory() {
    let size = std::env::var("SNAPSHOT_MEGABYTES").map_or(400, |it| it.parse().unwrap());
    let site = Site::new(60);
    let [first, second] = ["a", "b"].map(|name| site.options(name));
    let a = Node::open(first.clone(), Volume::default).await.unwrap();
    let b = Node::open(second, Volume::default).await.unwrap();
    a.bootstrap().await.unwrap();
    // The log then no longer reaches back, so that a joiner needs a snapshot.
    for _ in 0..5 {
        for _ in 0..4 {
            a.propose([]).await.unwrap();
        }
        a.snapshot().await.unwrap();
    }
    // The schedule takes one at each fourth entry. None may fall on the next two.
    while a.status().borrow().applied_index % 4 != 0 {
        a.propose([]).await.unwrap();
    }
    a.snapshot().await.unwrap();
    let (idle, saves, begun) = (peak_megabytes(), SAVES.load(Relaxed), Instant::now());
    a.propose(vec![0; size]).await.unwrap();
    let index = a.snapshot().await.unwrap();
    assert_eq!(SAVES.load(Relaxed) - saves, 1);
    println!("saved {size} MiB in {:.1?}", begun.elapsed());

    let begun = Instant::now();
    b.join(a.admit(b.join_request(Suffrage::NonVoter)).await.unwrap())
        .await
        .unwrap();
    let mut status = b.status();
    let loaded = status.wait_for(|it| index < it.applied_index);
    let limit = Duration::from_secs(60 + size as u64 / 4);
    assert_eq!(
        tokio::time::timeout(limit, loaded)
            .await
            .unwrap()
            .unwrap()
            .snapshot_index,
        index
    );
    assert_eq!(*b.read_stale(), size as u64);
    let growth = peak_megabytes() - idle;
    println!(
        "sent and loaded it in {:.1?}; the peak memory grew by {growth} MiB",
        begun.elapsed()
    );
    assert!(growth < GROWTH_MEGABYTES_MAX, "{growth} MiB");
    tokio::join!(a.stop(), b.stop());
}
