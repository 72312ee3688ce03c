//! MySQL and MariaDB.

mod address;

use std::time::Duration;

use mysql_async::prelude::Queryable as _;
use mysql_async::{ClientIdentity, Conn, DriverError, Error, OptsBuilder, SslOpts};
use zeroize::Zeroizing;

use super::config::Config;
use super::connection::{Driver, Failure, FailureKind, IDLE_SECONDS, Remains, TIMEOUT};
use super::statements::fill;
use address::{Address, Place, Tls};

/// Shared by the hosts of a URL, so that the last one is tried in time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const NO_SUCH_THREAD: u16 = 1094;
const RIGHT_MISSING: u16 = 1227;
/// A right is missing, a procedure does not exist (1305), or it refuses by itself (1644).
const DENIALS: [u16; 9] = [
    1044,
    1045,
    1095,
    1142,
    1143,
    RIGHT_MISSING,
    1305,
    1370,
    1644,
];
/// Amazon RDS and Azure let their administrators end sessions only through these procedures.
const KILL_PROCEDURES: [&str; 2] = ["mysql.rds_kill", "mysql.az_kill"];

struct Session(Conn);

fn has_tls_fields(config: &Config) -> bool {
    !(config.detail("tls_ca").is_empty() && config.detail("tls_certificate_key").is_empty())
}

fn address(config: &Config) -> Result<Address<'_>, String> {
    let mut address = Address::parse(config.detail("connection_url"))?;
    address.tls = match address.tls {
        Tls::Named if !has_tls_fields(config) => {
            return Err("tls must be true, false, skip-verify or preferred".to_owned());
        }
        Tls::Off if !has_tls_fields(config) => Tls::Off,
        _ if config.flag("tls_skip_verify") => Tls::Unverified,
        Tls::Unverified if config.detail("tls_ca").is_empty() => Tls::Unverified,
        _ => Tls::Verified,
    };
    address.may_fall_back &= !has_tls_fields(config);
    Ok(address)
}

/// The parameters and fields that have no effect. Fails for one that cannot be enforced.
pub(super) fn ignored(config: &Config) -> Result<Vec<String>, String> {
    let mut address = address(config)?;
    if address.tls == Tls::Off && !config.detail("tls_server_name").is_empty() {
        let name = "\"tls_server_name\", because TLS is off";
        address.ignored.push(name.to_owned());
    }
    Ok(address.ignored)
}

async fn tls(config: &Config, mode: Tls) -> Option<SslOpts> {
    let pem = |name| Some(config.detail(name).as_bytes().to_vec()).filter(|it| !it.is_empty());
    let (own_roots, identity) = (pem("tls_ca"), pem("tls_certificate_key"));
    let roots = match (mode, &own_roots) {
        (Tls::Off, _) => return None,
        (Tls::Verified, None) => {
            (tokio::task::spawn_blocking(system_roots).await).unwrap_or_default()
        }
        _ => Vec::from_iter(own_roots.clone()),
    };
    let name = Some(config.detail("tls_server_name").to_owned()).filter(|it| !it.is_empty());
    let options = SslOpts::default()
        .with_disable_built_in_roots(own_roots.is_some())
        .with_root_certs(roots.into_iter().map(Into::into).collect())
        .with_client_identity(
            identity.map(|pem| ClientIdentity::new(pem.clone().into(), pem.into())),
        )
        .with_danger_tls_hostname_override(name)
        .with_danger_accept_invalid_certs(mode == Tls::Unverified);
    Some(options)
}

/// In DER. The client would fail at one that it cannot parse.
fn system_roots() -> Vec<Vec<u8>> {
    let all = rustls_native_certs::load_native_certs().certs.into_iter();
    let usable = all.filter(|it| webpki::anchor_from_trusted_cert(it).is_ok());
    usable.map(|it| it.to_vec()).collect()
}

pub(super) async fn open(config: &Config, password: &str) -> Result<Box<dyn Driver>, Failure> {
    let address = address(config)?;
    let user = address
        .user
        .replace("{{username}}", config.detail("username"));
    let options = OptsBuilder::default()
        .prefer_socket(false)
        .user(Some(user))
        .pass(Some(address.password.replace("{{password}}", password)))
        .db_name(Some(&address.database).filter(|it| !it.is_empty()))
        .enable_cleartext_plugin(address.allows_cleartext)
        .ssl_opts(tls(config, address.tls).await);
    let mut session = connect(&address, options).await?;
    let limits = format!("SET SESSION lock_wait_timeout = {}", TIMEOUT.as_secs());
    let variables = address.variables.iter().map(|it| format!("SET {it}"));
    let idle = format!("SET SESSION wait_timeout = {IDLE_SECONDS}");
    for statement in [limits].into_iter().chain(variables).chain([idle]) {
        session.query_drop(statement).await.map_err(failure)?;
    }
    Ok(Box::new(Session(session)))
}

/// Takes the first host that responds, whatever it says.
async fn connect(address: &Address<'_>, options: OptsBuilder) -> Result<Conn, Failure> {
    let count = u32::try_from(address.places.len()).unwrap_or(u32::MAX);
    let limit = address.timeout.unwrap_or(CONNECT_TIMEOUT / count);
    let mut reasons = Vec::new();
    for place in &address.places {
        let options = match *place {
            Place::Socket(path) => options.clone().socket(Some(path)),
            Place::Host(host, port) => options.clone().ip_or_hostname(host).tcp_port(port),
        };
        let connecting = async {
            match Conn::new(options.clone()).await {
                Err(Error::Driver(DriverError::NoClientSslFlagFromServer))
                    if address.may_fall_back =>
                {
                    Conn::new(options.ssl_opts(None)).await
                }
                connected => connected,
            }
        };
        reasons.push(match tokio::time::timeout(limit, connecting).await {
            Ok(connected @ (Ok(_) | Err(Error::Server(_)))) => return connected.map_err(failure),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {limit:?}"),
        });
    }
    Err(reasons.join("; ").into())
}

