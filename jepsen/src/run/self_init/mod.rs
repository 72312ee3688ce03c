//! The `self-init` workload: identically configured nodes start under kills and partitions, and
//! must form exactly one, fully configured cluster. Each seed is one start-up.

mod client;
mod startup;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use anyhow::{anyhow, ensure};
use futures_util::{StreamExt, stream};
use jepsen::store::Verdict;

use super::Options;
use super::testbed::Server;
use client::Violation;
use startup::Startup;

/// Runs start-ups until the time limit has passed and there were `--rounds` of them.
pub async fn run(options: Options) -> anyhow::Result<Verdict> {
    let is_alone = options.workload == ["self-init"] && options.nemesis.is_empty();
    ensure!(is_alone, "self-init runs alone, with faults of its own");
    let server = Server::identify(options.server.as_deref())?;
    ensure!(
        server.is_holdfast(),
        "the self-init workload needs Holdfast"
    );
    let store = super::create_store(&options)?;
    tokio::select! {
        biased;
        () = crate::interrupted() => Err(anyhow!("interrupted")),
        verdict = campaign(&options, &server.program, &store) => verdict,
    }
}

async fn campaign(options: &Options, program: &Path, store: &Path) -> anyhow::Result<Verdict> {
    let (begun, rounds) = (Instant::now(), u64::from(options.rounds.max(1)));
    let has_time = || begun.elapsed().as_secs() < options.time_limit.into();
    let numbers = (0..).take_while(|number| *number < rounds || has_time());
    let one = async |number| {
        let seed = options.seed.wrapping_add(number);
        let mut startup = Startup::new(program, seed, options.keep)?;
        let result = startup.run().await;
        if result.is_err() {
            startup.save(&store.join(format!("seed-{seed}")))?;
        }
        anyhow::Ok((seed, result, std::mem::take(&mut startup.events)))
    };
    let results = stream::iter(numbers).map(one);
    let mut results = std::pin::pin!(results.buffer_unordered(options.operator.jobs.into()));
    let (mut count, mut totals) = (0, BTreeMap::<&str, usize>::new());
    while let Some((seed, result, events)) = results.next().await.transpose()? {
        if let Err(error) = result {
            let violation: Violation = error.downcast()?;
            for (time, kind, subject) in events {
                println!("{time:>8.2?}  {kind} {subject}");
            }
            println!(
                "Invalid      self-init: {violation}; logs in {}",
                store.display()
            );
            println!("Repeat it with --seed {seed} --rounds 1 --time-limit 0");
            return Ok(Verdict::Invalid);
        }
        (events.iter()).for_each(|(_, kind, _)| *totals.entry(kind).or_default() += 1);
        count += 1;
    }
    println!("Valid        self-init: {count} start-ups, each with one cluster; {totals:?}");
    Ok(Verdict::Valid)
}
