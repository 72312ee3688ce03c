//! Connects the node to the store's tables, its feed, its healer and autopilot.

use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use holdfast_formats::error::chain;
use holdfast_node::StateMachine;
use holdfast_node::directory::Directory;
use holdfast_node::events::Update;
use holdfast_node::extension::{self, Extension, Footprint, Merging, Shape, Workers};
use holdfast_node::lifecycle::opening::Owners;
use holdfast_node::lock::Lock;
use holdfast_node::monitor::Monitor;
use holdfast_node::monitor::timeline::EventKind;
use holdfast_node::settings::Settings;
use holdfast_node::snapshots::content::{self, Target};

use super::autopilot::policy::AutopilotPolicy;
use super::autopilot::state::Autopilot;
use super::state::cold;
use super::state::machine::{Markers, Session, StoreMachine, empty_entry};
use super::state::notes_file::NotesFile;
use super::state::replaying::try_apply_all;
use super::state::tables::Tables;
use super::state::verifications::Verifications;
use super::tally::Tally;
use super::upkeep::contacts::Contacts;
use super::upkeep::healer::TableHealer;
use super::upkeep::message::StorageMessage;
use super::upkeep::purge::{Purger, Purges};
use super::upkeep::reclaim::Reclaim;
use super::upkeep::verifier::Verifier;
use crate::codec;
use crate::physical::feed::Feed;
use crate::physical::notes::Noted;
use crate::snapshot::{self, SnapshotError, SnapshotInfo, TableCare};
use crate::store::{self, Layers, Saved, Store, View};
use crate::types::{Entry, EntryPayload, LogIndex};

/// A follower's limit is above the leader's, so that the leader usually waits first.
const UNSAVED_BYTES_MAX: u64 = 48 << 20;
/// The conditions for a merge can change without a write.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Freeing fewer entries costs less than starting a thread.
const REAPED_ENTRIES_MIN: usize = 1024;

type State = extension::State<StoreMachine>;

pub(crate) struct StoreExtension {
    pub tables: Arc<Tables>,
    pub feed: Arc<Feed>,
    pub notes_file: Option<NotesFile>,
    pub autopilot: Arc<Autopilot>,
    pub tally: Arc<Tally>,
    pub monitor: Arc<Monitor>,
    /// Peers without a handshake count as this release. The simulator has no handshakes.
    pub trusts_peer_version: bool,
    /// Those of the current session.
    pub purges: Mutex<Weak<Purges>>,
    pub verifications: Arc<Verifications>,
}

impl StoreExtension {
    pub fn new(tables: Arc<Tables>) -> Self {
        Self {
            tables,
            feed: Arc::default(),
            notes_file: None,
            autopilot: Arc::default(),
            tally: Arc::default(),
            monitor: Arc::default(),
            trusts_peer_version: false,
            purges: Mutex::default(),
            verifications: Arc::default(),
        }
    }

    pub fn contacts(&self, session: &Arc<Session>) -> Contacts {
        Contacts {
            session: Arc::clone(session),
            tables: Arc::clone(&self.tables),
            trusts_peer_version: self.trusts_peer_version,
        }
    }

    pub fn owners(
        self: &Arc<Self>,
        settings: Settings,
        directory: Directory,
    ) -> Owners<StoreMachine> {
        Owners {
            settings,
            directory,
            monitor: Arc::clone(&self.monitor),
            snapshots: Arc::clone(&self.tables.snapshots),
            extension: self.clone(),
        }
    }
}

impl Extension<StoreMachine> for StoreExtension {
    fn machine(&self) -> StoreMachine {
        StoreMachine {
            store: Store::new(),
            tables: Arc::clone(&self.tables),
            feed: Arc::clone(&self.feed),
            feeds: None,
            markers: Markers {
                verifications: Arc::clone(&self.verifications),
                compared_at: LogIndex(0),
            },
        }
    }

    fn start(&self, session: &Arc<Session>) -> Workers {
        let (contacts, verifications) = (self.contacts(session), Arc::clone(&self.verifications));
        let mut verifier = Verifier::new(contacts.clone(), &verifications);
        let purges = Purges::new(contacts.clone());
        *self.purges.locked() = Arc::downgrade(&purges);
        let (mut purger, mut reclaim) = (Purger::new(&purges), Reclaim::new(contacts.clone()));
        Workers {
            policy: Box::new(AutopilotPolicy::new(&self.autopilot, session, &self.tables)),
            healer: Some(Box::new(TableHealer::new(
                contacts.clone(),
                purges,
                verifications,
            ))),
            upkeep: Box::new(move || {
                let state = contacts.board.view();
                let purge = purger.step(&state, &mut reclaim);
                reclaim.step(&state, &contacts.directory.space, purge);
                verifier.step(
                    &state,
                    LogIndex(0) < purge || contacts.directory.space.is_low(),
                );
            }),
        }
    }

    fn skip(&self, machine: &mut StoreMachine, entry: &Entry) -> io::Result<()> {
        machine.apply_entry(entry).map(drop)
    }

    /// Before the view is published, so that no later proposal lacks its timestamp.
    fn end_batch(&self, machine: &mut StoreMachine) -> io::Result<()> {
        machine.configure_feed().map(drop)
    }

