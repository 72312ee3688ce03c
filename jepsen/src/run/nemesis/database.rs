//! Faults of the PostgreSQL server in HA-only mode, and of the links to it.

use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use rustix::process::Signal;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::{Nemesis, Skipped, Turn, modes_if};
use crate::run::Options;

pub struct Database;

#[async_trait]
impl Nemesis for Database {
    fn modes(&self, options: &Options) -> anyhow::Result<Vec<&'static str>> {
        ensure!(options.is_ha_only(), "it needs --storage postgresql");
        Ok(modes_if([
            ("late-write", 2 < options.voters()),
            ("crash", true),
            ("restart", true),
            ("lost-response", true),
        ]))
    }

    async fn inject(&self, turn: &mut Turn<'_>) -> anyhow::Result<()> {
        let (bed, leader) = (turn.bed, turn.leader().await?);
        let database = bed.database.as_ref().context("no database")?;
        match turn.mode {
            // The leader's statements arrive after its successor's. Only the fence stops them.
            "late-write" => {
                let _isolated = bed.network.cut(turn.border(&[leader]));
                let held = bed.network.cut(vec![(leader, database.endpoint)]);
                turn.hold(&[leader]).await?;
                drop(held);
                sleep(Duration::from_millis(300)).await;
                Ok(())
            }
            // The leader must find out whether its statement was committed.
            "lost-response" => {
                turn.during(&[leader], async {
                    for _ in 0..4 {
                        let held = bed.network.cut(vec![(database.endpoint, leader)]);
                        sleep(Duration::from_millis(100)).await;
                        bed.network.reset(database.endpoint);
                        drop(held);
                        sleep(Duration::from_millis(500)).await;
                    }
                    Ok(())
                })
                .await
            }
            mode => {
                let _owner = database.owner.try_lock().context(Skipped)?;
                let signal = if mode == "crash" {
                    Signal::QUIT
                } else {
                    Signal::INT
                };
                block_in_place(|| database.stop(signal));
                turn.hold(&[]).await?;
                database.start().await
            }
        }
    }
}
