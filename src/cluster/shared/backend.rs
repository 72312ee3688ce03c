//! [`SharedBackend`]: entries from the storage, the cluster's life from raft;
//! or no cluster at all, when one server has the storage for itself.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwapOption;
use tokio::sync::watch;

use super::database::{Database, Identity, KEYRING_KEY};
use super::fence::{Claimant, FENCE_KEY, Fence};
use super::history::DatabaseHistory;
use super::monitor::{self, Monitor, STOPPED};
use super::record::{Position, Record};
use super::reports::WithReports;
use super::view::{DeferredView, Views};
use super::writer::Writer;
use super::{SharedStorage, leading, stamp, unavailable};
use crate::membership::PeerKeys;
use crate::physical::bounds::check_bounds;
use crate::physical::measure::{Measured, Metric, Series};
use crate::physical::parts::{History, Lifecycle, Log, Membership, Pending, Rollback};
use crate::physical::{
    BoxFuture, JoinGrant, Leadership, NO_RAFT, PeerInfo, Physical, PhysicalError, Problem,
    RaftStatus, Reader, ServerInfo, parts_of,
};
use crate::types::{Operation, Outcome, Transaction};

/// For the first leader to hold the storage.
const BOOTSTRAP_WAIT: Duration = Duration::from_secs(15);
/// For a leader that was told to stop to write no more.
const STOP_WAIT: Duration = Duration::from_secs(2);
/// A leader that has been silent for longer may have been replaced.
const LEADER_SILENCE_MS_MAX: u64 = 5000;

/// A node whose entries are not in raft's log.
pub struct SharedBackend {
    inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) storage: Arc<dyn SharedStorage>,
    raft: Option<Arc<dyn Lifecycle>>,
    own: PeerInfo,
    /// What raft would say of a server without it.
    alone: watch::Sender<Leadership>,
    leadership: watch::Sender<Leadership>,
    pub(super) writer: ArcSwapOption<Writer>,
    pub(super) history: Arc<DatabaseHistory>,
    pub(super) views: Arc<Views>,
    pub(super) monitor: Monitor,
    /// Of transactions, in milliseconds.
    writes: Series,
    failures: Series,
}

/// As [`SharedBackend::new`], for a storage that is also a `database`.
pub fn over_database(
    storage: Arc<dyn SharedStorage>,
    database: Option<Arc<dyn Database>>,
    raft: Option<Arc<dyn crate::physical::Backend>>,
    own: PeerInfo,
) -> Arc<SharedBackend> {
    let raft = raft.map(parts_of);
    let history = Arc::new(DatabaseHistory::new(
        Arc::clone(&storage),
        database,
        raft.clone(),
    ));
    let inner = Arc::new(Inner {
        views: Arc::new(Views::new(Arc::clone(&storage), Arc::clone(&history))),
        storage,
        raft,
        own,
        alone: watch::Sender::default(),
        leadership: watch::Sender::default(),
        writer: ArcSwapOption::empty(),
        history,
        monitor: Monitor::default(),
        writes: Series::default(),
        failures: Series::default(),
    });
    let elected = match &inner.raft {
        Some(raft) => raft.leadership(),
        None => inner.alone.subscribe(),
    };
    // Before anybody asks: a removed node that opens is not taken for a member.
    let removed = elected.borrow().removed;
    inner.leadership.send_modify(|seen| seen.removed = removed);
    tokio::spawn(leading::follow(Arc::downgrade(&inner), elected));
    tokio::spawn(monitor::watch(Arc::downgrade(&inner)));
    Arc::new(SharedBackend { inner })
}

/// Applies `on_rollback = "stop"`. Call it before the node is unsealed.
pub fn stop_on_rollback(backend: &SharedBackend) {
    backend.inner.history.reports.stop_on_rollback();
}

impl SharedBackend {
    /// Over `storage`, led by whom `raft` elects; without `raft` by this
    /// server. Needs a tokio runtime for as long as it lives.
    #[must_use]
    pub fn new(
        storage: Arc<dyn SharedStorage>,
        raft: Option<Arc<dyn crate::physical::Backend>>,
        own: PeerInfo,
    ) -> Arc<Self> {
        over_database(storage, None, raft, own)
    }

    fn writer(&self) -> Result<Arc<Writer>, PhysicalError> {
        let writer = self.inner.writer.load_full();
        writer.ok_or_else(|| match self.inner.leadership.borrow().is_leader {
            true => unavailable(STOPPED),
            false => PhysicalError::NotLeader,
        })
    }

    fn raft(&self) -> Result<&Arc<dyn Lifecycle>, PhysicalError> {
        self.inner.raft.as_ref().ok_or(PhysicalError::Refused {
            reason: NO_RAFT.to_owned(),
        })
    }

