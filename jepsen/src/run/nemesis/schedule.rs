//! Decides which fault comes next.
//!
//! `--overlap` lanes each alternate between a fault and a quiet period. They draw from one
//! shuffled deck rather than roll dice, so even a short run sees every nemesis, and a longer
//! one every mode. With `--every-mode`, each mode is a card of its own.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use fastrand::Rng;
use tokio::time::{sleep, sleep_until};

use super::{CATALOGUE, Nemesis, Skipped, Turn};
use crate::run::recorder::lock;
use crate::run::testbed::{Equipment, Server, Testbed};
use crate::run::{Options, Tasks};

/// The default nemeses for servers other than Holdfast.
const PORTABLE: [&str; 4] = ["kill", "pause", "partition", "delay"];
/// `--rounds` gives up on an entry after this many skips in a row.
const SKIPS_MAX: u32 = 100;
/// These modes show bugs that no other does, so `--every-mode` begins with them.
const FIRST: [&str; 3] = ["stale-leader", "mid-commit", "reset"];

/// The selected nemeses, and how often each has fired.
pub struct Schedule(Mutex<Vec<Entry>>);

/// One item of `--nemesis`, or one of its modes.
struct Entry {
    /// `NAME` or `NAME:MODE`.
    label: String,
    name: &'static str,
    nemesis: &'static dyn Nemesis,
    /// The next mode is in front.
    modes: Vec<&'static str>,
    /// Turns that were not skipped, including those in progress.
    fired: u32,
    skips_in_a_row: u32,
}

impl Schedule {
    /// Resolves `--nemesis`.
    pub fn select(options: &Options, server: &Server) -> anyhow::Result<Self> {
        let available = |with_root: bool| {
            let names = CATALOGUE.into_iter().filter_map(move |(name, nemesis)| {
                let mut equipment = Equipment::default();
                nemesis.equip(&mut equipment);
                let suits_server = server.is_holdfast() || PORTABLE.contains(&name);
                (suits_server && (with_root || !equipment.disks)).then_some(name)
            });
            names.filter_map(|name| Entry::parse(name, options).ok())
        };
        let mut entries = Vec::new();
        if options.nemesis.is_empty() {
            entries.extend(available(true));
        }
        for label in &options.nemesis {
            match label.as_str() {
                "none" => {}
                "all" => entries.extend(available(true)),
                "rootless" => entries.extend(available(false)),
                _ => entries.push(Entry::parse(label, options)?),
            }
        }
        let mut rng = Rng::with_seed(options.seed);
        rng.shuffle(&mut entries);
        // Each nemesis lists its most revealing mode first.
        entries
            .iter_mut()
            .for_each(|entry| rng.shuffle(&mut entry.modes[1..]));
        if options.every_mode {
            let mut ranked = Vec::from_iter(entries.iter().flat_map(Entry::split));
            ranked.sort_by_key(|(rank, _)| *rank);
            entries = ranked.into_iter().map(|(_, entry)| entry).collect();
        }
        Ok(Self(Mutex::new(entries)))
    }

    pub fn names(&self) -> Vec<String> {
        lock(&self.0)
            .iter()
            .map(|entry| entry.label.clone())
            .collect()
    }

    pub fn equip(&self, equipment: &mut Equipment) {
        lock(&self.0)
            .iter()
            .for_each(|entry| entry.nemesis.equip(equipment));
    }

    /// Spawns the lanes. They end after the deadline, with their faults healed.
    pub fn start(
        self: &Arc<Self>,
        bed: &Arc<Testbed>,
        deadline: Instant,
        rng: &mut Rng,
        tasks: &mut Tasks,
    ) {
        for _ in 0..bed.options.overlap {
            tasks.spawn(Arc::clone(self).lane(Arc::clone(bed), deadline, rng.fork()));
        }
    }

    async fn lane(
        self: Arc<Self>,
        bed: Arc<Testbed>,
        deadline: Instant,
        mut rng: Rng,
    ) -> anyhow::Result<()> {
        sleep(Duration::from_millis(rng.u64(1000..2000))).await;
        loop {
            let rounds = bed.options.rounds.max(bed.options.every_mode.into());
            let quota = (deadline <= Instant::now()).then_some(rounds);
            let Some((index, name, nemesis, mode)) = self.draw(quota) else {
                sleep_until(deadline.into()).await;
                return Ok(());
            };
            let mut turn = Turn::new(&bed, name, mode, rng.fork());
            let outcome = nemesis.inject(&mut turn).await;
            drop(turn);
            let was_skipped = outcome.as_ref().is_err_and(|error| error.is::<Skipped>());
            lock(&self.0)[index].finish_turn(mode, was_skipped);
            if was_skipped {
                sleep(Duration::from_millis(300)).await;
                continue;
            }
            outcome.with_context(|| format!("nemesis {name}:{mode}"))?;
            if bed.options.is_serial() {
                bed.converge().await?;
            }
            sleep(Duration::from_millis(rng.u64(500..2500))).await;
        }
    }

