//! A violation with the sequence that leads to it.

use std::fs;
use std::path::{Path, PathBuf};

use super::machine::Machine;
use super::shrink::shrink;
use super::step::{Action, Step, print};
use super::violation::Violation;
use super::walk::Walk;

/// Violations of one kind fail the same check after the same step.
pub type Kind = (&'static str, Option<Step>);

pub struct Finding {
    pub violation: Violation,
    pub actions: Vec<Action>,
    /// The seed of the walk that found it.
    pub seed: u64,
    /// How many walks ended in a violation of its kind.
    pub count: usize,
    has_recurred: bool,
    /// Whether the walk failed only when it healed the clusters.
    needs_healing: bool,
    transcript: String,
    directory: PathBuf,
}

impl Finding {
    /// Stores a failed walk's commands and logs in a new directory below `store`.
    pub fn new(violation: Violation, walk: &Walk, seed: u64, store: &Path) -> anyhow::Result<Self> {
        let finding = Self {
            violation,
            actions: walk.actions.clone(),
            seed,
            count: 1,
            has_recurred: false,
            needs_healing: walk.is_healing,
            transcript: walk.transcript(),
            directory: store.join(format!("walk-{seed}")),
        };
        finding.save(walk).map(|()| finding)
    }

    pub fn kind(&self) -> Kind {
        (self.violation.claim, self.actions.last().map(|it| it.step))
    }

    /// Replays ever shorter sequences, and keeps the last that fails the same check.
    pub async fn shrink(&mut self, machine: &Machine) {
        let actions = self.actions.clone();
        let fails = async |candidate: Vec<Action>| {
            let mut walk = Walk::new(machine).ok()?;
            let mut outcome = walk.replay(&candidate).await;
            if outcome.is_ok() && self.needs_healing {
                outcome = walk.heal().await;
            }
            let violation: Violation = outcome.err()?.downcast().ok()?;
            // Healing adds steps, and the shrinker must make progress.
            let length_max = candidate.len().max(self.actions.len() - 1);
            if violation.claim != self.violation.claim || length_max < walk.actions.len() {
                return None;
            }
            (self.violation, self.has_recurred) = (violation, true);
            (self.actions, self.transcript) = (walk.actions.clone(), walk.transcript());
            if let Err(error) = self.save(&walk) {
                eprintln!("harness: {error:#}");
            }
            Some(walk.actions)
        };
        shrink(actions, fails).await;
    }

    pub fn print(&self) {
        println!("\n{}", self.violation);
        let recurrence = if self.has_recurred {
            "shrunk"
        } else {
            "not shrunk"
        };
        let (count, seed, directory) = (self.count, self.seed, self.directory.display());
        println!("  ended {count} walks; walk {seed}, {recurrence}; logs in {directory}");
        println!("  --replay '{}'", print(&self.actions));
        if self.has_recurred {
            (self.transcript.lines()).for_each(|line| println!("    {line}"));
        }
    }

    fn save(&self, walk: &Walk) -> anyhow::Result<()> {
        let _ = fs::remove_dir_all(&self.directory);
        fs::create_dir_all(&self.directory)?;
        let (violation, sequence) = (&self.violation, print(&self.actions));
        let text = format!(
            "# {violation}\n# --replay '{sequence}'\n{}",
            self.transcript
        );
        fs::write(self.directory.join("commands.txt"), text)?;
        walk.save_logs(&self.directory)
    }
}
