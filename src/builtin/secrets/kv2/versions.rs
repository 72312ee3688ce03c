//! Reads, writes and deletes the versions of a secret.

use std::borrow::Cow;

use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::events::{DATA_DELETE, DATA_PATCH, DATA_WRITE, DELETE, DESTROY, UNDELETE};
use super::input;
use super::records::{Config, Time};
use super::store::{Mode, Secret, Store, upgrade_info};
use crate::logical::{
    Context, Encoded, EventType, Reply, Response, VaultError, bad, data, malformed, object,
};

type Data = Map<String, Value>;
type Json = Zeroizing<Vec<u8>>;

pub(super) async fn read(cx: Context) -> Result<Reply, VaultError> {
    let (secret, number, json) = find(&cx).await?;
    let is_object = |json: &&Json| Encoded::check::<IgnoredAny>(json).is_some();
    let Some(json) = json.as_ref().filter(is_object) else {
        let (metadata, data) = decode(&secret, number, json)?;
        return Ok(respond(metadata, "data", data).into());
    };
    let metadata = serde_json::to_vec(&secret.metadata.describe(number));
    let metadata = metadata.expect("plain fields always encode");
    let parts = [
        br#"{"data":"#,
        json.trim_ascii_end(),
        br#","metadata":"#,
        &metadata,
        b"}",
    ];
    Ok(Reply::Encoded(Encoded {
        data: parts.concat().into(),
        lease_duration: 0,
    }))
}

pub(super) async fn subkeys(cx: Context) -> Result<Response, VaultError> {
    let depth = match input::query_integer(&cx, "depth")? {
        0 => i64::MAX,
        depth => depth,
    };
    let (secret, number, json) = find(&cx).await?;
    let (metadata, data) = decode(&secret, number, json)?;
    Ok(respond(
        metadata,
        "subkeys",
        data.map(|data| without_values(data, depth)),
    ))
}

/// The secret, and the number and [`content`] of the requested version.
async fn find(cx: &Context) -> Result<(Secret, u64, Option<Json>), VaultError> {
    let asked = input::query_integer(cx, "version")?;
    let store = Store::of(cx, Mode::Read).await?;
    let secret = store.secret(cx.param("path")).await?;
    let number = match asked {
        ..=0 => secret.metadata.current_version,
        number => number.cast_unsigned(),
    };
    let json = content(&store, &secret, number, cx.now().into()).await?;
    Ok((secret, number, json))
}

/// A version's data, unless it is deleted or destroyed.
async fn content(
    store: &Store<'_>,
    secret: &Secret,
    number: u64,
    now: Time,
) -> Result<Option<Json>, VaultError> {
    let version = secret.metadata.versions.get(&number);
    match version.ok_or(VaultError::NotFound)?.is_readable(now) {
        true => store.read_version(secret, number).await.map(Some),
        false => Ok(None),
    }
}

/// A version's metadata and [`content`] as trees.
fn decode(
    secret: &Secret,
    number: u64,
    json: Option<Json>,
) -> Result<(Value, Option<Data>), VaultError> {
    let data = json.map(|json| serde_json::from_slice(&json).map(Option::unwrap_or_default));
    let data = data.transpose().map_err(|_| malformed("the secret"))?;
    Ok((json!(secret.metadata.describe(number)), data))
}

async fn version(
    store: &Store<'_>,
    secret: &Secret,
    number: u64,
    now: Time,
) -> Result<(Value, Option<Data>), VaultError> {
    decode(secret, number, content(store, secret, number, now).await?)
}

fn respond(metadata: Value, name: &str, content: Option<Data>) -> Response {
    let status = content.is_none().then_some(404);
    let fields = [
        ("metadata".to_owned(), metadata),
        (name.to_owned(), content.into()),
    ];
    Response {
        status,
        ..data(Map::from_iter(fields))
    }
}

fn without_values(mut data: Data, depth: i64) -> Data {
    for value in data.values_mut() {
        if let Value::Object(inner) = value.take()
            && 1 < depth
            && !inner.is_empty()
        {
            *value = without_values(inner, depth - 1).into();
        }
    }
    data
}

/// One new version of a secret.
struct Write<'a> {
    cx: &'a Context,
    store: Store<'a>,
    config: Config,
    secret: Secret,
    now: Time,
}

impl<'a> Write<'a> {
    async fn begin(cx: &'a Context) -> Result<Self, VaultError> {
        let store = Store::of(cx, Mode::Write).await?;
        Ok(Self {
            cx,
            config: store.config().await?,
            secret: store.secret(input::written_path(cx)?).await?,
            store,
            now: cx.now().into(),
        })
    }

    fn check_cas(&self, cas: Option<Value>) -> Result<(), VaultError> {
        let metadata = &self.secret.metadata;
        match cas.map(|cas| input::integer("cas", &cas)) {
            Some(Err(_)) => bad("error parsing check-and-set parameter"),
            Some(Ok(cas)) if u64::try_from(cas) != Ok(metadata.current_version) => {
                bad("check-and-set parameter did not match the current version")
            }
            None if self.config.cas_required || metadata.cas_required => {
                bad("check-and-set parameter required for this call")
            }
            _ => Ok(()),
        }
    }

    fn finish(mut self, kind: &'static EventType, content: &Data) -> Response {
        let json = std::mem::take(&mut *Encoded::json(content));
        self.store
            .add_version(&mut self.secret, &self.config, json, self.now);
        publish(self.cx, kind, &self.secret, "");
        let metadata = &self.secret.metadata;
        data(
            metadata
                .version_json(metadata.current_version)
                .map(object)
                .unwrap_or_default(),
        )
    }
}

