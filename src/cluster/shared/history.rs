//! Keeps the cluster on one history of its database, with the [`Record`] in the Raft log.
//! `docs/internals/shared-storage.md` has the argument.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use holdfast_node::lock::Lock;

use super::database::{Database, Identity, Survey};
use super::fence::{Claimant, Fence};
use super::record::{Position, Record};
use super::reports::Reports;
use super::{SharedStorage, stamp, unavailable};
use crate::clock;
use crate::physical::parts::Lifecycle;
use crate::physical::{DATABASE_RECORD, PhysicalError, Reader};
use crate::types::{Operation, Outcome, Precondition, Transaction};

/// A seize skips sequence numbers, because a step of unknown outcome may have taken the next.
const SEIZE_GAP: u64 = 16;

pub(super) const EMPTY: &str = "the storage is empty, or lacks its keys, although it was \
    initialized: restore a backup, or correct the storage stanza. To start over, empty every \
    node's raft directory and restart it";
pub(super) const ABANDONED: &str = "this node reaches a database that its cluster has left, such \
    as an old primary: stop that database, or correct the storage stanza. To return to it and \
    lose the later writes, empty every node's raft directory and force a bootstrap";
pub(super) const ELSEWHERE: &str = "this node reaches another database than its cluster uses, such \
    as a copy or an old primary: correct its storage stanza. The cluster moves to another database \
    when a majority of the voters reach it";
pub(super) const ORIGINAL: &str = "this node was started with drill = true from a member's files, and \
    may reach the database of its original: remove the setting from a member of production. For a \
    drill, restore the database elsewhere, empty the raft directory and force a bootstrap";
const BEHIND: &str = "the database that this node reaches lacks acknowledged writes, and the \
    cluster has not accepted that: see sys/health";

type Result<T> = std::result::Result<T, PhysicalError>;

pub(super) struct DatabaseHistory {
    storage: Arc<dyn SharedStorage>,
    database: Option<Arc<dyn Database>>,
    raft: Option<Arc<dyn Lifecycle>>,
    pub(super) reports: Arc<Reports>,
    /// Held to change the record. Holds the first position that this node may still acknowledge.
    turn: tokio::sync::Mutex<Position>,
    /// This node's last step, which the record may lack.
    written: Mutex<Position>,
    /// What this node has seen. It enters the record with this node's next change.
    has_keys: AtomicBool,
    is_replicated: AtomicBool,
    /// Raft runs. A sealed node must open whichever state it finds, or it could never start Raft.
    is_running: AtomicBool,
}

impl DatabaseHistory {
    pub(super) fn new(
        storage: Arc<dyn SharedStorage>,
        database: Option<Arc<dyn Database>>,
        raft: Option<Arc<dyn Lifecycle>>,
    ) -> Self {
        Self {
            storage,
            // Without Raft nothing records a choice among databases.
            database: database.filter(|_| raft.is_some()),
            raft,
            reports: Arc::default(),
            turn: tokio::sync::Mutex::default(),
            written: Mutex::default(),
            has_keys: AtomicBool::default(),
            is_replicated: AtomicBool::default(),
            is_running: AtomicBool::default(),
        }
    }

    pub(super) fn set_running(&self, is_running: bool) {
        self.is_running.store(is_running, Relaxed);
    }

    pub(super) fn is_running(&self) -> bool {
        self.is_running.load(Relaxed)
    }

    /// Forgets the former cluster, before this node founds or joins another.
    pub(super) async fn reset(&self) {
        *self.turn.lock().await = Position::default();
        *self.written.locked() = Position::default();
        self.database.as_ref().inspect(|it| it.require(None));
    }

    /// The record as far as this node has applied its log.
    pub(super) async fn local(&self) -> Result<Record> {
        match &self.raft {
            Some(raft) => Ok(read(&*raft.local()).await?.0),
            None => Ok(Record::default()),
        }
    }

