//! What the threads share from a start of Raft to its stop.

use std::ops::Deref;
use std::sync::Arc;

use tokio::sync::mpsc::UnboundedSender;

use crate::context::Context;
use crate::events::{Event, Events};
use crate::machine::StateMachine;
use crate::peers::Peers;
use crate::types::NodeId;
use crate::wal::{Damage, WalReader};

pub struct Session<M: StateMachine> {
    pub context: Arc<Context<M>>,
    pub events: Arc<Events<M>>,
    pub peers: Arc<dyn Peers>,
    pub log: WalReader,
    /// Gets corruption in the log each time that a thread meets it.
    pub corrupt_log: UnboundedSender<Damage>,
}

impl<M: StateMachine> Session<M> {
    pub fn id(&self) -> NodeId {
        self.directory.identity.id
    }

    /// Stops the node for good. The failure comes first, so that pending requests report it.
    pub fn fail(&self, reason: &str) {
        self.monitor.failure.report(reason);
        self.events.send(Event::Stop);
    }
}

impl<M: StateMachine> Deref for Session<M> {
    type Target = Context<M>;

    fn deref(&self) -> &Context<M> {
        &self.context
    }
}