/// `changed` is a JSON list of version numbers, for the types that have one.
fn publish(cx: &Context, kind: &'static EventType, secret: &Secret, changed: &str) {
    let (current, oldest) = (
        secret.metadata.current_version,
        secret.metadata.oldest_version,
    );
    cx.publish(
        kind,
        cx.param("path"),
        &format!("{current} {oldest} {changed}"),
    );
}

fn data_and_cas(cx: &Context) -> Result<(Cow<'_, Data>, Option<Value>), VaultError> {
    let cas = input::map(cx, "options")?.and_then(|options| options.get("cas").cloned());
    match input::map(cx, "data")? {
        Some(data) => Ok((data, cas)),
        None => bad("no data provided"),
    }
}

pub(super) async fn write(cx: Context) -> Result<Response, VaultError> {
    let write = Write::begin(&cx).await?;
    let (content, cas) = data_and_cas(&cx)?;
    write.check_cas(cas)?;
    Ok(write.finish(&DATA_WRITE, &content))
}

pub(super) async fn patch(cx: Context) -> Result<Response, VaultError> {
    let write = Write::begin(&cx).await?;
    let (changes, cas) = data_and_cas(&cx)?;
    if !write.secret.exists {
        return Ok(super::nothing_to_patch());
    }
    write.check_cas(cas)?;
    let current = write.secret.metadata.current_version;
    Ok(
        match version(&write.store, &write.secret, current, write.now).await? {
            (_, Some(content)) => {
                write.finish(&DATA_PATCH, &merge_patch(content, changes.into_owned()))
            }
            (metadata, None) => Response {
                status: Some(404),
                ..data(object(metadata))
            },
        },
    )
}

/// RFC 7396.
fn merge_patch(mut target: Data, changes: Data) -> Data {
    for (name, change) in changes {
        let value = match (target.remove(&name), change) {
            (_, Value::Null) => continue,
            (Some(Value::Object(old)), Value::Object(change)) => merge_patch(old, change).into(),
            (_, Value::Object(change)) => merge_patch(Map::new(), change).into(),
            (_, value) => value,
        };
        target.insert(name, value);
    }
    target
}

/// Writes the snapshot's current version as a new one, so that no history is lost.
pub(super) async fn recover(cx: Context, snapshot: Context) -> Result<Response, VaultError> {
    let write = Write::begin(&cx).await?;
    write.check_cas(cx.query("cas").map(|cas| json!(cas)))?;
    match recoverable(snapshot).await {
        Ok(Some(content)) => Ok(write.finish(&DATA_WRITE, &content)),
        Ok(None) => bad("the secret's current version is deleted or destroyed in the snapshot"),
        Err(VaultError::NotFound) => bad("the snapshot holds no such secret in this mount"),
        Err(error) => Err(error),
    }
}

async fn recoverable(snapshot: Context) -> Result<Option<Data>, VaultError> {
    let (storage, path) = (snapshot.storage(), snapshot.param("path"));
    // The snapshot may be older than the upgrade from version 1.
    if !upgrade_info(storage, Mode::Read).await?.done
        && !path.starts_with(storage.backend_uuid())
        && let Some(json) = storage.get(path).await?
    {
        return serde_json::from_slice(&json).map_err(|_| malformed(path));
    }
    let store = Store::open(storage, Mode::Read).await?;
    let secret = store.secret(path).await?;
    Ok(version(
        &store,
        &secret,
        secret.metadata.current_version,
        snapshot.now().into(),
    )
    .await?
    .1)
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Change {
    DeleteCurrent,
    Delete,
    Undelete,
    Destroy,
}

/// Versions that do not exist or are destroyed are skipped.
pub(super) async fn change(cx: Context, change: Change) -> Result<(), VaultError> {
    let (store, now) = (Store::of(&cx, Mode::Write).await?, Time::from(cx.now()));
    let mut secret = store.secret(cx.param("path")).await?;
    let numbers = match change {
        Change::DeleteCurrent => vec![secret.metadata.current_version],
        _ => input::written_path(&cx).and_then(|_| input::versions(&cx))?,
    };
    match change {
        _ if !numbers.is_empty() => {}
        Change::Destroy => return bad("no version number provided"),
        _ => return bad("No version number provided"),
    }
    let expiry = secret.metadata.deletion_time(&store.config().await?, now);
    let mut changed = Vec::new();
    for number in numbers {
        let Some(version) = secret.metadata.versions.get_mut(&number) else {
            continue;
        };
        let before = version.clone();
        match change {
            _ if version.destroyed => continue,
            Change::Destroy => {
                version.destroyed = true;
                store.erase_version(&secret, number);
            }
            Change::Undelete => {
                version.deletion_time = expiry;
                (version.explicit_deletion_time, version.deleted_by) = (None, None);
            }
            Change::Delete | Change::DeleteCurrent => {
                if version.is_readable(now) {
                    version.deletion_time = Some(now);
                }
                version.explicit_deletion_time = version.deletion_time;
            }
        }
        changed.extend((secret.metadata.versions[&number] != before).then_some(number));
    }
    if !changed.is_empty() {
        if change != Change::Undelete {
            cx.storage().begin_removal();
        }
        store.save(&secret);
        let kind = match change {
            Change::DeleteCurrent => &DATA_DELETE,
            Change::Delete => &DELETE,
            Change::Undelete => &UNDELETE,
            Change::Destroy => &DESTROY,
        };
        publish(&cx, kind, &secret, &json!(changed).to_string());
    }
    Ok(())
}