    /// The record that a linearizable read must satisfy. The view must begin afterwards.
    pub(super) async fn confirmed(&self) -> Result<Record> {
        let record = self.local().await?;
        match &self.raft {
            Some(raft) if record.is_replicated && self.is_running() => {
                Ok(read(&*raft.confirmed().await?).await?.0)
            }
            _ => Ok(record),
        }
    }

    /// Looks at the database, and tells the other members what it found.
    pub(super) async fn survey(&self, record: &Record) -> Result<Survey> {
        let survey = match &self.database {
            Some(database) => {
                database.prefer(&self.preferred(record));
                database.survey().await
            }
            None => Survey::of(&*self.storage).await,
        };
        let reached = survey.as_ref().ok().and_then(|it| {
            self.is_replicated.fetch_or(it.is_replicated, Relaxed);
            let fence = it.fence.as_deref().map(Fence::parse).transpose().ok()?;
            Some((it.identity.clone(), Position::of(fence.as_ref())))
        });
        if reached
            .as_ref()
            .is_some_and(|it| !record.database.matches(&it.0) && !self.has_old_leader())
        {
            self.reconnect();
        }
        self.reports.note_reached(reached);
        survey
    }

    fn preferred(&self, record: &Record) -> Identity {
        match self.has_old_leader() {
            true => Identity::default(),
            false => record.database.clone(),
        }
    }

    /// The mark does not keep a view out of a copy that is fresh, or that a drill has written to.
    pub(super) fn prepare_view(&self, record: &Record) {
        let is_needed = self.is_running() && record.stopped_at.is_none() && !self.has_old_leader();
        let identity = is_needed.then_some(&record.database);
        self.database
            .as_ref()
            .inspect(|it| it.require_of_views(identity));
    }

    /// Fails if a storage that had keys lacks them now, as it does during a restore.
    pub(super) fn require_keys(&self, record: &Record, found: &Survey) -> Result<()> {
        let has_keys = found.has_keys();
        match (self.has_keys.load(Relaxed) || record.has_keys, has_keys) {
            (true, false) => return Err(unavailable(EMPTY)),
            (false, true) => self.has_keys.store(true, Relaxed),
            _ => {}
        }
        Ok(())
    }

    /// Fails if `found` lacks a write that `record` knows of.
    pub(super) fn require_mark(&self, record: &Record, found: &Survey) -> Result<()> {
        if !self.is_running() || record.mark == Position::default() {
            return Ok(());
        }
        let fence = found.fence.as_deref().map(Fence::parse).transpose()?;
        let own = self.raft.as_ref().and_then(|it| it.cluster_id());
        // After a forced bootstrap the positions are another cluster's. Health reports that.
        let is_foreign = |it: &Fence| Some(&it.cluster) != own.map(hex::encode).as_ref();
        if record.mark <= Position::of(fence.as_ref()) || fence.as_ref().is_some_and(is_foreign) {
            return Ok(());
        }
        self.database
            .as_ref()
            .inspect(|it| it.prefer(&self.preferred(record)));
        self.reconnect();
        Err(unavailable(BEHIND))
    }

    fn fork(&self) -> u32 {
        let membership = self.raft.as_ref().and_then(|it| it.membership());
        membership.map_or(0, |it| it.fork())
    }

    /// Whether this node is a copy for a drill, and `identity` may be the database of its original.
    pub(super) fn is_original(&self, record: &Record, identity: &Identity) -> bool {
        self.database.is_some() && record.fork != self.fork() && record.database.matches(identity)
    }

    /// Whether the leader runs a version that follows a failover without recording it.
    pub(super) fn has_old_leader(&self) -> bool {
        let leader = (self.raft.as_ref()).and_then(|it| it.leadership().borrow().leader.clone());
        leader.is_some_and(|it| self.reports.is_old(&it.node_id))
    }

    fn reconnect(&self) {
        self.database.as_ref().inspect(|it| it.reconnect());
    }

