//! `sys/storage/raft/snapshot-auto/…`: scheduled snapshots, with Vault Enterprise's API.
//!
//! A schedule's configuration and record are barrier entries, so they survive a change of leader.
//! The active node takes the snapshots by its own clock. Credentials are write-only. Retention
//! deletes only files that the record names, never others in the same folder or bucket.

mod adoption;
mod branch;
mod config;
mod continuous;
mod load;
mod record;
mod schedules;
mod take;

use zeroize::Zeroizing;

use super::loaded_snapshot::LOADED_SNAPSHOT;
use super::{Call, Route};
use crate::logical::{Access, Fields, Name, Schema, bad, data, is_generic_name, keys};
use crate::physical::feed::CONTINUOUS_PATH;
use crate::physical::measure::Metric;
use crate::vault::storage::outside::LAPSED_SCHEDULE;
pub(super) use crate::vault::storage::outside::SCHEDULES as CONFIGS;
use crate::vault::storage::{Batch, Session, malformed};
use crate::vault::{Method, Response, Result, VaultError};
use config::Config;
pub(super) use continuous::{NEEDS_CONTINUOUS, continuous_name};
pub use continuous::{Point, Rebuilt, rebuild_snapshot};
pub(super) use load::Autoload;
use load::loads_by_itself;
use record::Record;
pub(super) use schedules::Schedules;

const RECORDS: &str = "core/raft/snapshot-auto/record/";
/// The active node checks every schedule each second.
const CONFIGS_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 128;
const NAME: Name = Name {
    canonical: |name| {
        (name.len() <= NAME_BYTES_MAX && is_generic_name(name)).then(|| name.to_owned())
    },
    ..Name::VERBATIM
};

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/snapshot-auto/config")
            .access(Access::Sudo)
            .on_active()
            .read(
                "raft-list-auto-snapshot-configurations",
                "List the snapshot schedules.",
            )
            .returns(AUTO_SNAPSHOT_NAMES)
            .run(async |call| keys(call.session.reader.list(CONFIGS).await?))
            .also(Method::List),
        Route::new("storage/raft/snapshot-auto/config/{*name}")
            .access(Access::Sudo)
            .name(NAME)
            .on_active()
            .read(
                "raft-read-auto-snapshot-configuration",
                "Read a schedule, without its credentials.",
            )
            .returns(Schema::OBJECT)
            .run(read)
            .write(
                "raft-write-auto-snapshot-configuration",
                "Replace a schedule; its first snapshot is taken at once.",
            )
            .takes(AUTO_SNAPSHOT_REQUEST)
            .run(async |call| call.owner.schedules.configure(&call).await)
            .delete(
                "raft-delete-auto-snapshot-configuration",
                "Delete a schedule and keep its snapshots.",
            )
            .run(delete),
        Route::new("storage/raft/snapshot-auto/status/{name}")
            .name(NAME)
            .on_active()
            .read(
                "raft-read-auto-snapshot-status",
                "Read a schedule's results.",
            )
            .returns(AUTO_SNAPSHOT_STATUS)
            .run(status),
        Route::new("storage/raft/snapshot-auto/adopt/{name}")
            .access(Access::Sudo)
            .name(NAME)
            .write(
                "raft-adopt-auto-snapshots",
                "Put older files at the destination under a schedule's retention.",
            )
            .takes(adoption::REQUEST)
            .returns(adoption::RESPONSE)
            .run(adoption::adopt),
        Route::new("storage/raft/snapshot-auto/snapshot-load/{name}")
            .name(NAME)
            .write(
                "raft-load-auto-snapshot",
                "Start loading a stored snapshot.",
            )
            .takes(AUTO_SNAPSHOT_LOAD)
            .returns(LOADED_SNAPSHOT)
            .run(load::load_scheduled),
    ]
}

impl Schedules {
    /// The metrics of every schedule whose record is readable.
    pub(crate) async fn metrics(&self, session: &Session) -> Vec<Metric> {
        let names = session.reader.list(CONFIGS).await.unwrap_or_default();
        let about = "Snapshot schedules of this cluster.";
        let count = Metric::gauge(
            "holdfast.autosnapshots.schedules",
            about,
            names.len() as f64,
        );
        // A DR secondary cannot have one.
        let mut metrics = Vec::from_iter(self.storage.serves_clients().then_some(count));
        let continuous = continuous_name(session).await.unwrap_or_default();
        for name in names {
            let Ok((record, _)) = self.read_record(session, &name).await else {
                continue;
            };
            let errors = Metric::gauge(
                "holdfast.autosnapshots.consecutive_errors",
                "Consecutive failed snapshot attempts for this schedule.",
                f64::from(record.consecutive_errors()),
            );
            let success = record.last_success().map(|seconds| {
                Metric::gauge(
                    "vault.autosnapshots.last.success.time",
                    "Unix time of this schedule's last successful snapshot, in seconds.",
                    seconds as f64,
                )
            });
            let mut all = Vec::from_iter(success.into_iter().chain([errors]));
            if continuous.as_ref() == Some(&name) {
                all.extend(
                    self.archiving
                        .metrics(&name, record.streams(record.place())),
                );
            }
            metrics.extend(
                all.into_iter()
                    .map(|metric| metric.of("snapshot_config_name", &name)),
            );
        }
        metrics
    }

