//! Accounts whose leases have ended and that can no longer log in, but that the database would not
//! drop, because they own something. Holdfast goes on trying.

use std::sync::Arc;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::config::{self, Config};
use super::connection::{Connection, Undropped, is_reachable};
use crate::logical::{Page, Step, Storage, VaultError};
use crate::stored::{Stored, unix_seconds};

pub(super) const UNDROPPED: &str = "undropped/";
const ENTRIES_PER_STEP: usize = 256;

/// Times are seconds since 1970.
#[derive(Serialize, Deserialize)]
struct Account {
    db_name: String,
    username: String,
    id: u32,
    since: u64,
    tried: u64,
}

impl Stored for Account {
    const KIND: &str = "an undropped account";
}

impl Account {
    /// The pause grows with the account's age.
    fn is_due(&self, now: u64) -> bool {
        (self.since.abs_diff(self.tried) / 2).clamp(5, 600) <= now.abs_diff(self.tried)
    }
}

pub(super) fn record(
    storage: &dyn Storage,
    (db_name, username): (&str, &str),
    Undropped { id, reason }: &Undropped,
    now: SystemTime,
) {
    tracing::warn!(
        connection = db_name,
        username,
        reason,
        "revoked a database account but failed to drop it; will retry"
    );
    let account = Account {
        db_name: db_name.to_owned(),
        username: username.to_owned(),
        id: *id,
        since: unix_seconds(now),
        tried: unix_seconds(now),
    };
    account.put(storage, &format!("{UNDROPPED}{db_name}.{id}"));
    storage.begin_removal();
}

/// Plans the attempts for one page of accounts, and the next page.
pub(super) fn find_due(after: String) -> Step {
    Step::transaction(async move |storage: Arc<dyn Storage>, now| {
        let Ok(permit) = storage.permit().await else {
            return Ok(Vec::new());
        };
        let page = Page::after(&after, ENTRIES_PER_STEP);
        let names = storage.list_page(UNDROPPED, &page).await?;
        let last = names.last().filter(|_| names.len() == ENTRIES_PER_STEP);
        let mut steps = Vec::from_iter(last.cloned().map(find_due));
        for key in names.iter().map(|name| format!("{UNDROPPED}{name}")) {
            let found = Account::get(&*storage, &key).await?;
            let Some(mut account) = found.filter(|it| it.is_due(unix_seconds(now))) else {
                continue;
            };
            let path = config::path(&account.db_name);
            let Some(config) = Config::get(&*storage, &path).await?.map(Arc::new) else {
                let (connection, username) = (account.db_name, account.username);
                tracing::warn!(
                    connection,
                    username,
                    "left a revoked account in its database, because the connection is deleted"
                );
                storage.delete(&key);
                continue;
            };
            account.tried = unix_seconds(now);
            account.put(&*storage, &key);
            steps.push(Step::outside(async move {
                let is_open = is_reachable(&config, permit).await;
                Ok(Vec::from_iter(is_open.then(|| retry(config, account, key))))
            }));
        }
        Ok(steps)
    })
}

fn retry(config: Arc<Config>, account: Account, key: String) -> Step {
    Step::transaction(async move |storage: Arc<dyn Storage>, _| {
        let permit = storage.permit().await?;
        Ok(vec![Step::outside(async move {
            let mut connection = Connection::open(&config, permit).await?;
            let dropped = connection.drop_again(&account.username, account.id).await;
            Ok(Vec::from_iter(dropped.is_ok().then(|| forget(key))))
        })])
    })
}

fn forget(key: String) -> Step {
    Step::transaction(async move |storage: Arc<dyn Storage>, _| {
        storage.delete(&key);
        Ok::<_, VaultError>(Vec::new())
    })
}
