//! Compares the clusters with the model after a step, and narrows the model down to what they
//! show.

mod access;
mod backups;
mod database;
mod diagnosis;
mod events;
mod mounts;
mod receipts;
mod replication;
mod snapshots;
mod windows;

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, bail, ensure};
use serde_json::json;

use super::machine::Host;
use super::model::{Role, State};
use super::runbook::{CLIENT, Operator, WORLD};
use super::step::CLUSTERS;
use super::violation::Invariant;
use crate::run::request::Request;
pub use backups::Backups;
pub use diagnosis::{check_logs, check_no_warning};
pub use events::Cursors;
pub use replication::reported_role;

/// Checks invariants 1 to 5. `write` is a number that no write has used.
pub async fn check(operator: &mut Operator<'_>, write: u64) -> anyhow::Result<()> {
    let all = 0..CLUSTERS.len();
    (all.clone()).for_each(|at| operator.model.expect_replication(at));
    let mut available = Vec::from_iter(all.clone());
    available.retain(|&at| operator.cluster(at).has_quorum());
    // Primaries come first, so that their secondaries have something to catch up with.
    available.sort_by_key(|&at| operator.model.source(at).is_some());
    for &at in &available {
        let mut is_current = true;
        if operator.cluster(at).is_secondary() {
            is_current = replication::check_stream(operator, at).await?;
        } else {
            check_writes(operator, at, write + at as u64).await?;
        }
        replication::check_role(operator, at).await?;
        access::check_shares(operator, at, is_current).await?;
        await_nodes(operator, at).await?;
        access::check_tokens(operator, at).await?;
        if operator.checks_mounts_and_events(at) {
            mounts::check(operator, at).await?;
        }
        operator.model.clusters[at].confirm();
    }
    for at in all {
        access::check_revoked_secondaries(operator, at).await?;
        diagnosis::check(operator, at).await?;
    }
    Ok(())
}

/// Checks invariants 6 to 9, which concern the world outside the log.
pub async fn check_outside(
    operator: &mut Operator<'_>,
    backups: &mut Backups,
) -> anyhow::Result<()> {
    let mut serving = Vec::from_iter(0..CLUSTERS.len());
    serving.retain(|&at| operator.cluster(at).serves_clients());
    for &at in &serving {
        observe(operator, at).await?;
    }
    operator.model.note_actors();
    // Publishing a CRL and rotating a password both take a write.
    serving.retain(|&at| !operator.cluster(at).is_disk_full);
    for &at in &serving {
        receipts::check(operator, at).await?;
    }
    backups.check(operator).await?;
    for at in serving {
        if operator.model.is_sole_actor(at) && !operator.model.lacks_postgresql {
            database::check(operator, at).await?;
            operator.model.clusters[at].confirm_database();
        }
    }
    Ok(())
}

/// Learns whose data a cluster serves, and whether it may act outside.
async fn observe(operator: &mut Operator<'_>, at: usize) -> anyhow::Result<()> {
    let cluster = operator.cluster(at);
    let world = serde_json::from_value(operator.read(at, WORLD).await?["id"].take())?;
    let is_superseded =
        cluster.stored.dr.role == Role::Primary && reports_successor(operator, at).await?;
    let health = operator.ask(at, Request::get("sys/health")).await?.json();
    if (health["drill"] == true) != cluster.is_drill() {
        let detail = format!("{} reports drill={}", CLUSTERS[at], health["drill"]);
        bail!(Invariant::Outside.broken("drill mode changes by itself", detail));
    }
    let stored = &mut operator.model.clusters[at].stored;
    (stored.data.world, stored.dr.is_superseded) = (world, is_superseded);
    Ok(())
}

