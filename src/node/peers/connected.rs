//! [`Peers`] over the transport.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_formats::error::chain;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use super::contacts::Peers;
use super::handler::PeerHandler;
use super::roster::{GRACE, Roster};
use crate::envelope::would_misread;
use crate::events::Event;
use crate::health::report::HealthMessage;
use crate::lock::Lock;
use crate::machine::StateMachine;
use crate::raft::Input;
use crate::raft::message::Message;
use crate::snapshot::SnapshotInfo;
use crate::snapshots::Snapshots;
use crate::snapshots::transfer::Outgoing;
use crate::transport::{Hello, MembershipProof, PeerMessage, Services, Transport};
use crate::types::{LogIndex, Membership, NodeId, SnapshotMeta};

/// Delays the report of a failed stream, because the core may retry at once.
const STREAM_RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct Connected<M: StateMachine> {
    pub transport: Arc<Transport>,
    pub handler: Arc<PeerHandler<M>>,
    pub services: Arc<dyn Services>,
    pub runtime: Handle,
    pub roster: Arc<Mutex<Roster>>,
    /// The index that the leader granted at the join, or 0.
    pub member_since: LogIndex,
    /// The peers that a snapshot is being prepared for or sent to.
    pub streams: Arc<Mutex<BTreeSet<NodeId>>>,
    /// The peers that the log has named as too old for its entries.
    pub withheld: Mutex<BTreeSet<NodeId>>,
}

impl<M: StateMachine> Connected<M> {
    /// Whether this node only replays the membership. Its addresses may now belong to a copy of
    /// this cluster, or to its original, which would take this log's removals for its own.
    fn predates_join(&self, index: LogIndex, membership: &Membership) -> bool {
        let own = &self.handler.context.directory.identity;
        let member = membership.members.get(&own.id);
        index < self.member_since && member.is_none_or(|it| it.incarnation != own.incarnation)
    }

    fn change_roster(&self, change: impl FnOnce(&mut Roster)) {
        let has_removed = self.roster.locked().change(change);
        let (roster, transport) = (Arc::clone(&self.roster), Arc::downgrade(&self.transport));
        let announce = move || {
            // The lock keeps the announcements in the order of the memberships.
            if let (mut roster, Some(transport)) = (roster.locked(), transport.upgrade()) {
                transport.set_members(roster.index, roster.current());
            }
        };
        announce();
        if has_removed {
            self.runtime.spawn(async move {
                tokio::time::sleep(GRACE).await;
                announce();
            });
        }
    }
}

impl<M: StateMachine> Peers for Connected<M> {
    fn send(&self, to: NodeId, message: PeerMessage) {
        // Such a member then lags until it is upgraded, instead of diverging.
        if let PeerMessage::Raft(Message::AppendEntries { entries, .. }) = &message
            && would_misread(entries, || Some(self.hello(to)?.version.clone()))
        {
            if let Some(hello) = self.hello(to)
                && self.withheld.locked().insert(to)
            {
                tracing::warn!(
                    peer = hello.name,
                    "a member runs a release without sessions, and gets no entries until it is upgraded"
                );
            }
            return;
        }
        self.transport.send(to, message);
    }

    fn send_health(&self, to: NodeId, message: HealthMessage) {
        if (self.hello(to)).is_some_and(|it| self.services.counts_progress(&it)) {
            self.send(to, PeerMessage::Health(message));
        }
    }

