//! An acknowledged revocation is in every later CRL or KRL, and a lease-count quota is never
//! exceeded.

use jepsen::store::{Finding, Op, Recording};

use super::{Checker, each_key, elements, violation};

/// The quota of the `lease-quota` workload.
pub const LEASES_MAX: usize = 4;

/// Checks the workload with this name, `crl` or `krl`.
pub struct Revocations(pub &'static str);

impl Checker for Revocations {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        each_key(
            recording,
            |op| op.workload == self.0 && op.is_ok(),
            check_lists,
        )
    }
}

fn check_lists(ops: &[&Op]) -> Result<(), Finding> {
    let with = |f: &'static str| ops.iter().copied().filter(move |op| op.f == f);
    for read in with("read-crl").chain(with("read-krl")) {
        let is_missed = |op: &&Op| op.end < read.start && elements(read).contains(&op.value);
        if let Some(revocation) = with("revoke-certificate").find(is_missed) {
            return violation(
                "a revocation list lacks an acknowledged revocation",
                &[revocation, read],
            );
        }
    }
    Ok(())
}

pub struct LeaseQuota;

impl Checker for LeaseQuota {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let is_selected = |op: &Op| op.f == "list-leases" && op.is_ok();
        each_key(recording, is_selected, |ops| {
            let exceeding = ops.iter().find(|op| LEASES_MAX < elements(op).len());
            exceeding.map_or(Ok(()), |op| {
                violation("a mount has more leases than its quota", &[op])
            })
        })
    }
}
