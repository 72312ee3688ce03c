//! `storage "postgresql"`: entries in the table that OpenBao uses, so that an
//! existing database opens.
//!
//! A step is one statement: the database has all of it before it begins, and
//! ends it without this node. Pictures are read-only transactions.
//!
//! What it must never do: let the connection string, or a parameter of a
//! statement, reach an error or a log.

mod identity;
mod picture;
mod seen;
mod sql;

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use deadpool_postgres::{
    ClientWrapper, Hook, HookError, Manager, ManagerConfig, Object, Pool, PoolError,
    RecyclingMethod, Runtime, TimeoutType, Timeouts,
};
use futures_util::future::join3;
use holdfast_formats::error::chain;
pub use holdfast_postgresql::Address;
use holdfast_postgresql::{APPLICATION, Dialer, Setting, Settings};
use tokio::sync::{OwnedSemaphorePermit as Permit, Semaphore};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, SimpleQueryMessage};

use super::database::{Database, Identity, Survey};
use super::{Change, SharedStorage, StepError, Succession};
use crate::physical::{BoxFuture, PhysicalError, Reader};
use crate::types::{Pair, StoredValue};
use holdfast_node::lock::Lock;
use identity::{Identities, identity_in};
use picture::Picture;
use seen::Seen;
use sql::{Place, Statements, storage_path};

/// For a connection: to be made, or to become free.
const CONNECTION_WAIT: Duration = Duration::from_secs(5);
/// For the answer to one statement.
const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// How long a successor waits for steps under way before it ends them.
const PREDECESSOR_WAIT: Duration = Duration::from_secs(1);
/// Connections beside those of pictures, which cannot starve them: they are held
/// for a statement at a time. Only a succession may need a second one, and there
/// is one succession at a time.
const SINGLES: usize = 4;
/// Connections for pictures that new requests may not take: one each for token expiry and
/// tidying, which hold theirs while they open another, and two that always come free.
const RESERVE: usize = 4;

const ANY_DATABASE: &str = "true";

/// What `storage "postgresql"` says.
#[derive(Clone, Debug)]
pub struct PostgresqlOptions {
    /// Where the database is.
    pub address: Address,
    /// Table of the entries.
    pub table: String,
    /// Table of OpenBao's own lock, if it has one.
    pub ha_table: String,
    /// Pictures at once, at most: each has a connection.
    pub max_parallel: usize,
    /// Tries to connect at the start.
    pub connect_tries: u64,
    /// Somebody else makes the table.
    pub skip_create_table: bool,
}

/// Entries in a table.
pub struct Postgresql {
    /// For pictures, which keep a connection as long as a request takes.
    pictures: Pool,
    /// The connections in `pictures` beyond the reserve.
    first_views: Arc<Semaphore>,
    /// For single statements and successions.
    singles: Pool,
    sql: Arc<Statements>,
    seen: Arc<Seen>,
    identities: Arc<Identities>,
    has_several_hosts: bool,
    /// The condition on the database under which steps and seizes take effect.
    condition: Mutex<String>,
}

impl Postgresql {
    /// Connects, and makes the table if it is missing.
    ///
    /// # Errors
    /// What the database says; never the connection string.
    pub async fn open(options: PostgresqlOptions) -> Result<Arc<Self>, PhysicalError> {
        let refused = |reason: String| PhysicalError::Refused {
            reason: format!("storage \"postgresql\": {reason}"),
        };
        let (dialer, identities) = (Dialer::new(options.address), Identities::new());
        let dialer = dialer.map_err(refused)?.with_ranking(identities.clone());
        let pool = |size| pool(dialer.clone(), &identities, size).map_err(refused);
        let pictures = options.max_parallel.max(RESERVE + 1);
        let storage = Arc::new(Self {
            pictures: pool(pictures)?,
            first_views: Arc::new(Semaphore::new(pictures - RESERVE)),
            singles: pool(SINGLES)?,
            sql: Arc::new(Statements::new(
                &options.table,
                &options.ha_table,
                dialer.settings().sql(),
            )),
            seen: Arc::default(),
            identities: Arc::clone(&identities),
            has_several_hosts: dialer.has_several_hosts(),
            condition: Mutex::new(ANY_DATABASE.to_owned()),
        });
        let mut pause = Duration::from_millis(50);
        let mut tries = 1;
        let create_table = !options.skip_create_table;
        while let Err(error) = storage.prepare(dialer.settings(), create_table).await {
            if options.connect_tries <= tries || matches!(error, PhysicalError::Refused { .. }) {
                return Err(error);
            }
            tracing::warn!(%error, tries, "the database is not ready");
            tokio::time::sleep(pause).await;
            pause = CONNECTION_WAIT.min(pause * 2);
            tries += 1;
        }
        Ok(storage)
    }

