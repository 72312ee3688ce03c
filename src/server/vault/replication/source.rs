//! The primary's side of a connection. It keeps nothing for a secondary between two polls.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::history::Mark;
use super::keys::Keys;
use super::scope::replicated_entries;
use super::state::{
    Blob, Edit, Identity, Point, Position, Registration, Source, State, Upstream, unix_ms,
};
use super::status::Contact;
use super::wire::{
    Ask, BATCH_BYTES, Claim, Greeting, Hello, Node, Poll, Round, Welcome, Wire, bytes_of,
};
use super::{Replication, failed, history, promotion};
use crate::clock;
use crate::codec;
use crate::peer::link::{Acceptor, PeerStream, Trust};
use crate::physical::BoxFuture;
use crate::physical::feed::AppliedCommand;
use crate::types::{Command, Operation};
use crate::vault::auto_seal::emergency;
use crate::vault::storage::Session;
use crate::vault::storage::dr::{Role, is_local, key_of};
use crate::vault::{Result, VaultError, lock};

/// Writes are collected for this long, so that many share the cost of one round.
const ROUND_INTERVAL: Duration = Duration::from_millis(15);
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
const CONNECTIONS_MAX: usize = 256;
pub(super) const CERTIFICATE_BYTES_MAX: usize = 1 << 10;
const UNKNOWN: &str = "the secondary was revoked, or its activation token has expired or was used";

struct Listener {
    replication: Weak<Replication>,
    connections: Semaphore,
    /// The API's runtime, so that neither a copy nor a read from disk delays Raft messages.
    runtime: Handle,
}

impl Acceptor for Listener {
    fn trust(&self) -> BoxFuture<'_, Option<Trust>> {
        let replication = self.replication.clone();
        let task = self.runtime.spawn(async move {
            let replication = replication.upgrade()?;
            replication.storage.log().ok()?;
            let session = replication.storage.local_session().await.ok()?;
            replication.storage.refuse_in_drill(&session).await.ok()?;
            let secondaries = State::read(&session).await.ok()?.source?.secondaries;
            let identity = Identity::read(&session).await.ok()?;
            Some(identity.trusting(secondaries.values().map(|known| &known.certificate)))
        });
        Box::pin(async { AbortOnDropHandle::new(task).await.ok()? })
    }

    fn serve(&self, stream: PeerStream, certificate: Vec<u8>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (Some(replication), Ok(_slot)) =
                (self.replication.upgrade(), self.connections.try_acquire())
            else {
                return;
            };
            let task = self.runtime.spawn(async move {
                let mut wire = Wire::new(stream);
                let Ok(hello) = wire.receive().await else {
                    return;
                };
                let mut connection = Connection {
                    replication: &replication,
                    wire,
                    hello,
                    certificate: Blob::of(&certificate),
                };
                if let Err(error) = connection.serve().await {
                    tracing::debug!(%error, "connection from a DR secondary ended");
                }
            });
            let _ = AbortOnDropHandle::new(task).await;
        })
    }
}

impl Replication {
    /// What serves DR secondaries on the cluster port.
    pub(crate) fn acceptor(self: &Arc<Self>) -> Arc<dyn Acceptor> {
        Arc::new(Listener {
            replication: Arc::downgrade(self),
            connections: Semaphore::new(CONNECTIONS_MAX),
            runtime: Handle::current(),
        })
    }

    pub(super) fn own_node(&self) -> Node {
        Node {
            api_address: self.options.api_address.clone(),
            cluster_address: self.options.cluster_address.clone(),
        }
    }

    /// Where secondaries are told to connect.
    pub(super) fn source_addresses(&self, source: &Source) -> Vec<String> {
        match source.address.is_empty() {
            true => self
                .backend
                .servers()
                .1
                .into_iter()
                .map(|server| server.address)
                .collect(),
            false => vec![source.address.clone()],
        }
    }
}

struct Connection<'a> {
    replication: &'a Replication,
    wire: Wire,
    hello: Hello,
    certificate: Blob,
}

