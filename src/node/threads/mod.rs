//! The node's threads, and the queues between them.

pub mod commit_notices;
