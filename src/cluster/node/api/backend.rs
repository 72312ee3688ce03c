//! The node as the layers above see it: `physical::Physical` and the `physical::parts`.

use std::sync::Arc;

use holdfast_formats::error::chain;
use holdfast_node::Error;
use holdfast_node::directory::identity::node_number;
use holdfast_node::lifecycle::Grant;
use holdfast_node::lock::Lock;
use holdfast_node::requests::members::member_named;
use tokio::sync::watch;

use super::handle::RaftNode;
use super::problems::problems;
use super::reports::{self, servers_of};
use crate::codec::decode_command;
use crate::membership::forecast::forecast;
use crate::membership::picture::picture;
use crate::membership::{
    AutopilotConfig, ClusterHealth, Forecast, KeyringDigest, Labels, PeerKeys,
};
use crate::node::writes::error::physical;
use crate::node::writes::restore::restore;
use crate::peer::request_notice;
use crate::physical::feed::{Applied, AppliedCommand};
use crate::physical::measure::Metric;
use crate::physical::notes::Noted;
use crate::physical::parts::{History, Lifecycle, Log, Membership, Pending};
use crate::physical::verification::{Step, Verification};
use crate::physical::{
    ArchiveSource, BoxFuture, JoinGrant, JoinRequest, Leadership, MemberWish, NoticeSource,
    PeerInfo, Physical, PhysicalError, Problem, RaftStatus, Reader, RestoreEntries, ServerInfo,
};
use crate::snapshot::TableCare;
use crate::types::{
    ClusterId, Command, Incarnation, LogIndex, Member, MembershipChange, Operation, Outcome, Term,
    Transaction,
};

impl Physical for RaftNode {
    fn confirmed(&self) -> Pending<'_, Arc<dyn Reader>> {
        Box::pin(async { Ok(self.instance().read().await? as Arc<dyn Reader>) })
    }

    fn first_view(&self) -> Pending<'_, Arc<dyn Reader>> {
        Box::pin(async {
            let read = self.instance().node.client.read_or_defer().await;
            Ok(Arc::clone(&read.map_err(physical)?.view) as Arc<dyn Reader>)
        })
    }

    fn local(&self) -> Arc<dyn Reader> {
        self.instance().board.view()
    }

    fn tentative(&self) -> BoxFuture<'_, Option<Arc<dyn Reader>>> {
        Box::pin(async { Some(self.instance().node.client.tentative().await? as Arc<dyn Reader>) })
    }

    fn commit(&self, transaction: Transaction) -> Pending<'_, Outcome> {
        Box::pin(async { self.instance().writer.commit(None, transaction).await })
    }

    fn commit_in(&self, term: Term, transaction: Transaction) -> Pending<'_, Outcome> {
        Box::pin(async move { self.instance().writer.commit(Some(term), transaction).await })
    }

    fn commit_removal(&self, transaction: Transaction) -> Pending<'_, Outcome> {
        Box::pin(async { self.instance().writer.remove(None, transaction).await })
    }

    fn commit_removal_in(&self, term: Term, transaction: Transaction) -> Pending<'_, Outcome> {
        Box::pin(async move { self.instance().writer.remove(Some(term), transaction).await })
    }
}

impl Lifecycle for RaftNode {
    fn membership(&self) -> Option<&dyn Membership> {
        Some(self)
    }

    fn log(&self) -> Option<&dyn Log> {
        Some(self)
    }

    fn history(&self) -> Option<&dyn History> {
        None
    }

