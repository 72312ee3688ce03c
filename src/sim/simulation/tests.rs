//! A state machine with and without bugs.

use std::io::{self, Read, Write};
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

use holdfast_node::{Command, SnapshotReader, SnapshotWriter};

use super::*;
use crate::Mark;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    NondeterministicApply,
    LossyLoad,
}

/// Adds a command's second byte to the counter that its first byte selects.
struct Counters {
    values: [u8; 16],
    bug: Bug,
    has_digest: bool,
    /// Stands for a clock.
    ticks: Arc<AtomicU8>,
}

impl StateMachine for Counters {
    type View = [u8; 16];
    type Output = ();

    fn apply(&mut self, command: Command<'_>) -> io::Result<()> {
        let value = &mut self.values[usize::from(command.bytes()[0] % 16)];
        *value = value.wrapping_add(command.bytes()[1]);
        if self.bug == Bug::NondeterministicApply {
            *value ^= self.ticks.fetch_add(1, Relaxed);
        }
        Ok(())
    }

    fn view(&self) -> [u8; 16] {
        self.values
    }

    fn save(view: &[u8; 16], to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        to.write_all(view)
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        from.read_exact(&mut self.values)?;
        if self.bug == Bug::LossyLoad {
            self.values[15] = 0;
        }
        Ok(())
    }

    fn digest(&self) -> Option<u128> {
        self.has_digest.then(|| u128::from_le_bytes(self.values))
    }
}

fn simulation(bug: Bug, has_digest: bool) -> Simulation<Counters> {
    let ticks = Arc::default();
    let new = move || Counters {
        values: [0; 16],
        bug,
        has_digest,
        ticks: Arc::clone(&ticks),
    };
    Simulation::new(new, |random| random.to_le_bytes().into())
}

/// `SIM_SEEDS` sets the number of seeds.
#[test]
fn correct_machine_passes_under_faults() {
    let seeds = std::env::var("SIM_SEEDS").map_or(10, |it| it.parse().unwrap());
    let mut unseen = vec![
        Mark::WriteDone,
        Mark::FollowerRead,
        Mark::PowerCut,
        Mark::Partitioned,
        Mark::SnapshotRestored,
        Mark::RestartedWithSnapshot,
        Mark::Joined,
    ];
    let mut errors = Vec::new();
    for seed in 0..seeds {
        let outcome = run_with(
            &simulation(Bug::None, seed % 2 == 1),
            &Plan::draw(seed),
            false,
        );
        unseen.retain(|mark| outcome.coverage.count(*mark) == 0);
        errors.extend(
            outcome
                .failure
                .map(|failure| SimulationError { seed, failure }),
        );
    }
    assert!(errors.is_empty(), "{errors:#?}");
    assert_eq!(unseen, []);
}

fn assert_found(bug: Bug) {
    for has_digest in [false, true] {
        let error = simulation(bug, has_digest).run(0..10).unwrap_err();
        assert_eq!(error.failure.kind, "StateMachine", "{error}");
        println!("{error}");
    }
}

#[test]
fn nondeterministic_apply_is_found() {
    assert_found(Bug::NondeterministicApply);
}

#[test]
fn load_that_loses_state_is_found() {
    assert_found(Bug::LossyLoad);
}

#[test]
fn violated_invariant_names_a_seed_that_replays() {
    let simulation = simulation(Bug::None, false).invariant(|_| Ok(()));
    simulation.run([3]).unwrap();
    let simulation = simulation.invariant(|view| match view.iter().max() {
        Some(100..) => Err("a counter is too high".into()),
        _ => Ok(()),
    });
    let error = simulation.run(3..10).unwrap_err();
    for part in ["seed 3: ", "a counter is too high", "trace(3)"] {
        assert!(format!("{error:?}").contains(part), "{error}");
    }
    let trace = simulation.trace(error.seed);
    assert!(trace.trim_end().ends_with(&error.failure.details));
    assert!(trace == simulation.trace(error.seed));
}
