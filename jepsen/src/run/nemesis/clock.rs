//! Steps a node's wall clock by up to an hour, once or back and forth.

use std::time::{Duration, Instant};

use anyhow::Context;
use async_trait::async_trait;
use tokio::time::sleep;

use super::{Nemesis, Skipped, Turn};
use crate::loop_disk::run;
use crate::run::Options;
use crate::run::request::{Invocation, Request};
use crate::run::testbed::{Equipment, Testbed};

/// Well below the minute after which the server accepts a step.
const BRIEF: Duration = Duration::from_secs(20);

/// Until then a server may take a step back for the correction of the time that it started with.
const YOUNG: Duration = Duration::from_secs(65);

pub struct Clock;

#[async_trait]
impl Nemesis for Clock {
    fn modes(&self, _options: &Options) -> anyhow::Result<Vec<&'static str>> {
        run("cc", &["--version".as_ref()]).context("it needs a C compiler")?;
        Ok(vec!["jump", "strobe"])
    }

    fn equip(&self, equipment: &mut Equipment) {
        equipment.clocks = true;
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let role = if turn.rng.bool() { "leader" } else { "any" };
        let (bed, node) = (turn.bed, turn.aim(role).await?[0]);
        let clock = bed.nodes[node].clock.as_ref().context("no clock")?;
        // Such a step suspends the checks of expiry, so it is rare.
        let is_young = bed.nodes[node].process().age() < YOUNG;
        let goes_back = turn.rng.u8(..8) < if is_young { 1 } else { 4 };
        let offset = turn.rng.i64(60..3600) * if goes_back { -1 } else { 1 };
        let lowest = if is_young && !goes_back { 0 } else { i64::MIN };
        let strobe = async {
            for step in 0..40 {
                clock.set_offset(lowest.max(offset * (step % 3 - 1)))?;
                sleep(Duration::from_millis(50)).await;
            }
            Ok(())
        };
        // Token expiry ignores a brief step, unless the process first reads its clock during it.
        let step = Invocation::begin(bed, node, "clock", "step", "");
        let pid = bed.nodes[node].process().pid();
        let lookup = bed.send(node, Request::get("auth/token/lookup-self")).await;
        let (has_read_clock, began) = (lookup.is_ok_and(|it| it.is_success()), Instant::now());
        clock.set_offset(offset)?;
        let outcome = match skew(bed, node).await {
            // A statically linked server ignores the library.
            None | Some(..30) => Err(Skipped.into()),
            _ if turn.mode == "strobe" => turn.during(&[node], strobe).await,
            _ => turn.hold(&[node]).await,
        };
        clock.set_offset(0)?;
        let is_guarded = has_read_clock && !(is_young && goes_back);
        if is_guarded && pid == bed.nodes[node].process().pid() && began.elapsed() < BRIEF {
            step.succeed("ignored");
        }
        outcome
    }
}

/// Seconds between the node's clock and ours.
async fn skew(bed: &Testbed, node: usize) -> Option<u64> {
    let health = bed
        .send(node, Request::get("sys/health"))
        .await
        .ok()?
        .json();
    let now = std::time::UNIX_EPOCH.elapsed().ok()?.as_secs();
    Some(health["server_time_utc"].as_u64()?.abs_diff(now))
}
