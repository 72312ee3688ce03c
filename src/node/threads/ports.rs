//! Executes the core's effects: passes them to the other threads, the transport and the callers.
//! Nothing here blocks, except reading old entries from the log.

use std::collections::VecDeque;
use std::sync::Arc;

use holdfast_formats::error::chain;

use super::apply::ApplyCommand;
use super::commit_notices::CommitNotices;
use super::forwarding::{Forwarder, error_for};
use super::pending::{Pending, Request};
use super::wal::WalCommand;
use crate::driver::{self, Unread};
use crate::envelope::FIRST_RELEASE;
use crate::error::Error;
use crate::events::{ProposalReply, ReadReply};
use crate::extension::Extension;
use crate::health::report::{Doubt, Part};
use crate::machine::StateMachine;
use crate::raft::message::Message;
use crate::raft::{Divergence, Mismatch, ReadMode, Rejection, RequestId};
use crate::session::Session;
use crate::sync::permits::Permit;
use crate::sync::queue::{self, Sender};
use crate::transport::PeerMessage;
use crate::transport::forwarded::Placement;
use crate::types::{
    Entry, LogIndex, LogWrite, Mark, Membership, NodeId, SnapshotMeta, Term, member_names,
    with_names,
};
use crate::wal::WalError;

/// A follower drops new entries while more than this waits for its apply thread.
const UNAPPLIED_BYTES_MAX: usize = 16 << 20;
/// A leader refuses proposals above this, or once its apply thread has been stuck for this many
/// milliseconds without a successor.
const LEADER_UNAPPLIED_BYTES_MAX: usize = 64 << 20;
const APPLY_STUCK_MAX: u64 = 5000;
/// Entries without a caller may gather up to this size while the apply thread pauses.
const LAZY_BYTES_MAX: usize = 64 << 10;

/// A peer's application message. The permit counts it while it is queued.
pub type Inbound = (NodeId, Vec<u8>, Permit);

/// Errors of the queues are ignored: a thread that has ended has reported why.
pub struct Ports<M: StateMachine> {
    pub session: Arc<Session<M>>,
    pub(super) extension: Arc<dyn Extension<M>>,
    pub wal: Sender<WalCommand>,
    pub apply: Sender<ApplyCommand<M>>,
    pub(super) healer: Sender<Inbound>,
    pub(super) pending: Pending<M>,
    pub(super) forwarder: Forwarder<M>,
    pub(super) notices: CommitNotices,
    /// This turn has read the log from the disk.
    pub(super) has_read_log: bool,
    /// A thread other than the Raft thread takes this turn, and must not wait for the disk.
    pub(super) is_borrowed: bool,
    unapplied: Unapplied,
    /// The active membership, for the names in errors.
    membership: Arc<Membership>,
}

/// What waits for the apply thread.
#[derive(Default)]
struct Unapplied {
    /// The last index and the size of each batch.
    batches: VecDeque<(LogIndex, usize)>,
    bytes: usize,
    /// The last index that the thread has got, in a batch or a snapshot.
    last: LogIndex,
}

impl<M: StateMachine> Ports<M> {
    pub(super) fn new(
        session: &Arc<Session<M>>,
        extension: &Arc<dyn Extension<M>>,
        wal: Sender<WalCommand>,
        apply: Sender<ApplyCommand<M>>,
        healer: Sender<Inbound>,
        seed: u64,
    ) -> Self {
        Self {
            session: Arc::clone(session),
            extension: Arc::clone(extension),
            wal,
            apply,
            healer,
            pending: Pending::default(),
            forwarder: Forwarder::new(seed),
            notices: CommitNotices::default(),
            has_read_log: false,
            is_borrowed: false,
            unapplied: Unapplied {
                last: session.board.applied(),
                ..Unapplied::default()
            },
            membership: Arc::default(),
        }
    }

    /// Whether the core may see this message now. It may install a snapshot only once the file is
    /// here. Entries are dropped while earlier ones pile up in memory, which slows the leader as a
    /// lossy network would.
    pub fn is_acceptable(&mut self, message: &Message) -> bool {
        match message {
            Message::InstallSnapshot { meta, .. } => {
                (self.session.snapshots).claim(meta, self.session.board.applied())
            }
            Message::AppendEntries { entries, .. } if !entries.is_empty() => {
                self.forget_applied();
                self.unapplied.bytes <= UNAPPLIED_BYTES_MAX
                    && !self.extension.has_backlog(&self.session.board.view())
            }
            _ => true,
        }
    }

