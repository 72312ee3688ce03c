//! A node's snapshot files. The snapshotter writes them, the transport stages them, the WAL thread
//! publishes the staged ones, and the apply thread loads them.

pub mod content;
mod files;
pub mod transfer;

pub use files::Snapshots;
