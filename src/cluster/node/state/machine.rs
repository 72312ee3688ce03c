//! [`StateMachine`] for the store.

use std::io;
use std::sync::Arc;

use holdfast_node::machine::entry_of;
use holdfast_node::snapshots::content;
use holdfast_node::{Command, SnapshotReader, SnapshotWriter, StateMachine};

use super::replaying::apply_entry;
use super::tables::Tables;
use super::verifications::{COMPARE, VERIFY, Verifications};
use crate::codec::encode_command;
use crate::physical::feed::{CONTINUOUS_PATH, DR_STATE_PATH, Feed};
use crate::store::{Layered, Layers, Ready, Store, View};
use crate::types::{self, Entry, EntryPayload, LogIndex, Outcome, Transaction};

pub type Session = holdfast_node::session::Session<StoreMachine>;

pub struct StoreMachine {
    pub(crate) store: Store,
    pub(crate) tables: Arc<Tables>,
    /// Gets each command before the view that includes it is published.
    pub(crate) feed: Arc<Feed>,
    /// Whether the feed keeps commands; `None` until the state has been consulted.
    pub(crate) feeds: Option<bool>,
    pub(crate) markers: Markers,
}

/// What the commands that change nothing have asked for.
#[derive(Default)]
pub(crate) struct Markers {
    pub verifications: Arc<Verifications>,
    /// The index of the last [`COMPARE`].
    pub compared_at: LogIndex,
}

impl StoreMachine {
    /// The store takes every entry, because its digest includes the term and the membership.
    pub(crate) fn apply_entry(&mut self, entry: &Entry) -> io::Result<Outcome> {
        let feeds = self.feeds.map_or_else(|| self.configure_feed(), Ok)?;
        let feed = Some(&*self.feed);
        apply_entry(&mut self.store, entry, Ready::new(entry), feed, feeds)
            .map_err(io::Error::other)
    }

    /// Returns whether the state asks for the feed.
    pub(crate) fn configure_feed(&mut self) -> io::Result<bool> {
        let stored = |path| self.store.state().pair(path).map_err(io::Error::other);
        let is_archived = stored(CONTINUOUS_PATH)?.is_some();
        let feeds = is_archived || stored(DR_STATE_PATH)?.is_some();
        self.feed.set_timestamped(is_archived);
        if !feeds {
            self.feed.clear();
        }
        Ok(*self.feeds.insert(feeds))
    }
}

impl StateMachine for StoreMachine {
    type View = View;
    type Output = Outcome;

    fn apply(&mut self, command: Command<'_>) -> io::Result<Outcome> {
        let outcome = self.apply_entry(entry_of(command))?;
        match command.bytes() {
            _ if outcome == Outcome::Applied => {}
            bytes if *bytes == **VERIFY => self.markers.verifications.begin(self.store.view()),
            bytes if *bytes == **COMPARE => self.markers.compared_at = self.store.applied_index(),
            _ => {}
        }
        Ok(outcome)
    }

    fn view(&self) -> View {
        self.store.view()
    }

    fn save(view: &View, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        // The state is in memory, so the restart after this error loads a valid one.
        let mut entries = view.parts().flat_map(Layered::verified_scan);
        entries
            .try_for_each(|it| it.map(drop))
            .map_err(io::Error::other)?;
        content::write_records(to, view.header(), view.records())
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        let (info, count) = content::source(from)?;
        self.store = self.tables.load(info, count)?;
        // Its commands may have led to another state.
        self.feed.clear();
        Ok(())
    }

    fn digest(&self) -> Option<u128> {
        Some(self.store.checkpoint().digest)
    }
}

pub fn payload(command: &types::Command) -> EntryPayload {
    EntryPayload::Command(encode_command(command))
}

pub(crate) fn empty_entry() -> EntryPayload {
    payload(&types::Command::Transaction(Transaction::default()))
}
