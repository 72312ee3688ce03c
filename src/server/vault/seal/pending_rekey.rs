//! Accepts the key shares of a rekey that is in a sealed node's log, but not in its state.
//!
//! A node applies only what it knows to be committed, and it cannot learn more until it is unsealed.
//! The rekey may have been acknowledged, or may yet take effect, so both sets must unseal the node.
//! The new shares reveal nothing more here than on disk: their keyring decrypts the same entries.

use super::Seal;
use crate::barrier::{Barrier, KEYRING_PATH, STORED_ROOT_KEY_PATH, UNSEAL_KEY_PATH, UnsealKey};
use crate::types::{Operation, Transaction};
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{SEAL_CONFIG, plaintext};

/// The Shamir configurations that the pending rekeys would store.
pub(super) async fn configs(seal: &Seal) -> Vec<SealConfig> {
    let rekeys = pending(seal).await;
    let config = |rekey| SealConfig::parse(value_in(rekey, SEAL_CONFIG)?);
    rekeys.iter().filter_map(config).collect()
}

/// The unseal key of this node's state, if `key` is that of a pending rekey.
pub(super) async fn former_key(seal: &Seal, key: &UnsealKey) -> Option<UnsealKey> {
    let rekeys = pending(seal).await;
    let barrier = rekeys.iter().find_map(|rekey| {
        let root_key = key.open_root_key(value_in(rekey, STORED_ROOT_KEY_PATH)?);
        Barrier::open(&root_key.ok()?, value_in(rekey, KEYRING_PATH)?).ok()
    })?;
    let local = seal.backend.local();
    let copy = plaintext(&*local, &barrier, UNSEAL_KEY_PATH).await.ok()??;
    let (former, stored) = (
        UnsealKey::from_slice(&copy).ok()?,
        local.value(STORED_ROOT_KEY_PATH),
    );
    // OpenBao's seal migrations leave a copy of a retired key behind.
    former
        .open_root_key(&stored.await.ok()??)
        .ok()
        .map(|_| former)
}

async fn pending(seal: &Seal) -> Vec<Transaction> {
    match seal.backend.log() {
        Some(log) => log.unapplied_writes(UNSEAL_KEY_PATH).await,
        None => Vec::new(),
    }
}

fn value_in<'a>(transaction: &'a Transaction, path: &str) -> Option<&'a [u8]> {
    (transaction.operations.iter().rev()).find_map(|operation| match operation {
        Operation::Put { key, value } if key == path => Some(&value[..]),
        _ => None,
    })
}
