//! A cluster has the DR role that the operator gave it, and a secondary follows its primary
//! or says why it cannot.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use crate::run::operator::model::Role;
use crate::run::operator::runbook::Operator;
use crate::run::operator::step::CLUSTERS;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

/// How long to watch the error of a stalled secondary.
const WATCH: Duration = Duration::from_millis(1200);

pub async fn reported_role(operator: &Operator<'_>, at: usize) -> anyhow::Result<Role> {
    let attempt = async || status(operator, at).await;
    let status = operator
        .eventually("a cluster does not serve", attempt)
        .await?;
    Ok(match status["mode"].as_str() {
        Some("disabled") => Role::Disabled,
        Some("primary") => Role::Primary,
        _ => Role::Secondary,
    })
}

pub async fn check_role(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    let (found, expected) = (
        reported_role(operator, at).await?,
        operator.cluster(at).stored.dr.role,
    );
    let detail = format!("{} is {found:?} instead of {expected:?}", CLUSTERS[at]);
    let violation = Invariant::OnePrimary.broken("a cluster has the wrong role", detail);
    ensure!(found == expected, violation);
    Ok(())
}

/// Returns whether the secondary holds everything that its primary has.
pub async fn check_stream(operator: &mut Operator<'_>, at: usize) -> anyhow::Result<bool> {
    let source = operator.model.source(at);
    let Some(primary) = source.filter(|&it| operator.cluster(it).has_quorum()) else {
        check_cut_off(operator, at).await?;
        return Ok(false);
    };
    let must_stream = operator.model.must_stream(at);
    let (invariant, claim) = match must_stream {
        true => (Invariant::Recovery, "a secondary does not catch up"),
        false => (Invariant::Diagnosis, "a stalled secondary gives no reason"),
    };
    let attempt = async || {
        let (is_current, status) = compare(operator, at, primary).await?;
        let has_excuse = !must_stream && has_error(&status);
        let (state, error) = (&status["state"], &status["last_error"]);
        ensure!(
            is_current || has_excuse,
            "{} is {state}: {error}",
            CLUSTERS[at]
        );
        Ok(is_current)
    };
    let is_current = invariant
        .within(operator.machine.timeout, claim, attempt)
        .await?
        || watch_error(operator, at, primary).await?;
    if is_current {
        operator.model.caught_up(at, primary)?;
    }
    Ok(is_current)
}

/// The reason must stay while the secondary retries. Returns whether it caught up after all.
async fn watch_error(operator: &Operator<'_>, at: usize, primary: usize) -> anyhow::Result<bool> {
    let (start, mut seen) = (Instant::now(), vec![true]);
    while start.elapsed() < WATCH {
        match compare(operator, at, primary).await {
            Ok((true, _)) => return Ok(true),
            Ok((false, status)) => seen.push(has_error(&status)),
            Err(_) => return Ok(false),
        }
        tokio::time::sleep(Duration::from_millis(40)).await;
    }
    seen.dedup();
    // A change of leader may clear the error once.
    if 5 <= seen.len() {
        bail!(Invariant::Diagnosis.broken("a secondary's error flickers", CLUSTERS[at]));
    }
    Ok(false)
}

/// A revoked secondary receives nothing more.
async fn check_cut_off(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    let link = operator.cluster(at).stored.dr.upstream;
    let primary = link.map(|link| link.primary).filter(|&it| {
        let cluster = operator.cluster(it);
        cluster.stored.dr.revocations[at].is_some() && cluster.has_quorum()
    });
    let Some(primary) = primary else {
        return Ok(());
    };
    let attempt = async || {
        let (_, status) = compare(operator, at, primary).await?;
        (status["state"] != "stream-wals")
            .then_some(())
            .context(CLUSTERS[at])
    };
    let claim = "a revoked secondary streams";
    (Invariant::Keys.within(operator.machine.timeout, claim, attempt)).await
}

/// Whether the secondary has caught up, and its status.
async fn compare(
    operator: &Operator<'_>,
    secondary: usize,
    primary: usize,
) -> anyhow::Result<(bool, Value)> {
    let (theirs, ours) = (
        status(operator, primary).await?,
        status(operator, secondary).await?,
    );
    let is_current = ours["state"] == "stream-wals"
        && ours["merkle_root"] == theirs["merkle_root"]
        && theirs["last_wal"].as_u64() <= ours["last_remote_wal"].as_u64();
    Ok((is_current, ours))
}

async fn status(operator: &Operator<'_>, at: usize) -> anyhow::Result<Value> {
    operator.try_open(at).await?;
    let (host, request) = (
        operator.find_active(at).await?,
        Request::get("sys/replication/dr/status"),
    );
    Ok(host.call(request).await?["data"].take())
}

fn has_error(status: &Value) -> bool {
    status["last_error"]
        .as_str()
        .is_some_and(|it| !it.is_empty())
}
