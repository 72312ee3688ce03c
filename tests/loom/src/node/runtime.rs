//! What the models need of `node::runtime`.

#[path = "../../../../src/cluster/node/runtime/failure.rs"]
pub mod failure;

#[path = "../../../../src/cluster/node/runtime/event.rs"]
pub mod event;

#[path = "../../../../src/cluster/node/runtime/board.rs"]
pub mod board;

#[path = "../../../../src/cluster/node/runtime/commit_notices.rs"]
pub mod commit_notices;

#[path = "../../../../src/cluster/node/runtime/ports.rs"]
pub mod ports;

#[path = "../../../../src/cluster/node/runtime/changes.rs"]
pub mod changes;

#[path = "../../../../src/cluster/node/runtime/replacements.rs"]
pub mod replacements;

#[path = "../../../../src/cluster/node/runtime/raft_thread.rs"]
pub mod raft_thread;

#[path = "../../../../src/cluster/node/runtime/wal_thread.rs"]
pub mod wal_thread;

#[path = "../../../../src/cluster/node/runtime/apply_thread.rs"]
pub mod apply_thread;

#[path = "../../../../src/cluster/node/runtime/threads.rs"]
pub mod threads;

/// Time stands still: a thread that waits for a deadline waits for ever, so
/// that nothing is rescued by one.
pub mod clock {
    use crate::types::Millis;

    /// As the production clock.
    #[derive(Clone, Copy)]
    pub struct Clock(pub Millis);

    impl Clock {
        /// Always the same.
        pub fn now(self) -> Millis {
            self.0
        }
    }
}
