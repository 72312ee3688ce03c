//! Prints what a campaign covered and what it missed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use super::coverage::{Coverage, Pair, pairs};
use super::model::Model;
use super::planner::Rehearsal;

/// Enough walks through the model to reach the adjacent pairs that it permits.
const REHEARSAL_WALKS: u64 = 150;
const REHEARSAL_STEPS: usize = 40;

/// Prints the totals and the missing ordered pairs, and stores the status of every pair.
/// Returns whether the campaign covered all ordered pairs that this machine supports.
pub fn coverage(coverage: &Coverage, start: &Model, store: &Path) -> anyhow::Result<bool> {
    let outcomes = coverage.outcomes.iter();
    let outcomes =
        outcomes.map(|(step, [accepted, refused])| format!("{step} {accepted}/{refused}"));
    println!(
        "\nsteps accepted/refused: {}",
        Vec::from_iter(outcomes).join(", ")
    );

    let lack = |(first, second): Pair| start.lacks_for(first).or(start.lacks_for(second));
    let mut missing: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut impossible: BTreeMap<_, usize> = BTreeMap::new();
    for pair in pairs().filter(|pair| !coverage.ordered.contains(pair)) {
        match lack(pair) {
            Some(need) => *impossible.entry(need).or_default() += 1,
            None => missing.entry(pair.0).or_default().push(pair.1.to_string()),
        }
    }
    let (ordered, adjacent, total) = (
        coverage.ordered.len(),
        coverage.adjacent.len(),
        pairs().count(),
    );
    println!("ordered pairs: {ordered} of {total}; adjacent: {adjacent}");
    for (need, count) in impossible {
        println!("  impossible here: {count} pairs need {need}");
    }
    for (first, seconds) in &missing {
        println!("  missing after {first}: {}", seconds.join(" "));
    }

    let rehearsal = Rehearsal::run(start, REHEARSAL_WALKS, REHEARSAL_STEPS);
    let mut table =
        String::from("first\tsecond\tstatus\twhat kept the model from making them adjacent\n");
    for pair in pairs() {
        let status = match lack(pair) {
            Some(_) => "impossible here",
            None if coverage.adjacent.contains(&pair) => "adjacent",
            None if coverage.ordered.contains(&pair) => "ordered",
            None => "missing",
        };
        let is_reachable = status == "adjacent" || rehearsal.coverage.adjacent.contains(&pair);
        let obstacles = rehearsal.obstacles.get(&pair).filter(|_| !is_reachable);
        let needs: BTreeSet<_> = obstacles
            .into_iter()
            .flatten()
            .copied()
            .chain(lack(pair))
            .collect();
        writeln!(
            table,
            "{}\t{}\t{status}\t{}",
            pair.0,
            pair.1,
            Vec::from_iter(needs).join(", ")
        )?;
    }
    std::fs::write(store.join("pairs.tsv"), table)?;
    Ok(missing.is_empty())
}
