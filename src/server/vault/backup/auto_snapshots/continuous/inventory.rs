//! Compares a schedule's record with its destination, which can lose files at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};

use super::format::{Batch, fetch};
use super::listing::Listing;
use super::stream::{Position, Stream, Window, windows};
use super::{Archiving, continuous_name, failed, open};
use crate::depot::{Objects, Presence, Probe};
use crate::vault::backup::auto_snapshots::Schedules;
use crate::vault::backup::auto_snapshots::read_config;
use crate::vault::backup::auto_snapshots::record::Record;
use crate::vault::{Result, VaultError, lock};

/// Between the checks that nobody asks for.
const INTERVAL_MIN: Duration = Duration::from_secs(60);
/// The active node spends at most a tenth of its time on checks.
const REST_FACTOR: u32 = 10;
/// A check that is quicker than this is repeated for every request.
const QUICK: Duration = Duration::from_secs(2);
/// How long a request waits for its check.
const WAIT_MAX: Duration = Duration::from_secs(5);
const REQUESTS_MAX: usize = 16;
/// Further holes of a stream count as one.
const HOLES_MAX: usize = 64;

/// What a destination lacked. Files that were written since count as present.
#[derive(Default)]
pub(crate) struct Inventory {
    /// The snapshots that are missing or unreadable.
    pub(crate) snapshots: BTreeMap<String, Presence>,
    /// By folder: the indexes of the bases that lack their file.
    bases: BTreeSet<(String, u64)>,
    /// By folder, in order: where the changes stop, and the last index that is missing.
    holes: BTreeMap<String, Vec<(Position, u64)>>,
    /// Why a part of the check failed. Its files count as present.
    pub(crate) error: Option<String>,
}

struct Check {
    begun: Instant,
    took: Duration,
    inventory: Arc<Inventory>,
}

/// The checks of one schedule.
#[derive(Default)]
struct Checks {
    last: Mutex<Option<Check>>,
    /// A check keeps it beyond its request, so that a hung folder blocks only one check's threads.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
pub(crate) struct Inventories {
    by_schedule: Mutex<BTreeMap<String, Arc<Checks>>>,
}

impl Check {
    /// How long the active node waits before the next one.
    fn rest(&self) -> Duration {
        INTERVAL_MIN.max(self.took * REST_FACTOR)
    }

    /// Whether it took too long to repeat for each request, and is younger than so many rests.
    fn stands_for(&self, rests: u32) -> bool {
        let is_slow = QUICK < self.took && self.inventory.error.is_none();
        is_slow && self.begun.elapsed() < self.rest() * rests
    }
}

impl Checks {
    fn satisfying(&self, test: impl FnOnce(&Check) -> bool) -> Option<Arc<Inventory>> {
        let last = lock(&self.last);
        last.as_ref()
            .filter(|it| test(it))
            .map(|it| Arc::clone(&it.inventory))
    }
}

impl Inventories {
    /// Makes the next checks due.
    pub(crate) fn expire(&self) {
        lock(&self.by_schedule).clear();
    }

    pub(crate) fn last(&self, name: &str) -> Arc<Inventory> {
        self.of(name).satisfying(|_| true).unwrap_or_default()
    }

    fn of(&self, name: &str) -> Arc<Checks> {
        Arc::clone(lock(&self.by_schedule).entry(name.to_owned()).or_default())
    }

    /// Whether the last batches of `stream` follow a readable base without a hole.
    pub(super) fn has_base(&self, stream: &Stream) -> bool {
        let is_usable = |inventory: &Inventory, base| {
            let mut holes = inventory.holes_of(stream).iter();
            inventory.has(stream, base) && holes.all(|(_, last)| *last <= base.index)
        };
        let checks = lock(&self.by_schedule);
        let known = Vec::from_iter(checks.values().filter_map(|it| it.satisfying(|_| true)));
        (stream.bases.iter()).any(|base| known.iter().all(|it| is_usable(it, base)))
    }
}

impl Inventory {
    fn failed(reason: impl Display) -> Self {
        Self {
            error: Some(format!("failed to check the destination: {reason}")),
            ..Self::default()
        }
    }

