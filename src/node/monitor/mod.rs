//! What a node reports about itself.

pub mod series;
pub mod timeline;
pub mod transitions;
