//! The revocations and CRL numbers that a restore would take back, and how they are kept.

use std::collections::BTreeSet;

use super::acme;
use super::certificates::CERTIFICATES;
use super::crl::{self, CONFIG, Config, STATE, State};
use super::issuers::{DEFAULT_ISSUER, DEFAULT_KEY, ISSUERS, Issuer, KEYS, Key, Named as _};
use super::revocation::REVOKED;
use crate::logical::{Consequence, External, Rollback, VaultError, clock};
use crate::stored::{Stored as _, unix_seconds};

pub(super) const EXTERNAL: External = External {
    compare: |rollback| Box::pin(compare(rollback)),
    databases: None,
};

const REVOCATION: &str = "revocation";

async fn compare(mut rollback: Rollback) -> Result<Rollback, VaultError> {
    let known = BTreeSet::from_iter(rollback.restored.list(REVOKED).await?);
    for serial in rollback.live.list(REVOKED).await? {
        if !known.contains(&serial) {
            let name = format!("cert/{}", serial.replace('-', ":"));
            rollback.undoes(REVOCATION, &name, "the certificate is valid again");
            (rollback.kept).extend([REVOKED, CERTIFICATES].map(|it| format!("{it}{serial}")));
        }
    }
    let is_disabled = async |storage| Ok::<_, VaultError>(Config::read(storage).await?.disable);
    let has_crls = rollback.live.get(STATE).await?.is_some();
    if has_crls && is_disabled(&*rollback.restored).await? && !is_disabled(&*rollback.live).await? {
        rollback.undoes(
            REVOCATION,
            CONFIG,
            "the CRLs are disabled, so they list nothing",
        );
        rollback.kept.push(CONFIG.to_owned());
    }
    compare_numbers(&mut rollback).await?;
    keep_issuers(&mut rollback).await?;
    if !rollback.undone.is_empty() {
        crl::note_change(&*rollback.restored);
    }
    keep_keys(&mut rollback).await?;
    acme::keep_accounts(&mut rollback).await?;
    Ok(rollback)
}

async fn compare_numbers(rollback: &mut Rollback) -> Result<(), VaultError> {
    let live = State::get(&*rollback.live, STATE)
        .await?
        .unwrap_or_default();
    let restored = State::get(&*rollback.restored, STATE).await?;
    let restored = restored.unwrap_or_default();
    let next = |state: &State, issuer: &str| {
        let number = state
            .issuer_id_crl_map
            .get(issuer)
            .and_then(|id| state.crl_number_map.get(id));
        number.copied().unwrap_or(1)
    };
    let mut merged = restored.clone();
    for (issuer, id) in &live.issuer_id_crl_map {
        let (now, then) = (next(&live, issuer), next(&restored, issuer));
        if then < now {
            let effect = format!(
                "the next number goes back from {now} to {then}, so clients may keep a newer CRL"
            );
            rollback.undoes("CRL number", &format!("issuer/{issuer}/crl"), effect);
        }
        // Issuers can share a CRL, under different ids in the two states.
        for id in [id]
            .into_iter()
            .chain(restored.issuer_id_crl_map.get(issuer))
        {
            let number = merged.crl_number_map.entry(id.clone()).or_insert(now);
            *number = now.max(then).max(*number);
        }
        merged.issuer_id_crl_map.insert(issuer.clone(), id.clone());
    }
    for (issuer, id) in &restored.issuer_id_crl_map {
        let is_deleted = rollback
            .live
            .get(&format!("{ISSUERS}{issuer}"))
            .await?
            .is_none();
        if is_deleted && !live.issuer_id_crl_map.contains_key(issuer) {
            // Its last number went with it. No issuer signs a CRL each millisecond.
            let number = merged.crl_number_map.entry(id.clone()).or_default();
            *number = (*number).max(unix_seconds(clock::now()).saturating_mul(1000));
            let name = format!("issuer/{issuer}/crl");
            let effect = "the deleted issuer comes back, and its numbers may go back";
            rollback.undoes("CRL number", &name, effect);
            let effect = "the deleted issuer comes back, and its CRL may lack later revocations";
            (rollback.unavoidable).push(Consequence::new(REVOCATION, name, effect));
        }
    }
    if !rollback.undone.is_empty() {
        merged.put(&*rollback.restored, STATE);
    }
    Ok(())
}

/// A newer issuer must go on signing its CRL, and a revoked one must stay revoked.
async fn keep_issuers(rollback: &mut Rollback) -> Result<(), VaultError> {
    let (live, restored) = (&*rollback.live, &*rollback.restored);
    let (issuers, mut keeps_any) = (Issuer::all(restored).await?, false);
    for issuer in Issuer::all(live).await? {
        let mut kept = Issuer::clone(&issuer);
        match issuers.iter().find(|it| it.id == issuer.id) {
            Some(old) if old.revoked || !issuer.revoked => continue,
            Some(old) => kept.name.clone_from(&old.name),
            None if issuers.iter().any(|it| it.name == issuer.name) => {
                let path = format!("issuer/{}", kept.id);
                (rollback.side_effects).extend(unname(&mut kept.name, path));
            }
            None => {}
        }
        kept.put(restored, &format!("{ISSUERS}{}", kept.id));
        keeps_any = true;
    }
    let (now, then) = (
        Issuer::default_id(live).await?,
        Issuer::default_id(restored).await?,
    );
    if then.is_empty() && keeps_any {
        (rollback.kept).extend([DEFAULT_ISSUER, DEFAULT_KEY].map(str::to_owned));
    } else if now != then && !now.is_empty() {
        let effect = "the default issuer goes back, so this CRL lists another issuer's revocations";
        rollback.undoes(REVOCATION, "crl", effect);
        rollback.kept.push(DEFAULT_ISSUER.to_owned());
    }
    Ok(())
}

/// A newer key belongs to a newer issuer, or to a CSR that a CA may have signed already.
async fn keep_keys(rollback: &mut Rollback) -> Result<(), VaultError> {
    let issuers = Issuer::all(&*rollback.live).await?;
    let keys = Key::all(&*rollback.restored).await?;
    for key in Key::all(&*rollback.live).await? {
        if keys.iter().any(|it| it.id == key.id) {
            continue;
        }
        let (mut kept, path) = (Key::clone(&key), format!("key/{}", key.id));
        if issuers.iter().all(|it| it.key_id != key.id) {
            let effect = "the key is lost, so a certificate that is issued for its CSR is unusable";
            rollback.undoes("pending key", &path, effect);
        }
        if keys.iter().any(|it| it.name == key.name) {
            (rollback.side_effects).extend(unname(&mut kept.name, path));
        }
        kept.put(&*rollback.restored, &format!("{KEYS}{}", kept.id));
    }
    Ok(())
}

/// Clears a name that the snapshot has for something else.
fn unname(name: &mut String, path: String) -> Option<Consequence> {
    let name = Some(std::mem::take(name)).filter(|it| !it.is_empty())?;
    let effect =
        format!("it stays, but loses the name {name:?}, which the snapshot has for another");
    Some(Consequence::new("PKI name", path, effect))
}
