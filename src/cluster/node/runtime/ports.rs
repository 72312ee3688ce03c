//! The real world behind the driver's traits: queues to the WAL and apply
//! threads, the transport, and those who wait for answers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use holdfast_formats::error::chain;
use tokio::sync::mpsc::UnboundedSender;

use crate::physical::PhysicalError;
use crate::raft::message::Message;
use crate::raft::{Divergence, Mismatch, Rejection, RequestId};
use crate::sync::oneshot;
use crate::sync::queue::Sender;
use crate::types::{
    Entry, LogIndex, LogWrite, Mark, Membership, NodeId, Outcome, SnapshotMeta, Term, member_names,
    with_names,
};
use crate::wal::{Damage, WalError, WalReader};

use super::apply_thread::ApplyCommand;
use super::board::Board;
use super::commit_notices::CommitNotices;
use super::event::{DueWaiters, Inbound, ProposalReply, ReadReply, Waiter, refusal};
use super::failure::Failure;
use super::wal_thread::WalCommand;
use crate::node::driver::{self, Unread};
use crate::node::peering::peers::Peers;
use crate::node::snapshotting::snapshots::Snapshots;

/// What the driver acts upon. Owned by the raft thread; nothing here blocks
/// but reading old entries from the log.
pub(crate) struct RuntimePorts {
    pub wal: Sender<WalCommand>,
    pub log: WalReader,
    pub apply: Sender<ApplyCommand>,
    pub healer: Sender<Inbound>,
    pub peers: Arc<dyn Peers>,
    pub board: Arc<Board>,
    pub snapshots: Arc<Snapshots>,
    pub failure: Arc<Failure>,
    /// Told of every flaw in the log, each time it is met.
    pub flaws: UnboundedSender<Damage>,
    pub pending: Pending,
    pub notices: CommitNotices,
}

impl RuntimePorts {
    /// Whether the core may see this message now: a snapshot is installed only
    /// once it is here. Entries are dropped while earlier ones pile up in memory, which slows the
    /// leader as a lossy network would.
    pub fn acceptable(&mut self, message: &Message) -> bool {
        match message {
            Message::InstallSnapshot { meta, .. } => {
                self.snapshots.claim(meta, self.board.applied())
            }
            Message::AppendEntries { entries, .. } if !entries.is_empty() => {
                let view = self.board.newest();
                self.pending.unapplied.bytes_after(view.applied_index()) <= UNAPPLIED_BYTES_MAX
                    && !self.snapshots.has_backlog(&view, UNSAVED_BYTES_MAX)
            }
            _ => true,
        }
    }
}

/// A follower's limits. The second is above the leader's, so that the leader usually waits first.
const UNAPPLIED_BYTES_MAX: usize = 16 << 20;
const UNSAVED_BYTES_MAX: u64 = 48 << 20;

/// The entries that wait for the apply thread, which may be importing a snapshot.
#[derive(Default)]
struct Unapplied {
    /// The last index and the size of each group.
    groups: VecDeque<(LogIndex, usize)>,
    bytes: usize,
}

impl Unapplied {
    fn add(&mut self, entries: &[Entry]) {
        let bytes = entries.iter().map(Entry::size).sum();
        self.groups
            .extend(entries.last().map(|last| (last.index, bytes)));
        self.bytes += bytes;
    }

    /// Forgets the groups up to `applied`, and returns the size of the rest.
    fn bytes_after(&mut self, applied: LogIndex) -> usize {
        while let Some(&(last, bytes)) = self.groups.front()
            && last <= applied
        {
            self.groups.pop_front();
            self.bytes -= bytes;
        }
        self.bytes
    }
}

impl Drop for RuntimePorts {
    /// However the raft thread ends, the apply thread must not wait for more.
    fn drop(&mut self) {
        let _ = self.apply.send(ApplyCommand::Stop);
    }
}

/// Everyone waiting for the core or for an index.
#[derive(Default)]
pub(crate) struct Pending {
    last_request: u64,
    proposals: BTreeMap<RequestId, ProposalReply>,
    /// In the log, by position; two of one position differ in term.
    waiters: BTreeMap<LogIndex, Vec<Waiter>>,
    rounds: BTreeMap<RequestId, Vec<ReadReply>>,
    transfers: BTreeMap<RequestId, oneshot::Sender<Result<NodeId, Rejection>>>,
    unapplied: Unapplied,
    /// The active membership, for the names in errors.
    membership: Arc<Membership>,
}

