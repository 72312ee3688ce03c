//! Membership changes.

pub mod forecast;