    fn retire(&self, old: Arc<View>, machine: &StoreMachine, is_rebuilt: bool) {
        let is_restored = old.restore_epoch() != machine.store.restore_epoch();
        // A new cluster or member has nothing to replace.
        if is_restored && old.bytes() != 0 {
            let index = machine.store.applied_index().0;
            let message =
                format!("the stored data was replaced by a restore; the log is at index {index}");
            self.monitor.timeline.record(EventKind::Restore, message);
        }
        let entries = || old.parts().map(|part| part.recent_count()).sum();
        if (is_restored || is_rebuilt) && REAPED_ENTRIES_MIN <= entries() {
            // Without a thread, the view is freed here.
            let reaper = std::thread::Builder::new().name("reaper".into());
            let _ = reaper.spawn(move || drop(old));
        }
    }

    fn shape(&self, StoreMachine { store, markers, .. }: &StoreMachine) -> Shape {
        let is_incremental = store.is_incremental();
        Shape {
            is_incremental,
            wants_incremental: is_incremental || self.tables.are_wanted(store.content_bytes()),
            generation: store.restore_epoch(),
            compared_at: markers.compared_at,
            is_batch_full: false,
        }
    }

    fn footprint(&self, view: &View) -> Option<Footprint> {
        Some(Footprint {
            bytes: view.bytes(),
            staged_bytes: view.staged_bytes(),
            records: view.parts().map(|part| part.totals().count).sum(),
            unsaved_bytes: view.unsaved_bytes(),
            usage: self.tables.snapshots.files.usage(view.state().totals()),
        })
    }

    fn has_backlog(&self, view: &View) -> bool {
        self.tables.has_backlog(view, UNSAVED_BYTES_MAX)
    }

    fn read_wait(&self) -> Duration {
        cold::longest_wait()
    }

    fn empty_entry(&self) -> EntryPayload {
        empty_entry()
    }

    fn before_snapshot(&self, machine: &mut StoreMachine) {
        if self.shape(machine).wants_incremental {
            store::make_incremental(&mut machine.store);
        }
    }

    fn write_snapshot(&self, view: &View, to: &Target) -> io::Result<Option<Update<StoreMachine>>> {
        if let Some(file) = &self.notes_file {
            let last = Noted::new(view.applied_index().0, view.entries_digest(), &[]);
            file.save(&self.feed.notes, &last);
        }
        if view.is_incremental() {
            return (self.tables.write(view, to).map(rebase)).map_err(io::Error::other);
        }
        content::write(to, |to| StoreMachine::save(view, to))?;
        self.tables.note_full(view.applied_index());
        Ok(None)
    }

    fn merge(&self, bytes: u64) -> (Merging, Option<Update<StoreMachine>>) {
        let update = match self.tables.merge(bytes) {
            Ok(snapshot::Merging::Idle) => return (Merging::Pause(IDLE_PAUSE), None),
            Ok(snapshot::Merging::Busy) => None,
            Ok(snapshot::Merging::Done(saved)) => {
                self.tally.merges.note(1.0);
                rebase(saved)
            }
            Err(error) => {
                tracing::warn!(error = chain(&error), "failed to merge tables; will retry");
                return (Merging::Pause(RETRY_PAUSE), None);
            }
        };
        match self.tables.is_behind() {
            true => (Merging::CatchUp, update),
            false => (Merging::Continue, update),
        }
    }

    fn before_install(&self, info: &SnapshotInfo) -> Result<(), SnapshotError> {
        self.tables.prepare_for(info)
    }

    /// The feed gets all replayed commands, so that its readers can continue after a restart.
    fn replay(&self, state: &mut State, entries: &[Entry], count: &dyn Fn()) -> io::Result<()> {
        let replay = |store: &mut Store| try_apply_all(store, entries, Some(&self.feed), count);
        advance(state, replay).map_err(io::Error::other)
    }

    fn is_damaged(&self, machine: &StoreMachine) -> bool {
        machine.store.damage().is_some()
    }

    fn replay_over_damage(&self, state: &mut State, entries: &[Entry]) -> bool {
        advance(state, |store| store::overwrite_losses(store, entries)).is_ok()
    }

    /// Changes nothing unless the replacement is verified and durable.
    fn fall_back(&self, state: &mut State, base: LogIndex) -> Result<bool, String> {
        let tables = &self.tables;
        (tables.snapshots).publish_staged(state.meta.index, &|it| tables.prepare_for(it))?;
        let has_replacement = tables.has_replacement(base).map_err(|it| chain(&it))?;
        if has_replacement {
            *state = State::empty(self);
            self.feed.clear();
            tables.discard_damaged().map_err(|it| chain(&it))?;
        }
        Ok(has_replacement)
    }

    fn remnant(&self) -> Option<State> {
        let (remnant, mut state) = (self.tables.snapshots.files.remnant()?, State::empty(self));
        advance(&mut state, |store| *store = remnant);
        Some(state)
    }

    fn respond(&self, view: &View, request: &[u8]) -> Option<Vec<u8>> {
        let response = StorageMessage::parse(request)?.answer(view)?;
        Some(codec::encode(&response))
    }
}

/// Changes the store past the node, and tells the node its new position.
fn advance<T>(state: &mut State, change: impl FnOnce(&mut Store) -> T) -> T {
    let result = change(&mut state.machine.store);
    (state.meta, state.machine.feeds) = (state.machine.store.view().meta(), None);
    result
}

/// Has the store read from tables what a checkpoint or a merge has put there.
fn rebase(saved: Vec<Saved>) -> Option<Update<StoreMachine>> {
    saved.first()?;
    Some(Box::new(move |it| store::rebase(&mut it.store, &saved)))
}

#[cfg(test)]
mod tests;
