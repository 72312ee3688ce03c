//! The keys, revocations and records that a restore would take back, and how they are kept.

use std::collections::BTreeSet;

use super::issuers::{Issuer, Issuers};
use super::krl;
use super::records::{RECORDS, Record};
use super::revocation::REVOKED;
use crate::logical::{Consequence, External, Rollback, VaultError, clock};
use crate::stored::Stored as _;

pub(super) const EXTERNAL: External = External {
    compare: |rollback| Box::pin(compare(rollback)),
    databases: None,
};

const KEY: &str = "SSH key";

async fn compare(mut rollback: Rollback) -> Result<Rollback, VaultError> {
    keep_issuers(&mut rollback).await?;
    let revoked = added(&rollback, REVOKED).await?;
    if !revoked.is_empty() {
        krl::note_change(&*rollback.restored);
    }
    for serial in revoked {
        let effect = "the certificate leaves the revocation list, so hosts accept it again";
        rollback.undoes("SSH revocation", &format!("cert/{serial}"), effect);
        rollback.kept.push(format!("{REVOKED}{serial}"));
    }
    let recorded = added(&rollback, RECORDS).await?;
    for serial in &recorded {
        let record = Record::get(&*rollback.live, &format!("{RECORDS}{serial}")).await?;
        rollback.kept.extend(record.iter().flat_map(Record::keys));
    }
    if let count @ 1.. = recorded.len() {
        let effect =
            format!("{count} certificates can no longer be revoked by serial_number or key_id");
        rollback.undoes("SSH records", "certs", effect);
    }
    Ok(rollback)
}

/// The names in `folder` that the snapshot lacks.
async fn added(rollback: &Rollback, folder: &str) -> Result<Vec<String>, VaultError> {
    let known = BTreeSet::from_iter(rollback.restored.list(folder).await?);
    let mut names = rollback.live.list(folder).await?;
    names.retain(|it| !known.contains(it));
    Ok(names)
}

async fn keep_issuers(rollback: &mut Rollback) -> Result<(), VaultError> {
    let live = Issuers::read(&*rollback.live).await?;
    let mut merged = Issuers::read(&*rollback.restored).await?;
    let (old, old_default) = (merged.all.clone(), merged.default.clone());
    let mut surviving = BTreeSet::new();
    for issuer in &live.all {
        let (mut kept, path) = (Issuer::clone(issuer), format!("issuer/{}", issuer.id));
        let is_name_taken = !kept.name.is_empty() && old.iter().any(|it| it.name == kept.name);
        if is_name_taken {
            kept.name.clear();
        }
        let kept = merged.add(kept);
        if old.iter().all(|it| it.id != kept.id) {
            let effect = "the key is lost, so nothing can sign for the hosts that trust only it";
            rollback.undoes(KEY, &path, effect);
            let effect = format!(
                "it loses the name {:?}, which the snapshot has for another",
                issuer.name
            );
            (rollback.side_effects)
                .extend(is_name_taken.then(|| Consequence::new(KEY, path, effect)));
        }
        if issuer.id == live.default {
            merged.default.clone_from(&kept.id);
        }
        surviving.insert(kept.id.clone());
    }
    for issuer in old.iter().filter(|it| !surviving.contains(&it.id)) {
        let path = format!("issuer/{}", issuer.id);
        (rollback.unavoidable).push(Consequence::new(KEY, path, "the deleted key comes back"));
    }
    if merged.default != old_default && !old_default.is_empty() {
        let effect = "the default issuer goes back to a key that hosts may no longer trust";
        rollback.undoes(KEY, "config/issuers", effect);
    }
    if !rollback.undone.is_empty() {
        merged.store(&*rollback.restored, clock::now());
    }
    Ok(())
}
