//! The accounts and binding keys that a restore would take back, and how they are kept.

use std::collections::BTreeSet;

use super::account::{ACCOUNTS, Account, THUMBPRINTS, Thumbprint, VALID};
use super::authorization::Status;
use super::binding::BINDING_KEYS;
use super::certificates::{self, CERTIFICATES};
use super::config::CONFIG;
use super::nonce;
use super::order::{self, Order};
use crate::logical::{Rollback, VaultError, clock};
use crate::stored::Stored as _;

const ACCOUNT: &str = "ACME account";
const BINDING_KEY: &str = "ACME binding key";

pub(crate) async fn keep_accounts(rollback: &mut Rollback) -> Result<(), VaultError> {
    for thumbprint in rollback.live.list(THUMBPRINTS).await? {
        let path = [THUMBPRINTS, &thumbprint].concat();
        let id = Thumbprint::get(&*rollback.live, &path)
            .await?
            .unwrap_or_default()
            .kid;
        keep_account(rollback, &id, path).await?;
    }
    end_deleted_accounts(rollback).await?;
    let now = BTreeSet::from_iter(rollback.live.list(BINDING_KEYS).await?);
    let then = BTreeSet::from_iter(rollback.restored.list(BINDING_KEYS).await?);
    for id in now.difference(&then) {
        rollback.undoes(
            BINDING_KEY,
            &format!("eab/{id}"),
            "its holder can no longer register",
        );
        rollback.kept.push([BINDING_KEYS, id].concat());
    }
    for id in then.difference(&now) {
        rollback.undoes(
            BINDING_KEY,
            &format!("eab/{id}"),
            "the used or deleted key works again",
        );
        rollback.restored.delete(&[BINDING_KEYS, id].concat());
    }
    // The snapshot does not know which nonces were used since. A new key ends them all.
    if rollback.restored.get(nonce::KEY).await?.is_some() {
        rollback.restored.delete(nonce::KEY);
    }
    Ok(())
}

/// A tidy operation deletes only accounts that have ended. A disabled mount has no configuration.
async fn end_deleted_accounts(rollback: &mut Rollback) -> Result<(), VaultError> {
    if rollback.live.get(CONFIG).await?.is_none() {
        return Ok(());
    }
    for thumbprint in rollback.restored.list(THUMBPRINTS).await? {
        let entry =
            Thumbprint::get(&*rollback.restored, &[THUMBPRINTS, &thumbprint].concat()).await?;
        let id = entry.unwrap_or_default().kid;
        let path = [ACCOUNTS, &id].concat();
        if rollback.live.get(&path).await?.is_none()
            && let Some(mut account) = Account::get(&*rollback.restored, &path).await?
            && account.status == VALID
        {
            rollback.undoes(
                ACCOUNT,
                &format!("acme/account/{id}"),
                "the deleted account works again",
            );
            account.end("revoked", clock::now());
            account.put(&*rollback.restored, &path);
        }
    }
    Ok(())
}

async fn keep_account(
    rollback: &mut Rollback,
    id: &str,
    thumbprint: String,
) -> Result<(), VaultError> {
    let path = [ACCOUNTS, id].concat();
    let Some(now) = Account::get(&*rollback.live, &path).await? else {
        return Ok(());
    };
    let certificates = keep_certificates(rollback, id).await?;
    let effect = match Account::get(&*rollback.restored, &path).await? {
        None => {
            "the account is lost, so its client cannot renew until it registers again".to_owned()
        }
        Some(then) if then.jwk != now.jwk => {
            if let Ok(key) = then.key() {
                // Another account may have that key by now, and is then kept.
                let replaced = [THUMBPRINTS, &key.thumbprint()].concat();
                if rollback.live.get(&replaced).await?.is_none() {
                    rollback.restored.delete(&replaced);
                }
            }
            "its replaced key works again, and its present key does not".to_owned()
        }
        Some(then) if then.status == VALID && now.status != VALID => {
            format!("the {} account works again", now.status)
        }
        Some(_) if certificates == 0 => return Ok(()),
        Some(_) => format!("it can no longer revoke {certificates} of its certificates"),
    };
    rollback.undoes(ACCOUNT, &format!("acme/account/{id}"), effect);
    rollback.kept.extend([path, thumbprint]);
    Ok(())
}

/// Keeps the orders that have got their certificates since the snapshot, and counts them. A client
/// starts an unfinished order again by itself.
async fn keep_certificates(rollback: &mut Rollback, account: &str) -> Result<usize, VaultError> {
    let (folder, mut count) = (order::folder(account), 0);
    let has_certificate = |order: &Order| order.status == Status::Valid;
    for id in rollback.live.list(&folder).await? {
        let path = format!("{folder}{id}");
        if let Some(order) = Order::get(&*rollback.live, &path)
            .await?
            .filter(has_certificate)
            && Order::get(&*rollback.restored, &path)
                .await?
                .filter(has_certificate)
                .is_none()
        {
            rollback.kept.extend(order.keys(&id));
            rollback
                .kept
                .push(certificates::path(CERTIFICATES, &order.cert_serial_number));
            count += 1;
        }
    }
    Ok(count)
}
