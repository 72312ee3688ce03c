//! Invariant 5: a node that cannot serve says so.

use anyhow::{Context, bail, ensure};

use crate::run::operator::machine::Host;
use crate::run::operator::model::State;
use crate::run::operator::runbook::Operator;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

const REMOVED: u16 = 530;

pub async fn check(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    let (invariant, timeout) = (Invariant::Diagnosis, operator.machine.timeout);
    for host in operator.hosts(at, State::Waiting) {
        let claim = "a node without its key service gives no reason";
        (invariant.within(timeout, claim, async || warns(host).await)).await?;
    }
    for host in operator.hosts(at, State::Removed) {
        let claim = "a removed node does not say so";
        (invariant.within(timeout, claim, async || reports_removal(host).await)).await?;
    }
    if !operator.cluster(at).has_quorum() {
        for host in operator.hosts(at, State::Up) {
            let claim = "a node without a quorum gives no reason";
            (invariant.within(timeout, claim, async || warns(host).await)).await?;
        }
    }
    Ok(())
}

/// A healed cluster that is left alone stops warning.
pub async fn check_no_warning(operator: &Operator<'_>, at: usize) -> anyhow::Result<()> {
    for host in operator.hosts(at, State::Up) {
        let attempt = async || {
            let health = host.status("sys/health").await?;
            let mut warnings = health["warnings"].as_array().into_iter().flatten();
            warnings
                .next()
                .map_or(Ok(()), |it| Err(anyhow::anyhow!("{}: {it}", host.name)))
        };
        let (claim, timeout) = ("a healed cluster has a warning", operator.machine.timeout);
        Invariant::Diagnosis.within(timeout, claim, attempt).await?;
    }
    Ok(())
}

/// No node has panicked or diverged.
pub fn check_logs(operator: &Operator<'_>) -> anyhow::Result<()> {
    for host in operator.site.hosts.iter().flatten() {
        let log = host.log();
        let is_divergence =
            |line: &str| line.contains("have diverged") || line.contains("is in doubt");
        let is_fatal = |line: &&str| {
            line.contains("panicked") || is_divergence(line) && !host.may_diverge.get()
        };
        if let Some(line) = log.lines().find(is_fatal) {
            let detail = format!("{}: {line}", host.name);
            bail!(Invariant::Recovery.broken("a node panics or diverges", detail));
        }
    }
    Ok(())
}

/// The health check fails, and the seal status has a warning that is also in the log.
async fn warns(host: &Host) -> anyhow::Result<()> {
    let (name, health) = (&host.name, health(host).await?);
    ensure!(300 <= health, "the health status of {name} is {health}");
    let body = host.status("sys/health").await?;
    let is_explained = body["sealed"] == true || body["warnings"][0].is_string();
    ensure!(is_explained, "the health of {name} has no warning");
    let status = host.status("sys/seal-status").await?;
    let warning = status["warnings"][0].as_str();
    let warning = warning.with_context(|| format!("{name} has no warning"))?;
    // The log may quote the text, so compare only up to its first punctuation.
    let start = warning.split(['"', ':', ';']).next().unwrap_or(warning);
    ensure!(host.log().contains(start), "{name} did not log {warning:?}");
    Ok(())
}

async fn reports_removal(host: &Host) -> anyhow::Result<()> {
    let (health, status) = (health(host).await?, host.status("sys/seal-status").await?);
    let is_reported = health == REMOVED && status["removed_from_cluster"] == true;
    ensure!(
        is_reported,
        "the health status of {} is {health}",
        host.name
    );
    ensure!(
        host.log().contains("removed"),
        "{} logged nothing",
        host.name
    );
    Ok(())
}

async fn health(host: &Host) -> anyhow::Result<u16> {
    let request = Request::get("sys/health?standbyok=true");
    Ok(host.send(request).await?.status)
}
