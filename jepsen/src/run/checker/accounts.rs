//! An account exists while its lease does, and no longer.

use jepsen::store::{Finding, Op, Recording};
use serde_json::Value;

use super::{Checker, elements, violation};

pub struct Accounts;

impl Checker for Accounts {
    fn check(&self, recording: &Recording) -> Result<Option<String>, Finding> {
        let own = |f: &'static str| {
            let ops = recording.history.iter();
            ops.filter(move |op| op.workload == "accounts" && op.f == f)
        };
        let done = |f| own(f).filter(|op| op.is_ok());
        let Some(state) = done("compare").next() else {
            return Ok(None);
        };
        for create in done("create") {
            let revoke = own("revoke").find(|op| op.value == create.value["lease"]);
            check_account(create, revoke, state)?;
        }
        if let Some(op) = done("leftovers").find(|op| !elements(op).is_empty()) {
            return violation("an account has no lease", &[op]);
        }
        let [created, revoked, rotated] = ["create", "revoke", "rotate"].map(|f| done(f).count());
        let interrupted = own("create").count() - created;
        Ok(Some(format!(
            "{created} accounts created, {interrupted} attempts failed, {revoked} revoked, {rotated} rotations"
        )))
    }
}

fn check_account(create: &Op, revoke: Option<&Op>, state: &Op) -> Result<(), Finding> {
    let has = |list: &str, item: &Value| {
        state.value[list]
            .as_array()
            .is_some_and(|it| it.contains(item))
    };
    let id = create.value["lease"]
        .as_str()
        .and_then(|lease| lease.rsplit('/').next());
    let (has_lease, has_account) = (
        has("leases", &id.into()),
        has("accounts", &create.value["account"]),
    );
    let is_over = create.value["is_long"] == false || revoke.is_some_and(Op::is_ok);
    match revoke {
        _ if is_over && has_account => violation("an account outlives its lease", &[create, state]),
        None if !(is_over || has_lease && has_account) => {
            violation("a live lease or its account is lost", &[create, state])
        }
        _ => Ok(()),
    }
}