    async fn prepare(&self, settings: &Settings, create_table: bool) -> Result<(), PhysicalError> {
        let session = connection(&self.singles).await?;
        let version = "SELECT current_setting('server_version_num')::int >= 90600";
        let rows = timed(session.query_typed(version, &[])).await?;
        if !rows.first().is_some_and(|row| row.get(0)) {
            return Err(unavailable("PostgreSQL 9.6 or later is needed"));
        }
        validate_settings(settings, &session).await?;
        if !create_table {
            return Ok(());
        }
        for statement in &self.sql.create {
            let created = self.transact(&session, statement, &[]).await;
            // Another node makes the same table at this moment.
            if let Err(Trouble::Database(error)) = &created
                && error.code().is_some_and(|code| code.code() == "23505")
            {
                continue;
            }
            created?;
        }
        Ok(())
    }

    async fn view(&self, permit: Option<Permit>) -> Result<Arc<dyn Reader>, PhysicalError> {
        let session = connection(&self.pictures).await?;
        let (sql, seen) = (Arc::clone(&self.sql), Arc::clone(&self.seen));
        Ok(Arc::new(
            Picture::begin(session, permit, sql, seen, &self.identities).await?,
        ))
    }

    /// One statement; a connection whose answer is outstanding is closed, not kept.
    async fn ask(
        &self,
        session: Object,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Trouble> {
        let rows = self.transact(&session, statement, parameters).await;
        if matches!(rows, Err(Trouble::NoAnswer)) {
            drop(Object::take(session));
        }
        rows
    }

    /// Runs one statement as a transaction, under the run-time parameters.
    async fn transact(
        &self,
        session: &ClientWrapper,
        statement: &str,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Trouble> {
        let query = session.query_typed(statement, parameters);
        if self.sql.settings.is_empty() {
            return timed(query).await;
        }
        // The first poll queues all three in order. That takes one round trip, and a
        // cancelled caller cannot return an open transaction to the pool.
        let begin = format!("BEGIN; {}", self.sql.settings);
        let pipeline = join3(
            session.batch_execute(&begin),
            query,
            session.batch_execute("COMMIT"),
        );
        match timed(async { Ok(pipeline.await) }).await? {
            // BEGIN itself failed, so the statement may have committed on its own.
            (Err(_), Ok(_), _) => Err(Trouble::NoAnswer),
            (begun, rows, committed) => (begun.and(rows))
                .and_then(|rows| committed.map(|()| rows))
                .map_err(Trouble::Database),
        }
    }

    /// Ends those of our sessions that `waiting` has waited for too long: what
    /// was sent by a node that fell asleep in the middle.
    async fn end_predecessors(&self, waiting: i32) -> Result<(), PhysicalError> {
        tracing::warn!("a former leader is blocking the storage; terminating its sessions");
        let session = connection(&self.singles).await?;
        // PgBouncer may append the client's address to the name.
        let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                   WHERE pid = ANY (pg_blocking_pids($1)) \
                   AND split_part(application_name, ' - ', 1) = $2";
        let name = APPLICATION.to_owned();
        timed(session.query_typed(end, &[(&waiting, Type::INT4), (&name, Type::TEXT)])).await?;
        Ok(())
    }

    /// One try to replace the fence; `None`: another one was inserted first.
    async fn succeed(
        &self,
        session: &ClientWrapper,
        succession: &Succession<'_>,
    ) -> Result<Option<Vec<u8>>, PhysicalError> {
        // Whatever happens to this node, its lock is gone after that time.
        // A configured timeout must not end the wait before the predecessor is evicted.
        let begin = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; {} \
             SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0; \
             SET LOCAL idle_in_transaction_session_timeout = '5s'; SELECT pg_backend_pid()",
            self.sql.settings
        );
        let begun = timed(session.simple_query(&begin)).await?;
        let pid = begun.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0)?.parse::<i32>().ok(),
            _ => None,
        });
        let locked = session.query_typed(&self.sql.lock_fence, &[]);
        tokio::pin!(locked);
        let rows = match tokio::time::timeout(PREDECESSOR_WAIT, &mut locked).await {
            Ok(rows) => rows.map_err(|error| PhysicalError::from(Trouble::Database(error))),
            Err(_) => {
                self.end_predecessors(pid.unwrap_or_default()).await?;
                timed(locked).await.map_err(PhysicalError::from)
            }
        };
        let present: Option<Vec<u8>> = rows?.first().map(|row| row.get(0));
        let is_required = format!("SELECT 1 WHERE {}", self.condition.locked());
        if timed(session.query_typed(&is_required, &[]))
            .await?
            .is_empty()
        {
            return Err(unavailable("the connection leads to another database now"));
        }
        self.refuse_beside_another_program(session).await?;
        let next = succession(present.as_deref())?;
        let replace = match present {
            Some(_) => &self.sql.replace_fence,
            None => &self.sql.insert_fence,
        };
        let replaced = timed(session.query_typed(replace, &[(&next, Type::BYTEA)])).await?;
        timed(session.batch_execute("COMMIT")).await?;
        Ok((!replaced.is_empty()).then_some(next))
    }

    /// OpenBao keeps a lock of its own, and knows nothing of the fence.
    async fn refuse_beside_another_program(
        &self,
        session: &ClientWrapper,
    ) -> Result<(), PhysicalError> {
        let [exists, is_held] = &self.sql.foreign_lock;
        let exists = !timed(session.query_typed(exists, &[])).await?.is_empty();
        if exists && !timed(session.query_typed(is_held, &[])).await?.is_empty() {
            return Err(unavailable(
                "an OpenBao server is active on this database, or was until seconds ago: stop it",
            ));
        }
        Ok(())
    }
}