    fn local_view(&self) -> Pending<'_, Arc<dyn Reader>> {
        Box::pin(std::future::ready(Ok(self.local())))
    }

    fn disown(&self) -> Pending<'_, ()> {
        let reason = "cluster already has state".to_owned();
        Box::pin(async { Err(PhysicalError::Refused { reason }) })
    }

    fn is_member(&self) -> bool {
        self.instance().is_member()
    }

    fn node_id(&self) -> String {
        self.instance().directory.identity.name.clone()
    }

    fn bootstrap(&self, cluster_id: [u8; 16]) -> Pending<'_, ()> {
        let (it, cluster, own) = (self.instance(), ClusterId(cluster_id), self.advertised());
        uninterrupted(async move { it.node.bootstrap(cluster, &own).await.map_err(physical) })
    }

    fn start(&self, tls_keyring: PeerKeys) -> Pending<'_, ()> {
        let (it, endpoint) = (self.instance(), self.endpoint(tls_keyring.clone()));
        uninterrupted(async move {
            match it.node.start(endpoint?).await.map_err(physical)? {
                true => Ok(()),
                false => it.set_tls_keyring(tls_keyring),
            }
        })
    }

    fn start_joined(&self, grant: JoinGrant) -> Pending<'_, ()> {
        let (it, endpoint) = (self.instance(), self.endpoint(grant.tls_keyring));
        let address = |peer: PeerInfo| (node_number(&peer.node_id), peer.cluster_address);
        let grant = Grant {
            cluster: ClusterId(grant.cluster_id),
            member_since: LogIndex(grant.member_since),
            peers: grant.peers.into_iter().map(address).collect(),
        };
        uninterrupted(async move { it.node.join(endpoint?, grant).await.map_err(physical) })
    }

    fn begin_anew(&self) -> Pending<'_, ()> {
        Box::pin(RaftNode::begin_anew(self))
    }

    fn set_tls_keyring(&self, tls_keyring: PeerKeys) -> Result<(), PhysicalError> {
        self.instance().set_tls_keyring(tls_keyring)
    }

    fn serve_gossip(&self, gossip: Arc<dyn crate::physical::gossip::Gossip>) {
        self.services.locked().gossip = Some(gossip);
    }

    fn stop(&self) -> BoxFuture<'_, ()> {
        let it = self.instance();
        Box::pin(async {
            if let Err(error) = tokio::spawn(async move { it.node.stop().await }).await {
                tracing::error!(%error, "failed to stop raft");
            }
        })
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.instance().monitor.leadership.subscribe()
    }

    fn servers(&self) -> (u64, Vec<ServerInfo>) {
        let (status, applied) = (self.raft_status(), &self.instance().board.newest().meta);
        match status.membership_index.0 {
            // Raft has not started yet.
            0 => (
                applied.membership_index.0,
                servers_of(&applied.membership, None),
            ),
            index => (index, servers_of(&status.membership, status.leader)),
        }
    }

    fn status(&self) -> RaftStatus {
        reports::raft_status(&self.instance())
    }

    fn metrics(&self) -> Vec<Metric> {
        reports::metrics(&self.instance())
    }

    fn problems(&self) -> Vec<Problem> {
        problems(&self.instance())
    }

    fn cluster_id(&self) -> Option<[u8; 16]> {
        Some(self.instance().directory.contents().cluster?.0)
    }
}

impl Membership for RaftNode {
    fn incarnation(&self) -> u64 {
        self.instance().directory.identity.incarnation.0
    }

    fn fork(&self) -> u32 {
        self.fork.locked().number
    }

