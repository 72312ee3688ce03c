//! raft-rs with the asynchronous ready of its crate documentation, and TiKV's settings.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::storage::MemStorage;
use raft::{Config, RawNode, StateRole};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::engine::{Change, Writer};
use crate::replica::{HEARTBEAT_MS, LEADER, NODES, Replica, SNAPSHOT_ENTRIES, Site, until};
use crate::wire::{self, Connection};

fn config(id: u64) -> Config {
    Config {
        // A tick is one heartbeat. `Config::election_tick` suggests ten times that.
        heartbeat_tick: 1,
        election_tick: 10,
        // These six are the values of TiKV's raftstore.
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 256,
        max_committed_size_per_ready: 16 << 20,
        check_quorum: true,
        pre_vote: true,
        skip_bcast_commit: true,
        ..Config::new(id)
    }
}

pub struct RaftRs(Arc<Shared>);

impl Replica for RaftRs {
    async fn start(site: &Site) -> Result<Self> {
        let writer = Writer::open(site)?;
        let (listener, addresses) = site.listen().await?;
        let mut peers = BTreeMap::new();
        for (id, address) in addresses.into_iter().filter(|(id, _)| *id != site.id) {
            let (sender, mut messages) = unbounded_channel::<Message>();
            let frames = stream::poll_fn(move |context| messages.poll_recv(context))
                .map(|message| Ok(Bytes::from(message.write_to_bytes()?)));
            // The handshake needs the peer to accept, which it does only after this loop.
            tokio::spawn(async move { frames.forward(wire::connect(address).await?).await });
            peers.insert(id, sender);
        }
        let (events, inbox) = unbounded_channel();
        let shared = Arc::new(Shared {
            events: events.clone(),
            peers,
            count: 0.into(),
            applied_index: 0.into(),
        });
        tokio::spawn(wire::accept(listener, move |it| {
            receive(it, events.clone())
        }));
        let cache = MemStorage::new_with_conf_state((NODES, []));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut node = RawNode::new(&config(site.id), cache, &logger)?;
        if site.id == LEADER {
            node.campaign()?;
        }
        let driver = Driver {
            node,
            writer,
            shared: Arc::clone(&shared),
            proposers: VecDeque::new(),
            snapshot_index: 0,
        };
        tokio::spawn(async { driver.run(inbox).await.expect("raft-rs failed") });
        until(|| 0 < shared.applied_index.load(Relaxed)).await;
        Ok(Self(shared))
    }

    async fn propose(&self, command: &[u8]) -> Result<()> {
        let (proposer, applied) = oneshot::channel();
        let command = Bytes::copy_from_slice(command);
        self.0.events.send(Event::Proposal(command, proposer))?;
        Ok(applied.await?)
    }

    fn count(&self) -> u64 {
        self.0.count.load(Relaxed)
    }
}

enum Event {
    Proposal(Bytes, oneshot::Sender<()>),
    Message(Box<Message>),
    /// The ready with this number is durable.
    Persisted(u64),
}

struct Shared {
    events: UnboundedSender<Event>,
    peers: BTreeMap<u64, UnboundedSender<Message>>,
    count: AtomicU64,
    applied_index: AtomicU64,
}

impl Shared {
    fn send(&self, messages: Vec<Message>) {
        for message in messages {
            // A disconnected peer fails the check at the end of the turn.
            let _ = self.peers[&message.to].send(message);
        }
    }
}

async fn receive(mut connection: Connection, events: UnboundedSender<Event>) -> Result<()> {
    while let Some(frame) = connection.try_next().await? {
        // The entries share the frame's memory.
        let message = Message::parse_from_carllerche_bytes(&frame.freeze())?;
        events.send(Event::Message(Box::new(message)))?;
    }
    Ok(())
}

/// A task rather than a thread, which saves a wake-up to and from each socket and proposer.
struct Driver {
    node: RawNode<MemStorage>,
    writer: Writer,
    shared: Arc<Shared>,
    /// In log order, because a change of leader fails the turn.
    proposers: VecDeque<oneshot::Sender<()>>,
    snapshot_index: u64,
}

