//! Data directories that must not speak for their nodes: wiped, replaced,
//! removed, copied, restored from a backup. Each is refused, and says why and
//! what to do, where an operator looks.

use std::fs;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use serde_json::json;

use crate::Verdict;
use crate::run::request::Request;
use crate::run::testbed::{ACTIVE, ClusterArguments, Node, REMOVED, STANDBY, Testbed, within};

/// Arguments of `jepsen identities`.
#[derive(Args)]
pub struct IdentitiesArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
}

const LIMIT: Duration = Duration::from_secs(30);
/// Longer than members speak with one that has left.
const FAREWELL: Duration = Duration::from_secs(6);
/// The documented exit code of a process that peers refuse.
const EXIT_IDENTITY_REFUSED: i32 = 4;

/// Runs `jepsen identities`.
///
/// # Errors
/// The cluster could not be formed or did not come back.
pub async fn run(arguments: IdentitiesArguments) -> anyhow::Result<Verdict> {
    let bed = arguments.cluster.form(3).await?;
    let mut findings = Findings::default();
    // Never the one that leads: leadership is not what is examined.
    let leader = bed.active().await?;
    let victim = (leader + 1) % bed.nodes.len();
    copied_while_the_original_runs(&bed, victim, &mut findings).await?;
    restored_from_a_backup(&bed, victim, &mut findings).await?;
    wiped_and_replaced(&bed, victim, &mut findings).await?;
    removed_while_away(&bed, victim, &mut findings).await?;
    write(&bed, "at the end").await?;
    Ok(findings.verdict())
}

/// What was seen and what was missed.
#[derive(Default)]
struct Findings {
    missed: usize,
}

impl Findings {
    fn check(&mut self, what: &str, holds: bool) {
        println!("  {} {what}", if holds { "ok:" } else { "VIOLATION not:" });
        self.missed += usize::from(!holds);
    }

    /// Looks for parts of one line; prints the line.
    fn check_line(&mut self, what: &str, text: &str, parts: &[&str]) {
        let line = text
            .lines()
            .find(|line| parts.iter().all(|part| line.contains(part)));
        self.check(what, line.is_some());
        match line {
            Some(line) => println!("      {}", line.trim()),
            None => println!("      looked for {parts:?} in:\n{}", tail(text)),
        }
    }

    fn verdict(&self) -> Verdict {
        if self.missed == 0 {
            Verdict::Valid
        } else {
            Verdict::Invalid
        }
    }
}

fn tail(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(15)..].join("\n")
}

/// Two processes on copies of one directory: the second stops, and says why.
async fn copied_while_the_original_runs(
    bed: &Testbed,
    victim: usize,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    println!("a copy is started while its original runs");
    let node = &bed.nodes[victim];
    node.process().kill();
    let copy = bed.copy_of(victim, "copy")?;
    bed.restart(victim, &[ACTIVE, STANDBY]).await?;
    bed.catch_up().await?;
    let code = run_until_it_ends(bed, &copy).await?;
    findings.check(
        "the copy stops with the documented code",
        code == Some(EXIT_IDENTITY_REFUSED),
    );
    let name = format!("{:?}", node.name);
    findings.check_line(
        "it says what it is and what to do",
        &copy.process().log(),
        &[
            "identity refused",
            &name,
            "in use twice",
            "let it join under",
        ],
    );
    node.check_exit()?;
    bed.catch_up().await?;
    findings.check("the original keeps running", true);
    // It was copied before the original was started: both were start 2. The next
    // start of the copy is the higher one, and the original still answers.
    let code = run_until_it_ends(bed, &copy).await?;
    findings.check(
        "a restarted copy stops as well",
        code == Some(EXIT_IDENTITY_REFUSED),
    );
    node.check_exit()?;
    let leader = bed.active().await?;
    findings.check_line(
        "the leader logs it",
        &bed.nodes[leader].process().log(),
        &["refused a peer", "in use twice", "is still responding"],
    );
    Ok(())
}

/// A directory that is older than its node's acknowledgements.
async fn restored_from_a_backup(
    bed: &Testbed,
    victim: usize,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    println!("a directory is restored from a backup");
    let node = &bed.nodes[victim];
    bed.catch_up().await?;
    // Of a running node, as an image of its disk: it was started as often as
    // the original, and only what it lost tells that it is old.
    let backup = bed.copy_of(victim, "backup")?;
    for number in 0..20 {
        write(bed, &format!("after the backup {number}")).await?;
    }
    bed.catch_up().await?;
    node.process().kill();
    let code = run_until_it_ends(bed, &backup).await?;
    findings.check(
        "it stops with the documented code",
        code == Some(EXIT_IDENTITY_REFUSED),
    );
    findings.check_line(
        "it says what it is and what to do",
        &backup.process().log(),
        &[
            "identity refused",
            "older than what this node acknowledged",
            "join again",
        ],
    );
    let starts = start_until_welcome(bed, victim).await?;
    println!("      starts of the original until all peers accepted it: {starts}");
    bed.catch_up().await?;
    findings.check("the up-to-date directory is accepted", true);
    Ok(())
}

