//! PostgreSQL, through the client that also serves `storage "postgresql"`.

mod revocation;

use holdfast_formats::error::chain;
use holdfast_postgresql::Unpooled;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio_postgres::Client;
use tokio_postgres::error::{Severity, SqlState};
use zeroize::Zeroizing;

use super::config::Config;
use super::connection::{Driver, Failure, FailureKind, IDLE_SECONDS, Remains, TIMEOUT, Undropped};

/// Two transactions that change the grants of one table would fail each other. Any account can hold
/// this lock, so the wait for it is short.
const ONE_AT_A_TIME: &str = "DO $$ BEGIN
    FOR attempt IN 1..300 LOOP
        EXIT WHEN pg_catalog.pg_try_advisory_xact_lock(7525352680829580147);
        PERFORM pg_catalog.pg_sleep(0.01);
    END LOOP;
END $$";

/// The role named `$1`, in lower case if a statement has created it without quotes.
const ROLE: &str = "SELECT oid, pg_catalog.quote_ident(rolname::text), rolcanlogin
    FROM pg_catalog.pg_roles WHERE rolname IN ($1::text::name, pg_catalog.lower($1)::name)
    ORDER BY rolname = $1::text::name DESC LIMIT 1";

/// It is always in a transaction, which carries its settings even through a pooler.
struct Session {
    client: Client,
    begin: String,
}

struct Role {
    id: u32,
    quoted: String,
    can_log_in: bool,
}

fn address(config: &Config, password: &str) -> Result<Unpooled, String> {
    let template = config.detail("connection_url");
    let escape = |text: &str| match template.starts_with("postgres") && template.contains("://") {
        _ if config.flag("disable_escaping") => text.to_owned(),
        true => utf8_percent_encode(text, NON_ALPHANUMERIC).to_string(),
        false => text.chars().flat_map(|it| ['\\', it]).collect(),
    };
    let url = template.replace("{{username}}", &escape(config.detail("username")));
    let url = Zeroizing::new(url.replace("{{password}}", &Zeroizing::new(escape(password))));
    Unpooled::parse(&url)
}

/// The parameters of the URL that have no effect. Fails for one that cannot be enforced.
pub(super) fn ignored(config: &Config) -> Result<Vec<String>, String> {
    let address = address(config, config.detail("password"))?;
    Ok(address.ignored_options().to_vec())
}

pub(super) async fn open(config: &Config, password: &str) -> Result<Box<dyn Driver>, Failure> {
    let address = address(config, password)?;
    let (settings, idle, busy) = (address.settings(), IDLE_SECONDS, TIMEOUT.as_secs());
    let begin = format!(
        "BEGIN; SET LOCAL statement_timeout = '{busy}s'; {settings}
         SET LOCAL idle_in_transaction_session_timeout = '{idle}s'"
    );
    let client = address.connect().await?.map_err(|error| Failure {
        kind: match error.code().map(|it| it.code()) {
            // The last is a pooler's code for every refusal.
            Some("28P01" | "28000" | "08P01") => FailureKind::WrongPassword,
            Some("42501") => FailureKind::NoAccess,
            _ => FailureKind::Other,
        },
        ..failure(error)
    })?;
    client.batch_execute(&begin).await.map_err(failure)?;
    Ok(Box::new(Session { client, begin }))
}

/// What the server stores for `password`, so that the password itself reaches no log there.
pub(super) fn scram(password: &str) -> String {
    postgres_protocol::password::scram_sha_256(password.as_bytes())
}

fn failure(error: tokio_postgres::Error) -> Failure {
    let Some(error) = error.as_db_error() else {
        return chain(&error).into();
    };
    Failure {
        text: error.message().to_owned(),
        kind: match error.parsed_severity() {
            _ if *error.code() == SqlState::INSUFFICIENT_PRIVILEGE => FailureKind::NoAccess,
            Some(Severity::Error) => FailureKind::Refused,
            _ => FailureKind::Other,
        },
    }
}

impl Session {
    async fn find(&self, name: &str) -> Result<Option<Role>, Failure> {
        let read = |row: tokio_postgres::Row| {
            Ok(Role {
                id: row.try_get(0)?,
                quoted: row.try_get(1)?,
                can_log_in: row.try_get(2)?,
            })
        };
        let found = self.client.query_opt(ROLE, &[&name]).await;
        (found.and_then(|row| row.map(read).transpose())).map_err(failure)
    }
}

#[async_trait::async_trait]
impl Driver for Session {
    async fn has_user(&mut self, name: &str) -> Result<Option<bool>, Failure> {
        Ok(Some(self.find(name).await?.is_some()))
    }

    async fn execute(&mut self, statements: &[Zeroizing<String>]) -> Result<(), Failure> {
        let statements = statements.iter().map(|it| it.as_str());
        for statement in [ONE_AT_A_TIME]
            .into_iter()
            .chain(statements)
            .chain(["COMMIT"])
        {
            self.client
                .batch_execute(statement)
                .await
                .map_err(failure)?;
        }
        Ok(())
    }

    async fn revoke(
        &mut self,
        name: &str,
        statements: &[Zeroizing<String>],
    ) -> Result<Remains, Failure> {
        match (self.find(name).await?, statements) {
            (None, []) => Ok(Remains::default()),
            (None, _) => {
                let _ = self.execute(statements).await;
                Ok(Remains::default())
            }
            (Some(role), []) => self.revoke_by_default(&role).await,
            (Some(role), _) => self.revoke_with(&role, statements).await,
        }
    }

    async fn drop_again(&mut self, name: &str, id: u32) -> Result<(), Failure> {
        match self.find(name).await? {
            Some(role) if role.id == id && !role.can_log_in => {
                let left = self.revoke_by_default(&role).await?.undropped;
                left.map_or(Ok(()), |it| Err(it.reason.into()))
            }
            _ => Ok(()),
        }
    }
}
