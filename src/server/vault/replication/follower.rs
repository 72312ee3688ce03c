//! The secondary's side: its active node polls the primary, verifies each round against the
//! primary's digest, and commits it through its own Raft log.

use std::convert::Infallible;
use std::time::{Instant, SystemTime};

use super::activation::{ADDRESSES_MAX, RESPONSE_TIMEOUT, check_descent};
use super::health::{HALTED, read_standstill};
use super::keys::{Keys, enable_emergency_unseal, lacks_emergency_unseal};
use super::retry::Obstacle;
use super::scope::{Forecast, point_of};
use super::state::{
    Blob, Edit, Identity, POSITION, Point, Position, State, Upstream, applied, changed, to_json,
    unix_ms,
};
use super::status::Contact;
use super::wire::{Ask, BATCH_BYTES, Poll, Round, Welcome, Wire, bytes_of, within};
use super::{Replication, failed, history};
use crate::physical::PhysicalError;
use crate::physical::feed::{DR_STATE_PATH, FEED_BYTES_MAX};
use crate::types::{Operation, Transaction};
use crate::vault::storage::dr::Role;
use crate::vault::storage::{Batch, Session};
use crate::vault::{Result, VaultError, lock};

/// Follows the primary for as long as this node is a secondary's active node.
pub(super) async fn step(replication: &Replication) -> Result<()> {
    replication.storage.note_standing(None);
    let activity = &replication.activity;
    let follows =
        || replication.storage.dr_role().is_secondary() && replication.storage.is_active();
    if replication.storage.dr_role() != Role::Disabled {
        read_standstill(replication).await;
    }
    if !follows() {
        lock(activity).reset_upstream();
    } else if lock(activity).retry.is_due() {
        let error = Box::pin(follow(replication))
            .await
            .err()
            .filter(|_| follows());
        lock(activity).end_attempt(error);
    }
    Ok(())
}

async fn follow(replication: &Replication) -> Result<()> {
    let activity = &replication.activity;
    let session = replication.storage.session().await?;
    let state = State::read(&session).await?;
    let Some(upstream) = state.upstream.clone() else {
        return Ok(());
    };
    lock(activity).standstill = None;
    let obstacle = lock(activity).retry.obstacle;
    if let Some(obstacle) = obstacle {
        obstacle.probe(replication, &session).await?;
        lock(activity).retry.obstacle = None;
    }
    let identity = Identity::read(&session).await?;
    drop(session);
    let (wire, welcome) = replication.connect_to_primary(&upstream, &identity).await?;
    if lock(activity).needs_copy(&state) {
        replication
            .storage
            .log()?
            .check_room_to_restore(welcome.state_bytes)?;
    }
    lock(activity).started = Some(SystemTime::now());
    let Err(error) = Follower {
        replication,
        wire,
        welcome,
        upstream,
    }
    .run()
    .await;
    Err(error)
}

pub(super) struct Follower<'a> {
    pub(super) replication: &'a Replication,
    pub(super) wire: Wire,
    welcome: Welcome,
    upstream: Upstream,
}

/// Whole transactions of the primary that are committed here as one, and where they lead.
type Step = (Vec<Operation>, Position);

