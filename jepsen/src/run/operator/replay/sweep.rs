//! Interrupts each command that changes keys, seals or membership at every one of its effects.

use super::super::fault::{Fault, Kind, Target};
use super::plan::Plan;

/// Each line is a plan, whose last step is swept.
pub const COMMANDS: &str = include_str!("../../../../plans/sweep.txt");

/// Each fault, and whether all nodes are killed too when the command returns.
const FAULTS: [(Kind, Target, bool); 6] = [
    (Kind::Kill, Target::All, false),
    (Kind::Kill, Target::It, false),
    (Kind::Term, Target::Leader, false),
    (Kind::Seal, Target::Leader, true),
    (Kind::Kill, Target::Followers, true),
    (Kind::HangUp, Target::It, false),
];
/// A long command gets fewer faults at each effect, in turn, so that it needs about this many runs.
const RUNS: usize = 240;

/// The variants of `plan`, whose last step has `effect_count` effects.
pub fn variants(plan: &Plan, effect_count: u64) -> impl Iterator<Item = Plan> {
    let each = (RUNS / effect_count.max(1) as usize).clamp(1, FAULTS.len());
    let due = (0..effect_count as usize * each)
        .map(move |it| (1 + (it / each) as u64, it % FAULTS.len()));
    due.map(|(effect, position)| {
        let (mut plan, (kind, target, kills)) = (plan.clone(), FAULTS[position]);
        if let Some(last) = plan.actions.last_mut() {
            last.faults = vec![Fault::new(kind, target, effect, 3)];
            last.kills = kills && last.step.is_killable();
        }
        plan
    })
}

/// `plan` with a fault that it never reaches, so that it runs as its variants do until theirs.
pub fn baseline(plan: &Plan) -> Plan {
    let mut plan = plan.clone();
    if let Some(last) = plan.actions.last_mut() {
        last.faults = vec![Fault::new(Kind::Stall, Target::It, u32::MAX.into(), 0)];
    }
    plan
}
