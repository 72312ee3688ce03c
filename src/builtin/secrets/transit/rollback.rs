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
    let mut lost = versions(&live, &*rollback.live).await?;
    let is_same = |a: &Value, b: &Value| a["time"] == b["time"] && a["hmac_key"] == b["hmac_key"];
    lost.retain(|number, version| old.get(number).is_none_or(|old| !is_same(old, version)));
    let (Some(&first), Some(&last)) = (lost.keys().next(), lost.keys().next_back()) else {
        return Ok(());
    };
    let numbers = match first == last {
        true => format!("version {first} is"),
        false => format!("versions {first} to {last} are"),
    };
    let effect = format!("{numbers} lost, so what clients encrypted or signed since is unusable");
    rollback.undoes(KIND, &shown, effect);
    let form = |it: &Key| {
        (
            it.type_code,
            it.key_size,
            it.derived,
            it.convergent_encryption,
        )
    };
    if !old.is_empty() && restored.latest_version == first - 1 && form(&restored) == form(&live) {
        let mut merged = Key {
            latest_version: last,
            imported: live.imported,
            ..restored
        };
        for (number, version) in lost {
            let version = Version::deserialize(version).map_err(|_| malformed(Key::KIND))?;
            merged.keys.insert(number.to_string(), version);
        }
        return merged.save(&*rollback.restored).await;
    }
    // A key has one unbroken range of versions, and clients hold ciphertexts of the live ones.
    rollback.kept.extend([path, archive_path(name)]);
    if !old.is_empty() {
        let effect = "the snapshot's versions do not lead up to the present ones, so the key stays \
                      as it is now, with its settings";
        (rollback.side_effects).push(Consequence::new(KIND, shown, effect));
    }
    Ok(())
}

/// Those that are not trimmed, by number.
async fn versions(key: &Key, storage: &dyn Storage) -> Result<BTreeMap<i64, Value>, VaultError> {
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