    /// Raft, where this node is a member: not before it joined, and not after
    /// it was removed.
    fn raft_of_member(&self) -> Option<&Arc<dyn Lifecycle>> {
        let raft = self.inner.raft.as_ref()?;
        let removed = raft.leadership().borrow().removed;
        (raft.is_member() && !removed).then_some(raft)
    }
}

impl Inner {
    /// Who this node is to the fence, before anybody elected it.
    pub(super) fn claimant(&self) -> Claimant {
        let cluster = self.raft.as_ref().and_then(|raft| raft.cluster_id());
        Claimant {
            cluster: cluster.map_or_else(String::new, hex::encode),
            term: 0,
            holder: self.own.node_id.clone(),
        }
    }

    /// The term of the elected leader, if this node is that leader or hears from it.
    pub(super) fn elected_term(&self) -> Option<u64> {
        let (seen, silence) = match &self.raft {
            Some(raft) => (raft.leadership(), raft.status().leader_silence),
            None => (self.alone.subscribe(), None),
        };
        let seen = seen.borrow();
        let follows = seen.leader.is_some() && silence.is_some_and(|ms| ms < LEADER_SILENCE_MS_MAX);
        (seen.is_leader || follows).then_some(seen.term)
    }

    /// The writer first: whoever is told that this node leads can write, unless the cluster
    /// has stopped after a rollback.
    pub(super) fn publish(&self, writer: Option<Writer>, leadership: Leadership) {
        let leads = writer.is_some();
        if leads {
            self.writer.store(writer.map(Arc::new));
        }
        self.leadership.send_if_modified(|seen| {
            let changes = *seen != leadership;
            *seen = leadership;
            changes
        });
        if !leads {
            self.writer.store(None);
        }
    }

    pub(super) async fn let_another_try(&self) {
        let Some(raft) = self.raft.as_ref().and_then(|it| it.membership()) else {
            return;
        };
        match raft.step_down().await {
            Ok(()) => {
                tracing::warn!("transferred leadership because this node cannot reach the storage")
            }
            Err(error) => {
                tracing::warn!(%error, "storage is unreachable and leadership transfer failed")
            }
        }
    }

    async fn present_fence(&self) -> Result<Option<Fence>, PhysicalError> {
        let stored = self.storage.values(&[FENCE_KEY]).await?.pop().flatten();
        stored.map(|bytes| Fence::parse(&bytes)).transpose()
    }

    /// The fence that an initialisation left which went no further: nobody can
    /// have written under it.
    async fn abandoned_fence(&self) -> Result<Option<Vec<u8>>, PhysicalError> {
        let mut values = self.storage.values(&[FENCE_KEY, KEYRING_KEY]).await?;
        let keyring = values.pop().flatten();
        let fence = values.pop().flatten().filter(|_| keyring.is_none());
        Ok(fence.map(|bytes| bytes.to_vec()))
    }

    /// Gives the storage to the cluster that this node is about to found.
    async fn found(
        &self,
        cluster_id: [u8; 16],
        abandoned: Option<&[u8]>,
    ) -> Result<(), PhysicalError> {
        let founder = Claimant {
            cluster: hex::encode(cluster_id),
            ..self.claimant()
        };
        let succession = |present: Option<&[u8]>| -> Result<Vec<u8>, PhysicalError> {
            let present = present.filter(|fence| Some(*fence) != abandoned);
            let present = present.map(Fence::parse).transpose()?;
            Ok(Fence::founded(present.as_ref(), &founder, stamp())?.to_bytes())
        };
        self.storage.seize(&succession).await.map(drop)
    }

    async fn lead_alone(&self) -> Result<(), PhysicalError> {
        let present = self.present_fence().await?;
        let term = present.as_ref().map_or(0, |fence| fence.term) + 1;
        self.check_claim(present.as_ref(), term)?;
        self.alone.send_replace(Leadership {
            is_leader: true,
            term,
            leader: Some(self.own.clone()),
            removed: false,
        });
        let leads = self.until_leading().await;
        if leads.is_err() {
            self.alone.send_replace(Leadership::default());
        }
        leads
    }

    /// Whether this node could write if it were elected in `term`.
    fn check_claim(&self, present: Option<&Fence>, term: u64) -> Result<(), PhysicalError> {
        let claimant = Claimant {
            term,
            ..self.claimant()
        };
        Fence::claimed(present, &claimant, stamp()).map(drop)
    }

