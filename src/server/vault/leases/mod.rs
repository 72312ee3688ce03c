//! Lease expiry, its clock, and `sys/leases`.

pub(super) mod clock;
pub(super) mod expiry;
pub(super) mod lease_paths;
