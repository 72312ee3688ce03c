//! Reads Vault's `storage "file"`: the entry `a/b` is the file `a/_b`, which holds
//! `{"Value": "<base64>"}`.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;

use crate::physical::KEY_BYTES_MAX;
use crate::store::Entries;
use crate::types::Pair;

/// Vault's file storage has no limit, but no destination takes a larger entry.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Every entry below `root`. Changes nothing. Blocks.
pub(super) fn load(root: &Path) -> anyhow::Result<Entries> {
    let mut entries = Entries::default();
    let mut prefixes = vec![String::new()];
    while let Some(prefix) = prefixes.pop() {
        let folder = root.join(&prefix);
        let place = || format!("read {}", folder.display());
        ensure!(prefix.len() <= KEY_BYTES_MAX, "{}: too deep", place());
        for file in fs::read_dir(&folder).with_context(place)? {
            let path = file.with_context(place)?.path();
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
                bail!("{}: the name is not UTF-8", path.display());
            };
            match (path.is_dir(), name.strip_prefix('_')) {
                // The root of a volume, which only root may read.
                (true, _) if prefix.is_empty() && name == "lost+found" => {}
                (true, _) => prefixes.push(format!("{prefix}{name}/")),
                (false, Some(name)) => {
                    let value = read(&path).with_context(|| format!("read {}", path.display()))?;
                    if let Some(value) = value {
                        entries.put(Pair::new(&format!("{prefix}{name}"), &value));
                    }
                }
                // Vault cannot read such a file either.
                (false, None) => {}
            }
        }
    }
    Ok(entries)
}

/// `None` for an empty file, which a failed write leaves and Vault treats as absent.
fn read(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    #[derive(Deserialize)]
    struct Entry {
        #[serde(rename = "Value", deserialize_with = "Option::deserialize")]
        value: Option<String>,
    }
    ensure!(path.is_file(), "not a regular file");
    let mut json = Vec::new();
    File::open(path)?
        .take(FILE_BYTES_MAX)
        .read_to_end(&mut json)?;
    if json.is_empty() {
        return Ok(None);
    }
    let entry = serde_json::from_slice::<Entry>(&json).ok();
    let value = entry.and_then(|it| BASE64.decode(it.value.unwrap_or_default()).ok());
    value
        .map(Some)
        .context("not an entry of Vault's file storage, or over 64 MiB")
}
