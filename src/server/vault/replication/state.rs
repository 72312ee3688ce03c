//! What a cluster stores about its part in replication: JSON in the barrier, never replicated.

use std::collections::BTreeMap;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use super::history::{HEAD, Mark, TIMELINES};
use super::keys::Keys;
use super::scope::point_of;
use super::{Replication, failed, history};
use crate::barrier::{Barrier, KEYRING_PATH, Keyring, ROOT_KEY_PATH};
use crate::peer::link::Trust;
use crate::physical::PhysicalError;
use crate::physical::feed::DR_STATE_PATH;
use crate::types::{Outcome, Transaction};
use crate::vault::storage::dr::Role;
use crate::vault::storage::outside::{LAPSED_SCHEDULE, MARK, SCHEDULES};
use crate::vault::storage::{Batch, Session, malformed};
use crate::vault::{Result, VaultError, lock};

pub(super) const POSITION: &str = "core/dr/position";
pub(super) const IDENTITY: &str = "core/dr/identity";

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) role: Role,
    /// Shared by a primary and its secondaries.
    pub(super) cluster_id: String,
    /// A random id for each primary in the history of the data, oldest first.
    pub(super) epochs: Vec<u64>,
    /// Present on a primary, and after its demotion until it follows another.
    pub(super) source: Option<Source>,
    pub(super) upstream: Option<Upstream>,
    /// SHA-256 of each operation token made from key shares.
    pub(super) operation_tokens: Vec<Blob>,
    /// Replaces `upstream` while this secondary holds writes that its primary has lost. A member
    /// of an earlier version then sees no primary, and does not follow it either.
    #[serde(default)]
    pub(super) halted: Option<Upstream>,
    /// The operator has chosen to discard those writes, and no copy has arrived since.
    #[serde(default)]
    pub(super) is_discarding: bool,
    /// The primary that this cluster took over from, and to which it announces that.
    #[serde(default)]
    pub(super) predecessor: Option<Upstream>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Source {
    /// `primary_cluster_addr`; empty to advertise the members' addresses.
    pub(super) address: String,
    /// The data with which this epoch began.
    pub(super) origin: Point,
    pub(super) secondaries: BTreeMap<String, Registration>,
    /// The one secondary that has claimed to take over from this cluster.
    #[serde(default)]
    pub(super) successor: Option<Successor>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Successor {
    pub(super) secondary_id: String,
    /// Its Raft cluster id, by which the primary recognizes it under another registration.
    pub(super) raft_id: Option<[u8; 16]>,
}

impl State {
    /// Says that a secondary other than `asking` has taken over from this cluster.
    pub(super) fn superseded(&self, asking: Option<&str>) -> Option<String> {
        let successor = &self.source.as_ref()?.successor.as_ref()?.secondary_id;
        (Some(successor.as_str()) != asking).then(|| {
            format!(
                "the secondary {successor:?} has taken over as the DR primary: follow it with \
                 update-primary, or repeat its promotion if that failed"
            )
        })
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Registration {
    pub(super) certificate: Blob,
    /// When the activation token expires, in Unix milliseconds; `None` once it is used.
    pub(super) expires_ms: Option<u64>,
}

impl Registration {
    /// Whether a cluster has used the activation token, and so may hold the keys.
    pub(super) fn is_enrolled(&self) -> bool {
        self.expires_ms.is_none()
    }
}

/// How a secondary reaches its primary.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Upstream {
    pub(super) secondary_id: String,
    /// What the primary last advertised.
    pub(super) addresses: Vec<String>,
    /// `update_primary_addrs`, tried in addition.
    pub(super) seeds: Vec<String>,
    pub(super) certificate: Blob,
    /// The fork of the secondary, if an operator attached it in drill mode. Only that fork may
    /// follow the primary in drill mode, and so no copy of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) attached_in_drill: Option<u32>,
}

/// An index in the primary's log, and the digest of the replicated entries there.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Point {
    pub(super) index: u64,
    pub(super) digest: u128,
}

/// How far a secondary is. It is written in the same transaction as the data.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) point: Point,
    /// Identifies the primary's keys that are installed here.
    pub(super) keys_id: Blob,
    /// The primary had been demoted at `point`, so nothing follows it.
    pub(super) is_final: bool,
    /// Absent if the primary is of an earlier version.
    #[serde(default)]
    pub(super) mark: Option<Mark>,
    /// Only a part of the round that has this mark is stored.
    #[serde(default)]
    pub(super) is_partial: bool,
    /// The primary has a snapshot schedule, or should have one.
    #[serde(default)]
    pub(super) has_schedule: bool,
}

/// A cluster's certificate and key for replication, in either role.
#[derive(Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) certificate: Blob,
    private_key: Blob,
}

