//! Injects a step's faults at their effects, and ends them again. It needs the scheduler.

use std::cell::RefCell;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Operator, ROOT};
use crate::run::operator::fault::{Fault, Kind, Target, What};
use crate::run::operator::machine::Host;
use crate::run::operator::model::{Response, State};
use crate::run::operator::step::Action;
use crate::run::operator::violation::{Invariant, Violation};
use crate::run::request::Request;
use crate::scheduler::{self, CLI_NODE, Fuse};

const SLOW_DISK: Duration = Duration::from_millis(400);
/// A node that stops Raft, as for a seal, exits after this time without progress.
const STUCK: Duration = Duration::from_secs(10);
const CLOCK_JUMP_SECONDS: i64 = 3600;

/// What has happened of a step's faults.
#[derive(Default)]
pub struct Struck {
    pub faults: Vec<Fault>,
    /// The step of the second operator, and its outcome.
    pub companion: Option<(Action, anyhow::Result<Response>)>,
}

impl Operator<'_> {
    /// Returns when each fault has ended, or has not met its effect before the step `is_over`.
    pub async fn inject(
        &self,
        (at, faults): (usize, &[Fault]),
        is_over: &watch::Receiver<bool>,
        struck: &RefCell<Struck>,
    ) -> anyhow::Result<()> {
        let Some((fault, later)) = faults.split_first() else {
            return Ok(());
        };
        let (mut fuse, mut ending) = (Fuse::arm(fault.effect), is_over.clone());
        let (node, effect) = tokio::select! {
            Some(blown) = fuse.blown() => blown,
            _ = ending.wait_for(|it| *it) => return Ok(()),
        };
        let hosts = self.site.hosts.iter().flatten();
        let it = hosts.into_iter().find(|host| host.number == node);
        let name = it.map_or("the command", |host| &host.name);
        self.note(format!("# ! {fault}: {name} is about to {effect}"));
        struck.borrow_mut().faults.push(fault.clone());
        let next = || Box::pin(self.inject((at, later), is_over, struck));
        let (kind, target, duration) = match &fault.what {
            What::Fault {
                kind,
                target,
                seconds,
            } => (*kind, *target, Duration::from_secs(*seconds)),
            What::Also(action) => {
                drop(fuse);
                let (outcome, rest) = tokio::join!(self.begin_as(action), next());
                struck.borrow_mut().companion = Some(((**action).clone(), outcome));
                return rest;
            }
        };
        let mut victims = self.victims(at, target, it);
        if kind == Kind::HangUp || (kind, node) == (Kind::Kill, CLI_NODE) && target == Target::It {
            self.site.hang_up.notify_waiters();
            // The clients close their connections meanwhile.
            sleep(Duration::from_millis(1)).await;
        }
        self.strike(kind, &victims, true);
        fuse.stall = if kind == Kind::Stall {
            duration
        } else {
            Duration::ZERO
        };
        if STUCK <= fuse.stall {
            victims.iter().for_each(|host| host.was_stuck.set(true));
        }
        fuse.resets = kind == Kind::Reset;
        drop(fuse);
        if (kind, target) == (Kind::Kill, Target::All) && !victims.is_empty() {
            let late = victims.swap_remove(fault.effect as usize % victims.len());
            self.strike(kind, &std::mem::replace(&mut victims, vec![late]), false);
        }
        let lasting = async {
            let outcome = self.last(at, (kind, duration), &victims).await;
            self.strike(kind, &victims, false);
            outcome
        };
        let (outcome, rest) = tokio::join!(lasting, next());
        outcome.and(rest)
    }

    fn victims<'a>(&'a self, at: usize, target: Target, it: Option<&'a Host>) -> Vec<&'a Host> {
        let running = self.site.hosts[at]
            .iter()
            .filter(|host| host.pid().is_some());
        // No node can be asked while the effect waits.
        let leader = running.clone().max_by_key(|host| host.led_at.get());
        match target {
            Target::It => Vec::from_iter(it),
            Target::Leader => Vec::from_iter(leader),
            Target::Followers => running
                .filter(|it| Some(it.number) != leader.map(|it| it.number))
                .collect(),
            Target::All => running.collect(),
        }
    }

    /// Begins or ends a fault.
    pub(super) fn strike(&self, kind: Kind, victims: &[&Host], begins: bool) {
        let mask = victims.iter().fold(0u32, |mask, it| mask | 1 << it.number);
        let amount = |value: u128| if begins { value } else { 0 };
        for host in victims {
            let set = |name, value| {
                drop(scheduler::command(format!(
                    "{name} {} {}",
                    host.number,
                    amount(value)
                )))
            };
            match kind {
                Kind::Kill | Kind::Term => host.is_held_down.set(begins),
                Kind::Freeze => host.signal(if begins { Signal::STOP } else { Signal::CONT }),
                Kind::SlowDisk => set("slow-disk", SLOW_DISK.as_nanos()),
                Kind::JumpClock => {
                    drop(host.set_clock(if begins { CLOCK_JUMP_SECONDS } else { 0 }))
                }
                Kind::Partition | Kind::Deafen => {
                    set("deafen", (!mask & !1 & !(1 << CLI_NODE)).into())
                }
                _ => {}
            }
            match kind {
                Kind::Kill if begins => self.kill(host),
                Kind::Term if begins => self.terminate(host),
                Kind::FailDisk => host.fail_disk(begins),
                Kind::Stall | Kind::SlowDisk => host.was_slowed.set(true),
                _ => {}
            }
        }
        let others = self
            .site
            .hosts
            .iter()
            .flatten()
            .filter(|it| mask >> it.number & 1 == 0);
        for host in others.filter(|_| kind == Kind::Partition) {
            scheduler::command(format!("deafen {} {}", host.number, amount(mask.into())));
        }
    }

    async fn last(
        &self,
        at: usize,
        (kind, duration): (Kind, Duration),
        victims: &[&Host],
    ) -> anyhow::Result<()> {
        for host in victims {
            match kind {
                Kind::Term => self.await_exit(host).await?,
                Kind::Seal => drop(
                    host.send(Request::put("sys/seal", json!({})).with_token(ROOT))
                        .await,
                ),
                _ => {}
            }
        }
        sleep(duration).await;
        // The operator unseals a Shamir node, and restarts any other.
        for host in victims.iter().filter(|_| kind == Kind::Seal) {
            let status = host.status("sys/seal-status").await.unwrap_or_default();
            let is_member = self
                .hosts(at, State::Removed)
                .all(|it| it.number != host.number);
            if status["sealed"] == true && status["type"] != "shamir" && is_member {
                self.kill(host);
            }
        }
        Ok(())
    }

    pub(super) fn terminate(&self, host: &Host) {
        self.note(format!("kill ${}_PID", host.name));
        host.may_exit.set(true);
        host.signal(Signal::TERM);
    }

    pub(super) async fn await_exit(&self, host: &Host) -> anyhow::Result<()> {
        let has_exited = async || {
            anyhow::ensure!(
                !host.is_running()? || !host.may_exit.get(),
                "{} runs",
                host.name
            );
            Ok(())
        };
        (Invariant::Recovery.within(self.machine.timeout, "a node ignores SIGTERM", has_exited))
            .await
    }

    /// Takes a step as a second operator, under the number after the first one's.
    async fn begin_as(&self, action: &Action) -> anyhow::Result<Response> {
        let mut second = self.clone();
        second.model.now += 1;
        second.prefers_standby = action.uses_standby;
        second.is_second = true;
        // They may wait in vain for a node that only the first operator restarts.
        let outcome = second.begin(action).await;
        outcome.map_err(|error| match error.downcast_ref::<Violation>() {
            Some(it) if it.invariant == Invariant::Recovery => anyhow::anyhow!("{it}"),
            _ => error,
        })
    }
}