impl Follower<'_> {
    async fn run(&mut self) -> Result<Infallible> {
        let activity = &self.replication.activity;
        loop {
            let (session, state) = self.current().await?;
            let stored = Position::read(&session).await?;
            let mut position = stored.clone();
            position.point.digest = point_of(&session).await?.digest;
            position.mark.take_if(|_| state.is_discarding);
            if stored.mark.is_none() && self.welcome.has_claims {
                // An earlier version may have stored the keyring without its newer fields.
                position.keys_id = Blob::default();
            }
            let wants_copy = lock(activity).needs_copy(&state);
            let (base, keys_id) = (position.point, position.keys_id.clone());
            let poll = Poll {
                epoch: state.epochs.last().copied(),
                position,
                wants_copy,
                time_ms: unix_ms(SystemTime::now()),
            };
            self.wire.send(&Ask::Poll(poll)).await?;
            let mut round: Round = within(RESPONSE_TIMEOUT, self.wire.receive()).await?;
            let received = Instant::now();
            if !state.is_discarding && self.is_ahead(&state, &stored, &round) {
                return Err(self.halt(&stored).await?);
            }
            lock(activity).retry.is_fetching = true;
            if round.is_copy {
                drop(session);
                self.install_copy(&round).await?;
            } else {
                let steps = self.verified_steps(&session, base, &round).await?;
                if let Some(keys) = &round.keys
                    && keys.only_enable_after_migration(&session, &keys_id)?
                    && self.replication.seal.seal_in_use(&session).await.is_err()
                {
                    // Only the key service could wrap the primary's root key, so ours stays.
                    (round.keys, round.emergency_unseal) = (None, true);
                }
                if round.position != stored
                    || base != stored.point
                    || self.adopted(&state, &round) != state
                    || lacks_emergency_unseal(&session, &round).await?
                {
                    self.commit_steps(stored, steps, &round).await?;
                }
            }
            let index = round.position.point.index;
            let contact = Contact::new(&self.welcome.node, index, round.time_ms, received);
            lock(activity).end_round(contact, round.superseded);
        }
    }

    fn is_ahead(&self, state: &State, held: &Position, round: &Round) -> bool {
        // Without marks, only an index that has gone backwards shows a loss.
        let is_unmarked = held.mark.and(round.position.mark).is_none();
        let has_shrunk = state.epochs == self.welcome.epochs
            && round.position.point.index < held.point.index
            && round.position.point.digest != held.point.digest;
        round.is_ahead || (is_unmarked && has_shrunk)
    }

    /// Returns the error that ends the connection.
    async fn halt(&self, held: &Position) -> Result<VaultError> {
        let mut edit = Edit::begin(self.replication).await?;
        self.check(&edit.state)?;
        if edit.position != *held || edit.state.is_discarding {
            return Err(changed());
        }
        edit.state.halt();
        edit.position.is_final = false;
        edit.save().await?;
        tracing::error!(last_remote_wal = held.point.index, "{HALTED}");
        Ok(failed("this secondary is ahead of its primary"))
    }

    /// The local view, if this node should still follow this primary.
    pub(super) async fn current(&self) -> Result<(Session, State)> {
        let session = self.replication.storage.local_session().await?;
        self.replication
            .refuse_in_drill(&session, &self.upstream)
            .await?;
        let state = State::read(&session).await?;
        self.check(&state)?;
        Ok((session, state))
    }

    pub(super) fn check(&self, state: &State) -> Result<()> {
        let is_same = |now: &Upstream| {
            now.certificate == self.upstream.certificate
                && now.secondary_id == self.upstream.secondary_id
        };
        if !(self.replication.storage.is_active()
            && state.role.is_secondary()
            && state.upstream.as_ref().is_some_and(is_same))
        {
            return Err(changed());
        }
        check_descent(state, &self.welcome)
    }

    /// The state of a secondary that holds data from this round.
    pub(super) fn adopted(&self, state: &State, round: &Round) -> State {
        let mut state = state.clone();
        state.epochs.clone_from(&self.welcome.epochs);
        if let Some(upstream) = &mut state.upstream {
            upstream.addresses = round
                .addresses
                .iter()
                .take(ADDRESSES_MAX)
                .cloned()
                .collect();
        }
        state
    }

    /// Receives a round, and checks that it leads from `session` to the primary's state.
    async fn verified_steps(
        &mut self,
        session: &Session,
        mut point: Point,
        round: &Round,
    ) -> Result<Vec<Step>> {
        let mut forecast = Forecast::from(point.digest);
        let (mut steps, mut pending) = (Vec::new(), Vec::new());
        let (mut pending_bytes, mut round_bytes) = (0, 0);
        while let Some((index, operations)) = self.wire.receive_change().await? {
            let bytes: usize = operations.iter().map(bytes_of).sum();
            if !pending.is_empty() && BATCH_BYTES < pending_bytes + bytes {
                steps.push((std::mem::take(&mut pending), round.partly(point)));
                pending_bytes = 0;
            }
            pending_bytes += bytes;
            round_bytes += bytes;
            if 2 * FEED_BYTES_MAX < round_bytes {
                return Err(self.fall_back("the primary's changes are too large to buffer"));
            }
            for operation in &operations {
                forecast.apply(session, operation).await?;
            }
            pending.extend(operations);
            point = Point {
                index,
                digest: forecast.digest,
            };
        }
        self.verify(forecast.digest, round)?;
        steps.push((pending, round.position.clone()));
        Ok(steps)
    }

    pub(super) fn verify(&self, digest: u128, round: &Round) -> Result<()> {
        if digest == round.position.point.digest {
            return Ok(());
        }
        lock(&self.replication.activity).mismatches += 1;
        Err(self.fall_back("the received changes do not produce the primary's state digest"))
    }

    fn fall_back(&self, reason: &str) -> VaultError {
        lock(&self.replication.activity).wants_copy = true;
        failed(format!("{reason}: requesting a full copy"))
    }

    async fn commit_steps(
        &self,
        mut from: Position,
        steps: Vec<Step>,
        round: &Round,
    ) -> Result<()> {
        let mut keys = round.keys.as_ref();
        let mut changes_seal = keys.is_some();
        for (operations, to) in steps {
            let edit = Edit::begin(self.replication).await?;
            self.check(&edit.state)?;
            if edit.position != from {
                return Err(changed());
            }
            changes_seal |= lacks_emergency_unseal(&edit.session, round).await?;
            let mut transaction = self
                .bookkeeping(
                    &edit,
                    keys.take(),
                    &self.adopted(&edit.state, round),
                    (round, &to),
                )
                .await?;
            transaction.operations.extend(operations);
            match self.replication.backend.commit(transaction).await {
                // A restore is not bound by this cluster's size limits.
                Err(PhysicalError::ValueTooLarge { .. }) => {
                    return Err(self.fall_back(
                        "a change exceeds this cluster's max_entry_size or max_transaction_size",
                    ));
                }
                outcome => applied(outcome?)?,
            }
            from = to;
        }
        if changes_seal {
            self.replication.storage.make_known().await;
        }
        Ok(())
    }

    /// The cluster-local writes that accompany replicated data. With `keys`, they cover
    /// every local entry.
    pub(super) async fn bookkeeping(
        &self,
        edit: &Edit<'_>,
        keys: Option<&Keys>,
        state: &State,
        (round, position): (&Round, &Position),
    ) -> Result<Transaction> {
        let session = &edit.session;
        let barrier = keys.map(Keys::barrier).transpose()?;
        let mut batch = match keys.zip(barrier.as_ref()) {
            Some((keys, barrier)) => {
                let installed = keys.install(self.replication, session, barrier).await;
                if installed.is_err() && self.replication.seal.seal_in_use(session).await.is_err() {
                    lock(&self.replication.activity).retry.obstacle = Some(Obstacle::KeyService);
                }
                installed?
            }
            None if lacks_emergency_unseal(session, round).await? => {
                enable_emergency_unseal(session)
            }
            None => Batch::new(&session.unsealed.barrier),
        };
        for path in [session.unsealed.fence.0, POSITION] {
            batch.expect(path, session.stored(path).await?.as_deref());
        }
        if *state != edit.state {
            batch.expect(
                DR_STATE_PATH,
                session.stored(DR_STATE_PATH).await?.as_deref(),
            );
            batch.put(DR_STATE_PATH, &to_json(state));
        }
        batch.put(POSITION, &to_json(position));
        if let Some(marks) = round.timelines.as_ref().filter(|_| !position.is_partial) {
            history::replace(&mut batch, marks);
        }
        let mut transaction = Transaction::default();
        batch.move_into(&mut transaction);
        Ok(transaction)
    }
}
