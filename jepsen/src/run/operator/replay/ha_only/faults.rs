//! What goes wrong with the database and the nodes. Each fault begins between two statements.

use std::rc::Rc;
use std::time::Duration;

use anyhow::{bail, ensure};
use fastrand::Rng;
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::Run;
use super::stand_in::{Database, StandIn};
use crate::run::operator::violation::Invariant;
use crate::scheduler;

impl Run<'_> {
    /// Causes one fault of the database, and ends it.
    pub async fn disturb_database(&self, rng: &mut Rng) -> anyhow::Result<()> {
        let (lag, kinds) = (
            [0, 0, 1, 2, 5, 30][rng.usize(..6)],
            if self.has_replica { 5 } else { 3 },
        );
        match rng.u8(..kinds) {
            0 => self.restore(lag, Duration::ZERO, rng).await,
            1 => self.restore(lag, duration(rng), rng).await,
            2 => self.lead_astray(rng).await,
            _ => {
                self.fail_over(lag, rng).await;
                Ok(())
            }
        }
    }

    /// Kills or freezes a node at about the same time, or does nothing.
    pub async fn disturb_node(&self, mut rng: Rng) {
        sleep(Duration::from_millis(rng.u64(..600))).await;
        let host = &self.hosts[rng.usize(..self.hosts.len())];
        match rng.u8(..4) {
            0 => {
                scheduler::note(&format!("# kill {}", host.name));
                host.is_held_down.set(true);
                host.kill();
                sleep(duration(&mut rng)).await;
                host.is_held_down.set(false);
            }
            1 if host.pid().is_some() => {
                scheduler::note(&format!("# freeze {}", host.name));
                host.signal(Signal::STOP);
                sleep(duration(&mut rng)).await;
                host.signal(Signal::CONT);
            }
            _ => {}
        }
    }

    /// Empties the table for `gap`, and fills it with its state of `lag` writes ago.
    async fn restore(&self, lag: usize, gap: Duration, rng: &mut Rng) -> anyhow::Result<()> {
        let note = format!("restore the table {lag} writes back, after {gap:?} without it");
        let begin = move |it: &mut StandIn| {
            it.unlock(it.in_use);
            let database = &mut it.databases[it.in_use];
            go_back(database, lag);
            database.versions.extend((!gap.is_zero()).then(Rc::default));
            (it.in_use, database.write_count)
        };
        let (at, write_count) = self.between_statements(&note, lag, rng, begin).await;
        if gap.is_zero() {
            return Ok(());
        }
        sleep(gap).await;
        let end = move |it: &mut StandIn| {
            it.databases[at].versions.pop();
            it.databases[at].write_count == write_count
        };
        if !self
            .between_statements("the restore ends", 0, rng, end)
            .await
        {
            bail!(
                Invariant::Durability
                    .broken("a node writes into a table that is being restored", note)
            );
        }
        Ok(())
    }

    /// Promotes a replica that lacks `lag` writes. The old primary boots again later.
    async fn fail_over(&self, lag: usize, rng: &mut Rng) {
        let promote = move |it: &mut StandIn| {
            let (old, new) = (it.in_use, fork(it, true));
            go_back(&mut it.databases[new], lag);
            let host = it.routes[0].iter().position(|it| *it == Some(old));
            let other = host.map_or(0, |host| (host + 1) % it.routes[0].len());
            reroute(it, |routes| {
                routes.fill(None);
                routes[other] = Some(new);
            });
            it.in_use = new;
            (old, new, host.unwrap_or(0))
        };
        let note = format!("promote a replica that lacks {lag} writes");
        let (old, new, host) = self.between_statements(&note, lag, rng, promote).await;
        sleep(duration(rng)).await;
        let boot = move |it: &mut StandIn| reroute(it, |routes| routes[host] = Some(old));
        self.between_statements("the old primary boots", 0, rng, boot)
            .await;
        if self.stand_in.borrow().routes[0].len() == 1 {
            sleep(duration(rng)).await;
            let fence_off = move |it: &mut StandIn| {
                reroute(it, |routes| routes[0] = Some(new));
                std::mem::replace(&mut it.in_use, new) == old
            };
            // A cluster that had not moved yet has gone on with the old primary.
            if self
                .between_statements(
                    "the address leads to the new primary again",
                    0,
                    rng,
                    fence_off,
                )
                .await
            {
                self.history.lost_at.set(Some(Instant::now()));
            }
        }
    }

    /// Makes one node's address lead to a promoted replica or to a restored dump.
    async fn lead_astray(&self, rng: &mut Rng) -> anyhow::Result<()> {
        let (node, is_replica) = (rng.usize(..self.hosts.len()), rng.bool());
        let note = format!(
            "{} reaches a copy; is a replica: {is_replica}",
            self.hosts[node].name
        );
        let stray = move |it: &mut StandIn| {
            let (copy, routes) = (fork(it, is_replica), it.routes[node].clone());
            it.routes[node].fill(Some(copy));
            it.close_rerouted();
            (copy, routes)
        };
        let (copy, routes) = self.between_statements(&note, 0, rng, stray).await;
        sleep(duration(rng)).await;
        let mut it = self.stand_in.borrow_mut();
        it.routes[node] = routes;
        it.close_rerouted();
        let broken = Invariant::Durability.broken("a node writes to a copy of the database", note);
        ensure!(it.databases[copy].write_count == 0, broken);
        Ok(())
    }

    /// Runs `fault` just before or just after one of the next statements. It loses `lag` writes.
    async fn between_statements<T: 'static>(
        &self,
        note: &str,
        lag: usize,
        rng: &mut Rng,
        fault: impl FnOnce(&mut StandIn) -> T + 'static,
    ) -> T {
        let ((sender, outcome), history, note) = (
            oneshot::channel(),
            Rc::clone(&self.history),
            format!("# {note}"),
        );
        let fault = move |it: &mut StandIn| {
            scheduler::note(&note);
            if lag != 0 {
                history.lost_at.set(Some(Instant::now()));
            }
            let _ = sender.send(fault(it));
        };
        self.stand_in.borrow_mut().fuse = Some((rng.u32(..60), Box::new(fault)));
        let burn_down = async {
            // No statement arrives while the database is down.
            sleep(Duration::from_secs(2)).await;
            let it = &mut *self.stand_in.borrow_mut();
            it.fuse.take().into_iter().for_each(|(_, fault)| fault(it));
        };
        tokio::pin!(outcome);
        let outcome = tokio::select! {
            biased;
            outcome = &mut outcome => outcome,
            () = burn_down => outcome.await,
        };
        outcome.expect("only this function replaces the fuse")
    }
}

fn duration(rng: &mut Rng) -> Duration {
    Duration::from_millis([5, 100, 1000, 3000, 8000][rng.usize(..5)])
}

fn go_back(database: &mut Database, lag: usize) {
    let kept = database.versions.len().saturating_sub(lag).max(1);
    database.versions.truncate(kept);
}

/// Adds a copy of the database in use, and returns its position.
fn fork(it: &mut StandIn, is_replica: bool) -> usize {
    let (mut copy, position) = (it.databases[it.in_use].clone(), it.databases.len());
    (copy.locked_by, copy.write_count) = (None, 0);
    let [system, timeline, name] = &mut copy.identity;
    match is_replica {
        true => *timeline = format!("{:08X}", position + 1),
        false if system.is_empty() => name.push_str("_scratch"),
        false => system.push('1'),
    }
    it.databases.push(copy);
    position
}

fn reroute(it: &mut StandIn, change: impl Fn(&mut Vec<Option<usize>>)) {
    it.routes.iter_mut().for_each(change);
    it.close_rerouted();
}
