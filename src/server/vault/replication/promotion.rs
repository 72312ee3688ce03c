//! Promotes a secondary. Without `force` the demoted primary must agree, and it agrees once.

use std::time::{Duration, Instant};

use serde_json::json;

use super::activation::{RESPONSE_TIMEOUT, check_descent};
use super::roles::{advertised_address, bare, become_primary, edit_for, warning};
use super::state::{Edit, Identity, Position, State, Successor, changed};
use super::wire::{Ask, Claim, Hello, Verdict, within};
use super::{Call, Replication};
use crate::logical::{bad, object};
use crate::vault::call::NOT_SECONDARY;
use crate::vault::storage::dr::Role;
use crate::vault::{Response, Result, lock};

/// How long a promotion waits for the demoted primary's last entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);
/// How long a failover waits for a primary that is probably gone.
const FAILOVER_TIMEOUT: Duration = Duration::from_millis(500);
/// A primary that starts waits longer than this for its secondaries.
const REPEAT_AFTER: Duration = Duration::from_secs(8);
const CATCHING_UP: &str =
    "replication is still catching up, try again later or provide the \"force\" argument";
const NOT_DEMOTED: &str =
    "this secondary has not received a primary's demotion, so promoting it may lose writes";

pub(super) async fn promote(call: Call) -> Result<Response> {
    let force = call.fields().boolean("force")?.unwrap_or(false);
    // Before the primary records the claim.
    let address = advertised_address(&call)?;
    let begun = Instant::now();
    let mut edit = loop {
        let edit = edit_for(&call).await?;
        let is_ready = force || edit.position.is_final || CATCH_UP_TIMEOUT < begun.elapsed();
        match edit.state.role {
            Role::Secondary if is_ready => break edit,
            Role::Secondary => drop(edit),
            Role::Bootstrapping => {
                return bad(
                    "this secondary has no complete copy of the primary yet, so it cannot be promoted",
                );
            }
            _ => return bad(NOT_SECONDARY),
        }
        tokio::time::sleep(CATCH_UP_INTERVAL).await;
    };
    let verdict = ask(&call.owner, &edit, force).await;
    if let (Err(reason), false) = (&verdict, force) {
        // As an error, a 503 would be retried by the router and lose its text.
        return Ok(Response {
            status: Some(503),
            ..bare(json!({"errors": [CATCHING_UP, reason]}))
        });
    }
    let index = match edit.state.source {
        Some(_) => edit.session.reader.applied_index(),
        None => edit.position.point.index,
    };
    let (lossless, epoch) = (verdict.is_ok(), edit.state.epochs.len() + 1);
    let rival = edit.state.superseded(None);
    let lapsed = edit.note_lapsed_schedule().await?;
    become_primary(&call, edit, address).await?;
    tracing::warn!(last_remote_wal = index, lossless, "promoted to DR primary");
    let mut text = match lossless {
        true => "This cluster is now the DR primary.".to_owned(),
        false => format!(
            "This cluster is now the DR primary. It has none of the old primary's writes after index {index}; keep clients away from that cluster. It acts on your databases and backups until this cluster can reach it and its status shows a successor."
        ),
    };
    if rival.is_some() {
        text.push_str(" One of its secondaries had taken over, so there may be two primaries.");
    }
    let mut response = warning(&text);
    response.warnings.extend(lapsed);
    Ok(Response {
        data: Some(object(
            json!({"last_remote_wal": index, "lossless": lossless, "epoch": epoch}),
        )),
        ..response
    })
}

