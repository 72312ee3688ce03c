//! The Raft, WAL and apply threads, and the queues between them.

pub(super) mod apply_thread;
pub(super) mod board;
pub(super) mod changes;
pub(super) mod event;
pub(super) mod failure;
pub(super) mod ports;
pub(super) mod raft_thread;
mod replacements;
pub(super) mod threads;
pub(super) mod wal_thread;

pub(super) use holdfast_node::clock;
pub(super) use holdfast_node::threads::commit_notices;
