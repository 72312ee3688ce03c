//! Which of a record's files the schedule owns, keeps and deletes.

use std::collections::{BTreeMap, BTreeSet};

use super::{Record, Snapshot, Stream, snapshot_time};
use crate::depot::{Objects, Presence};

/// Further extra snapshots count against `retain`.
pub(super) const EXTRA_MAX: usize = 8;
/// Beyond `retain` and this many, the oldest missing snapshots are forgotten.
const MISSING_MAX: usize = 16;

impl Record {
    /// The snapshots and folders that this branch owns, and `with_inherited` the others too.
    pub(crate) fn names(&self, with_inherited: bool) -> BTreeSet<String> {
        let snapshots = self.snapshots.iter().map(|it| (&it.name, it.is_inherited));
        let all = snapshots.chain(self.streams.iter().map(|it| (&it.folder, it.is_inherited)));
        all.filter(|(_, is_inherited)| with_inherited || !is_inherited)
            .map(|(name, _)| name.clone())
            .collect()
    }

    pub(crate) fn snapshot_names(&self) -> impl Iterator<Item = String> {
        self.snapshots.iter().map(|it| it.name.clone())
    }

    /// The snapshots that were stored and verified.
    pub(crate) fn stored_names(&self) -> Vec<String> {
        self.snapshots
            .iter()
            .filter(|it| it.whole)
            .map(|it| it.name.clone())
            .collect()
    }

    pub(crate) fn has_inherited(&self) -> bool {
        self.snapshots.iter().any(|it| it.is_inherited)
    }

    /// `objects`, where the backups of other clusters and branches do not use up `local_max_space`.
    pub(crate) fn own_allowance(&self, objects: &Objects, file_prefix: &str) -> Objects {
        let (own, prefix) = (self.names(false), file_prefix.to_owned());
        objects.exempting(move |name| {
            let name = name.strip_suffix(".partial").unwrap_or(name);
            (snapshot_time(name, &prefix).is_some() || Stream::is_of(name, &prefix))
                && !own.contains(name)
        })
    }

    /// How many more snapshots are stored before retention deletes one.
    pub(crate) fn until_retention(&self, retain: usize) -> usize {
        let counts = |it: &&Snapshot| it.is_counted() && !it.is_extra;
        retain.saturating_sub(self.snapshots.iter().filter(counts).count()) + 1
    }

    /// Follows what the node `keeper` has `found` at the destination. In a shared folder it finds
    /// the snapshots of earlier leaders, which become its own to delete.
    pub(crate) fn follow(
        &mut self,
        (keeper, found): (&str, &BTreeMap<String, Presence>),
        retain: usize,
    ) {
        for snapshot in &mut self.snapshots {
            let found = found.get(&snapshot.name);
            snapshot.is_unconfirmed = matches!(found, Some(Presence::Unknown(_)));
            match found {
                Some(Presence::Missing) => {
                    snapshot.is_missing = snapshot.whole && snapshot.node_id == keeper
                }
                Some(Presence::Unknown(_)) | None => {}
                Some(_) => (snapshot.node_id, snapshot.is_missing) = (keeper.to_owned(), false),
            }
        }
        let missing = self.snapshots.iter().filter(|it| it.is_missing).count();
        let mut excess = missing.saturating_sub(retain + MISSING_MAX);
        self.snapshots.retain(|it| {
            let is_forgotten = it.is_missing && (it.is_inherited || 0 < excess);
            excess = excess.saturating_sub(is_forgotten.into());
            !is_forgotten
        });
        // Bases are not counted for each node, or a node that no longer leads would keep all later
        // changes.
        let (inherited, own): (Vec<_>, Vec<_>) =
            self.snapshots.iter().partition(|it| it.is_inherited);
        let kept = kept(&own, retain).chain(inherited);
        let kept = BTreeSet::from_iter(kept.map(|it| &it.name));
        for stream in &mut self.streams {
            stream.bases.retain(|base| kept.contains(&base.name));
        }
        (self.streams).retain(|it| !it.is_inherited || it.is_open() || !it.bases.is_empty());
    }

    /// Makes the extra snapshots count against `retain`, because the next one does not fit.
    pub(crate) fn end_extras(&mut self) {
        self.snapshots.iter_mut().for_each(|it| it.is_extra = false);
    }

