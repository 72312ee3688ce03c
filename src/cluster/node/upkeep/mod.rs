//! Background work on tables: healing from peers, freeing dead records, purging and verifying.

pub(super) mod contacts;
pub(super) mod healer;
mod last_resort;
pub(super) mod message;
pub(super) mod purge;
pub(super) mod reclaim;
mod search;
pub(super) mod verifier;
