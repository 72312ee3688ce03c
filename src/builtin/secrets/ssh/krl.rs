//! The key revocation list that sshd reads (OpenSSH's `PROTOCOL.krl`).
//!
//! It is unsigned, so each node builds it from its own linearizable view. A change of the
//! revocations replaces a random marker in the same transaction, and a node builds the list once
//! for each marker.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use quick_cache::sync::Cache;
use ssh_key::encoding::{self, Encode as _};

use super::revocation::{REVOKED, Revocation};
use crate::crypto::{failed, from_base64, random};
use crate::logical::{Context, Raw, Storage, VaultError, malformed};
use crate::stored::Stored as _;

const MARKER: &str = "config/revocations-changed";

pub(super) fn note_change(storage: &dyn Storage) {
    storage.put(MARKER, hex::encode(random(16)).as_bytes());
    storage.begin_removal();
}

pub(super) async fn read(cx: Context) -> Result<Raw, VaultError> {
    static RECENT: LazyLock<Cache<Vec<u8>, Arc<[u8]>>> = LazyLock::new(|| Cache::new(64));
    let list = match cx.storage().get(MARKER).await? {
        Some(marker) => {
            RECENT
                .get_or_insert_async(&*marker, build(cx.storage()))
                .await?
        }
        None => build(cx.storage()).await?,
    };
    Ok(Raw {
        status: 200,
        content_type: "application/octet-stream",
        body: list.to_vec(),
    })
}

/// It fails on an unreadable revocation, so that a host keeps its last list.
async fn build(storage: &dyn Storage) -> Result<Arc<[u8]>, VaultError> {
    let (mut serials, mut changed) = (BTreeMap::<_, Vec<u8>>::new(), 0);
    for name in storage.list(REVOKED).await? {
        if let Some(revocation) = Revocation::get(storage, &[REVOKED, &name].concat()).await? {
            let serial = u64::from_str_radix(&name, 16).map_err(|_| malformed(Revocation::KIND))?;
            let key = from_base64(&revocation.signing_key, "a signing key")?.to_vec();
            serials.entry(key).or_default().extend(serial.to_be_bytes());
            changed = revocation.revocation_time.max(changed);
        }
        tokio::task::consume_budget().await;
    }
    let encoded = encode(&serials, changed).map_err(failed("encode the revocation list"))?;
    Ok(encoded.into())
}

/// The time of the last revocation is its version and its date, so all nodes serve the same bytes.
fn encode(serials_by_key: &BTreeMap<Vec<u8>, Vec<u8>>, changed: u64) -> encoding::Result<Vec<u8>> {
    const FORMAT_VERSION: u32 = 1;
    const CERTIFICATES: u8 = 1;
    const SERIAL_LIST: u8 = 0x20;
    let (flags, reserved, comment) = (0, "", "");
    let mut list = b"SSHKRL\n\0".to_vec();
    FORMAT_VERSION.encode(&mut list)?;
    list.extend([changed, changed, flags].map(u64::to_be_bytes).concat());
    reserved.encode(&mut list)?;
    comment.encode(&mut list)?;
    for (key, serials) in serials_by_key {
        let mut section = key.encode_vec()?;
        reserved.encode(&mut section)?;
        section.push(SERIAL_LIST);
        serials.encode(&mut section)?;
        list.push(CERTIFICATES);
        section.encode(&mut list)?;
    }
    Ok(list)
}