impl Connection<'_> {
    async fn serve(&mut self) -> Result<()> {
        let greeting = self
            .greeting()
            .await
            .unwrap_or_else(|error| Greeting::Refused(error.to_string()));
        self.wire.send(&greeting).await?;
        let Greeting::Welcome(welcome) = greeting else {
            return Ok(());
        };
        let mut last_round = Instant::now();
        loop {
            let poll = match self.wire.receive().await? {
                Ask::Enroll(certificate) => return self.enroll(certificate).await,
                Ask::Claim(claim) => return self.decide(&claim).await,
                Ask::Poll(poll) => poll,
            };
            (self.replication.storage).note_standing(Some(&self.hello.secondary_id));
            let index = poll.position.point.index;
            let contact = Contact::new(&self.hello.node, index, poll.time_ms, last_round);
            lock(&self.replication.activity)
                .secondaries
                .insert(self.hello.secondary_id.clone(), contact);
            tokio::time::sleep_until((last_round + ROUND_INTERVAL).into()).await;
            while self.replication.backend.local().applied_index() == index
                && last_round.elapsed() < HEARTBEAT_INTERVAL
            {
                tokio::time::sleep(ROUND_INTERVAL).await;
            }
            last_round = Instant::now();
            self.round(&poll, &welcome).await?;
        }
    }

    async fn greeting(&self) -> Result<Greeting> {
        if !self.replication.storage.is_active() {
            let leader = self
                .replication
                .backend
                .leadership()
                .borrow()
                .leader
                .clone();
            return Ok(Greeting::Redirect(
                leader.ok_or(VaultError::NoActiveNode)?.cluster_address,
            ));
        }
        let session = self.replication.storage.session().await?;
        let mut state = State::read(&session).await?;
        self.registration(&mut state)?;
        Ok(Greeting::Welcome(Welcome {
            cluster_id: state.cluster_id,
            epochs: state.epochs,
            node: self.replication.own_node(),
            state_bytes: session.reader.state_bytes().unwrap_or(0),
            has_claims: true,
        }))
    }

    fn registration<'s>(&self, state: &'s mut State) -> Result<&'s mut Registration> {
        let now = unix_ms(clock::now());
        let known = state
            .source
            .as_mut()
            .and_then(|source| source.secondaries.get_mut(&self.hello.secondary_id));
        known
            .filter(|known| {
                known.certificate == self.certificate
                    && known.expires_ms.is_none_or(|end| now < end)
            })
            .ok_or_else(|| failed(UNKNOWN))
    }

    async fn enroll(&mut self, certificate: Blob) -> Result<()> {
        if CERTIFICATE_BYTES_MAX < certificate.0.len() {
            return Err(failed("the secondary's certificate is too large"));
        }
        let mut edit = Edit::begin(self.replication).await?;
        let enrolled = certificate.clone();
        *self.registration(&mut edit.state)? = Registration {
            certificate,
            expires_ms: None,
        };
        let is_predecessor = |it: &mut Upstream| it.certificate == enrolled;
        edit.state.predecessor.take_if(is_predecessor);
        if let Some(source) = &mut edit.state.source {
            // A promoted cluster can enroll only after it has given up its own history.
            let raft_id = self.hello.raft_id;
            source.successor.take_if(|known| known.raft_id == raft_id);
        }
        edit.save().await?;
        tracing::info!(id = self.hello.secondary_id, "activated a DR secondary");
        self.wire.send(&()).await
    }

    async fn decide(&mut self, claim: &Claim) -> Result<()> {
        self.authorized().await?;
        let edit = Edit::begin(self.replication).await?;
        let verdict = promotion::decide(edit, &self.hello, claim).await?;
        self.wire.send(&verdict).await
    }

    /// A linearizable view, if the secondary may still read it here.
    async fn authorized(&self) -> Result<(Session, State)> {
        if !self.replication.storage.is_active() {
            return Err(VaultError::Standby);
        }
        let session = self.replication.storage.session().await?;
        self.replication.storage.refuse_in_drill(&session).await?;
        let mut state = State::read(&session).await?;
        match self.registration(&mut state)?.expires_ms {
            None => Ok((session, state)),
            Some(_) => Err(failed("the secondary has not enrolled")),
        }
    }

    async fn round(&mut self, poll: &Poll, welcome: &Welcome) -> Result<()> {
        let (session, state) = self.authorized().await?;
        let source = state
            .source
            .as_ref()
            .filter(|_| state.epochs == welcome.epochs)
            .ok_or_else(|| failed(UNKNOWN))?;
        let superseded = state.superseded(Some(&self.hello.secondary_id));
        let superseded = superseded.filter(|_| state.role != Role::Primary);
        // An earlier version promotes itself on this flag alone, so it must have no rival.
        let may_promote = self.hello.has_claims || source.secondaries.len() == 1;
        let mut position = Position {
            is_final: state.role != Role::Primary && superseded.is_none() && may_promote,
            ..Position::of_primary(&session).await?
        };
        let is_same_log = poll.epoch.as_ref() == state.epochs.last();
        if let Some(mark) = poll.position.mark
            && !poll.position.has_content_of(&position)
            && (is_same_log || poll.position.point.digest != source.origin.digest)
            && !history::contains(&session, mark).await?
        {
            return self.report_ahead().await;
        }
        let mark = self.mark(&position).await?;
        position.mark = Some(mark);
        let held = poll.position.mark.filter(|_| !poll.position.is_partial);
        // The secondary encrypts its position with the same key.
        let is_stored = position != poll.position;
        session.unsealed.barrier.add_encryptions(is_stored.into());
        let commands = self.missing(poll, is_same_log, source.origin, position.point);
        let keys = match commands.is_none() || position.keys_id != poll.position.keys_id {
            true => Some(Keys::export(&session).await?),
            false => None,
        };
        let round = Round {
            position,
            is_copy: commands.is_none(),
            keys,
            emergency_unseal: emergency::is_enabled(&*session.reader, &session.unsealed).await?,
            is_ahead: false,
            timelines: history::timelines_for(&self.replication.storage, held, mark).await?,
            superseded,
            addresses: self.replication.source_addresses(source),
            time_ms: unix_ms(SystemTime::now()),
        };
        self.wire.send(&round).await?;
        match commands {
            Some(commands) => self.send_commands(commands).await?,
            None => self.send_copy(&session).await?,
        }
        self.wire.end_round().await
    }

    async fn mark(&self, position: &Position) -> Result<Mark> {
        let mark = || {
            self.replication
                .history
                .mark(&self.replication.storage, position)
        };
        match mark().await {
            // A rotation or a change of role fails the transactions that it overtakes.
            Err(_) => mark().await,
            marked => marked,
        }
    }

    async fn report_ahead(&mut self) -> Result<()> {
        tracing::error!(
            id = self.hello.secondary_id,
            "a DR secondary holds writes that this primary has lost: promote it, or reindex it \
             to discard them"
        );
        let round = Round {
            is_ahead: true,
            ..Round::default()
        };
        self.wire.send(&round).await
    }

    /// The commands that the secondary lacks; `None` if it needs a copy.
    fn missing(
        &self,
        poll: &Poll,
        is_same_log: bool,
        origin: Point,
        now: Point,
    ) -> Option<Vec<AppliedCommand>> {
        let held = poll.position.point;
        let after = |base: Point| {
            self.replication
                .backend
                .log()?
                .applied_between(base.index, now.index)
        };
        match held.digest {
            _ if poll.wants_copy => None,
            digest if digest == now.digest => Some(Vec::new()),
            _ if is_same_log => after(held),
            digest if digest == origin.digest => after(origin),
            _ => None,
        }
    }

    async fn send_commands(&mut self, commands: Vec<AppliedCommand>) -> Result<()> {
        for (index, command) in commands {
            // The feed never spans a committed restore, so its other steps changed nothing.
            let Command::Transaction(transaction) =
                codec::decode_command(&command).map_err(failed)?
            else {
                continue;
            };
            let mut operations = transaction.operations;
            operations.retain(|operation| !is_local(key_of(operation)));
            if !operations.is_empty() {
                self.wire.send_change(&(index, operations)).await?;
            }
        }
        Ok(())
    }

    async fn send_copy(&mut self, session: &Session) -> Result<()> {
        let index = session.reader.applied_index();
        tracing::info!(
            id = self.hello.secondary_id,
            index,
            "sending a full copy to a DR secondary"
        );
        let mut entries = replicated_entries(session)?.peekable();
        while entries.peek().is_some() {
            let (mut operations, mut bytes) = (Vec::new(), 0);
            while bytes < BATCH_BYTES
                && let Some(pair) = entries.next().transpose()?
            {
                let put = Operation::Put {
                    key: pair.key().to_owned(),
                    value: pair.value().to_vec(),
                };
                bytes += bytes_of(&put);
                operations.push(put);
            }
            self.authorized().await?;
            self.wire.send_change(&(index, operations)).await?;
        }
        Ok(())
    }
}