impl Identity {
    pub(super) fn generate() -> Result<Self> {
        let trust = Trust::generate().map_err(failed)?;
        Ok(Self {
            certificate: Blob::of(&trust.certificate),
            private_key: Blob(trust.private_key),
        })
    }

    pub(super) async fn read(session: &Session) -> Result<Self> {
        session
            .json(IDENTITY)
            .await?
            .ok_or_else(|| malformed(IDENTITY))
    }

    pub(super) fn trusting<'a>(&self, pinned: impl IntoIterator<Item = &'a Blob>) -> Trust {
        Trust {
            certificate: self.certificate.0.to_vec(),
            private_key: self.private_key.0.clone(),
            pinned: pinned
                .into_iter()
                .map(|certificate| certificate.0.to_vec())
                .collect(),
        }
    }
}

/// Bytes that are base64 in JSON and zeroed on drop.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Blob(pub(super) Zeroizing<Vec<u8>>);

impl Blob {
    pub(super) fn of(bytes: &[u8]) -> Self {
        Self(Zeroizing::new(bytes.to_vec()))
    }

    pub(super) fn sha256(bytes: &[u8]) -> Self {
        Self::of(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes).as_ref())
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        BASE64.decode(text).ok().map(Zeroizing::new).map(Self)
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&Zeroizing::new(BASE64.encode(&self.0)))
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = Zeroizing::new(String::deserialize(deserializer)?);
        Self::parse(&text).ok_or_else(|| serde::de::Error::custom("expected base64"))
    }
}

impl State {
    /// The primary, whether or not this secondary follows it.
    pub(super) fn primary(&self) -> Option<&Upstream> {
        self.upstream.as_ref().or(self.halted.as_ref())
    }

    pub(super) fn is_halted(&self) -> bool {
        self.upstream.is_none() && self.halted.is_some()
    }

    pub(super) fn halt(&mut self) {
        self.halted = self.upstream.take();
    }

    /// Returns whether it was halted.
    pub(super) fn resume(&mut self) -> bool {
        let was_halted = self.is_halted();
        self.upstream = self.upstream.take().or(self.halted.take());
        was_halted
    }

    pub(super) async fn read(session: &Session) -> Result<Self> {
        Ok(session.json(DR_STATE_PATH).await?.unwrap_or_default())
    }
}

impl Position {
    /// Where a secondary that holds all of `session` is.
    pub(super) async fn of_primary(session: &Session) -> Result<Self> {
        Ok(Self {
            point: point_of(session).await?,
            keys_id: Keys::id(session).await?,
            has_schedule: has_schedule(session).await?
                || session.stored(LAPSED_SCHEDULE).await?.is_some(),
            ..Self::default()
        })
    }

    /// Whether both have the same data and keys.
    pub(super) fn has_content_of(&self, other: &Self) -> bool {
        self.point.digest == other.point.digest && self.keys_id == other.keys_id
    }

    pub(super) async fn read(session: &Session) -> Result<Self> {
        Ok(session.json(POSITION).await?.unwrap_or_default())
    }
}

pub(super) async fn has_schedule(session: &Session) -> Result<bool> {
    Ok(!session.reader.list(SCHEDULES).await?.is_empty())
}

pub(super) fn to_json(value: &impl Serialize) -> Zeroizing<Vec<u8>> {
    // Growing the buffer would leave copies of keys behind.
    let mut json = Zeroizing::new(Vec::with_capacity(4 << 10));
    serde_json::to_writer(&mut *json, value).expect("plain fields always encode");
    json
}

pub(super) fn unix_ms(time: SystemTime) -> u64 {
    let elapsed = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}

/// Exclusive access to the DR state on the active node.
pub(super) struct Edit<'a> {
    replication: &'a Replication,
    pub(super) session: Session,
    pub(super) state: State,
    pub(super) position: Position,
    /// A secondary that holds the keys is being cut off. Needs [`Self::save_and_fence`].
    pub(super) exposes_keys: bool,
    /// The cluster begins to serve data whose snapshot schedule it lacks.
    lapses_schedule: bool,
    /// Replaces the stored marks.
    pub(super) marks: Option<Vec<Mark>>,
    _turn: tokio::sync::MutexGuard<'a, ()>,
}

impl<'a> Edit<'a> {
    pub(super) async fn begin(replication: &'a Replication) -> Result<Self> {
        let turn = replication.storage.dr_turn().await;
        // A restore carries over the state that it read when it began.
        replication.storage.refuse_during_restore()?;
        let session = replication.storage.session().await?;
        Ok(Self {
            replication,
            state: State::read(&session).await?,
            position: Position::read(&session).await?,
            session,
            exposes_keys: false,
            lapses_schedule: false,
            marks: None,
            _turn: turn,
        })
    }