    async fn until_leading(&self) -> Result<(), PhysicalError> {
        let mut leadership = self.leadership.subscribe();
        let leads = leadership.wait_for(|leadership| leadership.is_leader);
        let leads = tokio::time::timeout(BOOTSTRAP_WAIT, leads).await;
        if leads.is_ok_and(|leads| leads.is_ok()) {
            return Ok(());
        }
        // Says why, if it can be known.
        self.check_claim(self.present_fence().await?.as_ref(), u64::MAX)?;
        Err(PhysicalError::Unavailable {
            reason: "this node was not elected in time".to_owned(),
        })
    }
}

impl Physical for SharedBackend {
    fn confirmed(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>> {
        Box::pin(self.inner.views.confirmed(false))
    }

    fn first_view(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>> {
        Box::pin(self.inner.views.confirmed(true))
    }

    fn local(&self) -> Arc<dyn Reader> {
        Arc::new(DeferredView::new(&self.inner.views))
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, PhysicalError>> {
        Box::pin(async move {
            check_bounds(&transaction)?;
            let (writer, begun) = (self.writer()?, Instant::now());
            let mut outcome = writer.commit(transaction).await;
            if matches!(outcome, Ok(Outcome::Applied)) {
                let noted = self.inner.history.note_written(writer.position()).await;
                outcome = noted.and(outcome);
            }
            self.inner.monitor.note_write(&outcome);
            match outcome {
                Ok(_) => self.inner.writes.note_since(begun),
                Err(_) => self.inner.failures.note(1.0),
            }
            outcome
        })
    }
}

impl Lifecycle for SharedBackend {
    fn membership(&self) -> Option<&dyn Membership> {
        self.inner.raft.as_ref()?.membership()
    }

    fn log(&self) -> Option<&dyn Log> {
        None
    }

    fn history(&self) -> Option<&dyn History> {
        self.inner.raft.as_ref().map(|_| self as _)
    }

    fn local_view(&self) -> Pending<'_, Arc<dyn Reader>> {
        Box::pin(self.inner.views.local(true))
    }

    fn is_member(&self) -> bool {
        let raft = self.inner.raft.as_ref();
        raft.is_none_or(|raft| raft.is_member())
    }

    fn node_id(&self) -> String {
        self.inner.own.node_id.clone()
    }

    fn bootstrap(&self, cluster_id: [u8; 16]) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(async move {
            let Some(raft) = &self.inner.raft else {
                return self.inner.lead_alone().await;
            };
            if raft.cluster_id().is_some() {
                return Err(PhysicalError::Refused {
                    reason: "cluster already has state".to_owned(),
                });
            }
            // The storage first: of two founders one is refused before it has
            // made anything.
            self.inner.history.reset().await;
            let abandoned = self.inner.abandoned_fence().await?;
            self.inner.found(cluster_id, abandoned.as_deref()).await?;
            raft.bootstrap(cluster_id).await?;
            self.inner.history.set_running(true);
            self.inner.until_leading().await
        })
    }

    fn start(&self, tls_keyring: PeerKeys) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(async move {
            if self.inner.raft.is_none() {
                return self.inner.lead_alone().await;
            }
            let Some(raft) = self.raft_of_member() else {
                tracing::info!("this node is not in a raft cluster: bootstrap or join one");
                return Ok(());
            };
            // The database could hold any number, and terms must not overflow.
            if let Some(stored) = self
                .inner
                .storage
                .values(&[FENCE_KEY])
                .await?
                .pop()
                .flatten()
                && let Ok(fence) = Fence::parse(&stored)
                && fence.cluster == self.inner.claimant().cluster
                && fence.term <= u32::MAX.into()
                && let Some(membership) = raft.membership()
            {
                membership.note_storage_term(fence.term);
            }
            raft.start(tls_keyring).await?;
            self.inner.history.set_running(true);
            Ok(())
        })
    }

