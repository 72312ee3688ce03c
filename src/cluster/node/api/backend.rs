//! The node as the layers above see it: `physical::Physical` and `Backend`.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::membership::{
    AutopilotConfig, ClusterHealth, Forecast, KeyringDigest, Labels, PeerKeys,
};
use crate::peer::request_notice;
use crate::physical::bounds::check_bounds;
use crate::physical::feed::{Applied, AppliedCommand};
use crate::physical::measure::Metric;
use crate::physical::{
    ArchiveSource, ArrivingSnapshot, Backend, BoxFuture, JoinGrant, JoinRequest, Lag, Leadership,
    MemberWish, NoticeSource, Physical, PhysicalError, Problem, RaftStatus, Reader, RepairStatus,
    RestoreEntries, ServerInfo,
};
use crate::raft::{Role, Status};
use crate::snapshot::{SnapshotDirectory, TableCare};
use crate::store::{Layers, View};
use crate::sync::oneshot;
use crate::types::{Command, LogIndex, Outcome, Term, Transaction};

use super::handle::{Inner, RaftNode};
use crate::node::data::identity::node_number;
use crate::node::data::permit;
use crate::node::data::space::{check_voters, takes_room};
use crate::node::runtime::event::{Event, ProposalResult};
use crate::node::status::standing::servers_of;

impl Physical for RaftNode {
    fn confirmed(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move {
            let view: Arc<dyn Reader> = inner.confirmed_view().await?;
            Ok(view)
        })
    }

    fn local(&self) -> Arc<dyn Reader> {
        self.inner().board.newest()
    }

    fn commit(&self, transaction: Transaction) -> BoxFuture<'_, Result<Outcome, PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move { inner.commit(transaction).await })
    }

    fn commit_removal(
        &self,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move { inner.remove_anyway(None, transaction).await })
    }

    fn commit_removal_in(
        &self,
        term: Term,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move { inner.remove_anyway(Some(term), transaction).await })
    }

    fn tentative(&self) -> BoxFuture<'_, Option<Arc<dyn Reader>>> {
        let inner = self.inner();
        Box::pin(async move { Some(inner.tentative_view().await? as Arc<dyn Reader>) })
    }

    fn commit_in(
        &self,
        term: Term,
        transaction: Transaction,
    ) -> BoxFuture<'_, Result<Outcome, PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move {
            let commit = inner.propose_if_it_fits(Some(term), transaction);
            inner.counted(commit).await
        })
    }
}

impl Inner {
    async fn confirmed_view(&self) -> Result<Arc<View>, PhysicalError> {
        let _permit = self
            .readers
            .try_acquire()
            .map_err(|_| PhysicalError::Busy)?;
        let deadline = Instant::now() + READ_WAIT;
        loop {
            let (reply, answer) = oneshot::channel();
            let outstanding = self.running()?.reads.submit(Event::Read(reply));
            let answer = tokio::time::timeout_at(deadline, answer).await;
            drop(outstanding);
            let error = match answer {
                Ok(Ok(Ok(view))) => return Ok(view),
                Ok(Ok(Err(error))) => error,
                Ok(Err(_)) => return Err(self.stopped()),
                Err(_) => PhysicalError::Unavailable {
                    reason: "timed out waiting for a quorum to confirm the read".into(),
                },
            };
            // An election may be under way: a read is safe to try again.
            let again = matches!(error, PhysicalError::Unavailable { .. });
            if !again || deadline < Instant::now() + READ_PAUSE {
                return Err(error);
            }
            tokio::time::sleep(READ_PAUSE).await;
        }
    }

    async fn tentative_view(&self) -> Option<Arc<View>> {
        let applied = |index| async move {
            let _permit = self.readers.try_acquire().ok()?;
            let (reply, applied) = oneshot::channel();
            let event = Event::AwaitApplied(index, reply);
            self.running().ok()?.events.send(event);
            let applied = tokio::time::timeout(READ_WAIT, applied).await;
            applied.ok()?.ok()?.ok()
        };
        self.board.tentative(applied).await
    }

    pub(crate) async fn commit(&self, transaction: Transaction) -> Result<Outcome, PhysicalError> {
        self.counted(self.propose_if_it_fits(None, transaction))
            .await
    }

    async fn counted(
        &self,
        commit: impl Future<Output = Result<Outcome, PhysicalError>>,
    ) -> Result<Outcome, PhysicalError> {
        let begun = Instant::now().into_std();
        let outcome = commit.await;
        self.tally.note_commit(begun, &outcome);
        outcome
    }

