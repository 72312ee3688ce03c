//! Writes a new secret at a time through any node, reads them back, and judges each response.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::bail;
use fastrand::Rng;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::Run;
use crate::run::operator::machine::Host;
use crate::run::operator::violation::Invariant;
use crate::run::request::Request;

/// An acknowledged write.
pub struct Write {
    number: u64,
    sent: Instant,
    /// When the first read returned that did not find it.
    missed: Option<Instant>,
}

#[derive(Default)]
pub struct History {
    /// The first is older than every backup and replica.
    writes: RefCell<Vec<Write>>,
    attempts: Cell<u64>,
    /// When the cluster's database last lost writes.
    pub lost_at: Cell<Option<Instant>>,
    /// When the operator last began to acknowledge a loss.
    pub acknowledged_at: Cell<Option<Instant>>,
    /// A read has missed a write since the operator last looked for a warning.
    pub has_seen_loss: Cell<bool>,
}

impl Run<'_> {
    pub async fn write(&self, host: &Host) -> anyhow::Result<()> {
        let (number, sent) = (self.history.attempts.get(), Instant::now());
        self.history.attempts.set(number + 1);
        let request = Request::put(format!("kv/{number}"), json!({"number": number}));
        host.call(request.with_token(&self.token)).await?;
        let missed = None;
        (self.history.writes.borrow_mut()).push(Write {
            number,
            sent,
            missed,
        });
        Ok(())
    }

    /// Reads the acknowledged write at `position`. Fails if the node is unavailable, or wrong.
    pub async fn read(&self, host: &Host, position: usize) -> anyhow::Result<()> {
        let (number, begun) = (
            self.history.writes.borrow()[position].number,
            Instant::now(),
        );
        let reply = host.send(Request::get(format!("kv/{number}")).with_token(&self.token));
        let reply = reply.await?;
        let write = &mut self.history.writes.borrow_mut()[position];
        let follows_write =
            |it: &Cell<Option<Instant>>| it.get().is_some_and(|it| write.sent <= it);
        let is_found = reply.is_success() && reply.json()["data"]["number"] == number;
        let claim = match reply.status {
            _ if is_found && write.missed.is_none_or(|it| begun <= it) => return Ok(()),
            _ if is_found => "a node returns to a history that the cluster has left",
            500.. => bail!("{}: {reply}", host.name),
            _ if !reply.is_absent() => "a node answers from an emptied database",
            _ if position == 0 || !follows_write(&self.history.lost_at) => {
                "a node misses an acknowledged write"
            }
            _ if self.stops && !follows_write(&self.history.acknowledged_at) => {
                "a cluster that must stop serves a state that was rolled back"
            }
            _ => {
                if write.missed.is_none() {
                    write.missed = Some(Instant::now());
                    self.history.has_seen_loss.set(true);
                }
                return Ok(());
            }
        };
        bail!(Invariant::Durability.broken(claim, format!("kv/{number} on {}: {reply}", host.name)))
    }

    pub fn write_count(&self) -> usize {
        self.history.writes.borrow().len()
    }

    /// Runs until it finds a violation.
    pub async fn client(&self, host: &Host, mut rng: Rng) -> anyhow::Result<()> {
        loop {
            sleep(Duration::from_millis(rng.u64(..400))).await;
            let count = self.write_count();
            let outcome = match rng.u8(..6) {
                0 | 1 => self.write(host).await,
                2 => self.read(host, rng.usize(..count)).await,
                _ => {
                    self.read(host, rng.usize(count.saturating_sub(4)..count))
                        .await
                }
            };
            super::unless_violated(outcome)?;
        }
    }
}
