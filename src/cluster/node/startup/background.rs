//! Starts the threads that work beside Raft: the upkeep and the healer.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::recovery::Recovery;
use crate::node::api::handle::Inner;
use crate::node::data::compaction::Compaction;
use crate::node::data::purge::{Purger, Purges};
use crate::node::data::reclaim::Reclaim;
use crate::node::data::reserve::Reserve;
use crate::node::data::upkeep::Upkeep;
use crate::node::peering::contacts::Contacts;
use crate::node::repairs::healer::Healer;
use crate::node::runtime::event::Inbound;
use crate::node::runtime::threads::Foundation;
use crate::node::snapshotting::replacing::Replacing;
use crate::snapshot::{SnapshotScrub, TableCare};
use crate::sync::queue::{self, Receiver, Sender};
use crate::sync::thread::Builder;
use crate::wal::WalScrub;

/// Starts the healer's thread, and the task that restarts Raft for it.
pub(super) fn start_healer(node: &Arc<Inner>, healer: Healer, inbox: Receiver<Inbound>) {
    let ((reload, requests), clock) = (mpsc::channel(1), node.clock);
    tokio::spawn(Inner::reload(Arc::downgrade(node), requests));
    let run = move || healer.run(&inbox, clock, |base| _ = reload.try_send(base));
    if let Err(error) = Builder::new().name("healer".into()).spawn(run) {
        tracing::error!(%error, "failed to start the thread that repairs tables");
    }
}

impl Inner {
    /// Starts measuring and scrubbing; it ends when what it gives is dropped.
    pub(super) fn begin_upkeep(
        &self,
        recovery: &Recovery,
        foundation: &Foundation,
        purges: &Arc<Purges>,
    ) -> Sender<()> {
        self.snapshots.directory().release_quarantined();
        let (sender, receiver) = queue::channel();
        let upkeep = Upkeep {
            disk: Arc::clone(&self.disk),
            directory: self.directory.clone(),
            board: Arc::clone(&self.board),
            space: Arc::clone(&self.space),
            tally: Arc::clone(&self.tally),
            scrub: Arc::clone(&self.scrub),
            options: self.options.scrub,
            log: WalScrub::new(&recovery.wal.reader()),
            snapshots: SnapshotScrub::new(self.snapshots.directory().clone()),
            replacing: Replacing::new(
                self.snapshots.directory().clone(),
                Arc::clone(&self.scrub),
                foundation.events.clone(),
            ),
            compaction: Compaction::new(
                recovery.wal.reader(),
                Arc::clone(&self.snapshots),
                foundation.events.clone(),
                Reserve::new(
                    Arc::clone(&self.disk),
                    &self.directory,
                    self.space.segment_bytes(),
                ),
                self.options.trailing_bytes,
            ),
            reclaim: Reclaim::new(Contacts::of(foundation), Arc::clone(&self.snapshots)),
            purger: Purger::new(
                Arc::clone(purges),
                Arc::clone(&self.snapshots),
                Arc::clone(&self.disk),
                &self.directory,
            ),
            flaws: foundation.flaws.clone(),
            log_is_done: false,
            stop: receiver,
        };
        let thread = Builder::new().name("upkeep".into());
        if let Err(error) = thread.spawn(move || upkeep.run()) {
            tracing::error!(%error, "failed to start the free space monitor thread");
        }
        sender
    }
}
