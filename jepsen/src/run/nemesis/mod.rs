//! Nemeses inject faults. To add one, implement [`Nemesis`] in a new file and list it in
//! [`CATALOGUE`].

mod bandwidth;
mod clock;
mod corrupt;
mod database;
mod delay;
mod disk;
mod kill;
mod member;
mod partition;
mod pause;
mod power;
mod rotate;
mod schedule;
mod seal;
mod transfer;
mod turn;
mod upgrade;

use async_trait::async_trait;

use super::Options;
use super::testbed::Equipment;
pub use schedule::Schedule;
use turn::{Skipped, Turn};

/// The mode of a fault that leaves the nodes outside its targets without a quorum.
pub const NO_QUORUM: &str = "quorum";

/// A kind of fault.
#[async_trait]
trait Nemesis: Sync {
    /// The variants that make sense in this configuration. An error says what is missing.
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>>;

    /// Asks for what it needs in the testbed.
    fn equip(&self, _equipment: &mut Equipment) {}

    /// Injects one fault, calls [`Turn::hold`] and heals the fault. Returns [`Skipped`] if
    /// the fault is impossible right now.
    ///
    /// The future may be dropped at any point. Whatever would then block cleanup, such as
    /// a frozen file system, must be undone by a guard.
    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()>;
}

const CATALOGUE: [(&str, &dyn Nemesis); 15] = [
    ("kill", &kill::Kill),
    ("pause", &pause::Pause),
    ("partition", &partition::Partition),
    ("delay", &delay::Delay),
    ("bandwidth", &bandwidth::Bandwidth),
    ("member", &member::Member),
    ("seal", &seal::Seal),
    ("rotate", &rotate::Rotate),
    ("transfer", &transfer::Transfer),
    ("corrupt", &corrupt::Corrupt),
    ("clock", &clock::Clock),
    ("power", &power::Power),
    ("disk", &disk::DiskTrouble),
    ("upgrade", &upgrade::Upgrade),
    ("database", &database::Database),
];

/// The modes whose condition holds.
fn modes_if<const N: usize>(modes: [(&'static str, bool); N]) -> Vec<&'static str> {
    modes
        .into_iter()
        .filter_map(|(mode, holds)| holds.then_some(mode))
        .collect()
}
