//! Opens a snapshot of this cluster's data with key shares, when the node's own keys and seal do
//! not: it comes from the other cluster of a DR pair, or from after the time of a volume image.

use std::sync::Arc;

use crate::barrier::{STORED_ROOT_KEY_PATH, UnsealKey};
use crate::logical::bad;
use crate::physical::Reader;
use crate::seal::combine;
use crate::vault::Result;
use crate::vault::auto_seal::{ArchiveSeal, emergency};
use crate::vault::backup::Backups;
use crate::vault::backup::archived::Archived;
use crate::vault::backup::external::is_own;
use crate::vault::seal::{decode_share, open_keyring};
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{Session, Unsealed};

/// The output of `operator init` in JSON has each of up to 255 shares twice.
const SHARES_MAX: usize = 2 * 255;

const WRONG: &str = "the key shares do not open this snapshot: give a threshold of the unseal or \
     recovery keys of its time";
const NEEDS_SEAL: &str = "the snapshot's root key is newer than this cluster's, and only its auto \
     seal opens that: restore it into a drill with that seal, and read the secrets there";
const UNRELATED: &str = "the snapshot is not from this cluster, its DR pair or a copy of them: \
     restore it into a drill, and read the secrets there";
const RETIRED: &str = "this node cannot verify a snapshot under another auto seal, unless its \
     recovery keys are this cluster's current key shares: restore it into a drill instead";

/// Combines key shares that are separated by commas.
pub(super) fn combined(text: &str) -> Result<UnsealKey> {
    let mut shares = Vec::new();
    for share in text.split(',').take(SHARES_MAX) {
        let Ok(share) = decode_share(share.trim()) else {
            return bad("a key share is neither hex nor base64");
        };
        if !shares.contains(&share) {
            shares.push(share);
        }
    }
    let key = match &shares[..] {
        [key] => Some(key.clone()),
        shares => combine(shares).ok(),
    };
    let key = key.and_then(|key| UnsealKey::from_slice(&key).ok());
    key.map_or_else(|| bad(WRONG), Ok)
}

/// The keys of `archived`, if `key` is its unseal or recovery key.
pub(super) async fn open(
    backups: &Backups,
    live: &Session,
    archived: &Archived,
    key: UnsealKey,
) -> Result<Arc<Unsealed>> {
    let entries = &archived.opening;
    let is_auto = SealConfig::read(entries)
        .await?
        .is_some_and(|it| it.is_auto());
    let root_key = match is_auto {
        true => emergency::root_key(entries, &key).await?,
        false => {
            (entries.value(STORED_ROOT_KEY_PATH).await?).and_then(|it| key.open_root_key(&it).ok())
        }
    };
    let opened = match root_key {
        Some(root_key) => {
            open_keyring(entries, &root_key, key.clone(), &backups.seal.seals()).await
        }
        None => backups.seal.reopen_or_unwrap(&live.unsealed, entries).await,
    };
    let keys = match opened {
        Ok(keys) if keys.unseal_key.matches(key.as_bytes()) => keys,
        Err(_) if is_auto => return bad(NEEDS_SEAL),
        _ => return bad(WRONG),
    };
    if !is_own(live, &keys) {
        return bad(UNRELATED);
    }
    // Without its key service nothing shows that the entries belong together, and a mixture could
    // show one mount's secrets under another's path. The holders of the current shares may see all.
    match is_auto {
        true if !live.unsealed.unseal_key.matches(key.as_bytes()) => return bad(RETIRED),
        true => {}
        false => archived.check_seal(ArchiveSeal::Shamir(key)).await?,
    }
    Ok(Arc::new(keys))
}
