//! The thread that fetches the lost entries and rewrites the log.
//!
//! It reads the queue that the Raft loop otherwise would. It drops Raft messages, as if this node
//! were down.

use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_formats::error::chain;

use super::diagnosis::unrepairable;
use super::protocol::{Outbox, Repair, Unavailable};
use crate::context::Context;
use crate::directory::error::NodeError;
use crate::events::Event;
use crate::extension::Extension;
use crate::machine::StateMachine;
use crate::peers::Peers;
use crate::sync::queue::{Nothing, Receiver};
use crate::transport::PeerMessage;
use crate::types::{LogIndex, NodeId, RepairMessage};

/// How often the node repeats its requests.
const ROUND: Duration = Duration::from_millis(200);
/// The node warns after this many rounds without progress.
const STALLED_ROUNDS: u64 = 150;

/// An error of its methods stops the node, and leaves the corrupt log as it was.
pub struct RepairThread<M: StateMachine> {
    pub repair: Repair,
    pub events: Receiver<Event<M>>,
    pub peers: Arc<dyn Peers>,
    pub context: Arc<Context<M>>,
    pub extension: Arc<dyn Extension<M>>,
    /// What is readable of the state. It may have the last copy of a peer's lost value.
    pub view: M::View,
}

impl<M: StateMachine> RepairThread<M> {
    /// Returns `true` once the log is rewritten, or `false` if the node is stopped before.
    pub fn run(mut self) -> Result<bool, String> {
        let mut next_round = Instant::now();
        while !self.repair.is_complete() {
            let now = Instant::now();
            if next_round <= now {
                next_round = now + ROUND;
                self.round()?;
                continue;
            }
            match self.events.recv_timeout(next_round - now) {
                Ok(Event::Stop) | Err(Nothing::Ever) => return Ok(false),
                Ok(event) => self.handle(event)?,
                Err(Nothing::Yet) => {}
            }
        }
        self.finish().map(|()| true)
    }

    /// Takes a snapshot that has arrived, and repeats the requests.
    pub fn round(&mut self) -> Result<(), String> {
        let (directory, snapshots) = (&self.context.directory, &self.context.snapshots);
        let after = self.repair.snapshot().0;
        if let Some(meta) =
            snapshots.publish_staged(after, &|it| self.extension.before_install(it))?
        {
            assert!(after < meta.index);
            tracing::info!(index = meta.index.0, "received a snapshot from a peer");
            self.repair.use_snapshot((meta.index, meta.term));
        }
        let checked = (self.repair.salvage()).check(self.repair.snapshot(), &directory.wal);
        checked.map_err(|error| chain(&unrepairable(directory, error)))?;
        match self.repair.settle_lost() {
            None => {}
            Some(Unavailable::Truncated(first)) => tracing::error!(
                first = first.0,
                "no surviving server has this entry; truncating the log before it"
            ),
            Some(Unavailable::Committed(first)) => {
                let error = NodeError::NoSurvivorHas(first);
                return Err(format!("{error}. {}", directory.advice.no_survivor));
            }
        }
        let requests = self.repair.round();
        self.send_and_report(requests);
        let progress = self.repair.progress();
        if 0 < progress.idle_rounds && progress.idle_rounds.is_multiple_of(STALLED_ROUNDS) {
            tracing::warn!(%progress, "no peer has supplied the entries that this node lost: {}",
                directory.advice.repair_stalled);
        }
        Ok(())
    }

    pub fn handle(&mut self, event: Event<M>) -> Result<(), String> {
        match event {
            Event::Message(from, _, message, _) => self.receive(from, message),
            Event::Excluded(proof) if self.repair.is_removed_by(proof.index) => {
                return Err(format!(
                    "this node is damaged, and was removed from its cluster by the membership at \
                     log index {}: empty its data directory and let it join again",
                    proof.index
                ));
            }
            _ => {}
        }
        Ok(())
    }

    fn receive(&mut self, from: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Raft(_) => self.repair.hear(from),
            PeerMessage::Repair(RepairMessage::AskSnapshot) => {
                self.peers.stream_snapshot(from, LogIndex(0));
            }
            PeerMessage::Health(_) | PeerMessage::Forward(_) => {}
            PeerMessage::Repair(message) => {
                let outbox = self.repair.handle(from, message);
                self.send_and_report(outbox);
            }
            PeerMessage::Application(request) => {
                if let Some(response) = self.extension.respond(&self.view, &request) {
                    self.peers.send(from, PeerMessage::Application(response));
                }
            }
        }
    }

    /// Rewrites the log. Blocks.
    pub fn finish(&self) -> Result<(), String> {
        let (salvage, snapshot) = (self.repair.salvage(), self.repair.snapshot());
        let (progress, it) = (self.repair.progress(), &self.context.directory);
        tracing::info!(%progress, last = salvage.last().0.0, "writing the repaired log");
        let written = salvage.rewrite(&it.disk, &it.wal_path(), snapshot, &it.wal);
        written.map_err(|error| chain(&unrepairable(it, error)))
    }

    fn send_and_report(&self, outbox: Outbox) {
        for (to, message) in outbox {
            self.peers.send(to, PeerMessage::Repair(message));
        }
        let (progress, corruption) = (self.repair.progress(), &self.context.monitor.corruption);
        if corruption.repair().map(|before| before.missing) != Some(progress.missing) {
            tracing::info!(%progress, "repairing the log from peers");
        }
        corruption.set_repair(Some(progress));
    }
}
