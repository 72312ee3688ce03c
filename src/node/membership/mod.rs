//! The checks that a leader makes before it changes the membership. Nothing here does I/O.

pub mod changes;
pub mod forecast;
pub mod policy;
