//! MySQL and MariaDB. The URL has the form of Go's driver: `user:password@tcp(host:port)/db?tls=true`.

use mysql_async::prelude::Queryable as _;
use mysql_async::{ClientIdentity, Conn, Error, OptsBuilder, SslOpts};
use zeroize::Zeroizing;

use super::config::Config;
use super::connection::{Driver, Failure, FailureKind, IDLE_SECONDS, TIMEOUT};
use super::statements::fill;

struct Session(Conn);

fn options(config: &Config, password: &str) -> Option<OptsBuilder> {
    let (server, rest) = config.detail("connection_url").rsplit_once('/')?;
    let (database, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (account, address) = server.rsplit_once('@').unwrap_or(("", server));
    let (user, written) = account.split_once(':').unwrap_or((account, ""));
    let options = OptsBuilder::default()
        .prefer_socket(false)
        .user(Some(
            user.replace("{{username}}", config.detail("username")),
        ))
        .pass(Some(written.replace("{{password}}", password)))
        .db_name(Some(database).filter(|it| !it.is_empty()))
        .ssl_opts(tls(
            config,
            query.split('&').find_map(|it| it.strip_prefix("tls=")),
        ));
    match address.strip_suffix(')')?.split_once('(')? {
        ("unix", path) => Some(options.socket(Some(path))),
        ("tcp", address) => {
            let parts = address.rsplit_once(':').filter(|_| !address.ends_with(']'));
            let (host, port) = parts.unwrap_or((address, "3306"));
            Some(
                options
                    .ip_or_hostname(host.trim_matches(['[', ']']))
                    .tcp_port(port.parse().ok()?),
            )
        }
        _ => None,
    }
}

fn tls(config: &Config, mode: Option<&str>) -> Option<SslOpts> {
    let pem = |name| Some(config.detail(name).as_bytes().to_vec()).filter(|it| !it.is_empty());
    let (roots, identity) = (pem("tls_ca"), pem("tls_certificate_key"));
    if roots.is_none() && identity.is_none() && mode.is_none_or(|it| ["false", "0"].contains(&it)) {
        return None;
    }
    let is_unverified = config.flag("tls_skip_verify")
        || (roots.is_none() && matches!(mode, Some("skip-verify" | "preferred")));
    let name = Some(config.detail("tls_server_name").to_owned()).filter(|it| !it.is_empty());
    let options = SslOpts::default()
        .with_disable_built_in_roots(roots.is_some())
        .with_root_certs(Vec::from_iter(roots.map(Into::into)))
        .with_client_identity(
            identity.map(|pem| ClientIdentity::new(pem.clone().into(), pem.into())),
        )
        .with_danger_tls_hostname_override(name)
        .with_danger_accept_invalid_certs(is_unverified);
    Some(options)
}

pub(super) async fn open(config: &Config, password: &str) -> Result<Box<dyn Driver>, Failure> {
    let form = "connection_url must have the form user:password@tcp(host:port)/database";
    let options = options(config, password).ok_or(form.to_owned())?;
    let mut session = Conn::new(options).await.map_err(failure)?;
    let limits = format!(
        "SET SESSION wait_timeout = {IDLE_SECONDS}, lock_wait_timeout = {}",
        TIMEOUT.as_secs()
    );
    session.query_drop(limits).await.map_err(failure)?;
    Ok(Box::new(Session(session)))
}

fn failure(error: Error) -> Failure {
    let Error::Server(error) = error else {
        return error.to_string().into();
    };
    let kind = match error.code {
        1045 => FailureKind::WrongPassword,
        1269 | 1396 => FailureKind::NoSuchUser,
        // The message would quote part of the statement, and so perhaps of a password.
        1064 => return "a statement has a syntax error".to_owned().into(),
        _ => FailureKind::Other,
    };
    Failure {
        text: error.message,
        kind,
    }
}

#[async_trait::async_trait]
impl Driver for Session {
    async fn has_user(&mut self, name: &str) -> Result<Option<bool>, Failure> {
        match self
            .0
            .exec_first::<u8, _, _>("SELECT 1 FROM mysql.user WHERE User = ?", (name,))
            .await
        {
            Ok(found) => Ok(Some(found.is_some())),
            Err(Error::Server(_)) => Ok(None),
            Err(error) => Err(failure(error)),
        }
    }

    async fn execute(&mut self, statements: &[Zeroizing<String>]) -> Result<(), Failure> {
        for statement in statements {
            self.0.query_drop(statement.trim()).await.map_err(failure)?;
        }
        Ok(())
    }

    async fn drop_user(&mut self, name: &str) -> Result<(), Failure> {
        let statement = fill("DROP USER '{{name}}'@'%'", name, &[]).map_err(|it| it.to_string())?;
        self.execute(&[statement]).await
    }
}
