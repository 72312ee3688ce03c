//! `lease`: look up, renew and revoke leases.

use serde_json::json;

use super::secret::{confirm, show};
use super::token::INCREMENT;
use super::{Call, Command, Outcome};
use crate::cli::ending::Exit;
use crate::cli::flag::Kind::Switch;
use crate::cli::flag::{Flag, flag};
use crate::cli::output::print;

const REVOKE: &[Flag] = &[
    flag(
        "prefix",
        Switch,
        "Revoke every lease whose ID starts with the argument",
    ),
    flag(
        "force",
        Switch,
        "Discard the leases even if the backend fails; needs -prefix",
    )
    .short("f"),
    flag("sync", Switch, "Wait until the leases are revoked"),
];

pub(super) const COMMANDS: &[Command] = &[
    Command {
        usage: "lease lookup ID",
        about: "Show a lease",
        flags: &[],
        run: |call| {
            let body = json!({"lease_id": call.path()});
            show(&call.output, &call.put("sys/leases/lookup", &body)?)
        },
    },
    Command {
        usage: "lease renew ID",
        about: "Renew a lease",
        flags: &[INCREMENT],
        run: |call| {
            let mut body = call.body(INCREMENT);
            body["lease_id"] = call.path().into();
            show(&call.output, &call.put("sys/leases/renew", &body)?)
        },
    },
    Command {
        usage: "lease revoke ID",
        about: "Revoke a lease, or all leases under a prefix",
        flags: &[REVOKE],
        run: revoke,
    },
];

fn revoke(call: &Call) -> Outcome {
    let (action, done) = match (call.is_set("prefix"), call.is_set("force")) {
        (false, true) => {
            return Err(Exit::local(
                "Specifying -force requires also specifying -prefix",
            ));
        }
        (false, false) => ("revoke", "Revoked lease"),
        (true, false) => ("revoke-prefix", "Revoked any leases with prefix"),
        (true, true) => ("revoke-force", "Force revoked any leases with prefix"),
    };
    let (id, sync) = (call.arguments[0].as_str(), call.is_set("sync"));
    let is_forced = call.is_set("force");
    let body = if is_forced {
        json!({})
    } else {
        json!({"sync": sync})
    };
    let response = call.put(&format!("sys/leases/{action}/{id}"), &body)?;
    match sync || is_forced {
        true => confirm(&response, &format!("{done}: {id}")),
        false => print("All revocation operations queued successfully!"),
    }
}
