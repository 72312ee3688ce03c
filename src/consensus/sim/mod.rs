//! Checkers for the core: history observers, an executable specification and a
//! bounded model checker.

pub mod history;
pub mod model;
pub mod notation;
pub mod spec;
