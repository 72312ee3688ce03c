//! Makes one part of a node slow or stuck under load, and bounds what that costs the clients.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::members::list_members;
use super::{CLIENT, Operator, ROOT};
use crate::run::operator::fault::Kind;
use crate::run::operator::machine::Host;
use crate::run::operator::model::State;
use crate::run::operator::step::Action;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;
use crate::scheduler;

/// Enough secrets, and entries, for the state to be in tables.
pub(super) const FILLERS: usize = 420;
const SLOW_DISK: Duration = Duration::from_millis(500);
/// After this long, the sickness must cost no request anything.
const SETTLED: Duration = Duration::from_secs(6);
/// The same for checkpoints, the next of which is due within four seconds.
const CHECKPOINT_SETTLED: Duration = Duration::from_secs(11);
/// Longer than the ten seconds after which autopilot would follow a `leader_priority`.
const WATCHED: Duration = Duration::from_secs(12);
/// Less than one write to the slow disk.
const LATENCY_MAX: Duration = Duration::from_millis(450);
const PAUSE: Duration = Duration::from_millis(50);
/// More than a node has workers, on the machines that run this.
const COLD_READERS: usize = 16;

impl Operator<'_> {
    pub(super) async fn sicken(&self, action: &Action) -> anyhow::Result<()> {
        let (at, sickness) = (action.cluster, action.words[0]);
        self.fill(at, "filler", FILLERS, 1000).await?;
        let leader = self.active(at).await?;
        let mut victims = Vec::from_iter(self.hosts(at, State::Up));
        victims
            .retain(|it| action.has("all") || (it.number == leader.number) == action.has("leader"));
        victims.truncate(if action.has("all") { 3 } else { 1 });
        let outcome = match action.has("joiner") {
            true => self.join_while_sick(at, victims[0], sickness).await,
            false => self.serve_while_sick(action, &victims).await,
        };
        for host in victims {
            self.set_sickness(host, "none")?;
        }
        outcome
    }

    /// Writes `count` secrets of `bytes` each, and gives a checkpoint time to end.
    pub(super) async fn fill(
        &self,
        at: usize,
        name: &str,
        count: usize,
        bytes: usize,
    ) -> anyhow::Result<()> {
        self.note(format!("# write {count} secrets of {bytes} bytes"));
        for number in 0..count {
            let request = Request::put(
                format!("kv/{name}-{number}"),
                json!({"a": "x".repeat(bytes)}),
            );
            let request = request.with_token(CLIENT);
            let write = async || self.find_active(at).await?.call(request.clone()).await;
            self.eventually("a cluster does not serve", write).await?;
        }
        sleep(Duration::from_secs(1)).await;
        Ok(())
    }

    fn set_sickness(&self, host: &Host, sickness: &str) -> anyhow::Result<()> {
        self.note(format!("# the sickness of {}: {sickness}", host.name));
        let delay = if sickness == "slow-disk" {
            SLOW_DISK.as_nanos()
        } else {
            0
        };
        scheduler::command(format!("slow-disk {} {delay}", host.number));
        scheduler::command(format!("sicken {} {sickness}", host.number));
        let volume = host.volume()?.context("no volume")?;
        match sickness {
            "full-disk" => volume.fill(0),
            _ => volume.free(),
        }
    }

    async fn serve_while_sick(&self, action: &Action, victims: &[&Host]) -> anyhow::Result<()> {
        let (at, sickness, victim) = (action.cluster, action.words[0], victims[0]);
        let elections = self.count_elections(at);
        (victims.iter()).try_for_each(|host| self.set_sickness(host, sickness))?;
        if sickness == "full-disk" {
            // The log first uses up the segments that it has prepared.
            self.fill(at, "large", 40, 500_000).await?;
        }
        let settled = if sickness.ends_with("checkpoints") {
            CHECKPOINT_SETTLED
        } else {
            SETTLED
        };
        let (settled, is_over) = (Instant::now() + settled, Cell::new(false));
        let failure = RefCell::new(None);
        let client = async |(host, request): (&Host, &dyn Fn(usize) -> Request)| {
            for number in (0..).take_while(|_| !is_over.get()) {
                let (request, begun) = (request(number).with_token(CLIENT), Instant::now());
                let (path, reply) = (
                    request.path.clone(),
                    timeout(WATCHED, host.send(request)).await,
                );
                let status = reply.ok().and_then(Result::ok).map(|it| it.status);
                // Health must respond throughout, whatever the other requests wait for.
                let is_probe = path.starts_with("sys/health");
                let is_prompt = begun.elapsed() < LATENCY_MAX || action.has("all") && !is_probe;
                let is_served = matches!(status, Some(200 | 204)) && is_prompt;
                if !is_served && (is_probe || settled <= Instant::now()) {
                    let took = begun.elapsed();
                    let detail = format!("{path} on {} got {status:?} after {took:?}", host.name);
                    failure.borrow_mut().get_or_insert(detail);
                }
                sleep(PAUSE).await;
            }
        };
        let write =
            |number: usize| Request::put(format!("kv/sick-{}", number % 50), json!({"a": number}));
        let read = |_| Request::get(format!("kv/filler-{}", fastrand::usize(..FILLERS)));
        let probe = |_| Request::get("sys/health?standbyok=true&haunhealthycode=200");
        let mut clients: Vec<(&Host, &dyn Fn(usize) -> Request)> = vec![(victim, &probe)];
        for host in self.hosts(at, State::Up) {
            clients.push((host, &read));
            // A write would show the hung disk by another way.
            clients.extend((sickness != "hung-reads").then_some((host, &write as _)));
        }
        if sickness == "hung-reads" {
            clients.extend([(victim, &read as _); COLD_READERS]);
        }
        let watch = async {
            tokio::time::sleep_until(settled + WATCHED).await;
            let health = victim.status("sys/health").await;
            is_over.set(true);
            health
        };
        let (health, _) = tokio::join!(watch, join_all(clients.into_iter().map(client)));
        if let Some(detail) = failure.take() {
            return Err(Invariant::Liveness
                .broken("a sick node holds up requests", detail)
                .into());
        }
        (self.check_aftermath(
            action,
            victim,
            self.count_elections(at) - elections,
            &health?,
        ))
        .await
    }

    fn count_elections(&self, at: usize) -> usize {
        let logs = self.hosts(at, State::Up).map(|it| it.log());
        logs.map(|it| it.matches("elected leader").count()).sum()
    }

    /// Only a sick leader causes an election, and the sick node's `health` has a warning.
    async fn check_aftermath(
        &self,
        action: &Action,
        victim: &Host,
        elections: usize,
        health: &Value,
    ) -> anyhow::Result<()> {
        ensure!(
            elections == usize::from(action.has("leader")),
            Invariant::Liveness.broken(
                "leadership stays or flaps",
                format!("{elections} elections")
            )
        );
        if action.has("leader") {
            let metrics = Request::get("sys/metrics?format=prometheus").with_token(ROOT);
            // A node whose reads hang may be unable to check the token.
            if let Ok(reply) = victim.send(metrics).await
                && reply.is_success()
            {
                ensure!(
                    String::from_utf8_lossy(&reply.body).contains("\nholdfast_node_handovers 1\n"),
                    Invariant::Diagnosis.broken("a handover is not counted", &victim.name)
                );
            }
        }
        if !action.has("all") {
            ensure!(
                health["warnings"][0].is_string(),
                Invariant::Diagnosis.broken("a sick node does not warn", &victim.name)
            );
            self.cut_off_and_stop(victim, action.words[0]).await?;
        }
        Ok(())
    }

    /// A sick standby that cannot forward leaves the load balancer, and SIGTERM ends it.
    async fn cut_off_and_stop(&self, host: &Host, sickness: &str) -> anyhow::Result<()> {
        // It serves reads itself.
        if !sickness.ends_with("checkpoints") {
            self.strike(Kind::Partition, &[host], true);
            let is_unhealthy = async || {
                let status = host
                    .send(Request::get("sys/health?standbyok=true"))
                    .await?
                    .status;
                ensure!(status == 474, "{} responds with {status}", host.name);
                Ok(())
            };
            let claim = "a standby that serves no reads is healthy";
            let told = Invariant::Diagnosis
                .within(Duration::from_secs(3), claim, is_unhealthy)
                .await;
            self.strike(Kind::Partition, &[host], false);
            told?;
        }
        self.terminate(host);
        self.await_exit(host).await
    }

    /// Removes a member and lets it join again. It gets its vote only once it has applied the log.
    async fn join_while_sick(&self, at: usize, host: &Host, sickness: &str) -> anyhow::Result<()> {
        let (id, node) = (
            host.node_id.borrow().clone(),
            self.site.hosts[at]
                .iter()
                .position(|it| it.number == host.number),
        );
        self.write(at, "sys/storage/raft/remove-peer", json!({"server_id": id}))
            .await?;
        self.wipe(host)?;
        host.is_joining.set(true);
        self.set_sickness(host, sickness)?;
        let watch = async {
            let (end, mut is_member) = (Instant::now() + WATCHED, false);
            while Instant::now() < end {
                let config = self
                    .active(at)
                    .await?
                    .call(list_members().with_token(ROOT))
                    .await?;
                let mut servers = config["data"]["config"]["servers"]
                    .as_array()
                    .into_iter()
                    .flatten();
                let joiner = servers.find(|it| it["node_id"] == *id);
                let claim = "a joiner votes before it has applied the log";
                ensure!(
                    joiner.is_none_or(|it| it["voter"] == false),
                    Invariant::Liveness.broken(claim, &id)
                );
                is_member = joiner.is_some();
                sleep(5 * PAUSE).await;
            }
            ensure!(is_member, "{id} has not joined");
            self.set_sickness(host, "none")
        };
        tokio::try_join!(watch, self.open_node(at, node.context("no such node")?))?;
        self.await_voters(at).await
    }
}
