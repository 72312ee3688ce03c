//! Removes and rejoins a spare non-voter, attempts joins without the unseal key, and reads
//! the configuration through every node.
//!
//! The spare never votes, so this workload does not affect the quorum. The `member` nemesis
//! changes the voters.

use std::time::Duration;

use async_trait::async_trait;
use serde_json::json;
use tokio::time::sleep;

use super::{Client, Workload};
use crate::run::request::Request;
use crate::run::testbed::Equipment;

pub struct Membership;

#[async_trait]
impl Workload for Membership {
    fn equip(&self, equipment: &mut Equipment) {
        equipment.spare = true;
    }

    async fn step(&self, client: &mut Client) -> anyhow::Result<()> {
        if client.is_reader() {
            client.bed.poll_membership(client.home, false).await;
            sleep(Duration::from_millis(20)).await;
            return Ok(());
        }
        if client.home == client.bed.options.nodes && client.slot == 1 {
            rejoin(client).await?;
        } else {
            join_without_key(client).await;
        }
        // Long enough for autopilot to promote the spare, if it wrongly would.
        sleep(Duration::from_millis(client.rng.u64(1000..4000))).await;
        Ok(())
    }
}

async fn rejoin(client: &mut Client) -> anyhow::Result<()> {
    let (bed, spare) = (&client.bed, client.home);
    let _owner = bed.nodes[spare].owner.lock().await;
    bed.change("remove-peer", spare).await?;
    match client.rng.bool() {
        true => bed.nodes[spare].wipe().await?,
        false => bed.await_removed(spare).await?,
    }
    bed.join(spare).await
}

/// Answers a challenge with zeros, in either form that the leader accepts.
async fn join_without_key(client: &mut Client) {
    const NAME: &str = "keyless";
    let field = if client.rng.bool() { "answer" } else { "proof" };
    // Base64 of 1, 16, 24 and 32 bytes.
    let zeros = client
        .rng
        .choice([(2, "=="), (22, "=="), (32, ""), (43, "=")]);
    let zeros = zeros.map(|(length, padding)| "A".repeat(length) + padding);
    let body = json!({
        "server_id": NAME,
        field: zeros,
        // A port of the testbed, in case the leader does dial it.
        "cluster_addr": client.bed.nodes[client.home].address.to_string(),
        "incarnation": 1,
        "non_voter": true,
    });
    let request = Request::put("sys/storage/raft/bootstrap/answer", body).with_token("");
    let mut op = client.begin(client.home, "join-without-key", NAME);
    match op.send(request).await.map(|reply| reply.status) {
        Some(200) => op.succeed("accepted"),
        Some(400) => op.succeed("denied"),
        _ => {}
    }
}
