//! The application's state machine together with its sessions.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use holdfast_formats::error::chain;

use super::pace::Meter;
use super::sessions::{self, Record, Records, Table};
use crate::envelope::Envelope;
use crate::error::Error;
use crate::exactly_once::{RequestId, Sessions};
use crate::machine::{Command, StateMachine};
use crate::snapshots::content::{self, SnapshotReader, SnapshotWriter};
use crate::types::LogIndex;

const NO_SESSIONS: &str = "it does not define `StateMachine::SESSIONS`";

pub struct Host<M> {
    pub machine: M,
    pub(super) sessions: Table,
    /// `None` in the simulator, which must not read a clock.
    pub(super) meter: Option<Meter>,
    /// Why the machine has failed. It may have applied half of a command, so it gets no further call.
    pub(super) failure: Option<String>,
    /// The index of the last commit, and whether that was durable.
    pub(super) committed: Option<(LogIndex, bool)>,
}

pub struct HostView<M: StateMachine> {
    pub view: Arc<M::View>,
    sessions: Records,
}

impl<M: StateMachine> HostView<M> {
    /// Lets the simulator compare the sessions of replicas.
    #[cfg(feature = "sim")]
    pub fn saved_sessions(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        sessions::save(&self.sessions, &mut bytes).expect("it writes to memory");
        bytes
    }
}

pub enum Reply<M: StateMachine> {
    Output(M::Output),
    Opened(RequestId),
    /// The first attempt gets the recorded output too, so that a repetition cannot differ from it.
    Recorded(Arc<Record>),
    /// The application did not see the command.
    Refused(Error),
}

impl<M: StateMachine> Reply<M> {
    /// The output of a plain command or a request.
    pub fn into_output(self) -> Result<M::Output, Error> {
        let record = match self {
            Self::Output(output) => return Ok(output),
            Self::Refused(error) => return Err(error),
            Self::Recorded(record) => record,
            Self::Opened(_) => unreachable!("the entry opens no session"),
        };
        let decode = sessions_of::<M>()?.decode;
        let output = record.output.as_ref().map_err(String::clone);
        output.and_then(|it| decode(it)).map_err(|reason| {
            Error::OutcomeUnknown(format!(
                "the command was applied, but bincode cannot store its output: {reason}"
            ))
        })
    }
}

pub fn sessions_of<M: StateMachine>() -> Result<Sessions<M::Output>, Error> {
    M::SESSIONS
        .ok_or_else(|| Error::Refused(format!("the state machine has no sessions: {NO_SESSIONS}")))
}

impl<M: StateMachine> Host<M> {
    pub(super) fn new(machine: M, meter: Option<Meter>) -> Self {
        Self {
            machine,
            sessions: Table::default(),
            meter,
            failure: None,
            committed: None,
        }
    }

    /// Calls the application, unless it has failed before.
    pub(super) fn call<T>(&mut self, work: impl FnOnce(&mut M) -> io::Result<T>) -> io::Result<T> {
        if let Some(reason) = &self.failure {
            return Err(io::Error::other(reason.clone()));
        }
        guarded(|| work(&mut self.machine)).inspect_err(|it| self.failure = Some(it.to_string()))
    }

    fn run(&mut self, command: Command<'_>) -> io::Result<M::Output> {
        self.meter.iter_mut().for_each(Meter::begin_command);
        let output = self.call(|machine| machine.apply(command))?;
        self.meter.iter_mut().for_each(Meter::end_command);
        Ok(output)
    }
}

impl<M: StateMachine> StateMachine for Host<M> {
    type View = HostView<M>;
    type Output = Reply<M>;

    fn apply(&mut self, command: Command<'_>) -> io::Result<Reply<M>> {
        let index = command.index();
        let envelope = Envelope::decode(command.bytes());
        let reason = match (envelope, M::SESSIONS) {
            (Some(Envelope::Plain(bytes)), _) => {
                return self.run(Command::new(index, bytes)).map(Reply::Output);
            }
            (Some(Envelope::OpenSession { capacity, nonce }), Some(_)) => {
                return Ok(Reply::Opened(self.sessions.open((index, nonce), capacity)));
            }
            (Some(Envelope::Request(id, bytes)), Some(Sessions { encode, .. })) => {
                return Ok(match self.sessions.find(id, bytes) {
                    Ok(Some(record)) => Reply::Recorded(record),
                    Ok(None) => {
                        let output = encode(&self.run(Command::new(index, bytes))?);
                        Reply::Recorded(self.sessions.record(id, (index, bytes), output))
                    }
                    Err(error) => Reply::Refused(error),
                });
            }
            (Some(_), None) => format!("the entry belongs to a session, but {NO_SESSIONS}"),
            (None, _) => "the entry needs a later release of holdfast-node".to_owned(),
        };
        Err(io::Error::other(format!("{reason}; upgrade this node")))
    }

    fn view(&self) -> HostView<M> {
        HostView {
            view: Arc::new(self.machine.view()),
            sessions: self.sessions.records(),
        }
    }

    fn save(view: &HostView<M>, to: &mut SnapshotWriter<'_>) -> io::Result<()> {
        if !view.sessions.is_empty() {
            content::announce_sessions(to);
            sessions::save(&view.sessions, to)?;
        }
        guarded(|| M::save(&view.view, to))
    }

    fn load(&mut self, from: &mut SnapshotReader<'_>) -> io::Result<()> {
        if content::has_sessions(from) {
            // The error must stop further calls, because the table is now incomplete.
            let loaded = self.sessions.load(from);
            self.call(|_| loaded)?;
        }
        self.call(|machine| machine.load(from))
    }

    fn digest(&self) -> Option<u128> {
        self.machine.digest()
    }
}

/// Turns a panic into an error, and an error into its text with all causes.
pub(super) fn guarded<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let reason = match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(result)) => return Ok(result),
        Ok(Err(error)) => chain(&error),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref().copied());
            format!("it panicked: {}", text.unwrap_or("no message"))
        }
    };
    Err(io::Error::other(reason))
}