impl Driver {
    async fn run(mut self, mut inbox: UnboundedReceiver<Event>) -> Result<()> {
        let mut ticks = tokio::time::interval(Duration::from_millis(HEARTBEAT_MS));
        let mut events = Vec::new();
        loop {
            tokio::select! {
                _ = ticks.tick() => { self.node.tick(); }
                _ = inbox.recv_many(&mut events, 4096) => {
                    if matches!(events[0], Event::Proposal(..)) {
                        // Lets the other ready proposers join the batch.
                        tokio::task::yield_now().await;
                        events.extend(std::iter::from_fn(|| inbox.try_recv().ok()));
                    }
                    self.step(&mut events)?
                }
            }
            while self.node.has_ready() {
                self.handle_ready()?;
            }
        }
    }

    fn step(&mut self, events: &mut Vec<Event>) -> Result<()> {
        // All waiting proposals share a message. Unlike `batch_append`, that takes only one slot
        // of the send window.
        let mut proposal = Message::new();
        proposal.msg_type = MessageType::MsgPropose;
        for event in events.drain(..) {
            match event {
                Event::Proposal(data, proposer) => {
                    proposal.entries.push(Entry {
                        data,
                        ..Entry::new()
                    });
                    self.proposers.push_back(proposer);
                }
                Event::Message(message) => self.node.step(*message)?,
                Event::Persisted(number) => self.node.on_persist_ready(number),
            }
        }
        let is_leader = self.node.raft.state == StateRole::Leader;
        ensure!(
            is_leader || self.proposers.is_empty(),
            "the leader has changed"
        );
        if !proposal.entries.is_empty() {
            self.node.step(proposal)?;
        }
        Ok(())
    }

    fn handle_ready(&mut self) -> Result<()> {
        let mut ready = self.node.ready();
        // `Ready::messages`: a leader replicates before its own sync.
        self.shared.send(ready.take_messages());
        let mut changes = Vec::new();
        // `Ready::must_sync`: a new commit index alone can wait for the next write.
        if ready.must_sync() {
            self.node.store().wl().append(ready.entries())?;
            let hard_state = self.node.raft.hard_state().write_to_bytes()?;
            changes.push(Change::Append(ready.take_entries()));
            changes.push(Change::Put("hard state", hard_state.into()));
            self.compact(&mut changes)?;
        }
        let messages = ready.take_persisted_messages();
        if !changes.is_empty() || !messages.is_empty() {
            let (shared, number) = (Arc::clone(&self.shared), ready.number());
            self.writer.submit(changes, move || {
                shared.send(messages);
                let _ = shared.events.send(Event::Persisted(number));
            });
        }
        let committed = ready.take_committed_entries();
        self.node.advance_append_async(ready);
        if let Some(last) = committed.last() {
            let count = committed.iter().filter(|it| !it.data.is_empty()).count();
            self.shared.count.fetch_add(count as u64, Relaxed);
            self.shared.applied_index.store(last.index, Relaxed);
            for proposer in self.proposers.drain(..count.min(self.proposers.len())) {
                let _ = proposer.send(());
            }
            self.node.advance_apply_to(last.index);
        }
        Ok(())
    }

    /// Saves the counter and shortens the log, if a snapshot is due.
    fn compact(&mut self, changes: &mut Vec<Change>) -> Result<()> {
        let raft = &self.node.raft;
        if raft.raft_log.applied < self.snapshot_index + SNAPSHOT_ENTRIES {
            return Ok(());
        }
        self.snapshot_index = raft.raft_log.applied;
        let mut first = self.snapshot_index - SNAPSHOT_ENTRIES;
        // The leader keeps what a follower lacks, so it never sends a snapshot.
        if raft.state == StateRole::Leader {
            first = raft
                .prs()
                .iter()
                .map(|(_, it)| it.matched)
                .fold(first, u64::min);
        }
        let snapshot = (self.snapshot_index, self.shared.count.load(Relaxed));
        changes.push(Change::Put("snapshot", wire::encode(&snapshot)));
        changes.push(Change::Compact(first));
        Ok(self.node.store().wl().compact(first)?)
    }
}