    async fn propose_if_it_fits(
        &self,
        term: Option<Term>,
        transaction: Transaction,
    ) -> Result<Outcome, PhysicalError> {
        let (space, begun) = (&self.space, Instant::now());
        let may_overdraw = || {
            space.allows_overdraft()
                && OVERDRAFT_WAIT <= begun.elapsed()
                && self.check_voters_with(Some(true)).is_ok()
        };
        let is_short = || space.is_low() || self.check_room_of_voters().is_err();
        let needs_space = || {
            (space.is_spent() || space.is_reclaiming() && is_short() && !may_overdraw())
                && takes_room(&transaction, &self.board.newest())
        };
        self.throttle(needs_space).await;
        if may_overdraw() && takes_room(&transaction, &self.board.newest()) {
            let _reservation = space.reserve(&transaction, &self.board)?;
            return self.propose_admitted(term, transaction, false).await;
        }
        let _reservation = self.space.admit(&transaction, &self.board)?;
        let voters = self.check_room_of_voters();
        let is_short = voters.is_err() || self.space.is_low();
        if let Err(error) = voters
            && takes_room(&transaction, &self.board.newest())
        {
            self.space.note_refusal();
            return Err(error);
        }
        self.propose_admitted(term, transaction, is_short).await
    }

    async fn remove_anyway(
        &self,
        term: Option<Term>,
        transaction: Transaction,
    ) -> Result<Outcome, PhysicalError> {
        let is_short = self.space.is_low() || self.check_room_of_voters().is_err();
        self.counted(self.propose_admitted(term, transaction, is_short))
            .await
    }

    pub(crate) fn check_room_of_voters(&self) -> Result<(), PhysicalError> {
        self.check_voters_with(None)
    }

    /// `leader_has_room` replaces what the leader has measured.
    fn check_voters_with(&self, leader_has_room: Option<bool>) -> Result<(), PhysicalError> {
        let running = self.running.load();
        let Some(network) = running.as_ref().and_then(|it| it.network.as_ref()) else {
            return Ok(());
        };
        let (status, _) = self.status.newest();
        check_voters(&status.membership, |id| {
            let assumed = leader_has_room.filter(|_| status.leader == Some(id));
            assumed.or_else(|| network.transport.has_room(id))
        })
    }

    pub(super) async fn propose(
        &self,
        term: Option<Term>,
        mut transaction: Transaction,
    ) -> Result<Outcome, PhysicalError> {
        self.board.feed.timestamp(&mut transaction);
        check_bounds(&transaction)?;
        let command = Command::Transaction(transaction);
        let (proposal, answer) = self.running()?.events.proposal(term, &command)?;
        drop(command);
        let _outstanding = self.running()?.writes.submit(proposal);
        self.await_outcome(answer).await
    }

    pub(super) async fn await_outcome(
        &self,
        answer: oneshot::Receiver<ProposalResult>,
    ) -> Result<Outcome, PhysicalError> {
        match tokio::time::timeout(COMMIT_WAIT, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => {
                // It may be in the log: whatever ended the node, this is open.
                Err(PhysicalError::OutcomeUnknown {
                    reason: format!(
                        "the node stopped before the write was applied: {}",
                        self.stopped()
                    ),
                })
            }
            Err(_) if self.tally.log_lacks_space() => Err(PhysicalError::OutcomeUnknown {
                reason: "the write is waiting for disk space: free some or enlarge the disk".into(),
            }),
            Err(_) => Err(PhysicalError::OutcomeUnknown {
                reason: format!("not committed within {} s", COMMIT_WAIT.as_secs()),
            }),
        }
    }

    async fn archive_source(&self) -> Result<ArchiveSource, PhysicalError> {
        let view = self.confirmed_view().await?;
        let (status, _) = self.status.newest();
        let picture = Arc::clone(&view);
        Ok(ArchiveSource {
            index: view.applied_index().0,
            term: view.applied_term().0,
            servers: servers_of(view.membership(), status.leader),
            membership_index: view.membership_index().0,
            entries: Arc::new(move || Box::new(picture.scan())),
        })
    }

    pub(crate) async fn replace_state(&self, entries: RestoreEntries) -> Result<(), PhysicalError> {
        let events = self.leading()?;
        let check = |gathered| {
            self.space.check_restore(gathered, &self.board.newest())?;
            self.check_room_of_voters()
        };
        check(0)?;
        super::restore::restore(self, events, entries, &check).await
    }

