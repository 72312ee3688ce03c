//! Loads a schedule's stored snapshots: on request, or always the newest (`autoload_enabled`).

use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::config::Config;
use super::{CONFIGS, read_config};
use crate::depot::{Depot, Place};
use crate::logical::{Fields, bad};
use crate::vault::backup::loaded_snapshot::{KEPT_FOR, Origin};
use crate::vault::backup::{Backups, Call};
use crate::vault::storage::Session;
use crate::vault::{Response, Result, VaultError, lock};

/// The minimum time between automatic loads, however short the schedule's interval.
const PAUSE: Duration = Duration::from_secs(3600);

/// The time and URL of the last automatic load.
#[derive(Default)]
pub(in crate::vault::backup) struct Autoload(Mutex<Option<(Instant, String)>>);

impl Autoload {
    pub(crate) fn clear(&self) {
        *lock(&self.0) = None;
    }

    /// Loads the newest snapshot of the autoload schedule, but never replaces one that an operator
    /// loaded.
    pub(crate) async fn load_newest(&self, backups: &Backups) {
        let (since, last_url) = lock(&self.0).clone().unzip();
        if since.is_some_and(|since: Instant| since.elapsed() < PAUSE) {
            return;
        }
        // After `KEPT_FOR` the snapshot has expired, so its absence does not imply an unload.
        let last_url = last_url.filter(|_| since.is_some_and(|since| since.elapsed() < KEPT_FOR));
        match newest_to_load(backups, last_url.as_deref()).await {
            Ok(None) => {}
            Ok(Some((config, origin))) => {
                *lock(&self.0) = Some((Instant::now(), origin.url.clone()));
                if let Err(error) = load_from(backups, &config, origin) {
                    tracing::warn!(%error, "failed to load the newest automated snapshot");
                }
            }
            Err(error) => tracing::debug!(%error, "failed to look for a snapshot to load"),
        }
    }
}

/// `POST …/snapshot-load/:name`, with a URL from the schedule's status.
pub(super) async fn load_scheduled(call: Call) -> Result<Response> {
    let (session, request, name) = (&call.session, &call.request, call.param("name"));
    let config = read_config(session, name).await?;
    let (config, _) = config.ok_or(VaultError::NotFound)?;
    let url = Fields::of(request.body.as_ref()).text("url")?;
    let origin = Origin {
        config_name: name.to_owned(),
        url,
        by_itself: false,
    };
    load_from(&call.owner, &config, origin)
}

fn load_from(backups: &Backups, config: &Config, origin: Origin) -> Result<Response> {
    if matches!(config.destination.place, Place::Local(_)) {
        return bad("snapshots of storage_type=local are not loaded by name: \
             send the file to sys/storage/raft/snapshot-load");
    }
    let depot = Depot::open(&config.destination, &config.credentials);
    let depot = depot.or_else(|error| bad(error.to_string()))?;
    let place = depot.place();
    match origin.url.strip_prefix(&place) {
        Some(file) if !file.is_empty() => {
            let file = file.to_owned();
            backups.load_stored_snapshot(depot, file, origin)
        }
        _ => bad(format!("url must point to a snapshot in {place}")),
    }
}

async fn newest_to_load(
    backups: &Backups,
    last_url: Option<&str>,
) -> Result<Option<(Config, Origin)>> {
    let session = backups.storage.local_session().await?;
    backups.storage.refuse_in_drill(&session).await?;
    let Some((config_name, config)) = loads_by_itself(&session).await? else {
        return Ok(None);
    };
    let (record, _) = backups
        .schedules
        .read_record(&session, &config_name)
        .await?;
    let Some(url) = record.newest_url() else {
        return Ok(None);
    };
    let was_loaded = last_url == Some(url);
    if !backups.loaded_snapshot.gives_way_to(url, was_loaded) {
        return Ok(None);
    }
    let origin = Origin {
        config_name,
        url: url.to_owned(),
        by_itself: true,
    };
    Ok(Some((config, origin)))
}

/// The schedule with `autoload_enabled`; at most one has it.
pub(super) async fn loads_by_itself(session: &Session) -> Result<Option<(String, Config)>> {
    for name in session.reader.list(CONFIGS).await? {
        // An unreadable schedule does not block the others.
        if let Ok(Some((config, _))) = read_config(session, &name).await
            && config.autoload_enabled
        {
            return Ok(Some((name, config)));
        }
    }
    Ok(None)
}
