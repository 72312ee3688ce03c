//! What a node reports about itself.

pub mod timeline;
