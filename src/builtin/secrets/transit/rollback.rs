//! The versions that a restore would lose, and their merge into the snapshot's keys.

use std::collections::BTreeMap;

use serde::Deserialize as _;
use serde_json::{Value, json};

use super::key::{Key, POLICIES, archive_path, policy_path};
use super::version::Version;
use crate::logical::{Consequence, External, Rollback, Storage, VaultError, malformed};
use crate::stored::Stored as _;

pub(super) const EXTERNAL: External = External {
    compare: |rollback| Box::pin(compare(rollback)),
    databases: None,
};

const KIND: &str = "transit key";

/// By number.
type Versions = BTreeMap<i64, Value>;

async fn compare(mut rollback: Rollback) -> Result<Rollback, VaultError> {
    for name in rollback.live.list(POLICIES).await? {
        compare_key(&mut rollback, &name).await?;
    }
    Ok(rollback)
}

async fn compare_key(rollback: &mut Rollback, name: &str) -> Result<(), VaultError> {
    let (path, shown) = (policy_path(name), format!("keys/{name}"));
    let Some(live) = Key::get(&*rollback.live, &path).await? else {
        return Ok(());
    };
    let restored = Key::get(&*rollback.restored, &path).await?;
    let restored = restored.unwrap_or_default();
    let old = versions(&restored, &*rollback.restored).await?;
    let present = versions(&live, &*rollback.live).await?;
    let lost = missing(&present, &old);
    let form = |it: &Key| {
        (
            it.type_code,
            it.key_size,
            it.derived,
            it.convergent_encryption,
        )
    };
    let continues = lost.keys().next().is_none_or(|first| {
        !old.is_empty() && restored.latest_version == first - 1 && form(&restored) == form(&live)
    });
    if let Some((first, last)) = lost.keys().next().zip(lost.keys().next_back()) {
        let numbers = match first == last {
            true => format!("version {first} is"),
            false => format!("versions {first} to {last} are"),
        };
        let effect =
            format!("{numbers} lost, so what clients encrypted or signed since is unusable");
        rollback.undoes(KIND, &shown, effect);
    }
    if !continues {
        // A key has one unbroken range of versions, and clients hold ciphertexts of the live ones.
        rollback.kept.extend([path, archive_path(name)]);
        if !old.is_empty() {
            let mut effect = "the snapshot's versions do not lead up to the present ones, so the \
                              key stays as it is now, with its settings"
                .to_owned();
            if !missing(&old, &present).is_empty() {
                let other = rename(rollback, restored, &old).await?;
                effect += &format!(
                    ". The snapshot's key comes back as {other:?}, and decrypts even versions that were \
                     retired or trimmed since: delete it if you do not need them"
                );
            }
            (rollback.side_effects).push(Consequence::new(KIND, shown, effect));
        }
        return Ok(());
    }
    merge(rollback, restored, &live, lost).await
}

/// Adds the `lost` versions and a raised `min_decryption_version` to the snapshot's key.
async fn merge(
    rollback: &mut Rollback,
    mut merged: Key,
    live: &Key,
    lost: BTreeMap<i64, &Value>,
) -> Result<(), VaultError> {
    let (then, now) = (merged.min_decryption_version, live.min_decryption_version);
    let is_raised = then < now && 1 < now;
    if lost.is_empty() && !is_raised {
        return Ok(());
    }
    if is_raised {
        let effect = format!(
            "min_decryption_version goes back from {now} to {then}, so retired versions decrypt again"
        );
        rollback.undoes(
            "transit minimum version",
            &format!("keys/{}", live.name),
            effect,
        );
        merged.min_decryption_version = now;
        if merged.min_encryption_version != 0 {
            merged.min_encryption_version = now.max(merged.min_encryption_version);
        }
    }
    for (number, version) in lost {
        let version = Version::deserialize(version).map_err(|_| malformed(Key::KIND))?;
        merged.keys.insert(number.to_string(), version);
        (merged.latest_version, merged.imported) = (number, live.imported);
    }
    merged.save(&*rollback.restored).await
}

/// Stores the snapshot's `key` under a free name, and returns that name.
async fn rename(rollback: &Rollback, mut key: Key, old: &Versions) -> Result<String, VaultError> {
    let (mut name, mut count) = (format!("{}-restored", key.name), 1);
    loop {
        let path = policy_path(&name);
        if rollback.restored.get(&path).await?.is_none() {
            let Some(other) = Key::get(&*rollback.live, &path).await? else {
                break;
            };
            // An earlier restore has brought it back, and this one keeps it like any newer key.
            if missing(old, &versions(&other, &*rollback.live).await?).is_empty() {
                return Ok(name);
            }
        }
        count += 1;
        name = format!("{}-restored-{count}", key.name);
    }
    let archive = key.archive(&*rollback.restored).await?;
    archive.put(&*rollback.restored, &archive_path(&name));
    key.name = name;
    key.put(&*rollback.restored, &policy_path(&key.name));
    Ok(key.name)
}

/// The versions of `all` that `others` lacks.
fn missing<'a>(all: &'a Versions, others: &Versions) -> BTreeMap<i64, &'a Value> {
    let is_same = |a: &Value, b: &Value| a["time"] == b["time"] && a["hmac_key"] == b["hmac_key"];
    let all = all.iter().map(|(number, version)| (*number, version));
    all.filter(|(number, version)| others.get(number).is_none_or(|it| !is_same(it, version)))
        .collect()
}

/// Those that are not trimmed.
async fn versions(key: &Key, storage: &dyn Storage) -> Result<Versions, VaultError> {
    if key.latest_version == 0 {
        return Ok(BTreeMap::new());
    }
    let numbers = key.archive_min_version..=key.latest_version;
    let mut versions = BTreeMap::from_iter(numbers.zip(key.archive(storage).await?.keys));
    for (number, version) in &key.keys {
        versions.extend(number.parse().map(|number| (number, json!(version))));
    }
    versions.retain(|number, _| 0 < *number);
    Ok(versions)
}