    /// Those older than the newest `retain` in the folder of `node_id`.
    pub(crate) fn surplus(&self, retain: usize, node_id: &str) -> Vec<Snapshot> {
        let here = |it: &&Snapshot| it.node_id == node_id && !it.is_inherited;
        let own = Vec::from_iter(self.snapshots.iter().filter(here));
        let kept = BTreeSet::from_iter(kept(&own, retain).map(|it| &it.name));
        let surplus = own.iter().rev().filter(|it| !kept.contains(&it.name));
        surplus.map(|it| (*it).clone()).collect()
    }

    /// The unfinished snapshots that may go when the folder of `node_id` is full. One that was `found`
    /// is complete, and only its record was lost to a restore or a new leader. So the newest of those
    /// stay while `retain` has room for them.
    pub(crate) fn leftovers(
        &self,
        retain: usize,
        (node_id, found): (&str, &BTreeMap<String, Presence>),
    ) -> Vec<Snapshot> {
        if 1 < self.until_retention(1) {
            return Vec::new();
        }
        let mut room = self.until_retention(retain) - 1;
        let goes = |it: &Snapshot| {
            let may_exist = !matches!(found.get(&it.name), Some(Presence::Missing) | None);
            let stays = may_exist && 0 < room;
            room -= usize::from(stays);
            !stays
        };
        self.unfinished(node_id)
            .into_iter()
            .rev()
            .filter(goes)
            .collect()
    }

    /// The snapshots that retention deletes after the next one.
    pub(crate) fn expiring(&self, retain: usize, node_id: &str) -> Vec<String> {
        let surplus = self.surplus(retain.saturating_sub(1), node_id);
        surplus.into_iter().rev().map(|it| it.name).collect()
    }

    /// Takes over `snapshots`, `streams` and what it has inherited in `place`.
    pub(crate) fn adopt(
        &mut self,
        (place, keeper): (&str, &str),
        snapshots: &[String],
        streams: &[Stream],
    ) {
        self.claim(place);
        let known = self.names(true);
        let new = snapshots.iter().filter(|name| !known.contains(*name));
        self.snapshots.extend(new.map(|name| Snapshot {
            name: name.clone(),
            node_id: keeper.to_owned(),
            whole: true,
            ..Snapshot::default()
        }));
        self.snapshots
            .iter_mut()
            .for_each(|it| it.is_inherited = false);
        // By time, also if `file_prefix` has changed.
        (self.snapshots).sort_by(|a, b| a.name.rsplit('-').next().cmp(&b.name.rsplit('-').next()));
        let new = streams.iter().filter(|it| !known.contains(&it.folder));
        self.streams.splice(..0, Vec::from_iter(new.cloned()));
        for stream in self
            .streams
            .iter_mut()
            .filter(|it| it.is_inherited && !it.is_open())
        {
            stream.adopt();
        }
    }
}

impl Snapshot {
    fn is_counted(&self) -> bool {
        self.whole && !self.is_missing && !self.is_inherited
    }
}

/// The snapshots that `retain` keeps. One that may be unusable displaces none that is known to be
/// good, so that a failing check never costs the last good backup.
fn kept<'a>(snapshots: &[&'a Snapshot], retain: usize) -> impl Iterator<Item = &'a Snapshot> {
    let all = snapshots.iter().copied();
    let verified = all
        .clone()
        .filter(|it| it.is_counted() && !it.is_unverified);
    let good = verified.clone().filter(|it| !it.is_unconfirmed);
    (newest(all, retain).chain(newest(verified, retain))).chain(newest(good, retain))
}

/// The newest snapshots, up to the last of `retain` that count.
fn newest<'a>(
    snapshots: impl DoubleEndedIterator<Item = &'a Snapshot>,
    retain: usize,
) -> impl Iterator<Item = &'a Snapshot> {
    let (mut counted, mut extra) = (0, 0);
    snapshots.rev().take_while(move |snapshot| {
        let is_kept = counted < retain;
        match snapshot.is_counted() {
            true if snapshot.is_extra && extra < EXTRA_MAX => extra += 1,
            is_counted => counted += usize::from(is_counted),
        }
        is_kept
    })
}
