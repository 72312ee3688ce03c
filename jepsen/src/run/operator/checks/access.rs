//! Invariant 2: which key shares and tokens a cluster accepts.

use anyhow::{bail, ensure};
use serde_json::json;

use crate::run::operator::machine::Host;
use crate::run::operator::model::{Id, NO_SHARES, State};
use crate::run::operator::runbook::{ENTITY, Operator};
use crate::run::operator::step::CLUSTERS;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

/// The latest shares generate a token, and retired ones do not. A secondary that is not
/// `is_current` may yet receive other keys.
pub async fn check_shares(
    operator: &mut Operator<'_>,
    at: usize,
    is_current: bool,
) -> anyhow::Result<()> {
    let cluster = operator.cluster(at);
    // Generating a token takes both a write and the key service.
    if cluster.is_disk_full || cluster.lacks_key_service() {
        return Ok(());
    }
    let data = &cluster.stored.data;
    if let Some(retired) = data.last_retired()
        && accepts(operator, at, retired).await?
    {
        let detail = format!("{} takes those of step {retired}", CLUSTERS[at]);
        bail!(Invariant::Keys.broken("retired shares are valid", detail));
    }
    // The keys of a stalled secondary may change between two attempts, but not twice.
    for id in data.shares.repeat(2) {
        if accepts(operator, at, id).await? {
            if is_current {
                operator.model.clusters[at].stored.data.use_shares(id);
            }
            return Ok(());
        }
    }
    let detail = format!("{} rejects those of step {:?}", CLUSTERS[at], data.shares);
    bail!(Invariant::Keys.broken("the latest shares are invalid", detail))
}

async fn accepts(operator: &Operator<'_>, at: usize, shares: Id) -> anyhow::Result<bool> {
    let attempt = async || {
        operator.try_open(at).await?;
        let host = operator.find_active(at).await?;
        if shares == NO_SHARES {
            return Ok(host.status("sys/seal-status").await?["t"] == 0);
        }
        let Some(token) = operator.generate_token(at, shares).await? else {
            return Ok(false);
        };
        // The check must not leave the operator with a way in that no step provided.
        let path = match operator.cluster(at).is_secondary() {
            true => "sys/replication/dr/secondary/operation-token/delete",
            false => "auth/token/revoke-self",
        };
        host.call(Request::put(path, json!({})).with_token(&token))
            .await?;
        Ok(true)
    };
    operator
        .eventually("key shares generate no token", attempt)
        .await
}

/// Every node honours the latest revocations and the entity's present access. A secondary
/// that has lost its primary can still be administered.
pub async fn check_tokens(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    let (cluster, name) = (operator.cluster(at), CLUSTERS[at]);
    let data = &cluster.stored.data;
    if cluster.is_secondary() {
        let source = operator.model.source(at).map(|it| operator.cluster(it));
        let is_alone = source.is_none_or(|source| source.is_secondary());
        let is_impaired = cluster.is_disk_full || cluster.lacks_key_service();
        if is_alone && !is_impaired && !data.has_shares() {
            let token = async || operator.token(at).await;
            (operator.eventually("a secondary is locked", token)).await?;
        }
        return Ok(());
    }
    let revoked = data.revoked_roots.last();
    let revoked = revoked.and_then(|id| operator.revoked_roots.borrow().get(id).cloned());
    for host in operator.hosts(at, State::Up) {
        if let Some(token) = &revoked {
            let violation = Invariant::Keys.broken("a revoked root token works", name);
            ensure!(!can_read(operator, host, token).await?, violation);
        }
        if let Some(expected) = data.has_access() {
            let detail = format!("{} should allow reads: {expected}", host.name);
            let violation = Invariant::Keys.broken("an entity has the wrong access", detail);
            ensure!(
                can_read(operator, host, ENTITY).await? == expected,
                violation
            );
        }
    }
    Ok(())
}

/// Once a primary has replaced its keys, it refuses what a revoked secondary can make.
pub async fn check_revoked_secondaries(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    let cluster = operator.cluster(at);
    for (other, revocation) in cluster.stored.dr.revocations.iter().enumerate() {
        let is_complete = revocation.is_some_and(|it| it.has_rekeyed && it.has_rotated);
        if !(is_complete && cluster.serves_clients() && operator.cluster(other).serves_clients()) {
            continue;
        }
        let body = json!({"type": "batch", "policies": ["kv"]});
        if let Ok(created) = operator
            .write(other, "auth/token/create-orphan", body)
            .await
        {
            let token = created["auth"]["client_token"].as_str().unwrap_or_default();
            let detail = format!(
                "{} accepts a batch token of {}",
                CLUSTERS[at], CLUSTERS[other]
            );
            let violation = Invariant::Keys.broken("a revoked secondary has access", detail);
            let host = operator.active(at).await?;
            ensure!(!can_read(operator, host, token).await?, violation);
        }
    }
    Ok(())
}

async fn can_read(operator: &Operator<'_>, host: &Host, token: &str) -> anyhow::Result<bool> {
    let attempt = async || {
        let reply = host
            .send(Request::get("kv/absent").with_token(token))
            .await?;
        ensure!(
            reply.is_absent() || reply.status == 403,
            "{}: {reply}",
            host.name
        );
        Ok(reply.is_absent())
    };
    operator
        .eventually("a member does not serve", attempt)
        .await
}