    /// Slows writes to the speed of checkpoints, so that memory stays bounded. They also wait while
    /// `needs_space` holds.
    pub(super) async fn throttle(&self, needs_space: impl Fn() -> bool) {
        let (mut pauses, mut begun) = (0..BACKLOG_PAUSES_MAX, None);
        let has_backlog = || (self.snapshots).has_backlog(&self.board.newest(), UNSAVED_BYTES_MAX);
        while (has_backlog() || needs_space()) && pauses.next().is_some() {
            begun.get_or_insert_with(Instant::now);
            tokio::time::sleep(BACKLOG_PAUSE).await;
        }
        if let Some(begun) = begun {
            self.tally.throttled_writes.note_since(begun.into_std());
        }
    }

    fn arriving_snapshot(&self) -> Option<ArrivingSnapshot> {
        let running = self.running.load();
        let transport = &running.as_ref()?.network.as_ref()?.transport;
        let progress = transport.arriving_snapshot(self.board.applied())?;
        Some(ArrivingSnapshot {
            received_bytes: progress.held,
            offered_bytes: progress.bytes,
        })
    }

    fn lag(&self, status: &Status) -> Option<Lag> {
        if status.role == Role::Leader || status.leader_commit == LogIndex(0) {
            return None;
        }
        let now = self.clock.now().0;
        Some(Lag {
            entries: status
                .leader_commit
                .0
                .saturating_sub(self.board.applied().0),
            milliseconds: status.in_step_at.map(|at| now.saturating_sub(at.0)),
        })
    }

    /// What the threads have noted, and what their boards say.
    fn metrics(&self) -> Vec<Metric> {
        let state = self.board.newest();
        let mut metrics = self.tally.metrics();
        metrics.extend([
            Metric::gauge(
                "holdfast.state.entries",
                "Number of storage entries, all held in memory.",
                state.len() as f64,
            ),
            Metric::gauge(
                "holdfast.state.bytes",
                "Total size of stored keys and values in bytes.",
                state.bytes() as f64,
            ),
            Metric::gauge(
                "holdfast.scrub.flaws",
                "Corruptions detected in the WAL and snapshots since the node started.",
                self.scrub.newest().findings.len() as f64,
            ),
        ]);
        metrics.extend(table_metrics(self.snapshots.directory(), &state));
        if let Some(newest) = self.snapshots.newest_first().first() {
            metrics.push(Metric::gauge(
                "holdfast.snapshot.bytes",
                "Size of the newest raft snapshot file in bytes.",
                newest.bytes as f64,
            ));
        }
        if let Ok(free) = self.disk.free_bytes(&self.directory) {
            metrics.push(Metric::gauge(
                "holdfast.disk.free_bytes",
                "Free space on the data directory's file system in bytes.",
                free as f64,
            ));
        }
        metrics
    }

    fn raft_status(&self) -> RaftStatus {
        let (status, at) = self.status.newest();
        let name = |id| {
            let member = status.membership.members.get(id);
            member.map_or_else(|| format!("{id}"), |member| member.name.clone())
        };
        let repair = self.repair.newest().map(|progress| RepairStatus {
            lost: progress.lost,
            missing: progress.missing,
            fetched: progress.fetched,
        });
        let now = self.clock.now().0;
        let leader_silence = status.leader_heard_at.map(|at| now.saturating_sub(at.0));
        let applied_index = self.board.applied();
        RaftStatus {
            leader_silence,
            lag: self.lag(&status),
            repair,
            arriving_snapshot: self.arriving_snapshot(),
            // An entry can be applied before the Raft thread publishes its commit.
            commit_index: status.commit_index.max(applied_index).0,
            applied_index: applied_index.0,
            term: status.term.0,
            peers: status
                .peers
                .iter()
                .map(|(id, peer)| {
                    let silence = peer
                        .last_contact
                        .map(|contact| at.0.saturating_sub(contact.0));
                    (name(id), (peer.match_index.0, silence))
                })
                .collect(),
        }
    }
}

impl Backend for RaftNode {
    fn is_member(&self) -> bool {
        self.inner().is_member()
    }

