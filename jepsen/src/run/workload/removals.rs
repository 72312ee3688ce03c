//! Cuts off as many voters as the cluster can spare, and then asks to remove or demote one
//! of the others. The leader must refuse.
//!
//! The first round runs before any fault, so even a short run has a complete one. Later
//! rounds give up when a fault is in the way.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::Context;
use async_trait::async_trait;
use fastrand::Rng;
use jepsen::store::{Fault, Outcome};
use serde_json::json;
use tokio::time::sleep;

use super::{Client, Workload};
use crate::run::checker::REFUSED;
use crate::run::recorder::lock;
use crate::run::request::{Invocation, Request};
use crate::run::testbed::{Testbed, eventually};

/// A second more than the leader takes to consider a voter out of contact.
const SILENCE: Duration = Duration::from_millis(3500);
/// A round keeps other faults away from the voters, so rounds are rare.
const PAUSE: Duration = Duration::from_secs(90);
const CHANGES: [&str; 2] = ["remove-peer", "demote"];

#[derive(Default)]
pub struct Removals {
    last_round: Mutex<Option<Instant>>,
}

#[async_trait]
impl Workload for Removals {
    async fn set_up(&self, bed: &Testbed) -> anyhow::Result<()> {
        eventually("a round of unsafe removals", || async {
            let is_complete = Round::new(bed, Rng::with_seed(bed.options.seed))
                .run()
                .await?;
            is_complete
                .then_some(())
                .context("the cluster was unavailable")
        })
        .await?;
        *lock(&self.last_round) = Some(Instant::now());
        Ok(())
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        sleep(Duration::from_secs(1)).await;
        // With `--overlap 1`, the nemeses rely on being the only fault.
        let is_due = !client.bed.options.is_serial()
            && lock(&self.last_round)
                .take_if(|at| PAUSE < at.elapsed())
                .is_some();
        if is_due {
            let mut next = Instant::now() - PAUSE;
            if let Some(_voters) = client.bed.lock_voters().await {
                Round::new(&client.bed, client.rng.fork()).run().await?;
                next = Instant::now();
            }
            *lock(&self.last_round) = Some(next);
        }
        Ok(())
    }
}

struct Round<'a> {
    bed: &'a Testbed,
    rng: Rng,
    silent: Vec<usize>,
    /// The voters that the quorum now depends on.
    needed: Vec<usize>,
    /// The change that may have taken effect, and its node.
    in_doubt: Option<(&'static str, usize)>,
}

impl<'a> Round<'a> {
    fn new(bed: &'a Testbed, mut rng: Rng) -> Self {
        let mut needed = Vec::from_iter(0..bed.options.voters());
        rng.shuffle(&mut needed);
        let leader = bed.leader().unwrap_or(0);
        needed.sort_by_key(|&node| node != leader);
        let silent = needed.split_off(needed.len() / 2 + 1);
        Self {
            bed,
            rng,
            silent,
            needed,
            in_doubt: None,
        }
    }

    /// Returns whether the round reached a result. Afterwards the voters are the planned ones.
    async fn run(mut self) -> anyhow::Result<bool> {
        let bed = self.bed;
        let links = self
            .silent
            .iter()
            .flat_map(|&node| bed.all().map(move |peer| (node, peer)));
        let cut = bed
            .network
            .cut(links.flat_map(|(a, b)| [(a, b), (b, a)]).collect());
        let start = bed.recorder.now();
        let is_complete = self.ask_two_leaders().await.is_some();
        let fault = Fault {
            nemesis: "removals".to_owned(),
            mode: "silence".to_owned(),
            nodes: self
                .silent
                .iter()
                .map(|&it| bed.nodes[it].name.clone())
                .collect(),
            start,
            end: bed.recorder.now(),
        };
        drop(cut);
        bed.recorder.recording().faults.push(fault);
        // Repeating a change settles its outcome.
        if let Some((f, node)) = self.in_doubt {
            let _owner = bed.nodes[node].owner.lock().await;
            bed.change(f, node).await?;
            if f == "remove-peer" {
                bed.await_removed(node).await?;
                bed.join(node).await?;
            } else {
                bed.change("promote", node).await?;
            }
        }
        // A change that was not refused may be a violation, which another round would delay.
        Ok(is_complete || self.in_doubt.is_some())
    }

    /// Asks a leader that has lost contact with the silent voters, and then one that never
    /// had any.
    async fn ask_two_leaders(&mut self) -> Option<()> {
        // A paused voter may not have read the silent ones' last messages yet.
        sleep(Duration::from_millis(200)).await;
        for &node in &self.needed {
            self.await_read(node).await?;
        }
        sleep(SILENCE).await;
        self.ask_all().await?;
        let step_down = Request::put("sys/step-down", json!({}));
        self.bed.call(self.needed[0], step_down).await.ok()?;
        self.ask_all().await
    }

    async fn ask_all(&mut self) -> Option<()> {
        for is_dry_run in [true, false] {
            // The leader comes first: a standby may lose the response that shows a violation.
            let leader = self.leader().await?;
            let others = self.bed.all().take(self.bed.options.nodes);
            let other = self.rng.choice(Vec::from_iter(
                others.filter(|it| !self.silent.contains(it)),
            ))?;
            let mut targets = self.needed.clone();
            targets.sort_by_key(|&node| node == leader);
            for via in [leader, other] {
                for &target in &targets {
                    for f in CHANGES {
                        self.ask(via, f, target, is_dry_run).await?;
                    }
                }
            }
        }
        Some(())
    }

    /// Continues only after a refusal or a dry run.
    async fn ask(
        &mut self,
        via: usize,
        f: &'static str,
        target: usize,
        is_dry_run: bool,
    ) -> Option<()> {
        // The read also makes a leader that was paused update its view of the members.
        let voters = self.await_read(via).await?;
        let is_planned =
            |it: usize| voters.contains(&self.bed.nodes[it].name) == self.bed.is_voter(it);
        self.bed.all().all(is_planned).then_some(())?;
        let name = &self.bed.nodes[target].name;
        let body = json!({"server_id": name, "dry_run": is_dry_run});
        let request = Request::put(format!("sys/storage/raft/{f}"), body).patient();
        let recorded = if is_dry_run { "dry-run" } else { f };
        let mut op = Invocation::begin(self.bed, via, "removals", recorded, name);
        let reply = op.send(request).await;
        let is_refused = reply.is_some_and(|reply| {
            reply.json()["data"]["allowed"] == false || reply.status == 400 && reply.says("quorum")
        });
        if is_refused {
            op.succeed(REFUSED);
        } else if !is_dry_run && op.outcome() != Outcome::Fail {
            self.in_doubt = Some((f, target));
            return None;
        }
        Some(())
    }

    async fn leader(&self) -> Option<usize> {
        self.await_read(self.needed[0]).await?;
        let body = self
            .bed
            .call(self.needed[0], Request::get("sys/leader"))
            .await
            .ok()?;
        let is_leader = |node: &usize| body["leader_address"] == self.bed.nodes[*node].url();
        self.bed
            .all()
            .find(is_leader)
            .filter(|node| !self.silent.contains(node))
    }

    /// The voters, if the node can confirm a read within about an election.
    async fn await_read(&self, node: usize) -> Option<Vec<String>> {
        for _ in 0..3 {
            if let Some(membership) = self.bed.poll_membership(node, false).await {
                return Some(membership.voters);
            }
            sleep(super::BACKOFF).await;
        }
        None
    }
}
