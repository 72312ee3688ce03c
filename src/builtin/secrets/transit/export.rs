//! Lets keys leave: `export`, `backup` and `restore`.

use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::key::{Archive, Key, policy_path};
use super::version::{KeyType, Version};
use crate::crypto::{KeyKind, from_base64, to_base64, to_pem};
use crate::logical::fairness::compute_all;
use crate::logical::{Context, Reply, Response, VaultError, bad, data, is_generic_name, object};
use crate::stored::{decode, time_text};

const PRIVATE: [&str; 3] = ["encryption-key", "signing-key", "hmac-key"];
const PUBLIC: [&str; 2] = ["public-key", "certificate-chain"];

pub(super) async fn export(cx: Context) -> Result<Reply, VaultError> {
    let (part, format) = (
        cx.param("type").to_owned(),
        cx.query("format").unwrap_or_default(),
    );
    if !PRIVATE.contains(&&*part) && !PUBLIC.contains(&&*part) {
        return bad(format!("invalid export type: {part}"));
    } else if !["", "raw", "der", "pem"].contains(&format) {
        return bad(format!("invalid format: {format}"));
    }
    let key = Key::find(&cx).await?.ok_or(VaultError::NotFound)?;
    let key_type = key.key_type()?;
    if !key.exportable && PRIVATE.contains(&&*part) {
        return bad("private key material is not exportable");
    }
    key.check_usable()
        .map_err(|error| VaultError::Internal(error.to_string()))?;
    if part == "encryption-key" && !key_type.encrypts() {
        return bad("encryption not supported for the key");
    } else if ["signing-key", PUBLIC[1]].contains(&&*part) && !matches!(key_type, KeyType::Pair(_))
    {
        return bad("signing not supported for the key");
    }
    let only = match cx.param("version") {
        "" => None,
        "latest" => Some(key.latest_version),
        text => Some(
            text.trim_start_matches('v')
                .parse()
                .or_else(|_| bad("invalid key version"))?,
        ),
    };
    only.map(|number| key.version(number)).transpose()?;
    let format = format.to_owned();
    let wanted = |number: &&String| only.is_none_or(|only| only.to_string() == **number);
    let (numbers, name) = (
        Vec::from_iter(key.keys.keys().filter(wanted).cloned()),
        key.name.clone(),
    );
    let versions = numbers.into_iter().map(move |number| {
        let text = exported(key_type, &key.keys[&number], &part, &format)?;
        Ok((number, text.into()))
    });
    let versions = compute_all(cx.source(), versions);
    Ok(Reply::defer(async move {
        let keys: Result<Map<_, _>, VaultError> = versions.await?.into_iter().collect();
        Ok(data(object(
            json!({"name": name, "type": key_type.name(), "keys": keys?}),
        )))
    }))
}

fn exported(
    key_type: KeyType,
    version: &Version,
    part: &str,
    format: &str,
) -> Result<String, VaultError> {
    let unavailable = || VaultError::Internal(format!("the key has no {part} in that format"));
    let (is_raw, is_public) = (["", "raw"].contains(&format), part == "public-key");
    let kind = match key_type {
        _ if part == "certificate-chain" => {
            return Some(certificate_chain(version))
                .filter(|it| !it.is_empty())
                .ok_or_else(unavailable);
        }
        _ if part == "hmac-key" && is_raw => return version.hmac_key(key_type).map(to_base64),
        KeyType::Pair(KeyKind::Ed25519) if is_raw && is_public => {
            return Ok(to_base64(version.public_key(KeyKind::Ed25519)?.bytes()));
        }
        KeyType::Pair(kind) if part != "hmac-key" && !is_raw => kind,
        KeyType::Pair(kind) if kind != KeyKind::Ed25519 && format.is_empty() => kind,
        _ if is_raw && !is_public && key_type.derives() => return version.bytes().map(to_base64),
        _ => return Err(unavailable()),
    };
    let (label, der) = match format {
        _ if is_public => ("PUBLIC KEY", version.public_key(kind)?.to_der()?.into()),
        "" => version.private_key(kind)?.traditional()?,
        _ => ("PRIVATE KEY", version.private_key(kind)?.pkcs8()?),
    };
    Ok(match (format, kind) {
        ("der", _) => to_base64(der),
        (_, KeyKind::Rsa(_)) => to_pem(label, &der),
        _ => to_pem(label, &der).trim_end().to_owned(),
    })
}

pub(super) fn certificate_chain(version: &Version) -> String {
    let chain = version
        .other
        .get("certificate_chain")
        .and_then(Value::as_array);
    let pem = |der: &Value| Some(to_pem("CERTIFICATE", &from_base64(der.as_str()?, "").ok()?));
    let blocks: String = chain.into_iter().flatten().filter_map(pem).collect();
    blocks.trim_end().to_owned()
}

pub(super) async fn back_up(cx: Context) -> Result<Response, VaultError> {
    let refuse = |text: &str| Err(VaultError::Internal(text.to_owned()));
    let mut key = match Key::for_update(&cx).await? {
        None => return refuse(&format!("key {:?} not found", cx.param("name"))),
        Some(key) if key.soft_deleted => return refuse("refusing to use soft-deleted key"),
        Some(key) if !key.exportable => return refuse("exporting is disallowed on the policy"),
        Some(key) if !key.allow_plaintext_backup => {
            return refuse("plaintext backup is disallowed on the policy");
        }
        Some(key) => key,
    };
    key.backup_info = json!({"time": time_text(cx.now()), "version": key.latest_version});
    let archive = key.archive(cx.storage()).await?;
    let archive = key.save_with(cx.storage(), archive)?;
    let json = Zeroizing::new(json!({"policy": key, "archived_keys": archive}).to_string());
    Ok(data(object(json!({"backup": to_base64(json)}))))
}

pub(super) async fn restore(cx: Context) -> Result<(), VaultError> {
    let (fields, refuse) = (cx.fields(), |text: String| VaultError::Internal(text));
    let text = Zeroizing::new(fields.text("backup")?);
    if text.is_empty() {
        return bad("'backup' must be supplied");
    }
    let parse = || {
        let backup: Value = serde_json::from_slice(&from_base64(&text, "").ok()?).ok()?;
        let part = |name: &str| Some(Zeroizing::new(backup.get(name)?.to_string()));
        let key: Key = decode(part("policy")?.as_bytes()).ok()?;
        let archive = part("archived_keys").and_then(|it| decode::<Archive>(it.as_bytes()).ok());
        Some((key, archive.unwrap_or_default()))
    };
    let (mut key, archive) = parse().ok_or_else(|| refuse("the backup is invalid".to_owned()))?;
    let names = [cx.param("name").to_owned(), fields.text("name")?, key.name];
    key.name = names
        .into_iter()
        .find(|name| !name.is_empty())
        .unwrap_or_default();
    if !is_generic_name(&key.name) {
        return Err(refuse(format!("invalid key name {:?}", key.name)));
    }
    let present = cx.storage().get_for_update(&policy_path(&key.name)).await?;
    if present.is_some() && fields.boolean("force")? != Some(true) {
        return Err(refuse(format!("key {:?} already exists", key.name)));
    }
    key.key_type()?;
    // OpenBao would store the key under this prefix, and format its ciphertexts by this template.
    key.unknown
        .retain(|name, _| !["storage_prefix", "version_template"].contains(&&**name));
    key.restore_info = json!({"time": time_text(cx.now()), "version": key.latest_version});
    key.save_with(cx.storage(), archive).map(drop)
}