    fn take_bootstrap_permit(&self) -> BoxFuture<'_, Result<bool, PhysicalError>> {
        Box::pin(permit::take(self.inner()))
    }

    fn note_storage_term(&self, term: u64) {
        self.inner().facts_mut().storage_term = Term(term);
    }

    fn node_id(&self) -> String {
        self.inner().identity.name.clone()
    }

    fn incarnation(&self) -> u64 {
        self.inner().identity.incarnation.0
    }

    fn bootstrap(&self, cluster_id: [u8; 16]) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let inner = self.inner();
        // In a task of its own: a caller that gives up must not leave the node
        // between two states.
        uninterrupted(async move { inner.bootstrap(cluster_id).await })
    }

    fn found(
        &self,
        cluster_id: [u8; 16],
        entries: RestoreEntries,
    ) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(RaftNode::found(self, cluster_id, entries))
    }

    fn check_room_to_found(&self, state_bytes: u64) -> Result<(), PhysicalError> {
        let inner = self.inner();
        let free = inner.disk.free_bytes(&inner.directory);
        inner
            .space
            .check_founding(free.unwrap_or(u64::MAX), state_bytes)
    }

    fn check_room_to_restore(&self, state_bytes: u64) -> Result<(), PhysicalError> {
        let inner = self.inner();
        let state = inner.board.newest();
        inner.space.check_restore(state_bytes, &state)
    }

    fn start(&self, tls_keyring: PeerKeys) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let inner = self.inner();
        uninterrupted(async move { inner.start(tls_keyring).await })
    }

    fn start_joined(&self, grant: JoinGrant) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let inner = self.inner();
        uninterrupted(async move { inner.start_joined(grant).await })
    }

    fn begin_anew(&self) -> BoxFuture<'_, Result<(), PhysicalError>> {
        Box::pin(RaftNode::begin_anew(self))
    }

    fn set_tls_keyring(&self, tls_keyring: PeerKeys) -> Result<(), PhysicalError> {
        self.inner().set_tls_keyring(tls_keyring)
    }

    fn members_without(&self, keyring: KeyringDigest) -> Vec<String> {
        self.inner().members_without(keyring)
    }

    fn suggest_addresses(&self, addresses: Vec<String>) {
        self.probe_addresses(addresses);
    }

    fn successions(&self) -> Vec<Vec<u8>> {
        self.inner().successions()
    }

    fn serve_notices(&self, source: NoticeSource) {
        let inner = self.inner();
        let mut slot = inner.forward.lock().unwrap_or_else(PoisonError::into_inner);
        slot.notices = Some(source);
    }

    fn serve_gossip(&self, gossip: Arc<dyn crate::physical::gossip::Gossip>) {
        let inner = self.inner();
        let mut slot = inner.forward.lock().unwrap_or_else(PoisonError::into_inner);
        slot.gossip = Some(gossip);
    }

    fn request_notice(
        &self,
        address: String,
        anchor: [u8; 32],
    ) -> BoxFuture<'_, Option<([u8; 32], Vec<u8>)>> {
        Box::pin(async move { request_notice(&address, anchor).await.ok() })
    }

    fn stop(&self) -> BoxFuture<'_, ()> {
        let inner = self.inner();
        let stopped = uninterrupted(async move {
            inner.stop().await;
            Ok(())
        });
        Box::pin(async {
            if let Err(error) = stopped.await {
                tracing::error!(%error, "failed to stop raft");
            }
        })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner().leadership.subscribe()
    }

    fn servers(&self) -> (u64, Vec<ServerInfo>) {
        let inner = self.inner();
        let (status, _) = inner.status.newest();
        if status.membership_index.0 == 0 {
            // Not running yet: what was applied from the disk.
            let view = inner.board.newest();
            return (
                view.membership_index().0,
                servers_of(view.membership(), None),
            );
        }
        (
            status.membership_index.0,
            servers_of(&status.membership, status.leader),
        )
    }

    fn status(&self) -> RaftStatus {
        self.inner().raft_status()
    }

    fn metrics(&self) -> Vec<Metric> {
        self.inner().metrics()
    }

    fn has_enabled_tables(&self) -> bool {
        self.inner().snapshots.directory().has_enabled_tables()
    }

    fn enable_tables(&self) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let files = self.inner().snapshots.directory().clone();
        Box::pin(async move {
            let failed = |reason| PhysicalError::Unavailable { reason };
            let enabled = tokio::task::spawn_blocking(move || files.enable_tables()).await;
            let enabled = enabled.map_err(|error| failed(error.to_string()))?;
            enabled.map_err(|error| failed(holdfast_formats::error::chain(&error)))
        })
    }

    fn purge(&self, index: u64) -> Result<Vec<String>, PhysicalError> {
        Ok(self.inner().running()?.purges.request_all(LogIndex(index)))
    }

    fn problems(&self) -> Vec<Problem> {
        self.inner().problems()
    }

    fn peers_file_error(&self) -> Option<String> {
        self.inner().facts_mut().peers_file_error.clone()
    }

    fn cluster_id(&self) -> Option<[u8; 16]> {
        self.inner().cluster().map(|cluster| cluster.0)
    }

    fn admit(&self, joiner: JoinRequest) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move { inner.admit(joiner).await })
    }

    fn remove(&self, node_id: String, force: bool) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move { inner.remove(&node_id, force).await })
    }

    fn change_vote(
        &self,
        node_id: String,
        votes: bool,
        force: bool,
    ) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move {
            match votes {
                true => inner.promote(&node_id, force).await,
                false => inner.demote(&node_id, force).await,
            }
        })
    }

    fn forecast(&self, node_id: &str, wish: MemberWish) -> Result<Forecast, PhysicalError> {
        self.inner().forecast(node_id, wish)
    }

    fn step_down(&self) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move { inner.hand_over_to(None).await })
    }

    fn hand_over(&self, node_id: String) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move { inner.hand_over_to_named(&node_id).await })
    }

    fn committed_servers(&self) -> BoxFuture<'_, Result<(u64, Vec<ServerInfo>), PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move {
            let view = inner.confirmed_view().await?;
            let (status, _) = inner.status.newest();
            let servers = servers_of(view.membership(), status.leader);
            Ok((view.membership_index().0, servers))
        })
    }

    fn autopilot(&self) -> AutopilotConfig {
        self.inner().autopilot()
    }

    fn set_autopilot(&self, config: AutopilotConfig) {
        self.inner().set_autopilot(config);
    }

    fn timeline(&self) -> Vec<crate::physical::timeline::Event> {
        self.inner().tally.timeline.events()
    }

    fn api_address_of(&self, node_id: &str) -> Option<String> {
        let known = self.inner().status.members();
        known.api_addresses.get(&node_number(node_id)).cloned()
    }

    fn labels(&self) -> Labels {
        self.inner().labels()
    }

    fn set_labels(&self, labels: Labels) {
        self.inner().set_labels(labels);
    }

    fn cluster_health(&self) -> Result<ClusterHealth, PhysicalError> {
        self.inner().cluster_health()
    }

    fn applied_between(&self, base: u64, last: u64) -> Option<Vec<AppliedCommand>> {
        self.inner().board.feed.between(base, last)
    }

    fn applied_after(&self, base: u64, last: u64) -> Option<Vec<Applied>> {
        self.inner().board.feed.applied(base, last)
    }

    fn archive_source(&self) -> BoxFuture<'_, Result<ArchiveSource, PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move { inner.archive_source().await })
    }

    fn restore(&self, entries: RestoreEntries) -> BoxFuture<'_, Result<(), PhysicalError>> {
        let inner = self.inner();
        Box::pin(async move {
            inner.replace_state(entries).await?;
            // Known to be committed with the next write, and there may be none before
            // this node is unsealed again, perhaps with other keys.
            if let Err(error) = inner.commit(Transaction::default()).await {
                tracing::debug!(%error, "failed to commit an empty write after the restore");
            }
            Ok(())
        })
    }
}

