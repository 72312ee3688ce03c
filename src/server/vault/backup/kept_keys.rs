//! What a restore must not roll back: the seal and its wrapping key, the recovery keys, emergency
//! unseal, the revocation of batch tokens, and the count of encryptions.

use super::Backups;
use crate::barrier::keyring::BatchTokens;
use crate::barrier::{Barrier, Keyring, RootKey};
use crate::clock;
use crate::physical::Reader;
use crate::vault::auto_seal::{Shares, emergency, put_seal_under};
use crate::vault::storage::dr::Role;
use crate::vault::storage::key_usage::{BLOCK, KEY_USAGE};
use crate::vault::storage::seal_config::{SealConfig, read_seal_config};
use crate::vault::storage::{Batch, SEAL_CONFIG, Session, Unsealed, decryption_failed, malformed};
use crate::vault::{Result, rfc3339};

/// Entries that replace the archive's. `restored` holds the archive's keys, and receives the
/// ones that the cluster will have.
pub(super) async fn kept_keys(
    backups: &Backups,
    archive: &dyn Reader,
    restored: &mut Unsealed,
    force: bool,
) -> Result<Vec<(String, Vec<u8>)>> {
    let session = backups.storage.session().await?;
    let held = &session.unsealed;
    let (live, archived) = (held.barrier.keyring(), restored.barrier.keyring());
    let is_own = live.shares_key_with(archived, 1);
    let archived_shares = SealConfig::read(archive).await?;
    let archived_shares = archived_shares.ok_or_else(|| malformed(SEAL_CONFIG))?;
    let live_shares = read_seal_config(&session).await?;
    let keeps_settings = is_own || held.dr_role == Role::Primary;
    let had_emergency_unseal = emergency::is_enabled(archive, restored).await?;
    let emergency_unseal = match keeps_settings {
        true => emergency::is_enabled(&*session.reader, held).await?,
        false => had_emergency_unseal,
    };
    // The snapshot's recovery keys reveal all of its keys, and must open nothing newer.
    let is_exposed = had_emergency_unseal && !emergency_unseal;
    // Nothing tells the operator that an auto seal's shares changed, and a secondary may need
    // them to unseal. `force` asks for the snapshot's, if it has any and they would not decrypt.
    let is_auto = archived_shares.is_auto();
    // Without any, a Shamir cluster would depend on the seal that it has left.
    let needs_shares = archived_shares.secret_threshold == 0 && !live_shares.is_auto();
    let keeps_shares = (keeps_settings || needs_shares)
        && is_auto
        && 0 < live_shares.secret_threshold
        && (!force || emergency_unseal || archived_shares.secret_threshold == 0)
        && !held.unseal_key.matches(restored.unseal_key.as_bytes());
    let keyring = (is_own || is_exposed).then(|| with_revocation(live, archived, is_exposed));
    let keyring = keyring.flatten();
    let is_changed = keeps_shares || keyring.is_some();
    if is_changed {
        let root_key = match is_exposed && live_shares.is_auto() {
            // Standbys ask the key service for it.
            true if live.root_key() == archived.root_key() => RootKey::generate(),
            // Every standby opens the keyring under the live root key.
            _ => live.root_key().clone(),
        };
        let keyring = (keyring.as_ref().unwrap_or(archived)).with_root_key(root_key);
        restored.barrier = Barrier::new(keyring).map_err(decryption_failed)?;
    }
    let mut shares = archived_shares;
    if keeps_shares {
        (restored.unseal_key, shares) = (held.unseal_key.clone(), live_shares);
    }
    // The operator may retire the archive's seal or wrapping key next, or has already.
    let seal = match is_auto {
        true => backups.seal.seal_in_use(&session).await?,
        false => None,
    };
    let mut entries = Vec::new();
    // Without shares, only the archive's own seal can open it on a Shamir cluster.
    if (is_auto || is_changed) && (seal.is_some() || 0 < shares.secret_threshold) {
        let (keyring, mut batch) = (restored.barrier.keyring(), Batch::new(&restored.barrier));
        let shares = Shares {
            key: &restored.unseal_key,
            config: &shares,
            emergency_unseal,
        };
        put_seal_under(seal.as_ref(), &mut batch, keyring, shares).await?;
        entries = batch.into_puts();
    }
    entries.extend(usage(&session, &restored.barrier).await?);
    Ok(entries)
}

/// The archived keyring with the live one's restrictions on batch tokens; `None` if it has them.
fn with_revocation(live: &Keyring, archived: &Keyring, is_exposed: bool) -> Option<Keyring> {
    let (now, then) = (live.batch_tokens, archived.batch_tokens);
    if is_exposed || live.has_revoked_since(archived) {
        // None of the snapshot's keys may vouch for a token.
        let mut keyring = archived.with_next_term(rfc3339(clock::now()));
        keyring.batch_tokens = BatchTokens {
            term_min: keyring.active_term(),
            ..now
        };
        return Some(keyring);
    }
    let mut keyring = archived.copy();
    keyring.batch_tokens = BatchTokens {
        term_min: now.term_min.max(then.term_min),
        is_exposed: now.is_exposed || then.is_exposed,
    };
    (keyring.batch_tokens != then).then_some(keyring)
}

/// How often the key that the restore makes active has been used by now.
async fn usage(session: &Session, restored: &Barrier) -> Result<Option<(String, Vec<u8>)>> {
    let (live, term) = (
        session.unsealed.barrier.keyring(),
        restored.keyring().active_term(),
    );
    let count = match term {
        _ if !live.shares_key_with(restored.keyring(), term) => 0,
        // This node goes on using the rest of its block.
        _ if term == live.active_term() => session.encryptions().await?.saturating_add(BLOCK),
        _ => live.encryptions_of(term),
    };
    let entry = || {
        (
            KEY_USAGE.to_owned(),
            restored.encrypt(KEY_USAGE, &count.to_be_bytes()),
        )
    };
    Ok((0 < count).then(entry))
}