    /// The record as the cluster's present branch sees it.
    async fn read_record(&self, session: &Session, name: &str) -> Result<(Record, Option<Stored>)> {
        let path = format!("{RECORDS}{name}");
        let (stored, mut record) = (session.stored(&path).await?, Record::default());
        if let Some(stored) = &stored {
            let json = session.decrypt(&path, stored)?;
            record = serde_json::from_slice(&json).map_err(|_| malformed(&path))?;
        }
        Ok((record.on_branch(&self.branch(session).await?.id), stored))
    }

    async fn configure(&self, call: &Call) -> Result<Option<Response>> {
        let (session, request, name) = (&call.session, &call.request, call.param("name"));
        self.storage.permit_to_configure(session).await?;
        let present = read_config(session, name).await?;
        let fields = Fields::of(request.body.as_ref());
        let config = Config::of(fields, present.as_ref().map(|(config, _)| config))?;
        let path = format!("{CONFIGS}{name}");
        if present.is_none() && CONFIGS_MAX <= session.reader.list(CONFIGS).await?.len() {
            return bad(format!(
                "the limit of {CONFIGS_MAX} configurations is reached: delete one first"
            ));
        }
        if config.autoload_enabled
            && let Some((other, _)) = loads_by_itself(session).await?
            && other != name
        {
            return bad(format!("autoload_enabled is already set for {other}"));
        }
        let mut batch = session.batch();
        batch.expect(&path, present.as_ref().map(|(_, stored)| &**stored));
        batch.put(&path, &config.encode());
        batch.delete(LAPSED_SCHEDULE);
        let is_continuous = fields.boolean("continuous")?.unwrap_or(false);
        if is_continuous {
            self.storage.require_level(4, "continuous archiving")?;
        }
        set_continuous(session, &mut batch, name, is_continuous).await?;
        let response = self.storage.finish(batch, Response::default()).await?;
        Ok(response.inspect(|_| tracing::info!(name, "automated snapshots configured")))
    }
}

/// Makes `name` the continuous schedule, or ends that if it is.
async fn set_continuous(
    session: &Session,
    batch: &mut Batch<'_>,
    name: &str,
    is_continuous: bool,
) -> Result<()> {
    batch.expect(
        CONTINUOUS_PATH,
        session.stored(CONTINUOUS_PATH).await?.as_deref(),
    );
    let present = continuous_name(session).await?;
    match present.as_deref() {
        Some(present) if present == name && !is_continuous => batch.delete(CONTINUOUS_PATH),
        _ if !is_continuous => {}
        // An older version may have deleted the other schedule.
        Some(other) if other != name && read_config(session, other).await?.is_some() => {
            return bad(format!("continuous is already set for {other}"));
        }
        _ => batch.put(CONTINUOUS_PATH, name.as_bytes()),
    }
    Ok(())
}

type Stored = crate::types::StoredValue;

async fn read_config(session: &Session, name: &str) -> Result<Option<(Config, Stored)>> {
    let path = format!("{CONFIGS}{name}");
    let Some(stored) = session.stored(&path).await? else {
        return Ok(None);
    };
    let json: Zeroizing<Vec<u8>> = session.decrypt(&path, &stored)?;
    let config = Config::decode(&json).ok_or_else(|| malformed(&path))?;
    Ok(Some((config, stored)))
}

/// Each schedule's name, and the URL of its destination.
pub(super) async fn destinations(session: &Session) -> Result<Vec<(String, String)>> {
    let mut found = Vec::new();
    for name in session.reader.list(CONFIGS).await? {
        if let Some((config, _)) = read_config(session, &name).await? {
            found.push((name, continuous::open(&config)?.place()));
        }
    }
    Ok(found)
}

async fn named(call: &Call) -> Result<Config> {
    Ok(read_config(&call.session, call.param("name"))
        .await?
        .ok_or(VaultError::NotFound)?
        .0)
}

async fn is_continuous(call: &Call) -> Result<bool> {
    Ok(continuous_name(&call.session).await?.as_deref() == Some(call.param("name")))
}

async fn read(call: Call) -> Result<Response> {
    let mut shown = named(&call).await?.shown();
    if is_continuous(&call).await? {
        shown.insert("continuous".to_owned(), true.into());
    }
    Ok(data(shown))
}