fn table_metrics(files: &SnapshotDirectory, state: &View) -> [Metric; 4] {
    let (count, bytes) = files.table_files();
    let usage = files.usage(state.state().totals()).unwrap_or_default();
    [
        ("holdfast.tables.open", "Open tables.", count as u64),
        (
            "holdfast.tables.bytes",
            "Size of all table files in bytes.",
            bytes,
        ),
        (
            "holdfast.tables.dead_bytes",
            "Bytes of overwritten and deleted records that the tables still hold.",
            usage.dead_bytes,
        ),
        (
            "holdfast.tables.lost_stripes",
            "Stripes of 1 MiB in which parity cannot restore a page.",
            files.lost_stripes() as u64,
        ),
    ]
    .map(|(name, about, value)| Metric::gauge(name, about, value as f64))
}

/// Runs to its end whatever becomes of the caller.
fn uninterrupted<'a>(
    work: impl Future<Output = Result<(), PhysicalError>> + Send + 'static,
) -> BoxFuture<'a, Result<(), PhysicalError>> {
    Box::pin(async {
        tokio::spawn(work).await.unwrap_or_else(|error| {
            Err(PhysicalError::Failed {
                reason: format!("a task of the node ended early: {error}"),
            })
        })
    })
}

/// For a read to be confirmed, elections included.
const READ_WAIT: Duration = Duration::from_secs(5);
/// Before a refused read is tried again.
const READ_PAUSE: Duration = Duration::from_millis(50);
/// For a commit's outcome to be known.
const COMMIT_WAIT: Duration = Duration::from_secs(10);
/// Writes wait for a checkpoint while more than this is only in memory and the log.
const UNSAVED_BYTES_MAX: u64 = 32 << 20;
/// A write waits for a checkpoint for five seconds at most.
const BACKLOG_PAUSE: Duration = Duration::from_millis(10);
const BACKLOG_PAUSES_MAX: usize = 500;
const OVERDRAFT_WAIT: Duration = Duration::from_secs(1);
