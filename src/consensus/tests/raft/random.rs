//! Random walks of whole clusters: everything that may go wrong with messages,
//! clocks, disks, processes and operators does, by one seed; afterwards all is
//! healed and the cluster must be well within a bounded time.
//!
//! `HOLDFAST_SEED=7 cargo test --test raft random` replays one seed,
//! `HOLDFAST_SEEDS=20000` tries many, `HOLDFAST_TRACE=1` tells what happened.

use std::panic::{AssertUnwindSafe, catch_unwind};

use holdfast_consensus::raft::Role;
use holdfast_consensus::types::LogIndex;

use crate::dice::Dice;
use crate::walk::Walk;

const SEEDS_DEFAULT: u64 = 300;
const STEPS: u64 = 2500;

/// What a walk reached, to see that walks go anywhere at all.
#[derive(Debug, Default)]
struct Reached {
    commits: u64,
    terms: u64,
    snapshots: u64,
    leaders: u64,
}

fn walk(seed: u64) -> Reached {
    let mut walk = Walk::new(Dice(seed.wrapping_mul(0x1234_5678_9ABC_DEF1)), seed);
    walk.rough(STEPS);
    walk.calm();
    let status = |id| walk.cluster.status(id).expect("all are up");
    let statuses: Vec<_> = walk.cluster.ids().into_iter().map(status).collect();
    Reached {
        commits: statuses
            .iter()
            .map(|s| s.commit_index)
            .max()
            .unwrap_or(LogIndex(0))
            .0,
        terms: statuses.iter().map(|s| s.term.0).max().unwrap_or(0),
        snapshots: walk
            .cluster
            .nodes
            .values()
            .filter(|n| !n.snapshots.is_empty())
            .count() as u64,
        leaders: statuses.iter().filter(|s| s.role == Role::Leader).count() as u64,
    }
}

#[test]
fn random_walks_stay_safe_and_recover() {
    if let Ok(seed) = std::env::var("HOLDFAST_SEED") {
        eprintln!("{:?}", walk(seed.parse().expect("a seed")));
        return;
    }
    let number = |name: &str| {
        std::env::var(name)
            .ok()
            .map(|n| n.parse().expect("a number"))
    };
    let count = number("HOLDFAST_SEEDS").unwrap_or(SEEDS_DEFAULT);
    let first = number("HOLDFAST_FIRST_SEED").unwrap_or(0);
    let mut total = Reached::default();
    for seed in first..first + count {
        match catch_unwind(AssertUnwindSafe(|| walk(seed))) {
            Ok(reached) => {
                total.commits += reached.commits;
                total.terms += reached.terms;
                total.snapshots += reached.snapshots;
                total.leaders += reached.leaders;
            }
            Err(_) => panic!(
                "seed {seed} fails; replay: HOLDFAST_SEED={seed} cargo test --test raft random"
            ),
        }
    }
    eprintln!("{count} seeds: {total:?}");
    assert!(
        count < total.commits && count < total.terms,
        "the walks go nowhere: {total:?}"
    );
}
