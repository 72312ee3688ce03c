//! The leases of accounts that a restore would forget or shorten.

use std::collections::BTreeSet;

use super::lease::Lease;
use super::secret_leases::index_key;
use super::{LEASES, find};
use crate::logical::Consequence;
use crate::vault::Result;
use crate::vault::storage::{Session, keys_below};

const LEASE: &str = "database lease";

/// Compares the leases below the API path `mount`, and adds the storage keys that preserve them to
/// `kept`. A lease that only the snapshot has stays: its revocation tolerates a missing account.
pub(crate) async fn compare_leases(
    (live, restored): (&Session, &Session),
    mount: &str,
    kept: &mut Vec<String>,
) -> Result<Vec<Consequence>> {
    let (mut undone, mut owners) = (Vec::new(), BTreeSet::new());
    let mut keys = keys_below(live, format!("{LEASES}{mount}")).await?;
    keys.sort();
    for key in keys {
        let (Some(now), then) = (read(live, &key).await?, read(restored, &key).await?) else {
            continue;
        };
        keep_renewals(
            (live, restored),
            now.client_token.as_str(),
            &mut owners,
            kept,
        )
        .await?;
        let account = &now.secret["internal_data"]["username"];
        let (kind, effect) = match then {
            Some(then)
                if (then.expire_time, then.is_revoked) == (now.expire_time, now.is_revoked) =>
            {
                continue;
            }
            Some(_) if now.is_revoked => (
                LEASE,
                format!("the revocation of the account {account} is canceled"),
            ),
            Some(_) => (
                "lease renewal",
                format!("Holdfast drops the account {account} at the lease's earlier end"),
            ),
            None => (
                LEASE,
                format!("the lease is lost, so Holdfast never drops the account {account}"),
            ),
        };
        undone.push(Consequence::new(
            kind,
            &key[LEASES.len() + mount.len()..],
            effect,
        ));
        kept.extend(index_key(live, &now).await?);
        kept.push(key);
    }
    Ok(undone)
}

/// An account ends with its token and that token's ancestors, so their renewals stay too. A token
/// that the snapshot lacks stays lost.
async fn keep_renewals(
    (live, restored): (&Session, &Session),
    token: &str,
    seen: &mut BTreeSet<String>,
    kept: &mut Vec<String>,
) -> Result<()> {
    let mut next = find(live, token).await?;
    while let Some(token) = next {
        let key = format!("{LEASES}{}", token.lease_id());
        if !token.entry.is_batch() && !seen.insert(key.clone()) {
            break;
        }
        if let Some((now, then)) = read(live, &key).await?.zip(read(restored, &key).await?)
            && then.expire_time.0.is_some()
            && then.expire_time.0 < now.expire_time.0
        {
            kept.push(key);
        }
        next = find(live, token.entry.parent.as_str()).await?;
    }
    Ok(())
}

async fn read(session: &Session, key: &str) -> Result<Option<Lease>> {
    let json = session.value(key).await?;
    json.map(|json| Lease::parse(&json)).transpose()
}