    fn start_joined(&self, grant: JoinGrant) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(async move {
            let raft = self.raft()?;
            let present = self.inner.present_fence().await?;
            let cluster = present.map(|fence| fence.cluster);
            if cluster != Some(hex::encode(grant.cluster_id)) {
                return Err(PhysicalError::Refused {
                    reason: "that cluster uses a different storage backend than this node"
                        .to_owned(),
                });
            }
            self.inner.history.reset().await;
            raft.start_joined(grant).await?;
            self.inner.history.set_running(true);
            Ok(())
        })
    }

    fn begin_anew(&self) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(async move {
            self.raft()?.begin_anew().await?;
            // Whoever asks next must not hear of the former life.
            let mut leadership = self.inner.leadership.subscribe();
            drop(leadership.wait_for(|seen| !seen.removed).await);
            Ok(())
        })
    }

    fn set_tls_keyring(&self, tls_keyring: PeerKeys) -> Result<(), PhysicalError> {
        match self.raft_of_member() {
            Some(raft) => raft.set_tls_keyring(tls_keyring),
            None => Ok(()),
        }
    }

    fn serve_gossip(&self, gossip: Arc<dyn crate::physical::gossip::Gossip>) {
        if let Some(raft) = &self.inner.raft {
            let reports = Arc::clone(&self.inner.history.reports);
            raft.serve_gossip(Arc::new(WithReports(gossip, reports)));
        }
    }

    fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.inner.history.set_running(false);
            match &self.inner.raft {
                Some(raft) => raft.stop().await,
                None => drop(self.inner.alone.send_replace(Leadership::default())),
            }
            let mut leadership = self.inner.leadership.subscribe();
            let ended = leadership.wait_for(|leadership| !leadership.is_leader);
            // Late is not wrong: the fence keeps order.
            let _ = tokio::time::timeout(STOP_WAIT, ended).await;
        })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    fn servers(&self) -> (u64, Vec<ServerInfo>) {
        let raft = self.inner.raft.as_ref();
        raft.map_or_else(Default::default, |raft| raft.servers())
    }

    fn status(&self) -> RaftStatus {
        let raft = self.inner.raft.as_ref();
        raft.map_or_else(RaftStatus::default, |raft| raft.status())
    }

    fn metrics(&self) -> Vec<Metric> {
        let raft = self.inner.raft.as_ref();
        let mut metrics = raft.map_or_else(Vec::new, |raft| raft.metrics());
        metrics.extend([
            Metric::new(
                "holdfast.storage.write_ms",
                "Milliseconds to write to the shared storage.",
                Measured::Summary(self.inner.writes.read()),
            ),
            Metric::new(
                "holdfast.storage.write_errors",
                "Writes to the shared storage that failed, or whose outcome is unknown.",
                Measured::Counter(self.inner.failures.read()),
            ),
        ]);
        metrics
    }

    fn problems(&self) -> Vec<Problem> {
        let raft = self.inner.raft.iter().flat_map(|raft| raft.problems());
        raft.chain(self.inner.monitor.problems()).collect()
    }

    fn cluster_id(&self) -> Option<[u8; 16]> {
        self.inner.raft.as_ref()?.cluster_id()
    }

    fn disown(&self) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(async move {
            if self.raft()?.cluster_id().is_some() {
                return Err(PhysicalError::Refused {
                    reason: "this node's raft directory has state: empty it first".to_owned(),
                });
            }
            self.inner.history.reset().await;
            let had_fence = self.local().value(FENCE_KEY).await?.is_some();
            let succession = |present: Option<&[u8]>| -> Result<Vec<u8>, PhysicalError> {
                if had_fence && present.is_none() {
                    return Err(unavailable("the storage was emptied during the bootstrap"));
                }
                let present = present.and_then(|bytes| Fence::parse(bytes).ok());
                Ok(Fence::disowned(present.as_ref(), stamp()).to_bytes())
            };
            self.inner.storage.seize(&succession).await.map(drop)
        })
    }
}

impl History for SharedBackend {
    fn write_stamp(&self) -> Pending<'_, String> {
        Box::pin(async {
            // Any step advances the fence.
            let key = "core/raft/stamp".to_owned();
            let mut step = Transaction::default();
            step.operations.push(Operation::Delete { key });
            self.commit(step).await?;
            let database = self.inner.history.local().await?.database;
            let stamp = (
                self.inner.claimant().cluster,
                self.writer()?.position(),
                database,
            );
            Ok(serde_json::json!(stamp).to_string())
        })
    }

    fn has_stamp<'a>(&'a self, stamp: &'a str) -> Pending<'a, bool> {
        Box::pin(async move {
            let stamp = serde_json::from_str::<(String, Position, Identity)>(stamp);
            let Ok((cluster, position, database)) = stamp else {
                return Ok(false);
            };
            let record = Record::of(database);
            let survey = self.inner.history.survey(&record).await?;
            let fence = survey.fence.as_deref().map(Fence::parse).transpose()?;
            // A drill on a copy goes on in a later term.
            let has_step = |it: Fence| {
                it.cluster == cluster
                    && it.term == position.term
                    && position.sequence <= it.sequence
            };
            Ok(record.database.matches(&survey.identity) && fence.is_some_and(has_step))
        })
    }

    fn rollback(&self) -> Pending<'_, Rollback> {
        Box::pin(async {
            let record = self.inner.history.local().await?;
            let time = |seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
            Ok(Rollback {
                lost_at: record.lost_at.and_then(time),
                stopped_at: record.stopped_at.and_then(time),
            })
        })
    }

    fn acknowledge_rollback(&self) -> Pending<'_, ()> {
        Box::pin(self.inner.history.acknowledge())
    }
}