impl SharedStorage for Postgresql {
    fn picture(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>> {
        Box::pin(self.view(None))
    }

    fn first_view(&self) -> BoxFuture<'_, Result<Arc<dyn Reader>, PhysicalError>> {
        Box::pin(async {
            let free = Arc::clone(&self.first_views).acquire_owned();
            let free = tokio::time::timeout(CONNECTION_WAIT, free).await;
            self.view(free.map_err(|_| PhysicalError::Busy)?.ok()).await
        })
    }

    fn values<'a>(
        &'a self,
        keys: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Vec<Option<StoredValue>>, PhysicalError>> {
        Box::pin(async move {
            let places: Vec<Place> = keys.iter().map(|key| Place::of(key)).collect();
            let (paths, names): (Vec<String>, Vec<String>) = places
                .into_iter()
                .map(|place| (place.path, place.key))
                .unzip();
            let session = connection(&self.singles).await?;
            let asked: [Parameter<'_>; 2] =
                [(&paths, Type::TEXT_ARRAY), (&names, Type::TEXT_ARRAY)];
            let rows = self.ask(session, &self.sql.values, &asked).await?;
            let mut values = vec![None; keys.len()];
            for row in rows {
                let position = usize::try_from(row.get::<_, i64>(0)).unwrap_or(0);
                let value: &[u8] = row.get(1);
                if let Some(place) = values.get_mut(position.wrapping_sub(1)) {
                    *place = Some(Pair::new("", value).stored());
                }
            }
            Ok(values)
        })
    }

    fn page<'a>(
        &'a self,
        after: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<Pair>, PhysicalError>> {
        Box::pin(async move {
            // Every path begins with a slash.
            let (path, key) = match after.map(Place::of) {
                Some(place) => (place.path, place.key),
                None => (String::new(), String::new()),
            };
            let session = connection(&self.singles).await?;
            let asked: [Parameter<'_>; 2] = [(&path, Type::TEXT), (&key, Type::TEXT)];
            let rows = self.ask(session, &self.sql.page, &asked).await?;
            let pair = |row: &Row| {
                let key = storage_path(row.get(0), row.get(1));
                Pair::new(&key, row.get(2))
            };
            Ok(rows.iter().map(pair).collect())
        })
    }

    fn step<'a>(
        &'a self,
        expected: &'a [u8],
        next: &'a [u8],
        changes: &'a [Change<'a>],
    ) -> BoxFuture<'a, Result<bool, StepError>> {
        Box::pin(async move {
            let session = connection(&self.singles).await;
            let session = session.map_err(StepError::NotTaken)?;
            let arrays = Arrays::of(changes);
            let parameters: [Parameter<'_>; 8] = [
                (&expected, Type::BYTEA),
                (&next, Type::BYTEA),
                (&arrays.gone[0], Type::TEXT_ARRAY),
                (&arrays.gone[1], Type::TEXT_ARRAY),
                (&arrays.put[0], Type::TEXT_ARRAY),
                (&arrays.put[1], Type::TEXT_ARRAY),
                (&arrays.put[2], Type::TEXT_ARRAY),
                (&arrays.values, Type::BYTEA_ARRAY),
            ];
            let step = self.sql.step.join(&self.condition.locked());
            match self.ask(session, &step, &parameters).await {
                Ok(rows) if rows.is_empty() => Ok(false),
                Ok(_) => {
                    self.seen.follow(expected, next, changes);
                    Ok(true)
                }
                Err(trouble) if trouble.is_refusal() => Err(match trouble.may_pass() {
                    true => StepError::NotTaken(trouble.into()),
                    false => StepError::Refused {
                        reason: PhysicalError::from(trouble).to_string(),
                    },
                }),
                Err(trouble) => Err(StepError::Unknown {
                    reason: PhysicalError::from(trouble).to_string(),
                }),
            }
        })
    }

    fn seize<'a>(
        &'a self,
        succession: &'a Succession<'a>,
    ) -> BoxFuture<'a, Result<Vec<u8>, PhysicalError>> {
        Box::pin(async move {
            loop {
                // Closed afterwards, so that nothing of it goes on.
                let session = Object::take(connection(&self.singles).await?);
                if let Some(fence) = self.succeed(&session, succession).await? {
                    return Ok(fence);
                }
            }
        })
    }
}

