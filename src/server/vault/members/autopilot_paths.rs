//! `sys/storage/raft/autopilot/…`: member health and the autopilot configuration. As in OpenBao,
//! the configuration is a barrier entry, so it reaches every node and every archive.

use std::sync::Arc;

use super::autopilot_state::state_json;
use super::{Call, Members, Route};
use crate::logical::{Body, Fields, Schema, Secondary, bad, data};
use crate::membership::{AutopilotConfig, AutopilotUpdate};
use crate::types::StoredValue;
use crate::vault::storage::{Batch, Committed, Session, Unsealed};
use crate::vault::{Response, Result, VaultError, object};

/// The autopilot configuration: JSON.
pub(crate) const AUTOPILOT: &str = "core/raft/autopilot/configuration";

/// What this node has made of the stored configuration.
#[derive(Default)]
pub(super) struct Followed {
    applied: Option<StoredValue>,
    /// The last entry that failed to decrypt, so that the node warns of it once.
    unreadable: Option<StoredValue>,
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/autopilot/state")
            .on_secondary(Secondary::Served)
            .on_active()
            .read("raft-read-autopilot-state", "Read each server's health.")
            .returns(AUTOPILOT_STATE)
            .responds(404, Body::ERRORS)
            .run(read_state),
        Route::new("storage/raft/autopilot/configuration")
            .on_secondary(Secondary::Served)
            .on_active()
            .read(
                "raft-read-autopilot-configuration",
                "Read autopilot's settings.",
            )
            .returns(AUTOPILOT_CONFIGURATION)
            .responds(404, Body::ERRORS)
            .run(read_config)
            .write("raft-configure-autopilot", "Change autopilot's settings.")
            .takes(AUTOPILOT_UPDATE)
            .run(async |call| call.owner.update_autopilot(&call).await),
    ]
}

impl Members {
    /// Stores the configuration file's settings in a new cluster.
    pub(crate) fn put_initial_autopilot(&self, batch: &mut Batch<'_>) {
        batch.put(AUTOPILOT, &encode(&self.autopilot_initial));
    }

    // The configuration file's settings apply until storage holds some.
    async fn autopilot_config(
        &self,
        session: &Session,
    ) -> Result<(AutopilotConfig, Option<StoredValue>)> {
        let stored = session.stored(AUTOPILOT).await?;
        Ok((self.decode_autopilot(session, stored.as_deref())?, stored))
    }

    fn decode_autopilot(
        &self,
        session: &Session,
        stored: Option<&[u8]>,
    ) -> Result<AutopilotConfig> {
        let Some(stored) = stored else {
            return Ok(self.autopilot_initial.clone());
        };
        let json = session.decrypt(AUTOPILOT, stored)?;
        let membership = self.storage.membership()?;
        Ok(parse(&json).unwrap_or_else(|| {
            tracing::warn!("ignoring invalid stored autopilot configuration");
            membership.autopilot()
        }))
    }

    async fn update_autopilot(&self, call: &Call) -> Result<Option<Response>> {
        let (session, request) = (&call.session, &call.request);
        if self.options.autopilot_is_off {
            return bad("autopilot is turned off on the active node (BAO_RAFT_AUTOPILOT_DISABLE)");
        }
        let update = update_of(Fields::of(request.body.as_ref()))?;
        let (present, stored) = self.autopilot_config(session).await?;
        let config = match update.applied_to(&present) {
            Ok(config) => config,
            Err(error) => return bad(error.to_string()),
        };
        let mut batch = session.batch();
        batch.expect(AUTOPILOT, stored.as_deref());
        batch.put(AUTOPILOT, &encode(&config));
        match self.storage.commit_queued(batch).await? {
            Committed::Conflict => Ok(None),
            Committed::Applied => {
                tracing::info!(
                    cleanup_dead_servers = config.cleanup_dead_servers,
                    dead_server_last_contact_threshold = %config.dead_server_last_contact_threshold,
                    last_contact_threshold = %config.last_contact_threshold,
                    max_trailing_logs = config.max_trailing_logs,
                    min_quorum = config.min_quorum,
                    server_stabilization_time = %config.server_stabilization_time,
                    disable_upgrade_migration = config.disable_upgrade_migration,
                    "autopilot configured"
                );
                self.follow_autopilot(&session.unsealed).await;
                Ok(Some(Response::default()))
            }
        }
    }

    /// Applies the stored configuration on any node: it may lead next, and a restore may change it.
    pub(crate) async fn follow_autopilot(&self, unsealed: &Arc<Unsealed>) {
        // The view is taken under the lock, so an older one cannot overwrite a newer one.
        let mut followed = self.autopilot.lock().await;
        let session = &Session::new(self.backend.local(), Arc::clone(unsealed));
        let Ok(stored) = session.stored(AUTOPILOT).await else {
            return;
        };
        if followed.applied == stored {
            return;
        }
        match self.decode_autopilot(session, stored.as_deref()) {
            Ok(config) => {
                self.backend
                    .membership()
                    .inspect(|it| it.set_autopilot(config));
                followed.applied = stored;
            }
            Err(_) if followed.unreadable == stored => {}
            Err(error) => {
                tracing::warn!(%error, "failed to read the autopilot configuration; will retry");
                followed.unreadable = stored;
            }
        }
    }
}

fn encode(config: &AutopilotConfig) -> Vec<u8> {
    serde_json::to_vec(config).expect("plain fields always encode")
}

/// Returns `None` for malformed JSON or an invalid configuration.
fn parse(json: &[u8]) -> Option<AutopilotConfig> {
    let config: AutopilotConfig = serde_json::from_slice(json).ok()?;
    config.validate().is_ok().then_some(config)
}