impl Pending {
    fn next_request(&mut self) -> RequestId {
        self.last_request += 1;
        RequestId(self.last_request)
    }

    /// Names a proposal or membership change.
    pub fn add_proposal(&mut self, reply: ProposalReply) -> RequestId {
        let id = self.next_request();
        self.proposals.insert(id, reply);
        id
    }

    /// Names a request nobody waits for.
    pub fn add_unattended(&mut self) -> RequestId {
        self.next_request()
    }

    /// Names a round of reads.
    pub fn add_round(&mut self, replies: Vec<ReadReply>) -> RequestId {
        let id = self.next_request();
        self.rounds.insert(id, replies);
        id
    }

    /// Names a transfer.
    pub fn add_transfer(&mut self, reply: oneshot::Sender<Result<NodeId, Rejection>>) -> RequestId {
        let id = self.next_request();
        self.transfers.insert(id, reply);
        id
    }

    /// Forgets those who stopped waiting.
    pub fn prune(&mut self) {
        for waiters in self.waiters.values_mut() {
            waiters.retain(|waiter| !waiter.reply.outcome.is_closed());
        }
        self.waiters.retain(|_, waiters| !waiters.is_empty());
        for replies in self.rounds.values_mut() {
            replies.retain(|reply| !reply.is_closed());
        }
    }

    /// Those whose entries these are; the displaced are told at once.
    fn due(&mut self, entries: &[Entry]) -> DueWaiters {
        let mut due = Vec::new();
        if self.waiters.is_empty() {
            return due;
        }
        for entry in entries {
            for waiter in self.waiters.remove(&entry.index).unwrap_or_default() {
                if waiter.term == entry.term {
                    due.push((entry.index, waiter.reply));
                } else {
                    waiter.reply.displaced();
                }
            }
        }
        due
    }

    /// A snapshot covers their positions: what became of them is unknown here.
    fn covered(&mut self, through: LogIndex) {
        let later = self.waiters.split_off(&through.next());
        for waiter in std::mem::replace(&mut self.waiters, later)
            .into_values()
            .flatten()
        {
            waiter.reply.finish(Err(PhysicalError::OutcomeUnknown {
                reason: "a snapshot replaced the log before the write was applied".into(),
            }));
        }
    }

    /// The raft thread ends: nobody will be answered any more. What was never
    /// appended is certainly not done; the rest stays unknown.
    pub fn close(&mut self, error: &PhysicalError) {
        for reply in std::mem::take(&mut self.proposals).into_values() {
            reply.finish(Err(error.clone()));
        }
        for waiter in std::mem::take(&mut self.waiters).into_values().flatten() {
            waiter.reply.finish(Err(PhysicalError::OutcomeUnknown {
                reason: format!("the node stopped before the write was committed: {error}"),
            }));
        }
        for reply in std::mem::take(&mut self.rounds).into_values().flatten() {
            let _ = reply.send(Err(error.clone()));
        }
    }
}

impl driver::Log for RuntimePorts {
    fn submit(&mut self, mark: Mark, write: LogWrite) {
        // A WAL thread that ended has reported why; the node is stopping.
        let _ = self.wal.send(WalCommand::Write(mark, write));
    }

    fn purge(&mut self, through: LogIndex) {
        // The log is kept from the older of the two snapshots, so that a
        // rotten newest one can still be replaced.
        let floor = self.snapshots.purge_floor();
        let _ = self.wal.send(WalCommand::Purge(through.min(floor)));
    }
}

impl driver::LogReader for RuntimePorts {
    /// Damage costs no service: the log is mended beside it, and meanwhile a
    /// snapshot serves those who lack the entries.
    fn read(
        &mut self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, Unread> {
        match self.log.entries(first, last, bytes_max) {
            Ok(entries) => Ok(entries),
            Err(WalError::Gone { .. }) => Err(Unread::Gone),
            Err(WalError::Damaged(damage)) => {
                let through = damage.lost.map_or(last, |lost| lost.last);
                // Nobody listens: the node is stopping, or runs alone.
                let _ = self.flaws.send(damage);
                Err(Unread::Damaged(through))
            }
            // Of memory or files there may be enough in a moment.
            Err(WalError::Disk(error)) if error.is_passing() => {
                tracing::warn!(
                    error = chain(&error),
                    "failed to read log entries for a follower"
                );
                Err(Unread::Gone)
            }
            Err(error) => {
                self.failure.report(&chain(&error));
                Err(Unread::Gone)
            }
        }
    }
}

impl driver::Network for RuntimePorts {
    fn send(&mut self, to: NodeId, message: Message) {
        for message in self.notices.filter(to, message).into_iter().flatten() {
            self.peers.send(to, message);
        }
    }