    fn keep_fork(&self, number: u32) -> Pending<'_, ()> {
        Box::pin(RaftNode::keep_fork(self, number))
    }

    fn take_bootstrap_permit(&self) -> Pending<'_, bool> {
        Box::pin(async { self.instance().take_bootstrap_permit().await })
    }

    fn note_storage_term(&self, term: u64) {
        self.instance().directory.contents().forced_term_min = Term(term);
    }

    fn peers_file_error(&self) -> Option<String> {
        (self.instance().directory.contents().peers_file_error).clone()
    }

    fn suggest_addresses(&self, addresses: Vec<String>) {
        self.probe_addresses(addresses);
    }

    fn admit(&self, joiner: JoinRequest) -> Pending<'_, ()> {
        let joiner = Member {
            name: joiner.node_id,
            address: joiner.cluster_address,
            incarnation: Incarnation(joiner.incarnation),
            non_voter: joiner.non_voter,
        };
        converted(async { self.instance().members().admit(joiner).await })
    }

    fn remove(&self, node_id: String, force: bool) -> Pending<'_, ()> {
        converted(async move { self.instance().members().remove(&node_id, force).await })
    }

    fn change_vote(&self, node_id: String, votes: bool, force: bool) -> Pending<'_, ()> {
        converted(async move {
            match votes {
                true => self.instance().members().promote(&node_id, force).await,
                false => self.instance().members().demote(&node_id, force).await,
            }
        })
    }

    fn forecast(&self, node_id: &str, wish: MemberWish) -> Result<Forecast, PhysicalError> {
        let it = self.instance();
        let (status, now) = it.members().status().map_err(physical)?;
        let id = member_named(&status.membership, node_id).map_err(physical)?;
        let change = match wish {
            MemberWish::Remove => MembershipChange::Remove(id),
            MemberWish::Promote => MembershipChange::Promote(id),
            MemberWish::Demote => MembershipChange::Demote(id),
        };
        Ok(forecast(now, it.directory.identity.id, &status, &[change]))
    }

    fn step_down(&self) -> Pending<'_, ()> {
        converted(async { self.instance().members().transfer(None).await })
    }

    fn hand_over(&self, node_id: String) -> Pending<'_, ()> {
        converted(async move { self.instance().members().transfer(Some(&node_id)).await })
    }

    fn committed_servers(&self) -> Pending<'_, (u64, Vec<ServerInfo>)> {
        Box::pin(async {
            let view = self.instance().read().await?;
            let servers = servers_of(view.membership(), self.raft_status().leader);
            Ok((view.membership_index().0, servers))
        })
    }

    fn peer_keys(&self) -> Option<PeerKeys> {
        self.instance().port()?.tls.keys()
    }

    fn members_without(&self, keyring: KeyringDigest) -> Vec<String> {
        let (own, peers) = (self.instance().directory.identity.id, self.peer_states());
        let has_it = |id| id == own || peers.get(&id).and_then(|it| it.keyring) == Some(keyring);
        let status = self.raft_status();
        let without = status.membership.members.iter().filter(|it| !has_it(*it.0));
        without.map(|(_, member)| member.name.clone()).collect()
    }

    fn api_address_of(&self, node_id: &str) -> Option<String> {
        let known = self.instance().store.autopilot.observed.load();
        known.api_addresses.get(&node_number(node_id)).cloned()
    }

    fn cluster_health(&self) -> Result<ClusterHealth, PhysicalError> {
        let it = self.instance();
        let (status, now) = it.members().status().map_err(physical)?;
        let (own, memory) = (it.directory.identity.id, it.store.autopilot.observed.load());
        Ok(picture(now, &self.autopilot(), own, &status, &memory))
    }

    fn autopilot(&self) -> AutopilotConfig {
        AutopilotConfig::clone(&self.instance().store.autopilot.config.load())
    }

    fn set_autopilot(&self, config: AutopilotConfig) {
        self.instance().store.autopilot.config.store(config.into());
    }

    fn labels(&self) -> Labels {
        let status = self.raft_status();
        let known = self.instance().store.autopilot.observed.load();
        let label =
            |(id, it): (_, &Member)| Some((it.name.clone(), known.labels().get(id)?.clone()));
        status.membership.members.iter().filter_map(label).collect()
    }

    fn set_labels(&self, labels: Labels) {
        (self.instance().store.autopilot.recorded).store(labels.into());
    }

    fn timeline(&self) -> Vec<crate::physical::timeline::Event> {
        self.instance().monitor.timeline.events()
    }

    fn add_to_timeline(&self, kind: crate::physical::timeline::EventKind, message: &str) {
        self.instance()
            .monitor
            .timeline
            .record(kind, message.to_owned());
    }
}

impl Log for RaftNode {
    fn applied_between(&self, base: u64, last: u64) -> Option<Vec<AppliedCommand>> {
        self.instance().store.feed.between(base, last)
    }

    fn applied_after(&self, base: u64, last: u64) -> Option<Vec<Applied>> {
        self.instance().store.feed.applied(base, last)
    }

    fn notes_from(&self, first: u64, view: &dyn Reader, limit: usize) -> Vec<Noted> {
        let last = Noted::new(view.applied_index(), view.digest().unwrap_or(0), &[]);
        self.instance().store.feed.notes.read(first, last, limit)
    }

