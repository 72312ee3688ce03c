//! The linearizability checker for one object: Wing and Gong's search with Lowe's cache.
//!
//! Intervals are closed: a call at the same position as a return precedes it. An operation without
//! a return may take effect at any time after its call, or never.
//!
//! Sources: Wing and Gong 1993; Lowe, "Testing for linearizability", 2017.

mod shrink;
mod wgl;

use std::hash::Hash;

pub use shrink::smallest_failing;
pub use wgl::{Limits, Outcome, Search, search};

/// An operation of a history, with its response.
pub trait Operation: Clone {
    /// The state of the sequential object.
    type State: Clone + Eq + Hash;

    /// The position of its call.
    fn call(&self) -> u64;

    /// The position of its return, which must not precede the call.
    fn returned(&self) -> Option<u64>;

    /// The same operation without a return.
    fn opened(&self) -> Self;

    /// The next state, or `None` if the response is impossible in this one.
    fn step(&self, state: &Self::State) -> Option<Self::State>;

    /// Whether it leaves every state as it is.
    fn is_observation(&self) -> bool;
}