    fn stream_snapshot(&mut self, to: NodeId, least: LogIndex) {
        self.peers.stream_snapshot(to, least);
    }

    fn set_members(&mut self, index: LogIndex, membership: Arc<Membership>) {
        self.peers.set_members(index, &membership);
        self.pending.membership = membership;
    }
}

impl driver::Machine for RuntimePorts {
    fn apply(&mut self, entries: Vec<Entry>) {
        self.pending.unapplied.bytes_after(self.board.applied());
        self.pending.unapplied.add(&entries);
        let waiters = self.pending.due(&entries);
        let _ = self.apply.send(ApplyCommand::Apply { entries, waiters });
    }

    fn restore_snapshot(&mut self, meta: SnapshotMeta) {
        self.pending.covered(meta.index);
        let _ = self.apply.send(ApplyCommand::Restore(meta));
    }

    fn set_leader_position(&mut self, position: Option<(Term, LogIndex)>) {
        if *self.board.leader_position.load_full() != position {
            self.board.leader_position.store(Arc::new(position));
        }
    }

    fn mismatched(&mut self, mismatch: Mismatch) {
        let names = member_names(&self.pending.membership);
        let reason = with_names(&mismatch.to_string(), names);
        tracing::error!(%reason, "replica states have diverged");
    }

    /// As with a failed disk: what this node would say is not to be trusted.
    fn diverged(&mut self, divergence: Divergence) {
        self.failure.report(&divergence.to_string());
    }
}

impl RuntimePorts {
    /// Has a snapshot taken of what is applied.
    pub fn take_snapshot(&self) {
        // The apply thread has ended: then the node is stopping.
        let _ = self.apply.send(ApplyCommand::TakeSnapshot);
    }
}

impl driver::Requests for RuntimePorts {
    fn accepted(&mut self, id: RequestId, index: LogIndex, term: Term) {
        if let Some(mut reply) = self.pending.proposals.remove(&id) {
            assert!(
                reply.term.is_none_or(|required| required == term),
                "a proposal was appended outside its term"
            );
            reply.accept();
            self.pending
                .waiters
                .entry(index)
                .or_default()
                .push(Waiter { term, reply });
        }
    }

    fn already_done(&mut self, id: RequestId) {
        if let Some(reply) = self.pending.proposals.remove(&id) {
            reply.finish(Ok(Outcome::Applied));
        }
    }

    fn rejected(&mut self, id: RequestId, reason: Rejection) {
        if let Some(reply) = self.pending.proposals.remove(&id) {
            reply.finish(Err(refusal(reason, &self.pending.membership)));
        } else if let Some(replies) = self.pending.rounds.remove(&id) {
            let error = match refusal(reason, &self.pending.membership) {
                // Any member may read: without a leader it is unavailable.
                PhysicalError::NotLeader => PhysicalError::Unavailable {
                    reason: "no leader is known".into(),
                },
                error => error,
            };
            for reply in replies {
                let _ = reply.send(Err(error.clone()));
            }
        } else if let Some(reply) = self.pending.transfers.remove(&id) {
            let _ = reply.send(Err(reason));
        }
    }

    fn read_ready(&mut self, id: RequestId, index: LogIndex) {
        let Some(replies) = self.pending.rounds.remove(&id) else {
            return;
        };
        if self.board.applied() < index {
            let _ = self.apply.send(ApplyCommand::Read { index, replies });
            return;
        }
        let view = self.board.newest();
        for reply in replies {
            let _ = reply.send(Ok(Arc::clone(&view)));
        }
    }

    fn transfer_started(&mut self, id: RequestId, target: NodeId) {
        if let Some(reply) = self.pending.transfers.remove(&id) {
            let _ = reply.send(Ok(target));
        }
    }
}

#[cfg(test)]
mod tests;
