//! The leases of accounts that a restore would forget or shorten.

use std::collections::BTreeMap;

use super::lease::Lease;
use super::secret_leases::index_key;
use super::{LEASES, find};
use crate::logical::Consequence;
use crate::vault::Result;
use crate::vault::storage::{Session, keys_below};

pub(crate) const LEASE: &str = "database lease";
pub(crate) const RENEWAL: &str = "lease renewal";

/// Compares the leases below the API path `mount`, and adds the storage keys that preserve them to
/// `kept`. A lease that only the snapshot has stays: its revocation tolerates a missing account.
pub(crate) async fn compare_leases(
    (live, restored): (&Session, &Session),
    mount: &str,
    kept: &mut Vec<String>,
) -> Result<Vec<Consequence>> {
    let (mut undone, mut owners) = (Vec::new(), BTreeMap::new());
    let mut keys = keys_below(live, format!("{LEASES}{mount}")).await?;
    keys.sort();
    for key in keys {
        let (Some(now), then) = (read(live, &key).await?, read(restored, &key).await?) else {
            continue;
        };
        let token = now.client_token.as_str();
        let has_renewed_token = keep_renewals((live, restored), token, &mut owners, kept).await?;
        let account = &now.secret["internal_data"]["username"];
        let name = &key[LEASES.len() + mount.len()..];
        let (kind, effect) = match then {
            Some(then) if !is_behind(&then, &now) => {
                let effect =
                    format!("Holdfast drops the account {account} at its token's earlier end");
                let is_shortened = has_renewed_token && !then.is_revoked;
                undone.extend(is_shortened.then(|| Consequence::new(RENEWAL, name, effect)));
                continue;
            }
            Some(_) if now.is_revoked => (
                LEASE,
                format!("the revocation of the account {account} is canceled"),
            ),
            Some(_) => (
                RENEWAL,
                format!("Holdfast drops the account {account} at the lease's earlier end"),
            ),
            None => (
                LEASE,
                format!("the lease is lost, so Holdfast never drops the account {account}"),
            ),
        };
        undone.push(Consequence::new(kind, name, effect));
        kept.extend(index_key(live, &now).await?);
        kept.push(key);
    }
    Ok(undone)
}

/// Whether the snapshot's lease lacks a change of the live one. It can also be the later of the two,
/// after a restore of a still earlier snapshot.
pub(super) fn is_behind(then: &Lease, now: &Lease) -> bool {
    let is_ahead = now.last_renewal_time.0 < then.last_renewal_time.0;
    !then.is_revoked && (now.is_revoked || (then.expire_time != now.expire_time && !is_ahead))
}

/// An account ends with its token and that token's ancestors, so their renewals stay too. A token
/// that the snapshot lacks stays lost. Returns whether any was renewed, which `seen` has by lease.
async fn keep_renewals(
    (live, restored): (&Session, &Session),
    token: &str,
    seen: &mut BTreeMap<String, bool>,
    kept: &mut Vec<String>,
) -> Result<bool> {
    let (mut next, mut chain, mut is_renewed) = (find(live, token).await?, Vec::new(), false);
    while let Some(token) = next {
        if !token.entry.is_batch() {
            let key = format!("{LEASES}{}", token.lease_id());
            if let Some(known) = seen.get(&key) {
                is_renewed = *known;
                break;
            }
            seen.insert(key.clone(), false);
            chain.push(key);
        }
        next = find(live, token.entry.parent.as_str()).await?;
    }
    for key in chain.into_iter().rev() {
        if let Some((now, then)) = read(live, &key).await?.zip(read(restored, &key).await?)
            && then.expire_time.0.is_some()
            && then.expire_time.0 < now.expire_time.0
        {
            kept.push(key.clone());
            is_renewed = true;
        }
        seen.insert(key, is_renewed);
    }
    Ok(is_renewed)
}

async fn read(session: &Session, key: &str) -> Result<Option<Lease>> {
    let json = session.value(key).await?;
    json.map(|json| Lease::parse(&json)).transpose()
}