    /// Whether more entries would only pile up in front of the apply thread. The log ends at `last`.
    pub fn is_clogged(&mut self, last: LogIndex) -> bool {
        self.forget_applied();
        let unapplied = last.0.saturating_sub(self.session.board.applied().0);
        let backlog = unapplied + self.pending.unappended_count() + self.forwarder.count();
        let stuck_for = || (self.session.monitor.health.condition()).stuck_for(Part::Apply);
        LEADER_UNAPPLIED_BYTES_MAX < self.unapplied.bytes
            || 0 < self.unapplied.bytes && Some(APPLY_STUCK_MAX) <= stuck_for()
            || self.extension.is_overloaded(backlog)
    }

    /// Sends a command to the leader, unless its outcome would probably be unknown.
    pub(super) fn forward(&mut self, leader: NodeId, command: Arc<[u8]>, reply: ProposalReply<M>) {
        let peers = &self.session.peers;
        let refusal = if peers.is_unreachable(leader) {
            // The caller waits for the next leader.
            Error::NotLeader
        } else if peers
            .hello(leader)
            .is_some_and(|it| it.version == FIRST_RELEASE)
        {
            Error::Unavailable("the leader runs a release that takes no forwarded commands".into())
        } else if self.forwarder.is_full() {
            Error::Busy
        } else {
            return self.forwarder.forward(leader, command, reply);
        };
        reply.finish(Err(refusal));
    }

    /// Handles the leader's response to a forwarded command.
    pub(super) fn place(&mut self, leader: NodeId, number: u64, placement: Placement) {
        let Some(reply) = self.forwarder.take(leader, number) else {
            return;
        };
        match placement {
            Ok((index, term)) if self.unapplied.last < index => {
                let id = self.pending.add(Request::Proposal(reply));
                self.pending.accept(id, index, term);
            }
            Ok(_) => {
                let reason = "the leader's response came after this node had applied that index";
                reply.finish(Err(Error::OutcomeUnknown(reason.into())));
            }
            Err(refusal) => reply.finish(Err(error_for(refusal))),
        }
    }

    /// Replies with a view once `index` is applied.
    pub fn read_at(&self, index: LogIndex, replies: Vec<ReadReply<M>>) {
        if self.session.board.applied() < index {
            return drop(self.apply.send(ApplyCommand::Read(index, replies)));
        }
        let newest = self.session.board.newest();
        assert!(index <= newest.meta.index);
        for reply in replies {
            let _ = reply.send(Ok(Arc::clone(&newest)));
        }
    }

    fn forget_applied(&mut self) {
        let applied = self.session.board.applied();
        while let Some(&(last, bytes)) = self.unapplied.batches.front()
            && last <= applied
        {
            self.unapplied.batches.pop_front();
            self.unapplied.bytes -= bytes;
        }
        assert_eq!(self.unapplied.batches.is_empty(), self.unapplied.bytes == 0);
    }
}

impl<M: StateMachine> Drop for Ports<M> {
    /// However the Raft loop ends, the apply thread must not wait for more.
    fn drop(&mut self) {
        let _ = self.apply.send(ApplyCommand::Stop);
    }
}

impl<M: StateMachine> driver::Log for Ports<M> {
    fn submit(&mut self, mark: Mark, write: LogWrite) {
        let _ = self.wal.send(WalCommand::Write(mark, write));
    }

    fn purge(&mut self, through: LogIndex) {
        // The log stays from the older snapshot on, which can then replace a corrupt newer one.
        let floor = self.session.snapshots.purge_floor();
        let _ = self.wal.send(WalCommand::Purge(through.min(floor)));
    }
}

impl<M: StateMachine> driver::LogReader for Ports<M> {
    fn may_wait(&self) -> bool {
        !self.is_borrowed
    }

    /// Corruption causes no outage: followers get a snapshot while the node repairs its log.
    fn read(
        &mut self,
        first: LogIndex,
        last: LogIndex,
        bytes: usize,
    ) -> Result<Vec<Entry>, Unread> {
        assert!(first <= last);
        self.has_read_log = true;
        match self.session.log.entries(first, last, bytes) {
            Ok(entries) => return Ok(entries),
            Err(WalError::Gone { .. }) => {}
            Err(WalError::Damaged(damage)) => {
                let through = damage.lost.map_or(last, |lost| lost.last);
                let _ = self.session.corrupt_log.send(damage);
                return Err(Unread::Damaged(through));
            }
            // A lack of memory or file descriptors may pass.
            Err(WalError::Disk(error)) if error.is_passing() => {
                let error = chain(&error);
                tracing::warn!(error, "failed to read log entries for a follower");
            }
            Err(error) => self.session.fail(&chain(&error)),
        }
        Err(Unread::Gone)
    }
}

impl<M: StateMachine> driver::Network for Ports<M> {
    fn send(&mut self, to: NodeId, message: Message) {
        for message in self.notices.filter(to, message).into_iter().flatten() {
            self.session.peers.send(to, PeerMessage::Raft(message));
        }
    }