/// Whether this cluster may take over and loses nothing. A forced promotion asks too, so that
/// the primary allows no other.
async fn ask(replication: &Replication, edit: &Edit<'_>, force: bool) -> Verdict {
    let by_own_record = || {
        edit.position
            .is_final
            .then_some(())
            .ok_or(NOT_DEMOTED.to_owned())
    };
    let Some(upstream) = edit.state.primary() else {
        return match edit.state.source {
            // A demoted primary is final if it has no secondaries.
            Some(_) => edit.state.superseded(None).map_or_else(by_own_record, Err),
            None => Err("this secondary has no primary to confirm the promotion".to_owned()),
        };
    };
    let asking = async {
        // The promotion of a drill must not stop production.
        replication.storage.refuse_in_drill(&edit.session).await?;
        let identity = Identity::read(&edit.session).await?;
        let (mut wire, welcome) = replication.connect_to_primary(upstream, &identity).await?;
        check_descent(&edit.state, &welcome)?;
        if !welcome.has_claims {
            let is_same_epoch = welcome.epochs == edit.state.epochs;
            return Ok(
                by_own_record().and(is_same_epoch.then_some(()).ok_or(NOT_DEMOTED.to_owned()))
            );
        }
        let claim = Claim {
            epoch: edit.state.epochs.last().copied(),
            position: edit.position.clone(),
            force,
        };
        wire.send(&Ask::Claim(claim)).await?;
        wire.receive::<Verdict>().await
    };
    let is_streaming = lock(&replication.activity).is_streaming();
    let timeout = match force && !edit.position.is_final && !is_streaming {
        true => FAILOVER_TIMEOUT,
        false => RESPONSE_TIMEOUT,
    };
    within(timeout, asking).await.unwrap_or_else(|error| {
        Err(format!(
            "the demoted primary must agree to this promotion, but cannot be reached: {error}"
        ))
    })
}

/// Tells the former primary that this cluster has taken over. It may have been down at the time, or
/// may come back from an older image, so this never ends. The task's state is when it is due.
pub(super) async fn announce(replication: &Replication, due: &mut Option<Instant>) -> Result<()> {
    let is_due = due.is_none_or(|it| it <= Instant::now());
    if !is_due || replication.storage.dr_role() != Role::Primary {
        return Ok(());
    }
    let session = replication.storage.local_session().await?;
    let state = State::read(&session).await?;
    let Some(predecessor) = &state.predecessor else {
        return Ok(());
    };
    let identity = Identity::read(&session).await?;
    drop(session);
    let announcing = async {
        let (mut wire, welcome) = replication
            .connect_to_primary(predecessor, &identity)
            .await?;
        // A cluster that an operator has promoted since then is no longer the one that was replaced.
        if welcome.has_claims && state.epochs.starts_with(&welcome.epochs) {
            let claim = Claim {
                epoch: None,
                position: Position::default(),
                force: true,
            };
            wire.send(&Ask::Claim(claim)).await?;
            drop(wire.receive::<Verdict>().await?);
        }
        Result::<()>::Ok(())
    };
    match within(2 * RESPONSE_TIMEOUT, announcing).await {
        Ok(()) => *due = Some(Instant::now() + REPEAT_AFTER),
        Err(error) => tracing::debug!(%error, "failed to reach the former DR primary; will retry"),
    }
    Ok(())
}

/// The primary's decision on a claim. It is durable on return.
pub(super) async fn decide(mut edit: Edit<'_>, from: &Hello, claim: &Claim) -> Result<Verdict> {
    if let Some(reason) = edit.state.superseded(Some(&from.secondary_id)) {
        return Ok(Err(reason));
    }
    let is_complete = claim.epoch.as_ref() == edit.state.epochs.last()
        && (claim.position).has_content_of(&Position::of_primary(&edit.session).await?);
    let verdict = match edit.state.role {
        Role::Secondary if is_complete => Ok(()),
        Role::Secondary => Err(NOT_DEMOTED.to_owned()),
        _ => Err("the primary has not been demoted".to_owned()),
    };
    let successor = Some(Successor {
        secondary_id: from.secondary_id.clone(),
        raft_id: from.raft_id,
    });
    let source = edit.state.source.as_mut().ok_or_else(changed)?;
    if (verdict.is_ok() || claim.force) && source.successor != successor {
        source.successor = successor;
        edit.save().await?;
        tracing::warn!(
            id = from.secondary_id,
            "a DR secondary is taking over from this cluster"
        );
    }
    Ok(verdict)
}