async fn delete(call: Call) -> Result<Option<Response>> {
    let mut batch = call.session.batch();
    set_continuous(&call.session, &mut batch, call.param("name"), false).await?;
    batch.delete(LAPSED_SCHEDULE);
    call.owner.schedules.archiving.inventories.expire();
    for prefix in [CONFIGS, RECORDS] {
        batch.delete(&format!("{prefix}{}", call.param("name")));
    }
    call.storage.finish(batch, Response::default()).await
}

async fn status(call: Call) -> Result<Response> {
    let (name, config) = (call.param("name"), named(&call).await?);
    let schedules = &call.owner.schedules;
    let (record, _) = schedules.read_record(&call.session, name).await?;
    let (inventory, keeper) = (schedules.inventory(name).await, schedules.keeper(&config));
    let mut shown = record.shown(config.interval_seconds, (&inventory, &keeper));
    let branch = schedules.branch(&call.session).await?;
    shown.insert("branch".to_owned(), branch.short_id().into());
    if is_continuous(&call).await? {
        let refusal = call
            .storage
            .permit(&call.session)
            .await
            .err()
            .map(|it| it.to_string());
        let continuous =
            schedules
                .archiving
                .status(record.streams(record.place()), &inventory, refusal);
        shown.insert("continuous".to_owned(), continuous);
    }
    shown.extend(
        call.owner
            .loaded_snapshot
            .as_of(name, config.autoload_enabled),
    );
    Ok(data(shown))
}

const AUTO_SNAPSHOT_REQUEST: Schema = Schema::new(
    "AutoSnapshotRequest",
    "interval                       duration!  Time between snapshots.
     storage_type                   string!    local, aws-s3, google-gcs or azure-blob.
     path_prefix                    string!    A prefix in the bucket, or a local directory.
     file_prefix                    string     Begins each file name. Default: vault-snapshot.
     retain                         integer    How many snapshots are kept. Default: 1.
     continuous                     boolean    Also archive every change, for point-in-time recovery.
     autoload_enabled               boolean    Keep the newest snapshot loaded.
     local_max_space                integer    A limit in bytes, required for local.
     aws_s3_bucket                  string     The bucket.
     aws_s3_region                  string     The bucket's region.
     aws_s3_endpoint                string     Another server than Amazon's.
     aws_s3_disable_tls             boolean    Use plain HTTP.
     aws_s3_force_path_style        boolean    Put the bucket into the path, not the host name.
     aws_s3_enable_kms              boolean    Encrypt with KMS on the server.
     aws_s3_kms_key                 string     The KMS key's id.
     aws_s3_server_side_encryption  boolean    Encrypt with the server's own keys.
     aws_access_key_id              string     The access key. Default: the node's credentials.
     aws_secret_access_key          string     The access key's secret.
     aws_session_token              string     The token of temporary credentials.
     google_gcs_bucket              string     The bucket.
     google_endpoint                string     Another server than Google's.
     google_disable_tls             boolean    Use plain HTTP.
     google_service_account_key     string     The key, in JSON. Default: the node's credentials.
     azure_container_name           string     The container.
     azure_account_name             string     The storage account.
     azure_account_key              string     The account's shared key.
     azure_auth_mode                string     How Holdfast authenticates, such as shared or managed.
     azure_client_id                string     The managed identity.
     azure_blob_environment         string     The Azure cloud. Default: the public one.
     azure_endpoint                 string     Another server than Azure's.",
);
const AUTO_SNAPSHOT_LOAD: Schema = Schema::new(
    "AutoSnapshotLoad",
    "url  string!  The snapshot's URL, from the schedule's status.",
);
const AUTO_SNAPSHOT_NAMES: Schema = Schema::new(
    "AutoSnapshotNames",
    "keys  [string]!  The schedules' names.",
);
const AUTO_SNAPSHOT_STATUS: Schema = Schema::new(
    "AutoSnapshotStatus",
    "consecutive_errors          integer!   Failed attempts since the last success.
     last_snapshot_start         string!    When the last attempt began, or empty.
     last_snapshot_end           string!    When the last attempt ended.
     last_snapshot_error         string!    Why the last attempt failed.
     last_snapshot_url           string!    Where the last attempt wrote.
     next_snapshot_start         string!    When the next attempt is due.
     snapshot_start              string!    When the last stored and verified snapshot began.
     snapshot_url                string!    Where that snapshot is.
     in_progress                 boolean!   A snapshot is being taken.
     retention_error             string!    Why old snapshots were not removed.
     snapshots                   [object]!  The retained snapshots, oldest first.
     missing_snapshots           [object]!  Snapshots that the destination has lost.
     destination_error           string!    Why the destination could not be checked.
     branch                      string!    The branch of backups that this cluster writes.
     continuous                  object     windows, gaps, lag_seconds, error and stream of the archived changes.
     loaded_snapshot_id          string     Identifies this schedule's loaded snapshot, if any.
     loaded_snapshot_status      string     loading, ready or error.
     loaded_snapshot_expires_at  time       When the loaded snapshot is dropped.
     loading_error               string     Why loading failed.",
);