    fn await_applied(&self, index: u64) -> Pending<'_, ()> {
        let applied = self.instance().node.client.applied(LogIndex(index));
        Box::pin(async { applied.await.map(drop).ok_or(PhysicalError::NotRunning) })
    }

    fn unapplied_writes<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Vec<Transaction>> {
        let puts =
            move |it: &Operation| matches!(it, Operation::Put { key: put, .. } if put == key);
        let write = move |command: Arc<[u8]>| match decode_command(&command) {
            Ok(Command::Transaction(it)) if it.operations.iter().any(puts) => Some(it),
            _ => None,
        };
        let it = self.instance();
        // In a task, because a cancelled call could leave the node without its state.
        let commands = tokio::spawn(async move { it.node.unapplied_commands().await });
        Box::pin(async move {
            commands
                .await
                .into_iter()
                .flatten()
                .filter_map(write)
                .collect()
        })
    }

    fn archive_source(&self) -> Pending<'_, ArchiveSource> {
        Box::pin(async {
            let view = self.instance().read().await?;
            Ok(ArchiveSource {
                index: view.applied_index().0,
                term: view.applied_term().0,
                servers: servers_of(view.membership(), self.raft_status().leader),
                membership_index: view.membership_index().0,
                entries: Arc::new(move || Box::new(view.scan())),
            })
        })
    }

    fn check_room_to_found(&self, state_bytes: u64) -> Result<(), PhysicalError> {
        let it = self.instance();
        let free = it.directory.free_bytes().unwrap_or(u64::MAX);
        (it.writer.quota).check_founding(&it.directory.space, free, state_bytes)
    }

    fn found(&self, cluster_id: [u8; 16], entries: RestoreEntries) -> Pending<'_, ()> {
        Box::pin(RaftNode::found(self, ClusterId(cluster_id), entries))
    }

    fn check_room_to_restore(&self, state_bytes: u64) -> Result<(), PhysicalError> {
        self.instance().writer.check_restore(state_bytes)
    }

    fn restore(&self, entries: RestoreEntries) -> Pending<'_, ()> {
        Box::pin(async {
            let it = self.instance();
            restore(&it.writer, entries).await?;
            // Only the next write records the commit, and there may be none before this node is
            // unsealed again, perhaps with other keys.
            if let Err(error) = it.writer.commit(None, Transaction::default()).await {
                tracing::debug!(%error, "failed to commit an empty write after the restore");
            }
            Ok(())
        })
    }

    fn has_enabled_tables(&self) -> bool {
        self.instance().snapshots.files.has_enabled_tables()
    }

    fn enable_tables(&self) -> Pending<'_, ()> {
        let it = self.instance();
        converted(async move {
            let enabled = it.node.blocking(|it| it.snapshots.files.enable_tables());
            enabled.await?.map_err(|it| Error::Unavailable(chain(&it)))
        })
    }

    fn purge(&self, index: u64) -> Result<Vec<String>, PhysicalError> {
        self.instance().node.client.running().map_err(physical)?;
        let purges = self.instance().store.purges.locked().upgrade();
        Ok((purges.ok_or(PhysicalError::NotRunning)?).request_all(LogIndex(index)))
    }

    fn verify(&self, step: Step) -> Pending<'_, Verification> {
        Box::pin(async move { self.instance().verify(step).await })
    }

    fn successions(&self) -> Vec<Vec<u8>> {
        (self.instance().port()).map_or_else(Vec::new, |port| port.successions())
    }

    fn serve_notices(&self, source: NoticeSource) {
        self.services.locked().notices = Some(source);
    }

    fn request_notice(
        &self,
        address: String,
        anchor: [u8; 32],
    ) -> BoxFuture<'_, Option<([u8; 32], Vec<u8>)>> {
        Box::pin(async move { request_notice(&address, anchor).await.ok() })
    }
}

fn converted<'a>(work: impl Future<Output = Result<(), Error>> + Send + 'a) -> Pending<'a, ()> {
    Box::pin(async { work.await.map_err(physical) })
}

/// Runs `work` in a task, so that a caller that gives up does not leave the node between two states.
fn uninterrupted<'a>(
    work: impl Future<Output = Result<(), PhysicalError>> + Send + 'static,
) -> Pending<'a, ()> {
    Box::pin(async {
        tokio::spawn(work).await.unwrap_or_else(|error| {
            let reason = format!("a task of the node ended early: {error}");
            Err(PhysicalError::Failed { reason })
        })
    })
}
