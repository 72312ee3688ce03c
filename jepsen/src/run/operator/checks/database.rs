//! Invariants 6 and 7 for the database engine: the one cluster that acts on a database agrees
//! with it. After an excused loss, the operator applies the manual's remedy.

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use crate::run::operator::model::AUTOMATIC_ROLE;
use crate::run::operator::moment;
use crate::run::operator::runbook::{CONNECTION, Lease, MANUAL_ROLE, Operator};
use crate::run::operator::step::CLUSTERS;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

/// Three periods of the automatic role.
const ROTATION_AGE_SECONDS_MAX: u64 = 15;

pub async fn check(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    check_connection(operator, at).await?;
    for role in [MANUAL_ROLE, AUTOMATIC_ROLE] {
        check_password(operator, at, role).await?;
    }
    for lease in operator.leases.take() {
        let is_foreign = lease.world != operator.cluster(at).stored.data.world;
        if is_foreign || check_lease(operator, at, &lease).await? {
            operator.leases.borrow_mut().push(lease);
        }
    }
    check_rotation(operator, at).await
}

async fn check_connection(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    // A write that changes nothing still verifies the connection.
    let reply = operator
        .ask(at, Request::put(CONNECTION, json!({})))
        .await?;
    if reply.is_success() {
        return Ok(());
    }
    let detail = format!("{}: {reply}", CLUSTERS[at]);
    let violation = Invariant::Outside.broken("the root password is lost", detail);
    ensure!(operator.cluster(at).is_excused(CONNECTION), violation);
    remedy(operator, at, CONNECTION).await
}

async fn check_password(operator: &Operator<'_>, at: usize, role: &str) -> anyhow::Result<()> {
    let (database, served) = (
        operator.machine.database()?,
        credentials(operator, at, role).await?,
    );
    let text = |name: &str| served[name].as_str().context("no credential");
    let (username, password) = (text("username")?, text("password")?);
    if database.accepts(username, password).await? {
        return Ok(());
    }
    if operator.cluster(at).is_excused(role) {
        return remedy(operator, at, role).await;
    }
    // The database learns a new password just before the cluster serves it. The cluster's next
    // password must be that one, because a later rotation would hide the damage.
    let sql = format!("SELECT shobj_description('{username}'::regrole, 'pg_authid')");
    let actual = database.query(&sql).await?.concat();
    let claim = match operator.model.relatives(at).find(|it| it.is_passive()) {
        Some(other) if other.is_drill() => "a static password is wrong beside a drill",
        Some(_) => "a static password is wrong beside a superseded primary",
        None => "a static password is wrong",
    };
    let detail = format!(
        "the database rejects the password of {role} on {}",
        CLUSTERS[at]
    );
    let attempt = async || {
        let next = credentials(operator, at, role).await?["password"].take();
        ensure!(next != password, "{detail}");
        ensure!(next == actual, Invariant::Outside.broken(claim, &detail));
        Ok(())
    };
    (Invariant::Outside.within(operator.machine.timeout, claim, attempt)).await
}

async fn check_rotation(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    let attempt = async || {
        let last = credentials(operator, at, AUTOMATIC_ROLE).await?["last_vault_rotation"].take();
        let (time, detail) = (
            moment::parse(&last),
            format!("{} last rotated at {last}", CLUSTERS[at]),
        );
        if moment::is_ahead(time, 2) {
            bail!(Invariant::Outside.broken("a rotation is dated in the future", detail));
        }
        ensure!(!moment::is_older(time, ROTATION_AGE_SECONDS_MAX), detail);
        Ok(())
    };
    let claim = "a static password stops rotating";
    (Invariant::Outside.within(operator.machine.timeout, claim, attempt)).await
}

/// Returns whether the lease needs further checks.
async fn check_lease(operator: &Operator<'_>, at: usize, lease: &Lease) -> anyhow::Result<bool> {
    let (database, is_excused) = (
        operator.machine.database()?,
        operator.cluster(at).is_excused(&lease.id),
    );
    let works = async || database.accepts(&lease.username, &lease.password).await;
    let detail = format!("{} ends at {}", lease.id, moment::print(lease.end));
    if moment::is_older(lease.end, 0) {
        let has_ended = async || {
            ensure!(is_excused || !works().await?, "{detail}");
            Ok(false)
        };
        let claim = "an account outlives its lease";
        return (Invariant::Leases.within(operator.machine.timeout, claim, has_ended)).await;
    }
    // The server rounds lease times to seconds.
    let end = operator.lease_end(at, lease).await? + std::time::Duration::from_secs(2);
    let claim = match works().await? {
        true if lease.end <= end => return Ok(true),
        _ if is_excused => return Ok(false),
        _ if !moment::is_ahead(lease.end, 2) => return Ok(true),
        true => "a cluster forgets a lease or its renewal",
        false => "an account ends before its lease",
    };
    bail!(Invariant::Leases.broken(claim, detail))
}

async fn credentials(operator: &Operator<'_>, at: usize, role: &str) -> anyhow::Result<Value> {
    operator
        .read(at, &role.replace("static-roles", "static-creds"))
        .await
}

async fn remedy(operator: &Operator<'_>, at: usize, name: &str) -> anyhow::Result<()> {
    let attempt = async || operator.remedy(at, name).await;
    operator
        .eventually("a password cannot be replaced", attempt)
        .await
}