    /// The entry that is furthest behind, among those that have fired less than `quota`.
    fn draw(
        &self,
        quota: Option<u32>,
    ) -> Option<(usize, &'static str, &'static dyn Nemesis, &'static str)> {
        let mut entries = lock(&self.0);
        let is_due = |it: &Entry| {
            quota.is_none_or(|quota| it.fired < quota && it.skips_in_a_row < SKIPS_MAX)
        };
        let due = entries
            .iter_mut()
            .enumerate()
            .filter(|(_, entry)| is_due(entry));
        let (index, entry) = due.min_by_key(|(_, entry)| entry.progress())?;
        let mode = entry.modes[0];
        entry.modes.rotate_left(1);
        entry.fired += 1;
        Some((index, entry.name, entry.nemesis, mode))
    }
}

impl Entry {
    fn parse(label: &str, options: &Options) -> anyhow::Result<Self> {
        let (wanted, mode) = label.split_once(':').unwrap_or((label, ""));
        let found = CATALOGUE.into_iter().find(|(name, _)| *name == wanted);
        let (name, nemesis) = found.with_context(|| {
            let known = CATALOGUE.map(|(name, _)| name).join(", ");
            format!("unknown nemesis {wanted:?}: expected {known}, all, rootless or none")
        })?;
        let mut modes = nemesis
            .modes(options)
            .with_context(|| format!("cannot run nemesis {name}"))?;
        let known = modes.join(", ");
        modes.retain(|it| mode.is_empty() || *it == mode);
        ensure!(
            !modes.is_empty(),
            "in this configuration, {name} has the modes {known}; not {mode:?}"
        );
        Ok(Self {
            label: label.to_owned(),
            name,
            nemesis,
            modes,
            fired: 0,
            skips_in_a_row: 0,
        })
    }

    /// An entry for each mode, with its rank in the deck. The ranks spread a nemesis's modes
    /// evenly, so that the faults that exclude each other do not all come at the end.
    fn split(&self) -> impl Iterator<Item = (usize, Self)> {
        self.modes.iter().enumerate().map(|(position, &mode)| {
            let entry = Self {
                label: format!("{}:{mode}", self.name),
                modes: vec![mode],
                ..*self
            };
            match FIRST.contains(&mode) {
                true => (0, entry),
                false => (1 + 100 * position / self.modes.len(), entry),
            }
        })
    }

    /// Passes through its modes, in arbitrary units. Repeated skips count too, so that an
    /// impossible fault cannot starve the others.
    fn progress(&self) -> usize {
        (1000 * self.fired + 500 * (self.skips_in_a_row / 4)) as usize / self.modes.len()
    }

    fn finish_turn(&mut self, mode: &str, was_skipped: bool) {
        self.fired -= u32::from(was_skipped);
        self.skips_in_a_row = if was_skipped {
            self.skips_in_a_row + 1
        } else {
            0
        };
        // A skipped mode gets a few more chances before the next one is tried.
        if !self.skips_in_a_row.is_multiple_of(4) {
            self.modes.sort_by_key(|it| *it != mode);
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    /// The faults of a run whose time limit has passed. Every other turn is skipped.
    fn faults_past_the_limit(arguments: &str) -> Vec<String> {
        let options = Options::parse_from(arguments.split(' '));
        let server = Server {
            program: "holdfast".into(),
            version: "Holdfast".to_owned(),
        };
        let schedule = Schedule::select(&options, &server).unwrap();
        let (mut fired, mut is_skipped) = (Vec::new(), true);
        while let Some((index, name, _, mode)) = schedule.draw(Some(1)) {
            lock(&schedule.0)[index].finish_turn(mode, is_skipped);
            fired.extend((!is_skipped).then(|| format!("{name}:{mode}")));
            is_skipped = !is_skipped;
        }
        fired
    }

    #[test]
    fn default_run_fires_every_mode_and_rounds_only_every_nemesis() {
        let fired = faults_past_the_limit("run --nemesis kill,partition");
        assert_eq!(fired.len(), 5 + 10, "{fired:?}");
        for mode in FIRST {
            assert!(fired[..3].contains(&format!("partition:{mode}")));
        }
        let fired = faults_past_the_limit("run --nemesis kill,partition --rounds 1");
        assert_eq!(fired.len(), 2, "{fired:?}");
    }
}
