//! The files of a data directory, other than the WAL and the snapshots.

pub mod identity;
pub mod renaming;
pub mod reserve;
pub mod sizing;
pub mod survivors;
pub mod witness_file;