fn update_of(fields: Fields<'_>) -> Result<AutopilotUpdate> {
    Ok(AutopilotUpdate {
        cleanup_dead_servers: fields.boolean("cleanup_dead_servers")?,
        dead_server_last_contact_threshold: fields.seconds("dead_server_last_contact_threshold")?,
        last_contact_threshold: fields.seconds("last_contact_threshold")?,
        max_trailing_logs: fields.count("max_trailing_logs")?,
        min_quorum: fields.count("min_quorum")?,
        server_stabilization_time: fields.seconds("server_stabilization_time")?,
        disable_upgrade_migration: fields.boolean("disable_upgrade_migration")?,
    })
}

async fn read_state(call: Call) -> Result<Response> {
    if call.owner.options.autopilot_is_off {
        return Err(VaultError::NotFound);
    }
    Ok(data(state_json(
        &call.storage.membership()?.cluster_health()?,
        &call.owner.options.version,
    )))
}

async fn read_config(call: Call) -> Result<Response> {
    if call.owner.options.autopilot_is_off {
        return Err(VaultError::NotFound);
    }
    let (config, _) = call.owner.autopilot_config(&call.session).await?;
    Ok(data(object(serde_json::json!(config))))
}

const AUTOPILOT_UPDATE: Schema = Schema::new(
    "AutopilotUpdate",
    "cleanup_dead_servers                boolean   Remove dead servers.
     dr_operation_token                  string    Authorizes the request on a DR secondary.
     dead_server_last_contact_threshold  duration  The silence after which a server is dead.
     last_contact_threshold              duration  The silence after which a server is unhealthy.
     max_trailing_logs                   integer   How many entries a healthy server may lack.
     min_quorum                          integer   The fewest voters that a removal leaves.
     server_stabilization_time           duration  How long a joiner must be healthy to vote.
     disable_upgrade_migration           boolean   Do not move votes to newer servers.",
);
const AUTOPILOT_CONFIGURATION: Schema = Schema::new(
    "AutopilotConfiguration",
    "cleanup_dead_servers                boolean!  Remove dead servers.
     dead_server_last_contact_threshold  string!   The silence after which a server is dead.
     last_contact_threshold              string!   The silence after which a server is unhealthy.
     max_trailing_logs                   integer!  How many entries a healthy server may lack.
     min_quorum                          integer!  The fewest voters that a removal leaves.
     server_stabilization_time           string!   How long a joiner must be healthy to vote.
     disable_upgrade_migration           boolean   Do not move votes to newer servers. Omitted if false.",
);
const AUTOPILOT_STATE: Schema = Schema::new(
    "AutopilotState",
    "healthy                       boolean!            Every member is healthy.
     failure_tolerance             integer!            How many more voters may fail.
     leader                        string!             The leader's node id.
     voters                        [string]!           Members with a vote.
     non_voters                    [string]            Members without a vote.
     servers                       {AutopilotServer}!  The members, by node id.
     optimistic_failure_tolerance  integer             How many members may fail in turn, counting zone standbys.
     redundancy_zones              {AutopilotZone}     The zones, by name.
     upgrade_info                  AutopilotUpgrade",
)
.with(&[AUTOPILOT_SERVER, AUTOPILOT_ZONE, AUTOPILOT_UPGRADE]);
const AUTOPILOT_SERVER: Schema = Schema::new(
    "AutopilotServer",
    "id                 string!   Its node id.
     name               string!   The same as id.
     address            string!   Its cluster address.
     node_status        string!   alive or left.
     last_contact       string!   Time since it last responded.
     last_term          integer!  Its last known term.
     last_index         integer!  Its last log index.
     healthy            boolean!  It responds and keeps up.
     stable_since       time!     When its health last changed.
     status             string!   leader, voter or non-voter.
     version            string!   The OpenBao version whose API is served.
     holdfast_version   string    The version that the member runs, once it has connected.
     feature_level      integer   Which features it supports.
     node_type          string!   voter, non-voter, zone-voter, zone-extra-voter or zone-standby.
     redundancy_zone    string    Its configured zone.
     upgrade_version    string    The version that autopilot compares.
     receives_snapshot  boolean   It is receiving a snapshot.
     repair             object    Log entries that it is repairing.",
);
const AUTOPILOT_ZONE: Schema = Schema::new(
    "AutopilotZone",
    "servers            [string]  Its members.
     voters             [string]  Its voting members.
     failure_tolerance  integer   How many of its members may fail.",
);
const AUTOPILOT_UPGRADE: Schema = Schema::new(
    "AutopilotUpgrade",
    "status                        string!   idle, disabled, await-new-voters, promoting, demoting, leader-transfer, await-new-servers or await-server-removal.
     target_version                string    The newest version among the members.
     target_version_voters         [string]  Upgraded voters.
     target_version_non_voters     [string]  Upgraded members that could vote.
     target_version_read_replicas  [string]  Upgraded permanent non-voters.
     other_version_voters          [string]  Older voters.
     other_version_non_voters      [string]  Older members that could vote.
     other_version_read_replicas   [string]  Older permanent non-voters.
     redundancy_zones              object    These lists for each zone.",
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_policy_that_nobody_could_have_set_is_not_used() {
        let sound = AutopilotConfig::default();
        assert_eq!(parse(&encode(&sound)), Some(sound.clone()));
        let unsound = AutopilotConfig {
            cleanup_dead_servers: true,
            min_quorum: 0,
            ..sound
        };
        assert_eq!(parse(&encode(&unsound)), None);
        assert_eq!(parse(b"no"), None);
    }
}
