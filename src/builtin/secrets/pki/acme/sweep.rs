//! Deletes expired orders, and in a tidy operation also idle accounts and old binding keys.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::account::{ACCOUNTS, Account, THUMBPRINTS, Thumbprint, VALID};
use super::binding::{BINDING_KEYS, BindingKey};
use super::order::{self, Order};
use crate::logical::{Page, Periodic, Step, Storage, VaultError};
use crate::stored::{Stored, is_in_future, parse_time, time_text};

const LAST_SWEEP: &str = "acme/swept";
const HOUR: Duration = Duration::from_secs(3600);
const ENTRIES_PER_STEP: usize = 256;

/// Clients without a token make orders, so their removal does not wait for an operator.
pub(crate) const EXPIRY: Periodic = Periodic {
    interval: Duration::from_secs(600),
    start: || {
        Step::transaction(async |storage: Arc<dyn Storage>, now| {
            let last = storage.get(LAST_SWEEP).await?;
            let last = last.and_then(|it| parse_time(str::from_utf8(&it).ok()?));
            let first = Page {
                limit: 1,
                ..Page::ALL
            };
            if last.is_some_and(|last| now < last + HOUR && !is_in_future(last, now))
                || storage.list_page(THUMBPRINTS, &first).await?.is_empty()
            {
                return Ok(Vec::new());
            }
            storage.put(LAST_SWEEP, time_text(now).as_bytes());
            storage.begin_removal();
            Ok(vec![expire(Sweep::default())])
        })
    },
};

fn expire(mut sweep: Sweep) -> Step {
    const RULES: Rules = Rules {
        order_buffer: Duration::from_secs(72 * 3600),
        account_buffer: None,
    };
    Step::transaction(async move |storage: Arc<dyn Storage>, now| {
        let is_done = sweep.step(&*storage, &RULES, now).await?;
        Ok(Vec::from_iter((!is_done).then(|| expire(sweep))))
    })
}

pub(crate) struct Rules {
    /// How long an order stays after its certificate has expired.
    pub(crate) order_buffer: Duration,
    /// An account is revoked once it has been idle so long, and deleted as much later. An
    /// unused binding key lasts as long.
    pub(crate) account_buffer: Option<Duration>,
}

/// A position among the accounts, and what has been done before it.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Sweep {
    /// The first thumbprint that is not finished.
    thumbprint: String,
    /// The last order of that account that was examined.
    order: String,
    /// The last binding key that was examined. They follow the accounts.
    binding_key: String,
    pub(crate) accounts: u64,
    pub(crate) revoked_accounts: u64,
    pub(crate) deleted_accounts: u64,
    pub(crate) deleted_orders: u64,
}

impl Sweep {
    /// Does as much as fits into one transaction. Returns whether it has reached the end.
    pub(crate) async fn step(
        &mut self,
        storage: &dyn Storage,
        rules: &Rules,
        now: SystemTime,
    ) -> Result<bool, VaultError> {
        let page = Page {
            from: self.thumbprint.clone(),
            limit: ENTRIES_PER_STEP,
        };
        let (names, mut budget) = (
            storage.list_page(THUMBPRINTS, &page).await?,
            ENTRIES_PER_STEP,
        );
        storage.begin_removal();
        for name in &names {
            if *name != self.thumbprint {
                (self.thumbprint, self.order) = (name.clone(), String::new());
            }
            let path = [THUMBPRINTS, name].concat();
            let id = Thumbprint::get(storage, &path)
                .await?
                .unwrap_or_default()
                .kid;
            let expiry = self.orders(storage, &id, rules, now, &mut budget).await?;
            self.account(storage, (&id, &path), expiry, rules, now)
                .await?;
            if budget == 0 {
                return Ok(false);
            }
            budget -= 1;
            self.accounts += 1;
            (self.thumbprint, self.order) = (format!("{name}\0"), String::new());
        }
        match rules.account_buffer {
            Some(buffer) if names.is_empty() => self.binding_keys(storage, buffer, now).await,
            _ => Ok(names.is_empty()),
        }
    }

    async fn binding_keys(
        &mut self,
        storage: &dyn Storage,
        buffer: Duration,
        now: SystemTime,
    ) -> Result<bool, VaultError> {
        let ids = storage
            .list_page(
                BINDING_KEYS,
                &Page::after(&self.binding_key, ENTRIES_PER_STEP),
            )
            .await?;
        for id in &ids {
            let path = [BINDING_KEYS, id].concat();
            let key = BindingKey::get(storage, &path).await.ok().flatten();
            if key
                .and_then(|it| parse_time(&it.created_on))
                .is_some_and(|it| it + buffer < now)
            {
                storage.delete(&path);
            }
            self.binding_key.clone_from(id);
        }
        Ok(ids.is_empty())
    }

    /// Uses up `budget` unless it reaches the last order. Returns the last expiry of the
    /// certificates whose orders it has deleted.
    async fn orders(
        &mut self,
        storage: &dyn Storage,
        account: &str,
        rules: &Rules,
        now: SystemTime,
        budget: &mut usize,
    ) -> Result<Option<SystemTime>, VaultError> {
        let (folder, mut last_expiry) = (order::folder(account), None);
        let page = Page::after(&self.order, (*budget).max(1));
        for id in storage.list_page(&folder, &page).await? {
            if *budget == 0 {
                break;
            }
            *budget -= 1;
            // An order that Holdfast cannot parse stays.
            if let Ok(Some(order)) = Order::get(storage, &format!("{folder}{id}")).await {
                let expiry = parse_time(&order.cert_expiry);
                // The hour leaves time for a request that has found the order unexpired.
                let end = expiry.map(|it| it + rules.order_buffer);
                if end.or(parse_time(&order.expires).map(|it| it + HOUR)) < Some(now) {
                    let keys = order.keys(&id);
                    keys.iter().for_each(|key| storage.delete(key));
                    *budget = budget.saturating_sub(keys.len());
                    self.deleted_orders += 1;
                    last_expiry = last_expiry.max(expiry);
                }
            }
            self.order = id;
        }
        Ok(last_expiry)
    }

    /// The view still has the orders that this step deletes, so their account waits for the next tidy.
    async fn account(
        &mut self,
        storage: &dyn Storage,
        (id, thumbprint): (&str, &str),
        expiry: Option<SystemTime>,
        rules: &Rules,
        now: SystemTime,
    ) -> Result<(), VaultError> {
        let Ok(Some(mut account)) = Account::get(storage, &[ACCOUNTS, id].concat()).await else {
            return Ok(());
        };
        account.id = id.to_owned();
        let is_over = |time: &str| {
            rules
                .account_buffer
                .is_some_and(|buffer| parse_time(time).is_none_or(|it| it + buffer < now))
        };
        let first = Page {
            limit: 1,
            ..Page::ALL
        };
        let is_idle = is_over(&account.account_created_date)
            && is_over(&account.account_max_cert_expiry)
            && storage
                .list_page(&order::folder(id), &first)
                .await?
                .is_empty();
        if is_idle && account.status == VALID {
            account.end("revoked", now);
            account.store(storage);
            self.revoked_accounts += 1;
        } else if is_idle && is_over(&account.account_revoked_date) {
            storage.delete(&[ACCOUNTS, id].concat());
            storage.delete(thumbprint);
            self.deleted_accounts += 1;
        } else if expiry.is_some_and(|it| account.note_certificate(it)) {
            // OpenBao notes a certificate only here.
            account.store(storage);
        } else {
            return Ok(());
        }
        // Only now, so that a busy account that stays as it is makes no step conflict.
        Account::find(storage, id).await.map(drop)
    }
}