    fn stream_snapshot(&self, to: NodeId, least: LogIndex) {
        let events = Arc::clone(&self.handler.events);
        let snapshots = Arc::clone(&self.handler.context.snapshots);
        let ended = move |delivered| Input::SnapshotStreamed { to, delivered };
        // A state that is in doubt must not spread.
        if self.handler.context.directory.verdict.current().is_some() {
            return events.input(ended(None));
        }
        let Some(info) = snapshots.newest_covering(least) else {
            // The one that is being written may suffice.
            if !snapshots.is_writing() {
                events.send(Event::TakeSnapshot);
            }
            return events.input(ended(None));
        };
        // A peer that repairs itself asks every second, and newer snapshots would keep replacing
        // the one on its way. The end of that stream is reported to the core in any case.
        if !self.streams.locked().insert(to) {
            return;
        }
        let (transport, streams) = (Arc::clone(&self.transport), Arc::clone(&self.streams));
        let (names, meta) = (self.handler.names.clone(), info.meta.clone());
        self.runtime.spawn(async move {
            let sent = send_snapshot(transport, &snapshots, to, info).await;
            if let Err((error, is_suspect)) = &sent {
                let (peer, error) = (names.of(to), names.applied_to(error));
                tracing::warn!(%peer, %error, "snapshot stream failed");
                tokio::time::sleep(STREAM_RETRY_PAUSE).await;
                if *is_suspect && quarantine_if_corrupt(snapshots, meta.clone()).await {
                    events.send(Event::TakeSnapshot);
                }
            }
            assert!(streams.locked().remove(&to), "a peer has one stream");
            events.input(ended(sent.is_ok().then_some(meta)));
        });
    }

    fn discard_partial_snapshot(&self) {
        self.handler.incoming.discard();
    }

    fn set_members(&self, index: LogIndex, membership: &Membership) {
        let predates_join = self.predates_join(index, membership);
        // A node that restarts before it has caught up has no other addresses. It keeps
        // advertising this index, because another cluster would accept it with a newer one.
        if !predates_join || self.transport.peer_states().is_empty() {
            self.change_roster(|it| {
                (it.index, it.active) = (index, membership.members.clone());
                it.predates_join = predates_join;
            });
        }
    }

    fn set_committed(&self, index: LogIndex, committed: &Arc<Membership>) {
        if !committed.members.is_empty() {
            let membership = Arc::clone(committed);
            (self.transport).set_committed(MembershipProof { index, membership });
            if !self.predates_join(index, committed) {
                self.change_roster(|it| it.committed.clone_from(&committed.members));
            }
        }
    }

    fn is_unreachable(&self, id: NodeId) -> bool {
        self.transport.unreachable_for(id).is_some()
    }

    fn has_space(&self, id: NodeId) -> bool {
        self.transport.has_room(id) == Some(true)
    }

    fn hello(&self, id: NodeId) -> Option<Arc<Hello>> {
        self.handler.handshakes.hello(id)
    }
}

/// An error says whether the file may be the cause.
async fn send_snapshot(
    transport: Arc<Transport>,
    snapshots: &Snapshots,
    to: NodeId,
    info: SnapshotInfo,
) -> Result<(), (String, bool)> {
    let files = snapshots.files.clone();
    let opened = spawn_blocking(move || Outgoing::open(&files, info)).await;
    let source = opened.map_err(|error| (chain(&error), false))?;
    let source = source.map_err(|error| (chain(&error), false))?;
    let (done, outcome) = tokio::sync::oneshot::channel();
    transport.send_snapshot_in_background(to, Arc::new(source), |it| drop(done.send(it)));
    drop(transport);
    let outcome = (outcome.await).map_err(|_| ("the node is stopping".to_owned(), false))?;
    outcome.map_err(|error| (chain(&error), error.casts_doubt_on_the_file()))
}

/// Verifies a snapshot that a peer has rejected. The peer's own disk may be the faulty one.
async fn quarantine_if_corrupt(snapshots: Arc<Snapshots>, meta: SnapshotMeta) -> bool {
    let verified = spawn_blocking(move || snapshots.quarantine_if_corrupt(&meta)).await;
    if let Ok(Err(error)) = &verified {
        let error = chain(error);
        tracing::warn!(error, "failed to read a snapshot that a peer rejected");
    }
    matches!(verified, Ok(Ok(true)))
}