impl Database for Postgresql {
    fn survey(&self) -> BoxFuture<'_, Result<Survey, PhysicalError>> {
        Box::pin(async {
            let ask = async || {
                let statement =
                    format!("SELECT {}, {}", self.identities.columns(), self.sql.survey);
                let session = connection(&self.singles).await?;
                Ok::<_, PhysicalError>(self.ask(session, &statement, &[]).await)
            };
            let mut rows = ask().await?;
            if rows.as_ref().is_err_and(Trouble::is_refusal) {
                let session = Object::take(connection(&self.singles).await?);
                if self.identities.probe(&session).await? {
                    rows = ask().await?;
                }
            }
            let rows = rows?;
            let row = rows.first().ok_or_else(|| unavailable("no row"))?;
            let flag = |column: usize| row.try_get(column).unwrap_or(false);
            Ok(Survey {
                identity: identity_in(row),
                is_replicated: self.has_several_hosts || flag(3),
                fence: row.try_get(4).unwrap_or_default(),
                has_keyring: flag(5),
                has_seal_config: flag(6),
            })
        })
    }

    fn prefer(&self, identity: &Identity) {
        if self.identities.prefer(identity) && self.has_several_hosts {
            self.identities.reconnect(true);
        }
    }

    fn require(&self, identity: Option<&Identity>) {
        let condition = identity.map(|it| self.identities.condition(it));
        *self.condition.locked() = condition.unwrap_or_else(|| ANY_DATABASE.to_owned());
    }

    fn require_of_views(&self, identity: Option<&Identity>) {
        *self.identities.of_views.locked() = identity.cloned();
    }

    fn reconnect(&self) {
        self.identities.reconnect(false);
    }
}

type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// Changes as the step's statement takes them.
#[derive(Default)]
struct Arrays<'a> {
    gone: [Vec<String>; 2],
    put: [Vec<String>; 3],
    values: Vec<&'a [u8]>,
}

