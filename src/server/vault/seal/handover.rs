//! Leads a DR secondary's standbys from their root key to the one that replication installed.

use aws_lc_rs::digest::{SHA256, digest};
use zeroize::Zeroizing;

use crate::barrier::{Barrier, KEYRING_PATH, RootKey, UPGRADES, UnsealKey};
use crate::physical::Reader;
use crate::vault::Result;
use crate::vault::storage::decryption_failed;

/// How many changes of the root key a standby can follow at once.
const HANDOVERS_MAX: usize = 64;

/// Where the successor of `root_key` is stored, and the key that encrypts it. Like the other
/// entries below `core/upgrade/`, it is deleted after two minutes.
pub(crate) fn handover(root_key: &RootKey) -> Result<(String, UnsealKey)> {
    let derive = |purpose: &[u8]| {
        Zeroizing::new(
            digest(
                &SHA256,
                &Zeroizing::new([purpose, root_key.as_bytes()].concat()),
            )
            .as_ref()
            .to_vec(),
        )
    };
    let path = format!(
        "{UPGRADES}dr-{}",
        hex::encode(&derive(b"dr handover name")[..8])
    );
    Ok((
        path,
        UnsealKey::from_slice(&derive(b"dr handover key")).map_err(decryption_failed)?,
    ))
}

/// The root key that replication has put in the place of `held`, if any.
pub(crate) async fn handed_over_root_key(
    held: &RootKey,
    reader: &dyn Reader,
) -> Result<Option<RootKey>> {
    let mut root_key = held.clone();
    for _ in 0..HANDOVERS_MAX {
        let (path, key) = handover(&root_key)?;
        let Some(Ok(next)) = reader
            .value(&path)
            .await?
            .map(|stored| key.open_root_key(&stored))
        else {
            break;
        };
        let keyring = reader.value(KEYRING_PATH).await?;
        if keyring.is_some_and(|stored| Barrier::open(&next, &stored).is_ok()) {
            return Ok(Some(next));
        }
        root_key = next;
    }
    Ok(None)
}
