//! Handles to the owners of a node's state, which outlive each start and stop of Raft.

use std::sync::Arc;

use crate::board::Board;
use crate::directory::Directory;
use crate::machine::StateMachine;
use crate::monitor::Monitor;
use crate::settings::Settings;
use crate::snapshots::Snapshots;

pub struct Context<M: StateMachine> {
    pub settings: Settings,
    pub directory: Directory,
    pub monitor: Arc<Monitor>,
    pub snapshots: Arc<Snapshots>,
    pub board: Board<M>,
}
