//! `sys/storage/raft/verify`: has all members compute their digests from their entries at one log
//! index, and names those that differ.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Call, Route};
use crate::logical::{Access, Schema, Secondary, bad, data};
use crate::physical::verification::{Finding, Step, Verification};
use crate::vault::{Response, Result, object};

/// Less than the time after which clients give up.
const WAIT_MAX: Duration = Duration::from_secs(50);
/// How long a member may take to respond at all.
const RESPONSE_WAIT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/verify")
            .access(Access::Sudo)
            .on_secondary(Secondary::WriteOnly)
            .write(
                "raft-verify",
                "Compare the members' entries at one log index.",
            )
            .takes(VERIFY_REQUEST)
            .returns(VERIFIED)
            .run(verify),
    ]
}

async fn verify(call: Call) -> Result<Response> {
    call.storage.refuse_on_standby(&call.request)?;
    let (wanted, storage) = (call.fields().count("index")?, Arc::clone(&call.storage));
    // A view keeps the tables that it reads from being removed.
    drop(call);
    let first = if wanted == 0 { Step::Begin } else { Step::Poll };
    let (mut latest, begun) = (storage.log()?.verify(first).await?, Instant::now());
    if latest.index < wanted {
        return bad("this node knows of no verification at that index: begin another");
    }
    let is_waiting = |it: &Verification| {
        it.members.iter().any(|(_, finding)| match finding {
            Some(finding) => *finding == Finding::Running,
            None => begun.elapsed() < RESPONSE_WAIT,
        })
    };
    while is_waiting(&latest) && begun.elapsed() < WAIT_MAX {
        sleep(PAUSE).await;
        latest = storage.log()?.verify(Step::Poll).await?;
    }
    let (is_complete, statuses) = (!is_waiting(&latest), statuses(&latest));
    let describe = |((node_id, finding), status): (&(String, _), _)| {
        let digest = digest_of(finding).map(|(digest, _)| format!("{digest:032x}"));
        json!({"node_id": node_id, "status": status, "digest": digest.unwrap_or_default()})
    };
    let members = latest.members.iter().zip(&statuses);
    let differing = members
        .clone()
        .filter(|it| matches!(*it.1, "differs" | "inconsistent"));
    let differing = Vec::from_iter(differing.map(|(member, _)| &member.0));
    if is_complete {
        storage.log()?.verify(Step::Enforce).await?;
    }
    Ok(data(object(json!({
        "index": latest.index,
        "complete": is_complete,
        "differing": differing,
        "members": Value::from_iter(members.map(describe)),
    }))))
}

fn digest_of(finding: &Option<Finding>) -> Option<(u128, bool)> {
    match finding {
        Some(Finding::Digest {
            digest,
            is_consistent,
        }) => Some((*digest, *is_consistent)),
        _ => None,
    }
}

/// A member differs unless most of the members with a consistent state have its digest.
fn statuses(verification: &Verification) -> Vec<&'static str> {
    let findings = verification.members.iter().map(|(_, finding)| finding);
    let valid = Vec::from_iter(findings.clone().filter_map(digest_of).filter(|it| it.1));
    let is_common = |digest| valid.len() < 2 * valid.iter().filter(|it| it.0 == digest).count();
    let status = |finding: &Option<Finding>| match *finding {
        None => "no_response",
        Some(Finding::Running) => "running",
        Some(Finding::Unreadable) => "unreadable",
        Some(Finding::Digest {
            is_consistent: false,
            ..
        }) => "inconsistent",
        Some(Finding::Digest { digest, .. }) if is_common(digest) => "ok",
        Some(Finding::Digest { .. }) => "differs",
    };
    findings.map(status).collect()
}

const VERIFY_REQUEST: Schema = Schema::new(
    "VerifyRequest",
    "index               integer  Wait for the unfinished verification of this index, and begin no other.
     dr_operation_token  string   Authorizes the request on a DR secondary.",
);
const VERIFIED: Schema = Schema::new(
    "Verified",
    "index      integer!           The log index at which the members have computed their digests.
     complete   boolean!           False if some member is still reading its state after 50 seconds.
     differing  [string]!          The members whose status is differs or inconsistent.
     members    [VerifiedMember]!  The result of each member.",
)
.with(&[VERIFIED_MEMBER]);
const VERIFIED_MEMBER: Schema = Schema::new(
    "VerifiedMember",
    "node_id  string!  Its name.
     status   string!  ok; differs from the majority; inconsistent with its own digest; unreadable; running; or no_response.
     digest   string!  The digest of its entries, or empty.",
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_outside_the_majority_of_consistent_states_differ() {
        for (digests, expected) in [
            ([(1, true), (1, true), (2, true)], ["ok", "ok", "differs"]),
            ([(1, true), (2, true), (3, true)], ["differs"; 3]),
            (
                [(1, true), (2, false), (2, false)],
                ["ok", "inconsistent", "inconsistent"],
            ),
        ] {
            let member = |(digest, is_consistent)| {
                (
                    String::new(),
                    Some(Finding::Digest {
                        digest,
                        is_consistent,
                    }),
                )
            };
            let members = digests.map(member).to_vec();
            assert_eq!(statuses(&Verification { index: 1, members }), expected);
        }
    }
}
