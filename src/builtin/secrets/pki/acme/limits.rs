//! What a client without a token can make the server store and do.
//!
//! An account is *established* once it has an external binding or a certificate. The others have
//! allowances of their own, so they cannot use up what established accounts need for their renewals.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::problem::{Kind, Outcome};
use crate::logical::{Page, Storage, VaultError};
use crate::stored::{Stored, unix_seconds};

/// New accounts without a binding, and identifiers in new orders, each by the hour.
pub(super) const HOURLY_MAX: usize = 5_000;
/// Identifiers in an hour for all accounts together that have a certificate, but no binding.
pub(super) const HOURLY_RENEWALS_MAX: usize = 20_000;
/// From this many accounts on, a new one needs a binding.
pub(super) const ACCOUNTS_MAX: usize = 50_000;
pub(super) const IDENTIFIERS_MAX: usize = 100;
pub(super) const CONTACTS_MAX: usize = 10;
pub(super) const CONTACT_BYTES_MAX: usize = 256;
/// Accounts that are not established get half of this, and of the next.
pub(super) const QUEUED_VALIDATIONS_MAX: usize = 1_000;
pub(super) const RUNNING_VALIDATIONS_MAX: usize = 64;
/// So that one account whose hosts do not respond delays no other.
pub(super) const QUEUED_PER_ACCOUNT_MAX: usize = 200;
pub(super) const RUNNING_PER_ACCOUNT_MAX: usize = 16;

/// How much has been used in one hour of the clock.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Usage {
    hour: u64,
    count: usize,
}

impl Stored for Usage {
    const KIND: &str = "an ACME limit";
}

impl Usage {
    pub(super) fn charge(
        &mut self,
        amount: usize,
        (limit, what): (usize, &str),
        now: SystemTime,
    ) -> Outcome<()> {
        let hour = unix_seconds(now) / 3600;
        let count = amount.saturating_add(if hour == self.hour { self.count } else { 0 });
        if limit < count {
            return Kind::RateLimited.because(format!("the limit is {limit} {what} in an hour"));
        }
        *self = Self { hour, count };
        Ok(())
    }
}

/// Charges an allowance that accounts without a binding share.
pub(super) async fn charge_mount(
    storage: &dyn Storage,
    amount: usize,
    (limit, what): (usize, &str),
    now: SystemTime,
) -> Outcome<()> {
    let path = format!("acme/limits/{what}");
    let mut usage = Usage::get_for_update(storage, &path)
        .await?
        .unwrap_or_default();
    usage.charge(amount, (limit, &format!("{what} for this mount")), now)?;
    usage.put(storage, &path);
    Ok(())
}

/// Whether `folder` has `limit` entries or more. Concurrent requests may pass together.
pub(super) async fn is_full(
    storage: &dyn Storage,
    folder: &str,
    limit: usize,
) -> Result<bool, VaultError> {
    let page = Page { limit, ..Page::ALL };
    Ok(storage.list_page(folder, &page).await?.len() == limit)
}
