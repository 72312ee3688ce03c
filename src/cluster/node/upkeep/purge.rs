//! Removes deleted and overwritten values from the tables, the snapshots and the log: once a day,
//! and when the leader asks.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use holdfast_formats::error::chain;
use holdfast_node::directory::identity::{read_file, replace_file};
use holdfast_node::events::Event;
use holdfast_node::lock::Lock;

use super::contacts::Contacts;
use super::message::StorageMessage;
use super::reclaim::Reclaim;
use crate::clock;
use crate::snapshot::TableCare;
use crate::store::{Layers, View};
use crate::sync::oneshot::{self, error::TryRecvError};
use crate::types::{LogIndex, NodeId};

/// Holds the time at which the last complete purge began, in seconds since 1970.
const FILE_NAME: &str = "purged";
const INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// How far the members have purged.
pub(crate) struct Purges {
    contacts: Contacts,
    state: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The index that this node was asked for.
    wanted: LogIndex,
    done: BTreeMap<NodeId, LogIndex>,
}

impl Purges {
    pub fn new(contacts: Contacts) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self { contacts, state })
    }

    /// Has this node purge up to `index`, and returns how far it has.
    pub fn request(&self, index: LogIndex) -> LogIndex {
        let mut state = self.state.locked();
        state.wanted = state.wanted.max(index);
        *state.done.entry(self.contacts.id()).or_default()
    }

    pub fn note(&self, member: NodeId, index: LogIndex) {
        self.state.locked().done.insert(member, index);
    }

    /// Asks the members that have not purged up to `index`, and returns their names.
    pub fn request_all(&self, index: LogIndex) -> Vec<String> {
        self.request(index);
        let status = self.contacts.monitor.status.newest().0;
        let done = self.state.locked().done.clone();
        let mut names = Vec::new();
        for (id, member) in &status.membership.members {
            if done.get(id) < Some(&index) {
                names.push(member.name.clone());
                self.contacts.send(*id, StorageMessage::Purge(index));
            }
        }
        names
    }
}

/// Part of the upkeep.
pub(crate) struct Purger {
    purges: Arc<Purges>,
    contacts: Contacts,
    /// What [`FILE_NAME`] says, once it was read.
    last: Option<SystemTime>,
    running: Option<Purge>,
}

struct Purge {
    index: LogIndex,
    begun: SystemTime,
    /// The question to the WAL thread; `None` once the log is clean.
    log: Option<oneshot::Receiver<Option<LogIndex>>>,
    /// The unused files that must still go, once the snapshots are clean.
    leftovers: Option<Vec<PathBuf>>,
}

impl Purger {
    pub fn new(purges: &Arc<Purges>) -> Self {
        Self {
            purges: Arc::clone(purges),
            contacts: purges.contacts.clone(),
            last: None,
            running: None,
        }
    }

    /// Returns the index of the purge that is running, or 0.
    pub fn step(&mut self, state: &View, reclaim: &mut Reclaim) -> LogIndex {
        let (now, applied) = (clock::now(), state.applied_index());
        // In HA-only mode the log holds no values, and must get no commands.
        if state.is_empty() {
            return LogIndex(0);
        }
        // After a wrong clock the time may be in the future.
        let age = now.duration_since(self.last(now));
        let is_due = INTERVAL <= age.unwrap_or_else(|ahead| ahead.duration());
        let is_recent = |it: &Purge| now.duration_since(it.begun).is_ok_and(|it| it < INTERVAL);
        let daily = match is_due && !self.running.as_ref().is_some_and(is_recent) {
            true => applied,
            false => LogIndex(0),
        };
        let done = self.purges.request(daily);
        let wanted = self.purges.state.locked().wanted;
        let begun = self.running.as_ref().map_or(done, |it| it.index);
        if (begun < wanted || daily == wanted && is_due) && wanted <= applied {
            self.running = Some(Purge {
                index: wanted,
                begun: now,
                log: Some(self.ask_log(wanted)),
                leftovers: None,
            });
        }
        let Some(mut purge) = self.running.take() else {
            return LogIndex(0);
        };
        let index = purge.index;
        reclaim.cover(index);
        // The log and the quarantined files may hold the last copy of a lost entry.
        if state.damage().is_none()
            && self.is_log_clean(&mut purge, reclaim)
            && self.are_snapshots_clean(&mut purge, reclaim)
        {
            tracing::info!(index = index.0, "purged deleted values from the disk");
            self.purges.note(self.contacts.id(), index);
            self.record(purge.begun);
        } else {
            self.running = Some(purge);
        }
        index
    }

    fn ask_log(&self, index: LogIndex) -> oneshot::Receiver<Option<LogIndex>> {
        (self.contacts.events).request(|reply| Event::RetireLog(index, reply))
    }

    fn is_log_clean(&self, purge: &mut Purge, reclaim: &mut Reclaim) -> bool {
        match purge.log.as_mut().map(oneshot::Receiver::try_recv) {
            None | Some(Ok(None)) => purge.log = None,
            Some(Err(TryRecvError::Empty)) => {}
            Some(Ok(Some(last))) => {
                reclaim.cover(last.next());
                let floor = self.contacts.snapshots.purge_floor();
                self.contacts.events.send(Event::BoundLog(floor));
                purge.log = Some(self.ask_log(purge.index));
            }
            Some(Err(TryRecvError::Closed)) => purge.log = Some(self.ask_log(purge.index)),
        }
        purge.log.is_none()
    }

    fn are_snapshots_clean(&self, purge: &mut Purge, reclaim: &mut Reclaim) -> bool {
        let files = &self.contacts.snapshots.files;
        let [newest, older] = &self.contacts.snapshots.newest_first()[..] else {
            return false;
        };
        if older.meta.index < purge.index
            || files.is_manifest(newest) && self.contacts.tables.purged() < purge.index
        {
            return false;
        }
        if files.is_manifest(older) && 0 < files.bytes_beyond(older, newest) {
            reclaim.cover(newest.meta.index);
            return false;
        }
        self.contacts.snapshots.discard_received(newest.meta.index);
        self.contacts.peers.discard_partial_snapshot();
        let left = files.remove_leftovers().inspect_err(|error| {
            tracing::warn!(error = chain(error), "failed to remove an obsolete file");
        });
        left.is_ok_and(|left| {
            let earlier = purge.leftovers.get_or_insert_with(|| left.clone());
            earlier.retain(|path| left.contains(path));
            earlier.is_empty()
        })
    }

    /// A directory without the file counts from `now`.
    fn last(&mut self, now: SystemTime) -> SystemTime {
        let read = || {
            let it = &self.contacts.directory;
            let bytes = read_file(&*it.disk, &it.path.join(FILE_NAME), 32);
            let bytes = bytes.ok()?.ok()?;
            let seconds = str::from_utf8(&bytes).ok()?.trim().parse().ok()?;
            SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
        };
        self.last = self.last.or_else(read);
        if self.last.is_none() {
            self.record(now);
        }
        self.last.unwrap_or(now)
    }

    fn record(&mut self, time: SystemTime) {
        self.last = Some(time);
        let since = time.duration_since(SystemTime::UNIX_EPOCH);
        let text = format!("{}\n", since.unwrap_or_default().as_secs());
        let it = &self.contacts.directory;
        if let Err(error) = replace_file(&*it.disk, &it.path, FILE_NAME, text.as_bytes()) {
            let error = chain(&error);
            tracing::warn!(error, "failed to record the time of the last purge");
        }
    }
}
