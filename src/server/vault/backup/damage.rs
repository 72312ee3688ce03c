//! `sys/storage/raft/lost-keys` and `sys/storage/raft/purge`: what a node's files lack, and what
//! they should no longer hold.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Call, Route};
use crate::logical::{Access, Schema, Secondary, bad, data};
use crate::membership::label::LEVEL_OF_HEALING;
use crate::types::Transaction;
use crate::vault::mounts::{MountStorage, MountTable};
use crate::vault::storage::{LOST_VALUE, bounded_count};
use crate::vault::{Response, Result, blocking, internal, object};

const LISTED_MAX: usize = 10_000;
/// Less than the time after which clients give up.
const PURGE_WAIT: Duration = Duration::from_secs(50);

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("storage/raft/lost-keys")
            .access(Access::Sudo)
            .about_this_node()
            .read(
                "raft-read-lost-keys",
                "Read this node's whole state, and list the entries that it has lost.",
            )
            .returns(LOST_KEYS)
            .run(list)
            .write("raft-discard-lost-keys", "Delete entries that are lost.")
            .takes(DISCARD_REQUEST)
            .run(discard),
        Route::new("storage/raft/purge")
            .access(Access::Sudo)
            .on_secondary(Secondary::WriteOnly)
            .write(
                "raft-purge",
                "Remove deleted and overwritten values from the files of all members.",
            )
            .takes(PURGE_REQUEST)
            .returns(PURGED)
            .run(purge),
    ]
}

async fn list(call: Call) -> Result<Response> {
    let reader = Arc::clone(&call.session.reader);
    let (keys, count, ranges) = blocking(move || {
        let mut lost = (reader.salvage().into_iter().flatten()).filter_map(|entry| match entry {
            Ok(pair) => (pair.value() == LOST_VALUE).then(|| pair.key().to_owned()),
            Err(key) => Some(key),
        });
        let keys = Vec::from_iter(lost.by_ref().take(LISTED_MAX));
        let count = keys.len() + lost.count();
        Ok((keys, count, reader.lost_ranges()))
    })
    .await?;
    let mounts = MountTable::read(&call.session).await?;
    let prefixes = Vec::from_iter(mounts.all().map(|it| (it.entry.data_prefix(), &it.entry)));
    let (session, mut paths) = (Arc::new(call.session.clone()), BTreeMap::new());
    for (prefix, mount) in &prefixes {
        let hook = mount.backend().and_then(|it| it.engine()?.lost);
        if let Some(lost) = hook.filter(|_| keys.iter().any(|key| key.starts_with(prefix))) {
            // The engine may have lost what it needs for this.
            let named = lost(MountStorage::of(Arc::clone(&session), mount)).await;
            let named = named.unwrap_or_default().into_iter();
            paths.extend(named.map(|(key, path)| (format!("{prefix}{key}"), path)));
        }
    }
    let describe = |key: &String| {
        let mut owners = prefixes.iter();
        let owner =
            owners.find_map(|(prefix, it)| Some((it.api_path(), key.strip_prefix(prefix)?)));
        let (mount, path) = owner.unwrap_or((String::new(), key));
        json!({"key": key, "mount": mount, "path": paths.get(key).map_or(path, String::as_str)})
    };
    let range = |(first, last)| json!({"first": first, "last": last});
    Ok(data(object(json!({
        "node_id": call.owner.backend.node_id(),
        "count": count,
        "keys": Value::from_iter(keys.iter().map(describe)),
        "ranges": Value::from_iter(ranges.into_iter().map(range)),
    }))))
}

async fn discard(call: Call) -> Result<Option<Response>> {
    call.storage.refuse_on_standby(&call.request)?;
    let keys = call.fields().texts("keys")?;
    if keys.is_empty() || bounded_count(&keys) < keys.len() {
        return bad("keys must list between 1 and 500 storage keys");
    }
    let is_forced = call.fields().boolean("force")? == Some(true);
    if 1 < call.owner.backend.servers().1.len() && !is_forced {
        return bad(
            "another member may have the last copy of these entries, and this would delete it: \
             start and unseal all members, and use force if the entries stay lost",
        );
    }
    let mut batch = call.session.batch();
    for key in &keys {
        if !call.session.has_lost(key).await {
            return bad(format!(
                "{key:?} is not a lost entry that can be deleted. If it is listed as lost, its \
                 table's .keys file is damaged too: restore a snapshot"
            ));
        }
        batch.delete(key);
    }
    if call.fields().boolean("dry_run")? == Some(true) {
        return Ok(Some(Response::default()));
    }
    batch.begin_removal();
    let response = call.storage.finish(batch, Response::default()).await?;
    Ok(response.inspect(|_| tracing::warn!(count = keys.len(), "discarded lost entries")))
}

async fn purge(call: Call) -> Result<Response> {
    call.storage.refuse_on_standby(&call.request)?;
    call.storage.require_level(LEVEL_OF_HEALING, "purge")?;
    let backend = &call.owner.backend;
    // Its index is new, so no earlier purge can pass for this one.
    backend.commit(Transaction::default()).await?;
    let applied = backend.local().applied_index();
    let index = match call.fields().count("index")? {
        0 => applied,
        index if index <= applied => index,
        _ => return bad("index is beyond the end of the log"),
    };
    // A loaded snapshot is a file on this node, and serves the values that are deleted since.
    let unloaded = match index == applied {
        true => call.owner.loaded_snapshot.remove_all(),
        false => Vec::new(),
    };
    let warning = |id| format!("the purge has unloaded the snapshot {id}, which held old values");
    let warnings = Vec::from_iter(unloaded.into_iter().map(warning));
    warnings.iter().for_each(|it| tracing::info!("{it}"));
    // A view keeps the tables that it reads from being removed.
    let storage = Arc::clone(&call.storage);
    drop(call);
    let deadline = Instant::now() + PURGE_WAIT;
    loop {
        let waiting = storage.log()?.purge(index)?;
        if waiting.is_empty() {
            let response = data(object(json!({"index": index})));
            return Ok(Response {
                warnings,
                ..response
            });
        }
        if deadline < Instant::now() {
            // A 503 would have the router and the clients begin another purge.
            return internal(&format!(
                "the purge has not finished on {}. It goes on wherever a member is unsealed, has \
                 no corrupt table, and has space for a copy of its state. To wait for it, run \
                 `operator raft purge -index={index}`",
                waiting.join(", ")
            ));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

const LOST_KEYS: Schema = Schema::new(
    "LostKeys",
    "node_id  string!    The node that answered.
     count    integer!   How many entries it has lost.
     keys     [object]!  The first 10,000 of them: the storage key, the mount, and the path in it.
     ranges   [object]!  The first and last key of each range in which even the keys are lost.",
);
const DISCARD_REQUEST: Schema = Schema::new(
    "DiscardRequest",
    "keys     [string]!  Storage keys. Each is then absent, even if it held a revocation or a denial.
     force    boolean    Proceed although the cluster has other members.
     dry_run  boolean    Only check the request.",
);
const PURGE_REQUEST: Schema = Schema::new(
    "PurgeRequest",
    "index               integer  Wait for the unfinished purge of this index, and begin no other.
     dr_operation_token  string   Authorizes the request on a DR secondary.",
);
const PURGED: Schema = Schema::new(
    "Purged",
    "index  integer!  No member's files hold a value that was dead at this log index.",
);