    /// Takes the fence for an elected leader, which `has_led` earlier in this term. `None`: the
    /// database lacks writes, and the cluster waits for an operator.
    pub(super) async fn seize(&self, claimant: &Claimant, has_led: bool) -> Result<Option<Fence>> {
        let mut first = self.turn.lock().await;
        let written = *self.written.locked();
        let before = (self.change(true, |it| it.mark = it.mark.max(written))).await?;
        let survey = self.survey(&before).await?;
        let found = self.judge(&before, &survey, claimant, has_led)?;
        let now = clock::now().duration_since(SystemTime::UNIX_EPOCH);
        let now = now.unwrap_or_default().as_secs();
        let note = |it: &mut Record| {
            // While this node waited for the database, it may have lost an election and won another.
            if it.mark.term <= claimant.term {
                it.mark = before.mark;
                it.note_found(found, !it.stoppers.is_empty(), now);
            }
        };
        let record = self.change(false, note).await?;
        log_change(&before, &record);
        if record.stopped_at.is_some() {
            return Ok(None);
        }
        // Steps of the previous writer that end from now on may be in a database that is left.
        let in_term = |it: &Position| it.term == claimant.term;
        let last = [found, record.mark].into_iter().filter(in_term).max();
        *first = Position {
            term: claimant.term,
            sequence: last.map_or(0, |it| it.sequence.min(u64::MAX / 2) + SEIZE_GAP),
        };
        let fence = self.replace_fence(claimant, &survey.identity, found, *first);
        let fence = fence.await?;
        *first = Position::of(Some(&fence));
        let seized = |it: &mut Record| {
            if it.mark.term <= claimant.term {
                it.note_seized(&survey.identity, *first);
                it.fork = self.fork();
            }
        };
        if self.change(false, seized).await?.mark != *first {
            return Err(PhysicalError::NotLeader);
        }
        *self.written.locked() = *first;
        if !before.database.matches(&survey.identity) {
            let (from, to) = (&before.database, &survey.identity);
            tracing::warn!(?from, ?to, "the cluster has moved to another database");
        }
        Ok(Some(fence))
    }

    /// The position of the database in `survey`, if the leader may consider it.
    fn judge(
        &self,
        record: &Record,
        survey: &Survey,
        claimant: &Claimant,
        has_led: bool,
    ) -> Result<Position> {
        // A restore may be refilling the table, and would fail on a fence that it finds there.
        self.require_keys(record, survey)?;
        if !claimant.cluster.is_empty() && survey.fence.is_none() && !survey.has_keyring {
            return Err(unavailable(EMPTY));
        }
        let fence = survey.fence.as_deref().map(Fence::parse).transpose()?;
        Fence::claimed(fence.as_ref(), claimant, stamp())?;
        let (identity, found) = (&survey.identity, Position::of(fence.as_ref()));
        let (is_behind, has_moved) = (found < record.mark, !record.database.matches(identity));
        if self.is_original(record, identity) {
            let reason = ORIGINAL.to_owned();
            return Err(PhysicalError::Refused { reason });
        }
        if is_behind && record.has_left(identity) {
            return Err(unavailable(ABANDONED));
        }
        // Only a node that has written to the database knows that it reaches the right one.
        if let Some(raft) = &self.raft
            && (has_moved || is_behind && !has_led)
            && !(self.reports).is_majority_at(
                (identity, found),
                &claimant.holder,
                &raft.servers().1,
            )
        {
            return Err(unavailable(ELSEWHERE));
        }
        Ok(found)
    }

    async fn replace_fence(
        &self,
        claimant: &Claimant,
        identity: &Identity,
        found: Position,
        first: Position,
    ) -> Result<Fence> {
        self.database
            .as_ref()
            .inspect(|it| it.require(Some(identity)));
        let succession = |present: Option<&[u8]>| {
            let present = present.map(Fence::parse).transpose()?;
            let position = Position::of(present.as_ref());
            if position < found {
                return Err(unavailable("the database changed during the takeover"));
            }
            let mut fence = Fence::claimed(present.as_ref(), claimant, stamp())?;
            let last = position.max(first).sequence.min(u64::MAX / 2);
            fence.sequence = last + u64::from(first <= position);
            Ok(fence.to_bytes())
        };
        Fence::parse(&self.storage.seize(&succession).await?)
    }

