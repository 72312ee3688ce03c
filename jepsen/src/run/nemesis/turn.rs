//! What a nemesis works with: targets by role, exclusive use of nodes, and the record of
//! its fault.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use fastrand::Rng;
use jepsen::store::{Fault, Micros};
use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout};

use super::NO_QUORUM;
use crate::run::request::Request;
use crate::run::testbed::{LIVENESS_LIMIT, Link, Stuck, Testbed};

/// How long a turn waits for a leader, or for another fault to release a node.
const WAIT: Duration = Duration::from_secs(4);

/// The fault is impossible right now, and the cluster is as it was.
#[derive(Debug, thiserror::Error)]
#[error("the fault was skipped")]
pub struct Skipped;

/// One attempt at one fault. Its claims last until it is dropped.
pub struct Turn<'a> {
    pub bed: &'a Testbed,
    pub mode: &'static str,
    pub rng: Rng,
    nemesis: &'static str,
    claims: Vec<MutexGuard<'a, ()>>,
}

impl<'a> Turn<'a> {
    pub fn new(bed: &'a Testbed, nemesis: &'static str, mode: &'static str, rng: Rng) -> Self {
        Self {
            bed,
            mode,
            rng,
            nemesis,
            claims: Vec::new(),
        }
    }

    /// The current leader.
    pub async fn leader(&self) -> Result<usize, Skipped> {
        let deadline = Instant::now() + WAIT;
        while self.bed.leader().is_none() && Instant::now() < deadline {
            sleep(Duration::from_millis(50)).await;
        }
        self.bed.leader().ok_or(Skipped)
    }

    /// The leader, the other voters in random order, and then the non-voters likewise.
    pub async fn ranking(&mut self) -> Result<Vec<usize>, Skipped> {
        let leader = self.leader().await?;
        let mut nodes = Vec::from_iter(0..self.bed.options.nodes);
        self.rng.shuffle(&mut nodes);
        nodes.sort_by_key(|&node| (node != leader, !self.bed.is_voter(node)));
        Ok(nodes)
    }

    /// Chooses nodes by role.
    pub async fn aim(&mut self, role: &str) -> Result<Vec<usize>, Skipped> {
        let (nodes, voters) = (self.bed.options.nodes, self.bed.options.voters());
        if role == NO_QUORUM {
            self.claim_voters().await?;
        }
        let ranks = match role {
            "any" => return Ok(vec![self.rng.usize(..nodes)]),
            "voter" => return Ok(vec![self.rng.usize(..voters)]),
            "non-voter" => return Ok(vec![self.rng.usize(voters..nodes)]),
            "all" => 0..nodes,
            "leader" => 0..1,
            "follower" => 1..2,
            "minority" => voters / 2 + 1..nodes,
            // Leaves the leader with every non-voter, and one voter too few.
            NO_QUORUM => voters / 2..voters,
            _ => unreachable!("unknown role {role}"),
        };
        Ok(self.ranking().await?[ranks].to_vec())
    }

    /// Chooses nodes by role, and keeps other faults from stopping or starting them.
    pub async fn claim(&mut self, role: &str) -> Result<Vec<usize>, Skipped> {
        let mut nodes = self.aim(role).await?;
        nodes.sort_unstable();
        for &node in &nodes {
            let claim = timeout(WAIT, self.bed.nodes[node].owner.lock()).await;
            self.claims.push(claim.map_err(|_| Skipped)?);
        }
        match role == "leader" && self.bed.leader() != Some(nodes[0]) {
            true => Err(Skipped),
            false => Ok(nodes),
        }
    }

    /// Keeps other faults from changing or destroying a voter.
    pub async fn claim_voters(&mut self) -> Result<(), Skipped> {
        self.claims
            .push(self.bed.lock_voters().await.ok_or(Skipped)?);
        Ok(())
    }

    /// The links for which `is_affected(from, to)` holds.
    pub fn links(&self, is_affected: impl Fn(usize, usize) -> bool) -> Vec<Link> {
        let all = self
            .bed
            .all()
            .flat_map(|from| self.bed.all().map(move |to| (from, to)));
        all.filter(|&(from, to)| from != to && is_affected(from, to))
            .collect()
    }

    /// The links between `side` and the other nodes, in both directions.
    pub fn border(&self, side: &[usize]) -> Vec<Link> {
        self.links(|from, to| side.contains(&from) != side.contains(&to))
    }

    /// Leaves the fault in effect for a while, usually beyond an election, and records it.
    pub async fn hold(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        let (bed, start) = (self.bed, self.bed.recorder.now());
        let duration = Duration::from_millis(self.rng.u64(1000..3000));
        self.during(nodes, async {
            match bed.options.hold_for_writes {
                Some(count) => await_writes(bed, start, count).await?,
                None => sleep(duration).await,
            }
            Ok(())
        })
        .await
    }

    /// Injects a fault that consists of one request. A failure skips it.
    pub async fn request(&self, node: usize, request: Request) -> anyhow::Result<()> {
        let call = async {
            self.bed
                .call(node, request)
                .await
                .map(drop)
                .context(Skipped)
        };
        self.during(&[node], call).await
    }

    /// Records a fault that lasts as long as `action`, unless that is skipped.
    pub async fn during(
        &self,
        nodes: &[usize],
        action: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let start = self.bed.recorder.now();
        let outcome = action.await;
        if !outcome.as_ref().is_err_and(|error| error.is::<Skipped>()) {
            let fault = Fault {
                nemesis: self.nemesis.to_owned(),
                mode: self.mode.to_owned(),
                nodes: nodes
                    .iter()
                    .map(|&node| self.bed.nodes[node].name.clone())
                    .collect(),
                start,
                end: self.bed.recorder.now(),
            };
            self.bed.recorder.recording().faults.push(fault);
        }
        outcome
    }
}

/// Waits until `count` writes that began after `since` have been acknowledged.
async fn await_writes(bed: &Testbed, since: Micros, mut count: u64) -> anyhow::Result<()> {
    let (mut examined, mut last_write) = (0, Instant::now());
    while 0 < count {
        let message = format!("no write succeeded for {LIVENESS_LIMIT:?} during a fault");
        ensure!(last_write.elapsed() < LIVENESS_LIMIT, Stuck(message));
        sleep(Duration::from_millis(50)).await;
        let history = &bed.recorder.recording().history;
        for op in &history[examined..] {
            if since < op.start && op.is_acknowledged_write() {
                (count, last_write) = (count.saturating_sub(1), Instant::now());
            }
        }
        examined = history.len();
    }
    Ok(())
}
