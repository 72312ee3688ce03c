//! The Holdfast versions that members run, and those that have served this cluster's data.

use std::sync::Arc;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::logical::{Schema, data};
use crate::membership::Label;
use crate::vault::storage::level::level_of;
use crate::vault::storage::{Committed, Session, Storage};
use crate::vault::tasks::{Tasks, Wake, When};
use crate::vault::tokens::Route;
use crate::vault::{Response, Result, object, rfc3339};

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Not `core/versions/`, where Vault would take them for versions of its own.
const HISTORY: &str = "core/holdfast/versions/";

#[derive(Deserialize, Serialize)]
struct Installed {
    version: String,
    timestamp_installed: String,
}

/// The version that a member has announced, without its feature level.
pub(crate) fn version_of(label: &Label) -> Option<&str> {
    label.program.split('+').next().filter(|it| !it.is_empty())
}

/// Adds `holdfast_version` and `feature_level` to the description of a member.
pub(crate) fn add_version(member: &mut Value, label: &Label) {
    if let Some(version) = version_of(label) {
        member["holdfast_version"] = version.into();
        member["feature_level"] = level_of(label).into();
    }
}

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("version-history")
            .list(
                "version-history",
                "List the versions that have been active.",
            )
            .returns(VERSION_HISTORY)
            .run(async |call| history(&call.session).await),
    ]
}

pub(crate) fn start(storage: &Arc<Storage>, tasks: &Tasks) {
    let task = ("version history", When::ServingClients, Wake::OnLeadership);
    tasks.spawn(task, storage, |storage, recorded_in: &mut Option<u64>| {
        Box::pin(async {
            // A restore replaces the history with that of the snapshot.
            let epoch = Some(storage.backend().local().restore_epoch());
            if *recorded_in != epoch && record(storage).await? {
                *recorded_in = epoch;
            }
            Ok(())
        })
    });
}

/// Returns whether the history has this version now.
async fn record(storage: &Storage) -> Result<bool> {
    let (session, key) = (storage.session().await?, format!("{HISTORY}{VERSION}"));
    if session.stored(&key).await?.is_some() {
        return Ok(true);
    }
    let installed = Installed {
        version: VERSION.to_owned(),
        timestamp_installed: rfc3339(SystemTime::now()),
    };
    let mut batch = session.batch();
    batch.expect(&key, None);
    batch.put(&key, json!(installed).to_string().as_bytes());
    Ok(storage.commit(batch).await? == Committed::Applied)
}

async fn history(session: &Session) -> Result<Response> {
    let mut history = Vec::<Installed>::new();
    for name in session.reader.list(HISTORY).await? {
        let stored = session.value(&format!("{HISTORY}{name}")).await?;
        history.extend(stored.and_then(|json| serde_json::from_slice(&json).ok()));
    }
    history.sort_by(|a, b| a.timestamp_installed.cmp(&b.timestamp_installed));
    let (mut keys, mut details) = (Vec::new(), Map::new());
    for installed in history {
        let about = json!({
            "timestamp_installed": installed.timestamp_installed,
            "previous_version": keys.last(),
            "build_date": "",
            "commit_date": "",
        });
        details.insert(installed.version.clone(), about);
        keys.push(installed.version);
    }
    Ok(data(object(json!({"keys": keys, "key_info": details}))))
}

const VERSION_HISTORY: Schema = Schema::new(
    "VersionHistory",
    "keys      [string]!  Holdfast versions, oldest first.
     key_info  {object}!  timestamp_installed and previous_version of each.",
);
