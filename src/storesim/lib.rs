//! Holdfast's store, autopilot and join challenges in the simulator.
//!
//! They have a crate of their own, so that `holdfast_sim` can be published without the server.

use std::sync::Arc;

use holdfast_cluster::membership::challenge::ChallengeKey;
use holdfast_cluster::membership::{AutopilotConfig, GoDuration};
use holdfast_cluster::node::stepped::{StoreMachine, owners, payload};
use holdfast_consensus::types::{self, EntryPayload};
use holdfast_node::stepped::Setup;
use holdfast_sim::application::{
    Application, Conductor, DEAD_SECONDS, Node, Opened, command, digest,
};
use holdfast_sim::{ClientValue, NodeSettings, Outcome, Plan, run_with};
use holdfast_storage::store::View;

/// Runs a plan. A panic of the code under test is a failure like any other;
/// its message goes to standard error as well, unless a hook keeps it.
#[must_use]
pub fn run(plan: &Plan, is_told: bool) -> Outcome {
    run_with(Store, plan, is_told)
}

struct Store;

impl Application for Store {
    type Machine = StoreMachine;
    const IS_STORE: bool = true;

    fn owners(&self, setup: &Setup, _: &str, settings: &NodeSettings) -> Opened<StoreMachine> {
        let autopilot = AutopilotConfig {
            server_stabilization_time: GoDuration::from_milliseconds(
                settings.stabilization_milliseconds,
            ),
            last_contact_threshold: GoDuration::from_seconds(2),
            max_trailing_logs: 20,
            cleanup_dead_servers: settings.cleans_up,
            dead_server_last_contact_threshold: GoDuration::from_seconds(DEAD_SECONDS),
            min_quorum: 3,
            disable_upgrade_migration: false,
        };
        let (owners, conduct) = owners(setup, &autopilot)?;
        let conductor: Conductor = Box::new(move |id| Box::new(conduct(id)));
        Ok((owners, Some(conductor)))
    }

    fn command(&self, key: u64, expected: Option<ClientValue>, value: ClientValue) -> EntryPayload {
        payload(&command(key, expected, value))
    }

    fn inspect(&self, node: &Node<Self>) -> Result<u64, String> {
        Ok(digest(&node.view()))
    }

    fn outcome(output: Option<types::Outcome>) -> types::Outcome {
        output.unwrap_or(types::Outcome::Applied)
    }

    fn as_store(view: &Arc<View>) -> Option<&Arc<View>> {
        Some(view)
    }

    fn answer(salt: u64, name: &str) -> Vec<u8> {
        challenge_key(salt).answer(name).to_vec()
    }

    fn accepts(salt: u64, name: &str, answer: &[u8]) -> bool {
        challenge_key(salt).accepts(name, answer)
    }
}

fn challenge_key(salt: u64) -> ChallengeKey {
    let mut key = [0; 32];
    key[..8].copy_from_slice(&salt.to_le_bytes());
    ChallengeKey::new(key)
}