/// A wiped directory joins anew; the former one no longer counts.
async fn wiped_and_replaced(
    bed: &Testbed,
    victim: usize,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    println!("a directory is wiped, its node joins again, and the former one comes back");
    let node = &bed.nodes[victim];
    node.process().kill();
    let data = node.process().data_directory();
    let (former, newer) = (data.with_extension("former"), data.with_extension("newer"));
    rename(&data, &former)?;
    fs::create_dir(&data).context("an empty data directory")?;
    let leader = bed.active().await?;
    bed.start(victim).await?;
    if let Err(refusal) = bed.try_join(victim, leader).await {
        println!("      refused at first: {refusal:#}");
        let join = || bed.try_join(victim, leader);
        within(LIMIT, "the wiped node to be admitted", join).await?;
    }
    node.await_health(&[STANDBY]).await?;
    bed.await_promotion(victim).await?;
    findings.check("it is admitted as a new member and promoted", true);

    node.process().kill();
    rename(&data, &newer)?;
    rename(&former, &data)?;
    start_removed(bed, victim, findings).await?;
    findings.check_line(
        "it logs the conflicting member and the remedy",
        &node.process().log(),
        &[
            "refused by a peer",
            "data directory of incarnation",
            "let the node join again",
        ],
    );
    node.process().kill();
    rename(&data, &former)?;
    rename(&newer, &data)?;
    bed.restart(victim, &[ACTIVE, STANDBY]).await?;
    bed.catch_up().await?;
    findings.check("its successor is accepted", true);
    Ok(())
}

/// A node that was down while it was removed.
async fn removed_while_away(
    bed: &Testbed,
    victim: usize,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    println!("a node is removed while it is down, and comes back");
    let node = &bed.nodes[victim];
    node.process().kill();
    let leader = bed.active().await?;
    let removal = bed.try_change(leader, "remove-peer", victim).await;
    let reply = removal.context("remove-peer: no response")?;
    ensure!(reply.is_success(), "remove-peer: {reply}");
    // For a while its leader still tells it; afterwards only the refusal does.
    tokio::time::sleep(FAREWELL).await;
    start_removed(bed, victim, findings).await?;
    let log = node.process().log();
    findings.check_line(
        "it logs the membership that removed it",
        &log,
        &[
            "refused by a peer",
            "not a member",
            "membership committed at log index",
        ],
    );
    findings.check_line(
        "it says what to do",
        &log,
        &[
            "removed from the cluster by a committed membership",
            "join again",
        ],
    );
    refused_unseal(bed, victim, findings).await;

    node.process().kill();
    bed.start(victim).await?;
    findings.check(
        "it remembers after a restart",
        node.health().await? == REMOVED,
    );
    refused_unseal(bed, victim, findings).await;
    bed.request_join(victim, leader).await?;
    bed.unseal(victim).await?;
    node.await_health(&[STANDBY]).await?;
    bed.await_promotion(victim).await?;
    findings.check("it rejoins as a new incarnation on request", true);
    let removed = node.process().data_directory().join("removed");
    let kept = fs::read_dir(removed).context("its former lives")?.count();
    findings.check("its former data is kept", kept == 1);
    Ok(())
}

/// Starts a node that finds itself out: health 530, sealed, and shown so.
async fn start_removed(
    bed: &Testbed,
    victim: usize,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    bed.restart(victim, &[REMOVED]).await?;
    findings.check("its health is 530", true);
    let status = bed.call(victim, Request::get("sys/seal-status")).await?;
    let is_removed = status["removed_from_cluster"] == true;
    findings.check("its seal status says removed_from_cluster", is_removed);
    Ok(())
}

async fn refused_unseal(bed: &Testbed, node: usize, findings: &mut Findings) {
    let refused = bed.unseal(node).await;
    let text = refused.map_or_else(|error| format!("{error:#}"), |()| "unsealed".to_owned());
    findings.check_line(
        "it refuses to be unsealed",
        &text,
        &["500", "node was removed from a HA cluster", "join again"],
    );
}

/// Starts and unseals a node. Returns its exit status if it exits within `limit`.
async fn run_for(
    bed: &Testbed,
    node: &Node,
    limit: Duration,
) -> anyhow::Result<Option<ExitStatus>> {
    node.process().start()?;
    node.await_listening().await?;
    // The process may exit before it responds.
    let _ = node.unseal(&bed.credentials()?.shares).await;
    let exit = || async { node.process().collect_exit().context("it is running") };
    Ok(within(limit, "an exit", exit).await.ok())
}

/// Starts and unseals a node that must exit, and returns its exit code.
async fn run_until_it_ends(bed: &Testbed, node: &Node) -> anyhow::Result<Option<i32>> {
    let status = run_for(bed, node, LIMIT).await?;
    let log = node.process().log_tail(15);
    let status =
        status.with_context(|| format!("{} is still running; its log ends:\n{log}", node.name))?;
    Ok(status.code())
}

/// Starts the original after its copy has ended: a peer that took the copy's
/// start for the newest refuses the original's, which has the same number, and
/// says that starting it again helps.
async fn start_until_welcome(bed: &Testbed, victim: usize) -> anyhow::Result<u32> {
    /// Within this time a process that is refused has ended.
    const SETTLED: Duration = Duration::from_secs(4);
    let node = &bed.nodes[victim];
    for starts in 1..=2 {
        let Some(status) = run_for(bed, node, SETTLED).await? else {
            return Ok(starts);
        };
        let log = node.process().log();
        let is_refused = status.code() == Some(EXIT_IDENTITY_REFUSED);
        ensure!(
            is_refused && log.contains("start it again then"),
            "{} exited ({status}):\n{}",
            node.name,
            tail(&log)
        );
    }
    bail!("the original is refused however often it is started")
}

async fn write(bed: &Testbed, value: &str) -> anyhow::Result<()> {
    let request = Request::put("kv/identities", json!({"value": value}));
    bed.call(bed.active().await?, request).await.map(drop)
}

fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    fs::rename(from, to).with_context(|| format!("rename {}", from.display()))
}
