//! The consensus crate's random tests, with the fuzzer making their choices.

#[allow(dead_code, reason = "the transcript tests use the rest")]
#[path = "../../../src/consensus/tests/raft/cluster.rs"]
mod cluster;
mod dice;
#[path = "../../../src/consensus/tests/raft/disk.rs"]
mod disk;
#[path = "../../../src/consensus/tests/raft/forged.rs"]
mod forged;
#[path = "../../../src/consensus/tests/raft/walk.rs"]
mod walk;
#[allow(dead_code, reason = "the transcript tests use the rest")]
#[path = "../../../src/consensus/tests/raft/watch.rs"]
mod watch;

use dice::Dice;

/// The first byte selects the mode; the rest are choices.
///
/// - Even: one core receives arbitrary messages and must keep its invariants.
/// - Odd: six cores exchange their own messages under faults, checked by the safety
///   observers and the executable specification.
/// - 255: the same, and the cluster must then recover, which costs far more steps.
pub fn raft(bytes: &[u8]) {
    let Some((&mode, choices)) = bytes.split_first() else {
        return;
    };
    let (dice, length) = (Dice::new(choices), choices.len() as u64);
    if mode.is_multiple_of(2) {
        return forged::listen(dice, mode.into(), length / CHOICES_PER_MESSAGE);
    }
    let mut walk = walk::Walk::new(dice, mode.into());
    walk.rough(length / CHOICES_PER_STEP);
    if mode == u8::MAX {
        walk.calm();
    }
}

const CHOICES_PER_MESSAGE: u64 = 16;
const CHOICES_PER_STEP: u64 = 3;