    /// `head` is from before the listing, so the destination must have everything up to it.
    async fn read(objects: &Objects, record: &Record, head: Option<(String, Position)>) -> Self {
        let mut inventory = Self::default();
        if record.place() != objects.place() {
            return inventory;
        }
        let streams = record.streams(record.place());
        for window in windows(streams, head.as_ref()) {
            if let Err(error) = inventory.add_stream(objects, &window).await {
                inventory.error = Self::failed(error).error;
            }
        }
        // A window needs a base that can be read.
        let bases = BTreeSet::from_iter(streams.iter().flat_map(|it| &it.bases).map(|it| &it.name));
        let probed = |name: String| match bases.contains(&name) {
            true => (name, Probe::FirstByte),
            false => (name, Probe::Metadata),
        };
        let names = Vec::from_iter(record.stored_names().into_iter().map(probed));
        for (name, found) in presence(objects, names).await {
            match found {
                Presence::Readable => {}
                Presence::Unknown(error) => inventory.error = Self::failed(error).error,
                _ => drop(inventory.snapshots.insert(name, found)),
            }
        }
        inventory
    }

    fn has(&self, stream: &Stream, base: &super::Base) -> bool {
        !self.snapshots.contains_key(&base.name)
            && !self.bases.contains(&(stream.folder.clone(), base.index))
    }

    fn holes_of(&self, stream: &Stream) -> &[(Position, u64)] {
        self.holes.get(&stream.folder).map_or(&[], Vec::as_slice)
    }

    /// The parts of `whole` that its files can recover.
    pub(super) fn parts_of<'a>(&self, whole: &Window<'a>) -> Vec<Window<'a>> {
        let (stream, mut parts) = (whole.stream, Vec::<Window<'a>>::new());
        let bases = (stream.bases.iter()).filter(|it| whole.start.index <= it.index);
        for base in bases.filter(|it| self.has(stream, it)) {
            let hole = self
                .holes_of(stream)
                .iter()
                .find(|(_, last)| base.index < *last);
            let (start, mut end) = (base.position(), hole.map_or(whole.end, |(stop, _)| *stop));
            // The original of a copy may have gone on writing to the stream.
            end.time = end.time.min(whole.end.time);
            let is_new = parts.last().is_none_or(|it| it.end.index < start.index);
            if is_new && start.index <= end.index && start.time <= end.time {
                parts.push(Window {
                    stream,
                    start,
                    end,
                    is_cut_short: hole.is_some(),
                });
            }
        }
        parts
    }

    async fn add_stream(&mut self, objects: &Objects, window: &Window<'_>) -> Result<()> {
        let (stream, from) = (window.stream, window.start.index);
        let listing = Listing::read(objects, &stream.folder, from)
            .await
            .map_err(failed)?;
        let lost = stream
            .bases
            .iter()
            .filter(|it| from <= it.index && !listing.bases.contains(&it.index));
        self.bases
            .extend(lost.map(|it| (stream.folder.clone(), it.index)));
        let mut missing = listing.missing(from, window.end.index);
        // Only the first hole after each base ends a window.
        let firsts = stream
            .bases
            .iter()
            .filter_map(|base| missing.iter().find(|it| base.index < it.last));
        let firsts = BTreeSet::from_iter(firsts.map(|it| it.after));
        missing.retain(|it| firsts.contains(&it.after));
        let holes = self.holes.entry(stream.folder.clone()).or_default();
        for (number, hole) in missing.into_iter().enumerate() {
            // A batch that cannot be read ends no window, so its base has none.
            let batch = match hole.preceding.filter(|_| number < HOLES_MAX) {
                Some(name) => fetch::<Batch>(objects, stream, name)
                    .await
                    .ok()
                    .and_then(Result::ok),
                None => None,
            };
            holes.push((batch.map(|it| it.end()).unwrap_or_default(), hole.last));
        }
        Ok(())
    }
}

/// Looks for each of the snapshots `names`.
pub(crate) async fn presence(
    objects: &Objects,
    names: Vec<(String, Probe)>,
) -> BTreeMap<String, Presence> {
    let look = |(name, probe): (String, Probe)| async move {
        let found = objects.presence(&name, probe).await;
        (name, found)
    };
    let all = stream::iter(names).map(look).buffered(REQUESTS_MAX);
    all.collect().await
}

