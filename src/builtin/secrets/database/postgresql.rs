//! PostgreSQL, through the client that also serves `storage "postgresql"`.

use holdfast_cluster::shared::postgresql::connect_once;
use holdfast_formats::error::chain;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio_postgres::Client;
use zeroize::Zeroizing;

use super::config::Config;
use super::connection::{Driver, Failure, FailureKind, IDLE_SECONDS, TIMEOUT};

/// Takes away what blocks `DROP ROLE`, as far as the session may. It deletes no data.
const DROP_ROLE: &str = "DO $$
DECLARE
    name text := current_setting('holdfast.role');
    target text;
BEGIN
    FOR target IN
        SELECT format('%s %I', kind, nspname)
        FROM pg_namespace,
            unnest(ARRAY['ALL TABLES IN SCHEMA', 'ALL SEQUENCES IN SCHEMA', 'ALL FUNCTIONS IN SCHEMA', 'SCHEMA']) kind
        WHERE nspname !~ '^pg_' AND nspname <> 'information_schema'
        UNION ALL SELECT format('DATABASE %I', current_database())
    LOOP
        BEGIN
            EXECUTE format('REVOKE ALL ON %s FROM %I', target, name);
        EXCEPTION WHEN insufficient_privilege THEN NULL;
        END;
    END LOOP;
    EXECUTE format('DROP ROLE IF EXISTS %I', name);
END $$";

/// Two transactions that change the grants of one table would fail each other. Any account can hold
/// this lock, so the wait for it is short.
const ONE_AT_A_TIME: &str = "DO $$ BEGIN
    FOR attempt IN 1..300 LOOP
        EXIT WHEN pg_try_advisory_xact_lock(7525352680829580147);
        PERFORM pg_sleep(0.01);
    END LOOP;
END $$";

/// The role named `$1`, in lower case if a statement has created it without quotes.
const ROLE: &str = "FROM pg_roles WHERE rolname IN ($1::text::name, lower($1)::name)
    ORDER BY rolname = $1::text::name DESC LIMIT 1";

struct Session(Client);

pub(super) async fn open(config: &Config, password: &str) -> Result<Box<dyn Driver>, Failure> {
    let template = config.detail("connection_url");
    let escape = |text: &str| match template.starts_with("postgres") && template.contains("://") {
        true => utf8_percent_encode(text, NON_ALPHANUMERIC).to_string(),
        false => text.chars().flat_map(|it| ['\\', it]).collect(),
    };
    let url = template.replace("{{username}}", &escape(config.detail("username")));
    let url = Zeroizing::new(url.replace("{{password}}", &Zeroizing::new(escape(password))));
    let client = connect_once(&url).await?.map_err(|error| Failure {
        // A pooler has its own code for that.
        kind: error
            .as_db_error()
            .map_or(FailureKind::Other, |_| FailureKind::WrongPassword),
        ..failure(error)
    })?;
    let (idle, busy) = (IDLE_SECONDS, TIMEOUT.as_secs());
    let limits = format!(
        "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '{idle}s'; SET LOCAL statement_timeout = '{busy}s'"
    );
    client.batch_execute(&limits).await.map_err(failure)?;
    Ok(Box::new(Session(client)))
}

/// What the server stores for `password`, so that the password itself reaches no log there.
pub(super) fn scram(password: &str) -> String {
    postgres_protocol::password::scram_sha_256(password.as_bytes())
}

fn failure(error: tokio_postgres::Error) -> Failure {
    match error.as_db_error() {
        Some(error) => error.message().to_owned().into(),
        None => chain(&error).into(),
    }
}

#[async_trait::async_trait]
impl Driver for Session {
    async fn has_user(&mut self, name: &str) -> Result<Option<bool>, Failure> {
        let found = self.0.query(&format!("SELECT 1 {ROLE}"), &[&name]).await;
        Ok(Some(!found.map_err(failure)?.is_empty()))
    }

    async fn execute(&mut self, statements: &[Zeroizing<String>]) -> Result<(), Failure> {
        let statements = statements.iter().map(|it| it.as_str());
        for statement in [ONE_AT_A_TIME]
            .into_iter()
            .chain(statements)
            .chain(["COMMIT"])
        {
            self.0.batch_execute(statement).await.map_err(failure)?;
        }
        Ok(())
    }

    async fn drop_user(&mut self, name: &str) -> Result<(), Failure> {
        let naming = format!(
            "SELECT set_config('holdfast.role', rolname::text, true) FROM (SELECT rolname {ROLE}) found"
        );
        let named = self.0.query(&naming, &[&name]).await;
        named.map_err(failure)?;
        self.execute(&[DROP_ROLE.to_owned().into()]).await
    }
}