    /// Waits for earlier proposals with unknown outcomes, and reads the state again.
    pub(super) async fn settle(&mut self) -> Result<()> {
        self.replication
            .backend
            .commit(Transaction::default())
            .await?;
        self.session = self.replication.storage.session().await?;
        self.state = State::read(&self.session).await?;
        self.position = Position::read(&self.session).await?;
        Ok(())
    }

    /// This cluster's identity, which is generated on first use.
    pub(super) async fn identity(&self) -> Result<Identity> {
        if let Some(identity) = self.session.json(IDENTITY).await? {
            return Ok(identity);
        }
        let (identity, mut batch) = (Identity::generate()?, self.session.batch());
        batch.expect(IDENTITY, None);
        batch.put(IDENTITY, &to_json(&identity));
        self.commit(batch).await?;
        Ok(identity)
    }

    /// For a secondary that begins to serve clients. Returns a warning if that ends their backups.
    pub(super) async fn note_lapsed_schedule(&mut self) -> Result<Option<String>> {
        self.lapses_schedule = self.position.has_schedule && !has_schedule(&self.session).await?;
        let text = "The old primary's snapshot schedules are not replicated, so this cluster has none: \
                    write one now.";
        Ok(self.lapses_schedule.then(|| text.to_owned()))
    }

    /// Stores a change that keeps the role and the primary.
    pub(super) async fn save(self) -> Result<()> {
        self.commit(self.batch().await?).await
    }

    /// Stores the change, and fails every write and copy that was prepared before it.
    pub(super) async fn save_and_fence(self) -> Result<()> {
        let (replication, held) = (self.replication, &self.session.unsealed);
        if held.dr_role.is_secondary() {
            replication.abort_staged_copy().await?;
        }
        let mut batch = self.batch().await?;
        let mut keyring = held.barrier.keyring().copy();
        keyring.batch_tokens.is_exposed |= self.exposes_keys;
        for (path, stored) in new_fence(&held.barrier, &keyring) {
            batch.put_plain(&path, stored);
        }
        self.commit(batch).await?;
        tracing::info!(
            mode = self.state.role.name(),
            epoch = self.state.epochs.len(),
            "DR replication changed"
        );
        if self.exposes_keys {
            tracing::warn!(
                "a former DR secondary holds this cluster's keys: replace the key shares and run \
                 `operator rotate`, which will revoke all batch tokens"
            );
        }
        lock(&replication.activity).reset_upstream();
        lock(&replication.activity).standstill = None;

        // The change is committed. If opening it fails here, the next request does it.
        let _ = replication.storage.local_session().await;
        Ok(())
    }

    async fn batch(&self) -> Result<Batch<'_>> {
        let mut batch = self.session.batch();
        for path in [DR_STATE_PATH, POSITION] {
            batch.expect(path, self.session.stored(path).await?.as_deref());
        }
        // What a secondary has replicated made no events.
        if self.session.unsealed.dr_role.is_secondary() && !self.state.role.is_secondary() {
            batch.attach_note([crate::types::NOTE_PREFIX, crate::physical::notes::RESET].concat());
        }
        if self.lapses_schedule {
            batch.put_plain(LAPSED_SCHEDULE, MARK.to_vec());
        }
        if self.state.role == Role::Disabled {
            [DR_STATE_PATH, POSITION, IDENTITY, HEAD, TIMELINES]
                .into_iter()
                .for_each(|path| batch.delete(path));
        } else {
            batch.put(DR_STATE_PATH, &to_json(&self.state));
            batch.put(POSITION, &to_json(&self.position));
            if let Some(marks) = &self.marks {
                history::replace(&mut batch, marks);
            }
        }
        Ok(batch)
    }

    async fn commit(&self, batch: Batch<'_>) -> Result<()> {
        let mut transaction = Transaction::default();
        batch.move_into(&mut transaction);
        // These few bytes are exempt from quotas: a full cluster must be able to fail over.
        applied(self.replication.backend.commit_removal(transaction).await?)
    }
}

/// The entries that writes have as their precondition, encrypted again with new nonces.
pub(crate) fn new_fence(barrier: &Barrier, keyring: &Keyring) -> [(String, Vec<u8>); 2] {
    let root_key = barrier.encrypt(ROOT_KEY_PATH, &keyring.root_key_entry());
    [
        (KEYRING_PATH.to_owned(), keyring.seal()),
        (ROOT_KEY_PATH.to_owned(), root_key),
    ]
}

pub(super) fn applied(outcome: Outcome) -> Result<()> {
    match outcome {
        Outcome::Applied => Ok(()),
        _ => Err(changed()),
    }
}

pub(super) fn changed() -> VaultError {
    PhysicalError::Unavailable {
        reason: "the replication state changed during the operation".to_owned(),
    }
    .into()
}