impl Archiving {
    pub(crate) fn has_base(&self, stream: &Stream) -> bool {
        self.inventories.has_base(stream)
    }
}

impl Schedules {
    /// Checks the continuous schedule's destination, if that is due.
    pub(crate) async fn check_destination(&self) -> Result<()> {
        let session = self.storage.local_session().await?;
        if let Some(name) = continuous_name(&session).await?
            && self.archiving.folder().is_some()
        {
            drop(session);
            self.check(&name, |it| it.begun.elapsed() < it.rest()).await;
        }
        Ok(())
    }

    /// The state of the destination now, or at the last check if checks are slow.
    pub(in crate::vault::backup) async fn inventory(&self, name: &str) -> Arc<Inventory> {
        let asked = Instant::now();
        self.check(name, |it| asked <= it.begun || it.stands_for(1))
            .await
    }

    /// Makes a check unless the last one `is_recent`, and waits a while for it.
    async fn check(&self, name: &str, is_recent: impl Fn(&Check) -> bool) -> Arc<Inventory> {
        let checks = self.archiving.inventories.of(name);
        let checking = async {
            if let Some(recent) = checks.satisfying(&is_recent) {
                return Ok(recent);
            }
            let turn = Arc::clone(&checks.turn).lock_owned().await;
            if let Some(recent) = checks.satisfying(&is_recent) {
                return Ok(recent);
            }
            let (begun, session) = (Instant::now(), self.storage.local_session().await?);
            let Some((config, _)) = read_config(&session, name).await? else {
                return Ok(Arc::default());
            };
            let (record, _) = self.read_record(&session, name).await?;
            let (head, checks) = (
                self.archiving.progress().and_then(|it| it.head),
                Arc::clone(&checks),
            );
            let task = tokio::spawn(async move {
                let inventory = Arc::new(match open(&config) {
                    Ok(objects) => Inventory::read(&objects, &record, head).await,
                    Err(error) => Inventory::failed(error),
                });
                *lock(&checks.last) = Some(Check {
                    begun,
                    took: begun.elapsed(),
                    inventory: Arc::clone(&inventory),
                });
                drop(turn);
                inventory
            });
            drop(session);
            task.await
                .map_err(|error| VaultError::Internal(error.to_string()))
        };
        match tokio::time::timeout(WAIT_MAX, checking).await {
            Ok(outcome) => outcome.unwrap_or_else(|error| Arc::new(Inventory::failed(error))),
            Err(_) => (checks.satisfying(|it| it.stands_for(2))).unwrap_or_else(|| {
                Arc::new(Inventory::failed(format!("it takes over {WAIT_MAX:?}")))
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Base;
    use super::super::stream::End;
    use super::*;

    #[test]
    fn base_after_the_last_batch_stays_recoverable_when_its_stream_ends() {
        let at = |index| Position { index, time: index };
        let base = |index| Base {
            index,
            time: index,
            ..Base::default()
        };
        for (bases, expected) in [(vec![7], vec![(7, 7)]), (vec![2, 7], vec![(2, 5), (7, 7)])] {
            let mut streams = [Stream::new(("a", "b"), String::new(), at(1))];
            streams[0].bases = bases.into_iter().map(base).collect();
            streams[0].end = Some(End {
                position: at(5),
                reason: "a restart".into(),
            });
            let (inventory, windows) = (Inventory::default(), windows(&streams, None));
            let parts = windows.iter().flat_map(|it| inventory.parts_of(it));
            let found = Vec::from_iter(parts.map(|it| (it.start.index, it.end.index)));
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn hole_never_extends_a_window() {
        let stream = Stream {
            bases: vec![Base::default()],
            ..Stream::default()
        };
        let whole = stream.window(Some(Position { index: 9, time: 50 }));
        for (stop, end) in [(40, 40), (60, 50)] {
            let (index, time) = (5, stop);
            let inventory = Inventory {
                holes: [(String::new(), vec![(Position { index, time }, 7)])].into(),
                ..Inventory::default()
            };
            let parts = inventory.parts_of(whole.as_ref().unwrap());
            assert_eq!(parts[0].end, Position { index, time: end });
        }
    }
}
