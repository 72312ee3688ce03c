//! The mount's configuration, the metadata of secrets, and lists.

use prost::Message;
use serde_json::Map;

use super::events::{CONFIG_WRITE, METADATA_DELETE, METADATA_PATCH, METADATA_WRITE};
use super::input::{self, DELETE_AFTER, SETTINGS};
use super::records::{Config, Time};
use super::store::{CONFIG, Mode, Secret, Store, own_key};
use crate::logical::{Context, Response, VaultError, bad, data, keys};

pub(super) async fn read_config(cx: Context) -> Result<Response, VaultError> {
    Ok(data(
        Store::of(&cx, Mode::Read).await?.config().await?.to_json(),
    ))
}

pub(super) async fn write_config(cx: Context) -> Result<(), VaultError> {
    let mut config = Store::of(&cx, Mode::Write).await?.config().await?;
    input::update(&cx, &mut config)?;
    cx.storage()
        .put(&own_key(cx.storage(), CONFIG), &config.encode_to_vec());
    cx.publish(&CONFIG_WRITE, "", "");
    Ok(())
}

/// As in OpenBao, a malformed `limit` also fails the operations that do not list.
fn check_limit(cx: &Context) -> Result<(), VaultError> {
    match cx.query("limit") {
        Some(text) if !text.is_empty() && text.parse::<i64>().is_err() => {
            bad("invalid limit: expected an integer")
        }
        _ => Ok(()),
    }
}

pub(super) async fn read(cx: Context) -> Result<Response, VaultError> {
    check_limit(&cx)?;
    let secret = Store::of(&cx, Mode::Read)
        .await?
        .secret(cx.param("path"))
        .await?;
    secret
        .exists
        .then(|| data(secret.metadata.to_json()))
        .ok_or(VaultError::NotFound)
}

pub(super) async fn write(cx: Context, is_patch: bool) -> Result<Response, VaultError> {
    let (store, fields) = (Store::of(&cx, Mode::Write).await?, cx.fields());
    let mut secret = store.secret(input::written_path(&cx)?).await?;
    let mut response = Response::default();
    if !fields.has("custom_metadata") && !SETTINGS.iter().any(|name| fields.has(name)) {
        return Ok(response);
    }
    // Only the mount's setting may be negative.
    fields.seconds(DELETE_AFTER)?;
    let mut settings = secret.metadata.settings();
    input::update(&cx, &mut settings)?;
    input::update_custom(&cx, &mut secret.metadata.custom_metadata, is_patch)?;
    if is_patch && !secret.exists {
        return Ok(super::nothing_to_patch());
    }
    let config = store.config().await?;
    check_cas(&cx, &config, &secret)?;
    for (name, is_mandated) in [
        ("cas_required", config.cas_required),
        ("metadata_cas_required", config.metadata_cas_required),
    ] {
        if is_mandated && fields.boolean(name)? == Some(false) {
            response.warnings.push(format!(
                "{name:?} set to false, but is mandated by backend config. This value will be ignored."
            ));
        }
    }
    response
        .warnings
        .extend(overridden(&cx, &settings, &config));
    let (metadata, now) = (&mut secret.metadata, Time::from(cx.now()));
    metadata.set(&settings);
    metadata.current_metadata_version = metadata.current_metadata_version.saturating_add(1);
    metadata.created_time.get_or_insert(now);
    metadata.updated_time = Some(now);
    store.save(&secret);
    let kind = match is_patch {
        true => &METADATA_PATCH,
        false => &METADATA_WRITE,
    };
    cx.publish(kind, cx.param("path"), "");
    Ok(response)
}

/// A warning for each limit of the request that the mount's `config` overrides.
fn overridden(cx: &Context, own: &Config, config: &Config) -> Vec<String> {
    let seconds = |it: &Config| it.delete_version_after.unwrap_or_default().seconds;
    let is_shorter = seconds(config) != 0 && seconds(own) != 0 && seconds(config) < seconds(own);
    let is_larger = (1..config.max_versions).contains(&own.max_versions);
    let limits = [("max_versions", is_larger), (DELETE_AFTER, is_shorter)];
    let limits = limits
        .into_iter()
        .filter(|(name, it)| *it && cx.fields().has(name));
    let warning = |(name, _)| {
        let value = &config.to_json()[name];
        format!("the mount's {name} of {value} applies to this secret instead of its own")
    };
    limits.map(warning).collect()
}

fn check_cas(cx: &Context, config: &Config, secret: &Secret) -> Result<(), VaultError> {
    if !cx.fields().has("metadata_cas") {
        return match config.metadata_cas_required || secret.metadata.metadata_cas_required {
            true => bad("metadata check-and-set parameter required for this call"),
            false => Ok(()),
        };
    }
    match cx.fields().count("metadata_cas")? == secret.metadata.current_metadata_version {
        true => Ok(()),
        false if secret.exists => {
            bad("metadata check-and-set parameter does not match the current version")
        }
        false => bad("metadata_cas must be 0 when creating new metadata"),
    }
}

pub(super) async fn delete(cx: Context) -> Result<(), VaultError> {
    check_limit(&cx)?;
    let store = Store::of(&cx, Mode::Write).await?;
    let secret = store.secret_to_remove(cx.param("path")).await?;
    if secret.exists {
        store.remove(&secret);
        cx.publish(&METADATA_DELETE, cx.param("path"), "");
    }
    Ok(())
}

pub(super) async fn list(cx: Context, is_detailed: bool) -> Result<Response, VaultError> {
    let (store, root) = (Store::of(&cx, Mode::Read).await?, cx.param("path"));
    let names = cx
        .list(|folder, page| store.list(format!("{root}/{folder}"), page))
        .await?;
    if !is_detailed {
        return keys(names);
    }
    let mut details = Map::new();
    for name in &names {
        let secret = store.secret(&format!("{root}/{name}")).await?;
        let metadata = secret.exists.then(|| secret.metadata.to_json());
        details.insert(name.clone(), metadata.unwrap_or_default().into());
        tokio::task::consume_budget().await;
    }
    let mut response = keys(names)?;
    response
        .data
        .get_or_insert_default()
        .insert("key_info".to_owned(), details.into());
    Ok(response)
}