    /// Called after a step, with its position or a later one of the same writer. With a replicated
    /// database it returns only when no later leader can miss the loss of that step.
    pub(super) async fn note_written(&self, position: Position) -> Result<()> {
        {
            let mut written = self.written.locked();
            *written = position.max(*written);
        }
        if !self.is_replicated.load(Relaxed) {
            return Ok(());
        }
        let marked = self.mark(position).await;
        marked.map_err(|error| PhysicalError::OutcomeUnknown {
            reason: format!("the database has the write, but raft did not record it: {error}"),
        })
    }

    /// Records the steps of the writer that has reached `position`. Concurrent calls share a commit.
    pub(super) async fn mark(&self, position: Position) -> Result<()> {
        let first = self.turn.lock().await;
        let written = *self.written.locked();
        let is_current = |it: &Record| *first <= position && it.mark.term == position.term;
        let known = self.local().await?;
        let raise = |it: &mut Record| {
            if is_current(it) && (it.mark < position || !it.is_replicated) {
                it.mark = it.mark.max(written).max(position);
            }
        };
        match self.raft.is_none()
            || is_current(&known) && is_current(&self.change(false, raise).await?)
        {
            true => Ok(()),
            false => Err(PhysicalError::NotLeader),
        }
    }

    pub(super) async fn acknowledge(&self) -> Result<()> {
        let _turn = self.turn.lock().await;
        self.change(true, Record::acknowledge).await.map(drop)
    }

    /// Commits `change`, and returns the record. The caller holds `turn`. Unless `must_confirm`,
    /// a change without effect asks no quorum.
    async fn change(&self, mut must_confirm: bool, change: impl Fn(&mut Record)) -> Result<Record> {
        let Some(raft) = &self.raft else {
            let mut record = Record::default();
            change(&mut record);
            return Ok(record);
        };
        loop {
            let (before, stored) = match must_confirm {
                true => read(&*raft.confirmed().await?).await?,
                false => read(&*raft.local()).await?,
            };
            let mut record = before.clone();
            record.has_keys |= self.has_keys.load(Relaxed);
            record.is_replicated |= self.is_replicated.fetch_or(record.is_replicated, Relaxed);
            (self.reports).update_stoppers(&mut record.stoppers, raft.node_id(), &raft.servers().1);
            change(&mut record);
            // Full storage must not keep a leader from taking over.
            if record == before
                || raft.commit_removal(replacement(stored, &record)).await? == Outcome::Applied
            {
                return Ok(record);
            }
            must_confirm = true;
        }
    }
}

/// The record in a view of the Raft log, and its stored form.
async fn read(view: &dyn Reader) -> Result<(Record, Option<Vec<u8>>)> {
    let Some(stored) = view.value(DATABASE_RECORD).await? else {
        return Ok((Record::default(), None));
    };
    let record = serde_json::from_slice(&stored);
    let record = record.map_err(|_| unavailable("raft's record of the database is malformed"))?;
    Ok((record, Some(stored.to_vec())))
}

fn replacement(expected: Option<Vec<u8>>, record: &Record) -> Transaction {
    let key = || DATABASE_RECORD.to_owned();
    let value = serde_json::to_vec(record).expect("plain fields always encode");
    Transaction {
        preconditions: vec![Precondition {
            key: key(),
            expected,
        }],
        operations: vec![Operation::Put { key: key(), value }],
    }
}

fn log_change(before: &Record, after: &Record) {
    if after.stopped_at.is_some() && before.stopped_at.is_none() {
        tracing::error!("the database lacks acknowledged writes: waiting for an operator");
    } else if after.lost_at.is_some() && after != before {
        tracing::error!(
            "storage is in an older state than was acknowledged: writes are lost. Was a backup \
             restored, or a replica promoted that lagged behind? The tokens and key shares of \
             that state apply again"
        );
    }
}