fn failure(error: Error) -> Failure {
    let Error::Server(mut error) = error else {
        return error.to_string().into();
    };
    let kind = match error.code {
        1045 => FailureKind::WrongPassword,
        1044 => FailureKind::NoAccess,
        1269 | 1396 => FailureKind::NoSuchUser,
        3638 => FailureKind::ReusedPassword,
        // The server is stopping, or has interrupted the statement.
        1053 | 1317 | 1927 => FailureKind::Other,
        _ => FailureKind::Refused,
    };
    if error.code == 1064 {
        // The message would quote part of the statement, and so perhaps of a password.
        "a statement has a syntax error".clone_into(&mut error.message);
    }
    Failure {
        text: error.message,
        kind,
    }
}

/// The server's reason if a later attempt would be denied too. Any other error may pass.
fn denial(error: Error) -> Result<String, Failure> {
    match error {
        Error::Server(error) if DENIALS.contains(&error.code) => Ok(error.message),
        other => Err(failure(other)),
    }
}

impl Session {
    /// Best effort: old servers cannot lock an account.
    async fn lock(&mut self, name: &str) {
        let query = "SELECT CONCAT(QUOTE(User), '@', QUOTE(Host)) FROM mysql.user WHERE User = ?";
        let accounts = self.0.exec::<mysql_async::Row, _, _>(query, (name,)).await;
        for row in accounts.unwrap_or_default() {
            if let Some(Ok(account)) = row.get_opt::<String, _>(0) {
                let _ = (self
                    .0
                    .query_drop(format!("ALTER USER {account} ACCOUNT LOCK")))
                .await;
            }
        }
    }

    /// A session keeps its rights when its account is dropped. Only `PROCESS` makes it visible.
    /// Returns the server's reason if it refuses to list the sessions or to end one.
    async fn end_sessions(&mut self, name: &str) -> Result<Option<String>, Failure> {
        let query = "SELECT ID FROM information_schema.PROCESSLIST
            WHERE CAST(USER AS BINARY) = ? AND ID <> CONNECTION_ID()";
        let sessions = match self.0.exec::<mysql_async::Row, _, _>(query, (name,)).await {
            Ok(sessions) => sessions,
            Err(error) => return denial(error).map(Some),
        };
        let mut refusal = None;
        for id in sessions
            .iter()
            .filter_map(|row| row.get_opt::<u64, _>(0)?.ok())
        {
            refusal = refusal.or(self.kill(id).await?);
        }
        Ok(refusal)
    }

    async fn kill(&mut self, id: u64) -> Result<Option<String>, Failure> {
        let calls = KILL_PROCEDURES.map(|name| format!("CALL {name}({id})"));
        let mut refusal = None;
        for statement in [format!("KILL {id}")].into_iter().chain(calls) {
            match self.0.query_drop(statement).await {
                Err(Error::Server(error)) if error.code == NO_SUCH_THREAD => return Ok(None),
                Err(error) => refusal = refusal.or(Some(denial(error)?)),
                Ok(()) => return Ok(None),
            }
        }
        Ok(refusal)
    }
}

#[async_trait::async_trait]
impl Driver for Session {
    async fn has_user(&mut self, name: &str) -> Result<Option<bool>, Failure> {
        let query = "SELECT 1 FROM mysql.user WHERE User = ?";
        match self
            .0
            .exec_first::<mysql_async::Row, _, _>(query, (name,))
            .await
        {
            Ok(found) => Ok(Some(found.is_some())),
            Err(Error::Server(_)) => Ok(None),
            Err(error) => Err(failure(error)),
        }
    }

    async fn missing_right(&mut self) -> Option<&'static str> {
        let needs_process = "SELECT COUNT(*) FROM information_schema.INNODB_TRX";
        let is_denied = |it: Error| matches!(it, Error::Server(it) if it.code == RIGHT_MISSING);
        let outcome = self.0.query_drop(needs_process).await;
        outcome.is_err_and(is_denied).then_some(
            "the account lacks the PROCESS privilege, so Holdfast cannot end the open sessions of \
             a revoked account",
        )
    }

    async fn execute(&mut self, statements: &[Zeroizing<String>]) -> Result<(), Failure> {
        for statement in statements {
            self.0.query_drop(statement.trim()).await.map_err(failure)?;
        }
        Ok(())
    }

    async fn revoke(
        &mut self,
        name: &str,
        statements: &[Zeroizing<String>],
    ) -> Result<Remains, Failure> {
        let exists = self.has_user(name).await?;
        // A session could hold a lock for which the statements wait.
        self.lock(name).await;
        let _ = self.end_sessions(name).await;
        let revoked = match statements {
            [] if exists == Some(false) => Ok(()),
            [] => {
                let statement = fill("DROP USER '{{name}}'@'%'", name, &[]);
                self.execute(&[statement.map_err(|it| it.to_string())?])
                    .await
            }
            _ => self.execute(statements).await,
        };
        // An account that could not be locked may have logged in again.
        let ended = self.end_sessions(name).await;
        match revoked {
            Err(it) if exists.unwrap_or(it.kind != FailureKind::NoSuchUser) => Err(it),
            _ => ended.map(|sessions| Remains {
                undropped: None,
                sessions,
            }),
        }
    }
}
