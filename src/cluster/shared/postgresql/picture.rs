//! A consistent picture of the table: a read-only transaction, for as long as
//! somebody looks at it.

use std::sync::{Arc, OnceLock};

use deadpool_postgres::Object;
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio_postgres::types::Type;
use tokio_postgres::{Row, SimpleQueryMessage};

use super::super::database::{KEYRING_KEY, SEAL_CONFIG_KEY};
use super::super::fence::{FENCE_KEY, Fence};
use super::super::history::ELSEWHERE;
use super::identity::{Identities, identity_of};
use super::seen::Seen;
use super::sql::{Place, Statements};
use super::{Parameter, Trouble, timed, unavailable};
use crate::physical::{BoxFuture, PhysicalError, Reader};
use crate::types::{Pair, StoredValue};
use holdfast_node::lock::Lock;

pub(super) struct Picture {
    /// `None` once it failed.
    session: Mutex<Option<Object>>,
    _permit: Option<OwnedSemaphorePermit>,
    /// Empty where nobody holds the storage: then others may write unseen.
    fence: Vec<u8>,
    epoch: u64,
    /// Every view checks these two, which must not cost another query.
    seal_config: Option<StoredValue>,
    keyring: OnceLock<Option<StoredValue>>,
    sql: Arc<Statements>,
    seen: Arc<Seen>,
}

impl Picture {
    pub(super) async fn begin(
        session: Object,
        permit: Option<OwnedSemaphorePermit>,
        sql: Arc<Statements>,
        seen: Arc<Seen>,
        identities: &Identities,
    ) -> Result<Self, PhysicalError> {
        // Whoever gives up while it begins must not leave it open behind him: it
        // ends with the picture.
        let mut picture = Self {
            session: Mutex::new(Some(session)),
            _permit: permit,
            fence: Vec::new(),
            epoch: 0,
            seal_config: None,
            keyring: OnceLock::new(),
            sql,
            seen,
        };
        let required = identities.of_views.locked().clone();
        let statement = match required {
            Some(_) => &format!("{}, {}", picture.sql.picture, identities.identity_columns()),
            None => &picture.sql.picture,
        };
        let held = picture.session.get_mut();
        let begun = match held {
            Some(session) => timed(session.simple_query(statement)).await,
            None => Ok(Vec::new()),
        };
        let begun = match begun {
            Ok(begun) => begun,
            Err(trouble) => {
                drop(held.take().map(Object::take));
                return Err(trouble.into());
            }
        };
        let text = |index: usize| {
            begun.iter().find_map(|message| match message {
                SimpleQueryMessage::Row(row) => row.try_get(index).ok()?,
                _ => None,
            })
        };
        let found = identity_of(|index| text(2 + index).unwrap_or_default().to_owned());
        if required.is_some_and(|it| !it.matches(&found)) {
            identities.reconnect(false);
            let reason = ELSEWHERE.to_owned();
            return Err(PhysicalError::Unavailable { reason });
        }
        let column = |index: usize| hex::decode(text(index)?).ok();
        picture.fence = column(0).unwrap_or_default();
        picture.seal_config = column(1).map(|it| Pair::new("", &it).stored());
        picture.epoch = Fence::epoch(&picture.fence);
        if picture.is_fenced() {
            picture.seen.begin(&picture.fence);
        }
        Ok(picture)
    }

    async fn query(
        &self,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, PhysicalError> {
        let mut session = self.session.lock().await;
        let Some(open) = session.as_ref() else {
            return Err(unavailable("the connection was lost during the request"));
        };
        let rows: Result<_, Trouble> = timed(open.query_typed(statement, parameters)).await;
        rows.map_err(|trouble| {
            // Another transaction would show another picture.
            drop(session.take().map(Object::take));
            trouble.into()
        })
    }

    async fn read(&self, key: &str) -> Result<Option<StoredValue>, PhysicalError> {
        if self.is_fenced()
            && let Some(value) = self.seen.value(&self.fence, key)
        {
            return Ok(value);
        }
        let place = Place::of(key);
        let asked: [Parameter<'_>; 2] = [(&place.path, Type::TEXT), (&place.key, Type::TEXT)];
        let rows = self.query(&self.sql.value, &asked).await?;
        let value = rows.first().map(|row| Pair::new("", row.get(0)).stored());
        // A restore that is filling the table may have brought the fence first.
        if self.is_fenced() && (value.is_some() || key != KEYRING_KEY) {
            self.seen.keep_value(&self.fence, key, value.as_ref());
        }
        Ok(value)
    }

    fn is_fenced(&self) -> bool {
        !self.fence.is_empty()
    }
}

impl Reader for Picture {
    fn value<'a>(
        &'a self,
        key: &'a str,
    ) -> BoxFuture<'a, Result<Option<StoredValue>, PhysicalError>> {
        Box::pin(async move {
            match (key, self.keyring.get()) {
                (FENCE_KEY, _) => Ok(self
                    .is_fenced()
                    .then(|| Pair::new("", &self.fence).stored())),
                (SEAL_CONFIG_KEY, _) => Ok(self.seal_config.clone()),
                (KEYRING_KEY, Some(keyring)) => Ok(keyring.clone()),
                (KEYRING_KEY, None) => {
                    let keyring = self.read(key).await?;
                    Ok(self.keyring.get_or_init(|| keyring).clone())
                }
                _ => self.read(key).await,
            }
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        Box::pin(async move {
            if self.is_fenced()
                && let Some(names) = self.seen.list(&self.fence, prefix)
            {
                return Ok(names);
            }
            let names = self.list_from(prefix, "", usize::MAX).await?;
            if self.is_fenced() {
                self.seen.keep_list(&self.fence, prefix, &names);
            }
            Ok(names)
        })
    }

    fn list_from<'a>(
        &'a self,
        prefix: &'a str,
        from: &'a str,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<String>, PhysicalError>> {
        Box::pin(async move {
            // Text cannot contain NUL. The shortened bound, or one that points into a folder,
            // admits one key or folder too many, so ask for one more and filter.
            let first = from.split('\0').next().unwrap_or_default();
            let rows = i64::try_from(limit).map_or(i64::MAX, |limit| limit.saturating_add(1));
            let folder = format!("/{prefix}");
            let asked: [Parameter<'_>; 3] = [
                (&folder, Type::TEXT),
                (&first, Type::TEXT),
                (&rows, Type::INT8),
            ];
            let rows = self.query(&self.sql.list, &asked).await?;
            let mut names: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
            names.retain(|name| from <= name.as_str());
            names.sort_unstable();
            names.truncate(limit);
            Ok(names)
        })
    }

    fn folder_digest(&self, prefix: &str) -> Option<u128> {
        Fence::folder_digest(&self.fence, prefix)
    }

    fn restore_epoch(&self) -> u64 {
        self.epoch
    }

    fn applied_index(&self) -> u64 {
        0
    }
}

impl Drop for Picture {
    fn drop(&mut self) {
        let Some(session) = self.session.get_mut().take() else {
            return;
        };
        // The connection is free again when the transaction has ended.
        let end = async move {
            if timed(session.batch_execute("ROLLBACK")).await.is_err() {
                drop(Object::take(session));
            }
        };
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(end);
        }
    }
}