impl<'a> Arrays<'a> {
    fn of(changes: &[Change<'a>]) -> Self {
        let mut arrays = Self::default();
        for change in changes {
            let Place { parent, path, key } = Place::of(change.key);
            match change.value {
                None => {
                    arrays.gone[0].push(path);
                    arrays.gone[1].push(key);
                }
                Some(value) => {
                    arrays.put[0].push(parent);
                    arrays.put[1].push(path);
                    arrays.put[2].push(key);
                    arrays.values.push(value);
                }
            }
        }
        arrays
    }
}

/// Returns `Refused` if the server rejects a parameter, or if the entries would go
/// to a temporary table.
async fn validate_settings(settings: &Settings, session: &Client) -> Result<(), PhysicalError> {
    let refused = |reason: &str| PhysicalError::Refused {
        reason: format!("storage \"postgresql\": connection_url: {reason}"),
    };
    for label in &settings.ignored {
        tracing::warn!("storage \"postgresql\": connection_url: ignoring option {label}");
    }
    for Setting { label, sql } in &settings.applied {
        let result = timed(session.batch_execute(sql)).await;
        // The server's message quotes the option, which may be part of a password.
        if let Err(Trouble::Database(error)) = &result {
            match error.code().map(|code| code.code()) {
                Some("42704" | "42602") => {
                    return Err(refused(&format!("unknown option {label}")));
                }
                Some("22023") => {
                    return Err(refused(&format!("invalid value for option {label}")));
                }
                Some("42501" | "55P02") => {
                    return Err(refused(&format!("no permission to set option {label}")));
                }
                _ => {}
            }
        }
        result?;
    }
    let temporary = format!(
        "{} SELECT 1 WHERE current_schema() ~ '^pg_temp'",
        settings.sql()
    );
    let messages = timed(session.simple_query(&temporary)).await?;
    if messages
        .iter()
        .any(|message| matches!(message, SimpleQueryMessage::Row(_)))
    {
        return Err(refused("search_path selects pg_temp, which is not durable"));
    }
    Ok(())
}

fn pool(dialer: Dialer, identities: &Arc<Identities>, size: usize) -> Result<Pool, String> {
    let identities = Arc::clone(identities);
    let close_if_outdated =
        Hook::sync_fn(
            move |_, metrics| match identities.is_outdated(metrics.created) {
                true => Err(HookError::message(
                    "the connection may lead to another database",
                )),
                false => Ok(()),
            },
        );
    let recycling = ManagerConfig {
        recycling_method: RecyclingMethod::Fast,
    };
    let manager = Manager::from_connect(tokio_postgres::Config::new(), dialer, recycling);
    let pool = Pool::builder(manager)
        .max_size(size)
        .pre_recycle(close_if_outdated)
        .timeouts(Timeouts {
            wait: Some(CONNECTION_WAIT),
            create: Some(CONNECTION_WAIT),
            recycle: Some(CONNECTION_WAIT),
        })
        .runtime(Runtime::Tokio1)
        .build();
    pool.map_err(|error| error.to_string())
}

async fn connection(pool: &Pool) -> Result<Object, PhysicalError> {
    pool.get().await.map_err(|error| match error {
        PoolError::Backend(error) => Trouble::Database(error).into(),
        PoolError::Timeout(TimeoutType::Wait) => PhysicalError::Busy,
        PoolError::Timeout(_) => unavailable("no connection within 5 s"),
        other => unavailable(&other.to_string()),
    })
}

/// Why a statement gave nothing.
#[derive(Debug)]
enum Trouble {
    Database(tokio_postgres::Error),
    NoAnswer,
}

impl Trouble {
    /// The database said no and goes on: certainly nothing was done. Words
    /// that end a session may come after the deed.
    fn is_refusal(&self) -> bool {
        let Self::Database(error) = self else {
            return false;
        };
        let severity = error.as_db_error().map(|error| error.parsed_severity());
        severity.flatten() == Some(tokio_postgres::error::Severity::Error)
    }
}

impl Trouble {
    /// Whether the same may succeed later: by the class of the error, what ails
    /// connections, other transactions, resources, operators or the system.
    fn may_pass(&self) -> bool {
        let Self::Database(error) = self else {
            return true;
        };
        let class = error.code().and_then(|code| code.code().get(..2));
        class.is_none_or(|class| PASSING.contains(&class))
    }
}

/// SQLSTATE classes.
const PASSING: [&str; 8] = ["08", "25", "40", "53", "55", "57", "58", "XX"];

impl From<Trouble> for PhysicalError {
    fn from(trouble: Trouble) -> Self {
        let Trouble::Database(error) = trouble else {
            return unavailable("no response within 5 s");
        };
        if let Some(said) = error.as_db_error() {
            // Its details may repeat values: the message and the code do.
            let (message, code) = (said.message(), said.code().code());
            return unavailable(&format!("{message} (SQLSTATE {code})"));
        }
        unavailable(&chain(&error))
    }
}

fn unavailable(reason: &str) -> PhysicalError {
    PhysicalError::Unavailable {
        reason: format!("postgresql: {reason}"),
    }
}

async fn timed<T>(
    work: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, Trouble> {
    match tokio::time::timeout(ANSWER_WAIT, work).await {
        Ok(done) => done.map_err(Trouble::Database),
        Err(_) => Err(Trouble::NoAnswer),
    }
}
