//! Removes expired secret IDs, those of deleted roles, and accessors without a secret ID.
//! This only frees storage: a login refuses all of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::role::Role;
use super::secret_id::{Accessor, Folders, SecretId};
use crate::auth::roles;
use crate::logical::{
    Body, Context, Periodic, Reply, Response, Route, Schema, Step, Storage, VaultError,
};
use crate::stored::Stored;

const ENTRIES_PER_STEP: usize = 128;
/// A transaction carries the entries that it expects, and metadata can make them large.
const BYTES_PER_STEP: usize = 1 << 20;

pub(super) fn route() -> Route<Context> {
    Route::new("tidy/secret-id")
        .write("app-role-tidy-secret-id", "Remove expired secret IDs now.")
        .responds(202, Body::Data(Schema::NO_DATA))
        .run(async |_| {
            Ok(Reply::Tidy(Response {
                status: Some(202),
                warnings: vec!["Tidy operation successfully started.".to_owned()],
                ..Response::default()
            }))
        })
}

pub(super) const PERIODIC: Periodic = Periodic {
    interval: Duration::from_secs(60),
    start: || Step::transaction(|storage, _| plan(storage)),
};

/// Lists everything in one view, so that a newer entry is never taken for an orphan.
async fn plan(storage: Arc<dyn Storage>) -> Result<Vec<Step>, VaultError> {
    let (mut steps, mut owned) = (Vec::new(), BTreeSet::new());
    for name in storage.list(&roles::key("")).await? {
        owned.extend(
            Role::find(&*storage, &name)
                .await?
                .map(|role| role.folder()),
        );
        tokio::task::consume_budget().await;
    }
    for folders in [false, true].map(Folders::of) {
        let mut hmacs = BTreeSet::new();
        for name in storage.list(folders.secret_ids).await? {
            let folder = format!("{}{name}", folders.secret_ids);
            let names = storage.list(&folder).await?;
            let has_role = owned.contains(&folder);
            steps.extend(chunks(&folder, &names).map(|keys| secret_ids(keys, folders, has_role)));
            hmacs.extend(names);
        }
        let (hmacs, names) = (Arc::new(hmacs), storage.list(folders.accessors).await?);
        steps.extend(chunks(folders.accessors, &names).map(|keys| accessors(keys, hmacs.clone())));
    }
    Ok(steps)
}

fn chunks(folder: &str, names: &[String]) -> impl Iterator<Item = Vec<String>> {
    let chunks = names.chunks(ENTRIES_PER_STEP);
    chunks.map(move |names| names.iter().map(|name| format!("{folder}{name}")).collect())
}

fn secret_ids(mut keys: Vec<String>, folders: Folders, has_role: bool) -> Step {
    Step::transaction(move |storage, now| async move {
        let mut bytes = 0;
        while let Some(key) = keys.pop() {
            if let Some(entry) = SecretId::get(&*storage, &key).await?
                && !(has_role && entry.is_live(&*storage, folders, now).await?)
            {
                // A custom secret ID may be registered again meanwhile.
                bytes += storage
                    .get_for_update(&key)
                    .await?
                    .map_or(0, |json| json.len());
                entry.delete(&*storage, folders, &key).await?;
            }
            if BYTES_PER_STEP < bytes {
                return Ok(vec![secret_ids(keys, folders, has_role)]);
            }
        }
        Ok(Vec::new())
    })
}

fn accessors(keys: Vec<String>, hmacs: Arc<BTreeSet<String>>) -> Step {
    Step::transaction(move |storage, _| async move {
        for key in keys {
            let accessor = Accessor::get(&*storage, &key).await?;
            if accessor.is_some_and(|accessor| !hmacs.contains(&accessor.secret_id_hmac)) {
                storage.delete(&key);
            }
        }
        Ok(Vec::new())
    })
}
