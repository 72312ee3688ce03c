//! `snapshot-auto/adopt/NAME`: puts the files that a schedule did not write under its retention.

use std::collections::BTreeSet;

use serde_json::json;

use super::config::Config;
use super::continuous::{Stream, add_base, foreign_stream, open};
use super::record::{Record, snapshot_time};
use super::{CONFIGS, named};
use crate::depot::Objects;
use crate::logical::{Schema, bad, data};
use crate::vault::backup::Call;
use crate::vault::{Response, Result, VaultError, object};

/// Keeps the record within the size of an entry.
const FILES_MAX: usize = 1000;

pub(super) async fn adopt(call: Call) -> Result<Response> {
    let (name, config) = (call.param("name"), named(&call).await?);
    let schedules = &call.owner.schedules;
    let (is_dry_run, is_forced) = flags(&call)?;
    call.storage.refuse_on_standby(&call.request)?;
    call.storage.permit(&call.session).await?;
    schedules.follow_branch().await?;
    let (objects, keeper) = (open(&config)?, schedules.keeper(&config));
    let (place, prefix) = (objects.place(), &config.destination.file_prefix);
    let names = unowned(&call, &objects, &config).await?;
    let count = names.len().min(FILES_MAX);
    let (mut snapshots, mut streams, mut newest) = (Vec::new(), Vec::new(), (0, ""));
    for file in names.iter().take(FILES_MAX) {
        if Stream::is_of(file, prefix) {
            let (stream, time) = foreign_stream(&objects, file).await?;
            streams.push(stream);
            newest = newest.max((time, file));
        } else {
            snapshots.push(file.clone());
        }
    }
    let times = names
        .iter()
        .filter_map(|it| Some((snapshot_time(it, prefix)?, &**it)));
    let (newest, session) = (times.fold(newest, Ord::max), call.storage.session().await?);
    if schedules.branch(&session).await?.since < newest.0 && !is_forced {
        return bad(format!(
            "{place}{} was written after this cluster's branch began, so another cluster may \
             still use these files: pass force=true only if it is gone",
            newest.1
        ));
    }
    let change = |record: &mut Record| record.adopt((&place, &keeper), &snapshots, &streams);
    let (mut record, _) = schedules.read_record(&session, name).await?;
    change(&mut record);
    if !is_dry_run {
        call.storage.refuse_during_restore()?;
        record = schedules
            .record(name, change)
            .await?
            .ok_or(VaultError::NotFound)?;
        schedules
            .contest(&record.own_allowance(&objects, prefix), &streams)
            .await;
        tracing::warn!(name, count, "a snapshot schedule adopted older files");
    }
    let urls = |names: &[String]| Vec::from_iter(names.iter().map(|it| format!("{place}{it}")));
    let mut response = data(object(json!({
        "dry_run": is_dry_run,
        "adopted": urls(&names[..count]),
        "expiring": urls(&record.expiring(config.retain, &keeper)),
    })));
    if FILES_MAX < names.len() {
        let text = "there are further files: repeat the request after the next snapshot";
        response.warnings.push(text.to_owned());
    }
    // `snapshot rebuild` learns from the newest base that the histories are one.
    let history = record.streams(&place);
    if let Some(stream) = history.last().filter(|it| !is_dry_run && it.is_open())
        && let Some(base) = stream.bases.last()
    {
        let own = record.own_allowance(&objects, prefix);
        let stored = add_base(&own, (stream, history), base).await;
        response
            .warnings
            .extend(stored.err().map(|it| it.to_string()));
    }
    Ok(response)
}

/// `dry_run` and `force`. A mistyped one must not lead to deletions.
fn flags(call: &Call) -> Result<(bool, bool)> {
    let mut given = call.request.body.iter().flat_map(|it| it.keys());
    if given.any(|it| it != "dry_run" && it != "force") {
        return bad("the only fields are dry_run and force, so nothing was adopted");
    }
    let flag = |name| Ok::<_, VaultError>(call.fields().boolean(name)? == Some(true));
    Ok((flag("dry_run")?, flag("force")?))
}

/// The snapshots and streams with the schedule's prefix that no schedule of this cluster owns.
async fn unowned(call: &Call, objects: &Objects, config: &Config) -> Result<Vec<String>> {
    let prefix = &config.destination.file_prefix;
    let names = objects.top_level(prefix).await;
    let mut names = names.map_err(|error| VaultError::Internal(error.to_string()))?;
    // A view from after the listing has the record of every file in it.
    let (session, mut owned) = (call.storage.session().await?, BTreeSet::new());
    for schedule in session.reader.list(CONFIGS).await? {
        let (record, _) = call
            .owner
            .schedules
            .read_record(&session, &schedule)
            .await?;
        owned.extend(record.names(schedule != call.param("name")));
    }
    let is_backup =
        |name: &str| snapshot_time(name, prefix).is_some() || Stream::is_of(name, prefix);
    names.retain(|name| is_backup(name) && !owned.contains(name));
    Ok(names)
}

pub(super) const REQUEST: Schema = Schema::new(
    "AutoSnapshotAdoption",
    "dry_run  boolean  Only list the files.
     force    boolean  Also if another cluster has written there since this one's branch began.",
);
pub(super) const RESPONSE: Schema = Schema::new(
    "AutoSnapshotsAdopted",
    "dry_run   boolean!   Nothing was changed.
     adopted   [string]!  The URLs of the snapshots and streams that the schedule takes over.
     expiring  [string]!  The snapshots that retention deletes after the next one.",
);
