//! Reads a data directory for a node that is not running. Everything here blocks.

use std::sync::Arc;

use holdfast_formats::error::chain;

use crate::board::{Board, Published};
use crate::context::Context;
use crate::directory::error::{NodeError, is_corruption};
use crate::directory::{Directory, renaming, survivors};
use crate::error::Error;
use crate::extension::{Extension, State};
use crate::machine::StateMachine;
use crate::monitor::Monitor;
use crate::monitor::opening::OpeningBoard;
use crate::recovery::{Loader, Recovery};
use crate::repair::diagnosis::Diagnosis;
use crate::settings::Settings;
use crate::snapshots::Snapshots;
use crate::types::LogIndex;

/// The owners that a node is built from.
pub struct Owners<M: StateMachine> {
    pub settings: Settings,
    pub directory: Directory,
    pub monitor: Arc<Monitor>,
    pub snapshots: Arc<Snapshots>,
    pub extension: Arc<dyn Extension<M>>,
}

/// A node whose state is readable, but whose Raft has not started.
pub struct Opened<M: StateMachine> {
    pub context: Arc<Context<M>>,
    pub extension: Arc<dyn Extension<M>>,
    pub state: State<M>,
    /// `None` if the log is missing or corrupt.
    pub recovery: Option<Recovery>,
}

/// The result of reading a log.
pub(super) enum Log<M> {
    Missing,
    Valid(Box<Recovery>),
    Corrupt(Box<Diagnosis<M>>),
}

impl<M: StateMachine> Owners<M> {
    pub fn loader<'a>(&'a self, progress: &'a OpeningBoard) -> Loader<'a, M> {
        Loader {
            directory: &self.directory,
            snapshots: &self.snapshots,
            extension: &*self.extension,
            progress,
        }
    }

    /// The state that recovery begins with.
    pub fn first_state(&self) -> Result<State<M>, NodeError> {
        (self.extension.open(&self.directory)).map_err(|it| NodeError::Load(it.to_string()))
    }

    /// Publishes `state` as the first view.
    pub fn into_context(self, state: &State<M>) -> Arc<Context<M>> {
        self.publish(state.capture())
    }

    fn publish(self, first: Published<M>) -> Arc<Context<M>> {
        Arc::new(Context {
            settings: self.settings,
            directory: self.directory,
            monitor: self.monitor,
            snapshots: self.snapshots,
            board: Board::new(first),
        })
    }

    /// Applies what is known to be committed, and takes `name` if `raft/peers.json` renames the
    /// node. A log that peers may be able to repair is no error.
    pub fn open(mut self, name: &str, progress: &OpeningBoard) -> Result<Opened<M>, NodeError> {
        let extension = Arc::clone(&self.extension);
        let mut state = self.first_state()?;
        let (recovery, damaged) = match read(&self.loader(progress), &mut state)? {
            Log::Missing if LogIndex(0) < state.meta.index => {
                return Err(self.directory.unrepairable("its log is missing"));
            }
            Log::Missing => (None, None),
            Log::Valid(recovery) => (Some(*recovery), None),
            Log::Corrupt(diagnosis) => {
                // The start reads the directory again. Until then, this state serves local reads.
                let view = diagnosis.remnant.as_ref().unwrap_or(&state).capture();
                state.forget(&*extension);
                (None, Some(view))
            }
        };
        let (it, log) = (&mut self.directory, recovery.as_ref());
        it.contents().has_entries = log.map_or(damaged.is_some(), Recovery::has_entries);
        let log = log.map(|recovery| &recovery.recovered);
        it.identity = renaming::resolve(&*it.disk, &it.path, it.identity.clone(), name, log)?;
        // The operator learns of an invalid file now, and not only at the start.
        let listed = log.map(|log| survivors::named(&*it.disk, &it.path, &it.identity, log));
        if let Err(error) = it.note_peers_file(listed.transpose()) {
            tracing::error!("{error}");
        }
        if it.identity.removed_at.is_some() {
            self.monitor.leadership.send_modify(|it| it.removed = true);
        }
        Ok(Opened {
            context: self.publish(damaged.unwrap_or_else(|| state.capture())),
            extension,
            state,
            recovery,
        })
    }
}

fn read<M: StateMachine>(loader: &Loader<M>, state: &mut State<M>) -> Result<Log<M>, NodeError> {
    match loader.recover(state) {
        Ok(recovery) => Ok(recovery.map_or(Log::Missing, |it| Log::Valid(Box::new(it)))),
        Err(error) if is_corruption(&error) => {
            let message = "the data directory is corrupt; the log will be repaired from peers";
            tracing::error!(error = chain(&error), "{message}");
            Ok(Log::Corrupt(Box::new(Diagnosis::of(loader, state)?)))
        }
        Err(error) => Err(error),
    }
}

/// Reads the log of a node that has already published a view, and publishes the new state.
pub(super) fn reread<M: StateMachine>(
    context: &Context<M>,
    extension: &dyn Extension<M>,
    state: &mut State<M>,
) -> Result<Log<M>, NodeError> {
    let (progress, served) = (OpeningBoard::default(), context.board.newest().meta.clone());
    let loader = Loader::of(context, extension, &progress);
    let mut log = read(&loader, state)?;
    match &mut log {
        Log::Valid(recovery) => loader.catch_up(&mut recovery.recovered, state, &served)?,
        Log::Corrupt(_) if served.index <= state.meta.index => {}
        // Until a repair ends, local reads get what is readable of the old state.
        Log::Corrupt(_) | Log::Missing => return Ok(log),
    }
    context.board.publish(state.capture());
    Ok(log)
}

/// Applies `raft/peers.json`, if an operator has written one.
pub(super) fn force_membership(it: &Directory, recovery: &mut Recovery) -> Result<(), Error> {
    let forced = survivors::forced(&it.disk, &it.path, &it.identity, &recovery.recovered);
    let forced = it.note_peers_file(forced)?;
    renaming::commit(&*it.disk, &it.path, &it.identity, forced.is_some())
        .map_err(Error::refused)?;
    if forced.is_some() {
        let term = it.contents().forced_term_min;
        recovery.raise_term(term).map_err(Error::failed)?;
        // This is safe although a directory may have been rolled back: the first election needs
        // every voter, so the most complete log wins.
        it.witness_file.reset();
    }
    recovery.forced = forced;
    Ok(())
}

/// The same for a repair, which then asks only the listed servers.
pub(super) fn restrict_repair<M: StateMachine>(
    it: &Directory,
    diagnosis: &mut Diagnosis<M>,
) -> Result<(), Error> {
    let listed = survivors::named(&*it.disk, &it.path, &it.identity, &diagnosis.known);
    if let Some(listed) = it.note_peers_file(listed)? {
        it.witness_file.reset();
        diagnosis.restrict_to(it.identity.id, listed);
    }
    Ok(())
}
