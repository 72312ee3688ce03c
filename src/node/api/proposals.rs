//! The three ways to replicate a command.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use super::node::Node;
use super::options::check;
use crate::envelope::{self, Envelope};
use crate::error::Error;
use crate::exactly_once::RequestId;
use crate::host::machine::{Reply, sessions_of};
use crate::machine::StateMachine;

/// The largest command that a node accepts.
pub const COMMAND_BYTES_MAX: usize = 8 << 20;

impl<M: StateMachine> Node<M> {
    /// Replicates a command, on the leader. Returns once a majority has it on disk and this node
    /// has applied it, or with [`Error::OutcomeUnknown`] after 10 s.
    ///
    /// It returns [`Error::Busy`] if the commands before it would take more than 2 s to apply. A
    /// leader whose disk is nearly full refuses all commands, and hands over to a voter that has
    /// space. One whose state machine is stuck hands over too, or returns `Busy` if no voter can take over.
    pub async fn propose(&self, command: impl Into<Arc<[u8]>>) -> Result<M::Output, Error> {
        let (entry, client) = (envelope::plain(checked(command)?), &self.lifecycle.client);
        let _probe = self.pace.admit().await?;
        client.check_space()?;
        client.propose(None, entry).await?.into_output()
    }

    /// As [`Self::propose`], but on any member. A follower forwards the command to the leader, and
    /// returns the output once it has applied the command itself. Without a leader, this waits for
    /// one for 5 s.
    pub async fn submit(&self, command: impl Into<Arc<[u8]>>) -> Result<M::Output, Error> {
        self.replicate(envelope::plain(checked(command)?))
            .await?
            .into_output()
    }

    /// Opens a session for [`Self::submit_once`] on any member, and returns the id of its first
    /// request. The state machine must define [`StateMachine::SESSIONS`].
    ///
    /// After any error, call this again. A session needs no closing, because the cluster evicts the
    /// least recently used one.
    pub async fn open_session(&self) -> Result<RequestId, Error> {
        let capacity = sessions_of::<M>()?.capacity;
        let session = Arc::clone(&self.lifecycle.client.running()?.session);
        let members = Arc::clone(&session.monitor.status.newest().0.membership);
        let mut hellos = members
            .members
            .keys()
            .filter_map(|id| session.peers.hello(*id));
        if let Some(old) = hellos.find(|it| it.version == envelope::FIRST_RELEASE) {
            let reason = format!(
                "member {:?} runs a release without sessions: upgrade it",
                old.name
            );
            return Err(Error::Refused(reason));
        }
        drop(session);
        // `RandomState` has the system's entropy.
        let nonce = RandomState::new().hash_one(()) as u32;
        let entry = Envelope::OpenSession { capacity, nonce }.encode();
        match self.lifecycle.client.submit(entry).await? {
            Reply::Opened(first) => Ok(first),
            _ => unreachable!("the entry opens a session"),
        }
    }

    /// As [`Self::submit`], but the command takes effect at most once for each `id`. A repetition
    /// returns the first output, on any member and after any restart.
    ///
    /// A session has one request at a time. Repeat it with the same id and command until it succeeds,
    /// and then go on with [`RequestId::next`]. Repeating does not help after
    /// [`Error::SessionExpired`] or [`Error::Refused`].
    pub async fn submit_once(
        &self,
        id: RequestId,
        command: impl Into<Arc<[u8]>>,
    ) -> Result<M::Output, Error> {
        sessions_of::<M>()?;
        let entry = Envelope::Request(id, &checked(command)?).encode();
        self.replicate(entry).await?.into_output()
    }

    async fn replicate(&self, entry: Arc<[u8]>) -> Result<Reply<M>, Error> {
        let _probe = self.pace.admit().await?;
        self.lifecycle.client.submit(entry).await
    }
}

fn checked(command: impl Into<Arc<[u8]>>) -> Result<Arc<[u8]>, Error> {
    let command = command.into();
    check("command length", command.len(), 0..=COMMAND_BYTES_MAX).map(|()| command)
}