    fn stream_snapshot(&mut self, to: NodeId, least: LogIndex) {
        self.session.peers.stream_snapshot(to, least);
    }

    fn set_members(&mut self, index: LogIndex, membership: Arc<Membership>) {
        self.session.peers.set_members(index, &membership);
        self.membership = membership;
    }
}

impl<M: StateMachine> driver::Machine for Ports<M> {
    fn apply(&mut self, entries: Vec<Entry>) {
        let last = entries.last().expect("the core applies something").index;
        assert!(self.unapplied.last < entries[0].index);
        self.unapplied.last = last;
        self.forget_applied();
        let bytes = entries.iter().map(Entry::size).sum();
        self.unapplied.batches.push_back((last, bytes));
        self.unapplied.bytes += bytes;
        let waiters = self.pending.committed(&entries);
        let is_leader = self.session.board.leader_position.load().is_some();
        let is_urgent = is_leader || !waiters.is_empty() || LAZY_BYTES_MAX < self.unapplied.bytes;
        match ApplyCommand::Apply(entries, waiters) {
            command if is_urgent => drop(self.apply.send(command)),
            command => queue::send_lazily(&self.apply, command),
        }
    }

    fn restore_snapshot(&mut self, meta: SnapshotMeta) {
        let reason = "a snapshot replaced the log before the write was applied";
        self.unapplied.last = self.unapplied.last.max(meta.index);
        self.pending.abandon(meta.index, reason);
        let _ = self.apply.send(ApplyCommand::Restore(meta));
    }

    fn set_leader_position(&mut self, position: Option<(Term, LogIndex)>) {
        let published = &self.session.board.leader_position;
        if **published.load() != position {
            published.store(Arc::new(position));
        }
    }

    fn mismatched(&mut self, mismatch: Mismatch) {
        let reason = with_names(&mismatch.to_string(), member_names(&self.membership));
        tracing::error!(%reason, "replica states have diverged");
    }

    /// As after a disk failure, this node's responses cannot be trusted. The verdict blocks on the
    /// disk once, and must be there before a supervisor restarts the process.
    fn diverged(&mut self, divergence: Divergence) {
        let verdict = &self.session.directory.verdict;
        verdict.raise(Doubt::Outvoted, divergence.index);
        let remedy = match verdict.write() {
            Ok(()) => "start it again, and it replaces its state with another member's".to_owned(),
            Err(error) => format!(
                "do not start it again, because it failed to record that ({}): remove it, and let \
                 it join with an empty directory",
                chain(&error)
            ),
        };
        self.session.fail(&format!("{divergence}: {remedy}"));
    }
}

impl<M: StateMachine> driver::Requests for Ports<M> {
    fn accepted(&mut self, id: RequestId, index: LogIndex, term: Term) {
        assert!(self.session.board.applied() < index);
        self.forwarder.respond(id, Ok((index, term)));
        self.pending.accept(id, index, term);
    }

    fn already_done(&mut self, id: RequestId) {
        if let Some(Request::Proposal(reply)) = self.pending.take(id) {
            reply.finish(Ok(None));
        }
    }

    fn rejected(&mut self, id: RequestId, reason: Rejection) {
        let error = Error::rejected(reason, &self.membership);
        match self.pending.take(id) {
            Some(request) => request.fail(error),
            None => self.forwarder.respond(id, Err(error)),
        }
    }

    fn read_ready(&mut self, id: RequestId, index: LogIndex) {
        // A read under a lease has had no round.
        if self.session.settings.raft.read_mode == ReadMode::Quorum {
            self.notices.choose_quorum();
        }
        if let Some(Request::Reads(replies)) = self.pending.take(id) {
            self.read_at(index, replies);
        }
    }

    fn transfer_started(&mut self, id: RequestId, target: NodeId) {
        if let Some(Request::Transfer(reply)) = self.pending.take(id) {
            let _ = reply.send(Ok(target));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::Machine;
    use crate::extension::State;
    use crate::sync::queue::channel;
    use crate::tests::{entry, owners, session};

    #[test]
    fn entries_count_as_unapplied_until_their_whole_batch_is_applied() {
        let owners = owners(&crate::disk::MemoryDisk::new());
        let (mut state, extension) = (State::empty(&*owners.extension), owners.extension.clone());
        let mut ports = Ports::new(
            &session(owners),
            &extension,
            channel().0,
            channel().0,
            channel().0,
            0,
        );
        ports.apply(vec![entry(1), entry(2)]);
        ports.apply(vec![entry(3)]);
        let left = [1, 2, 3].map(|index| {
            state.apply(&*extension, &entry(index)).unwrap();
            ports.session.board.publish(state.capture());
            ports.forget_applied();
            ports.unapplied.bytes / entry(1).size()
        });
        assert_eq!(left, [3, 1, 0]);
    }
}