/// A primary that was down during a promotion learns of it some time after its start. The checks
/// would hold it to its schedules if they began before that.
async fn reports_successor(operator: &Operator<'_>, at: usize) -> anyhow::Result<bool> {
    /// A promoted cluster repeats its claim at least every eight seconds.
    const ANNOUNCED_WITHIN: Duration = Duration::from_secs(10);
    let start = Instant::now();
    loop {
        if operator.read(at, "sys/replication/dr/status").await?["successor"].is_string() {
            return Ok(true);
        }
        if !operator.model.expects_successor(at) || ANNOUNCED_WITHIN < start.elapsed() {
            return Ok(false);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Writes a secret whose name is `number`.
pub async fn write(operator: &Operator<'_>, host: &Host, number: u64) -> anyhow::Result<()> {
    let request = Request::put(format!("kv/{number}"), json!({"number": number}));
    host.call(request.with_token(CLIENT)).await?;
    (operator.acknowledgements.borrow_mut())
        .insert(number, (operator.model.now, SystemTime::now()));
    Ok(())
}

/// The cluster holds what it must, and takes a new write unless its disk is full.
async fn check_writes(operator: &mut Operator<'_>, at: usize, number: u64) -> anyhow::Result<()> {
    let cluster = operator.cluster(at);
    let attempt = async || {
        operator.try_open(at).await?;
        let host = operator.find_active(at).await?;
        // A write that is still in flight can only add to what the cluster holds.
        write(operator, host, number)
            .await
            .or_else(|error| match cluster.is_disk_full {
                true => Ok(()),
                false => Err(error),
            })?;
        list(host).await
    };
    let held = operator
        .eventually("a cluster does not serve", attempt)
        .await?;
    let lacks = |writes: &BTreeSet<u64>| {
        let count = writes.difference(&held).count();
        (count != 0).then(|| format!("{} lacks {count} of {} writes", CLUSTERS[at], writes.len()))
    };
    if let Some(detail) = lacks(&cluster.stored.data.writes) {
        bail!(Invariant::Durability.broken("acknowledged writes are lost", detail));
    }
    if let Some(detail) = lacks(&cluster.promised) {
        bail!(Invariant::OnePrimary.broken("a lossless promotion loses writes", detail));
    }
    operator.model.clusters[at].stored.data.writes = held;
    Ok(())
}

async fn list(host: &Host) -> anyhow::Result<BTreeSet<u64>> {
    let reply = host
        .send(Request::get("kv/?list=true").with_token(CLIENT))
        .await?;
    ensure!(
        reply.is_success() || reply.is_absent(),
        "{}: {reply}",
        host.name
    );
    let listing = reply.json();
    let names = listing["data"]["keys"].as_array().into_iter().flatten();
    Ok(names.filter_map(|it| it.as_str()?.parse().ok()).collect())
}

/// Waits until every running member has applied all that its cluster has committed so far.
async fn await_nodes(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    let start = Instant::now();
    let attempt = async || {
        operator.try_open(at).await?;
        for host in operator.hosts(at, State::Up) {
            let outcome = match operator.cluster(at).is_secondary() {
                true => is_fresher(host, start).await,
                false => read(host).await,
            };
            if outcome.is_err() {
                let health = host.send(Request::get("sys/health?standbyok=true")).await?;
                let (status, warnings) = (health.status, &health.json()["warnings"]);
                outcome.context(format!("health is {status}, with warnings {warnings}"))?;
            }
        }
        Ok(())
    };
    operator
        .eventually("a member does not serve", attempt)
        .await
}

async fn read(host: &Host) -> anyhow::Result<()> {
    let reply = host
        .send(Request::get("kv/absent").with_token(CLIENT))
        .await?;
    ensure!(reply.is_absent(), "{}: {reply}", host.name);
    Ok(())
}

/// A secondary serves no reads, but its standbys report the age of their state.
async fn is_fresher(host: &Host, start: Instant) -> anyhow::Result<()> {
    let elapsed = start.elapsed().as_millis();
    let health = host.status("sys/health").await?;
    let lag = health["standby_lag_ms"].as_u64();
    let is_fresh = health["standby"] == false || lag.is_some_and(|ms| u128::from(ms) <= elapsed);
    ensure!(is_fresh, "{} lags by {lag:?} ms", host.name);
    Ok(())
}
