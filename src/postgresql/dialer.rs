//! Opens connections: tries each host with its own password from the password file.

use std::sync::Arc;
use std::time::Duration;

use deadpool_postgres::{ConfigConnectImpl, Connect};
use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;
use tokio_postgres::config::{Host, LoadBalanceHosts};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, Error};
use tokio_postgres_rustls::MakeRustlsConnect;
use zeroize::Zeroizing;

use super::address::Address;
use super::settings::Settings;

/// A connection string whose connections belong to no pool.
pub struct Unpooled(Address);

impl Unpooled {
    /// Takes nothing from the environment. The error does not quote `url`.
    pub fn parse(url: &str) -> Result<Self, String> {
        Address::parse(url, &|_| None).map(Self)
    }

    /// Names the options that are accepted and not honoured.
    pub fn ignored_options(&self) -> &[String] {
        &self.0.settings.ignored
    }

    /// Statements that apply parameters such as `search_path` to the current transaction.
    pub fn settings(&self) -> String {
        self.0.settings.sql()
    }

    /// The outer error is about the TLS files.
    pub async fn connect(self) -> Result<Result<Client, Error>, String> {
        let connected = Dialer::new(self.0)?.connect(&Config::new()).await;
        Ok(connected.map(|(client, _)| client))
    }
}

/// Chooses among hosts that all accept writes, such as a promoted replica and its old primary.
pub trait Ranking: Send + Sync {
    /// The dialer takes the highest rank, and tries no further host after `u32::MAX`.
    fn rank<'a>(&'a self, session: &'a Client) -> BoxFuture<'a, u32>;
}

/// How long a host may take once another has accepted.
const RIVAL_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Dialer {
    ranking: Option<Arc<dyn Ranking>>,
    address: Address,
    tls: MakeRustlsConnect,
}

type Connected = Result<(Client, JoinHandle<()>), Error>;

impl Connect for Dialer {
    fn connect(&self, _: &Config) -> BoxFuture<'_, Connected> {
        Box::pin(async {
            let mut hosts: Vec<&Config> = self.address.hosts.iter().collect();
            if hosts[0].get_load_balance_hosts() == LoadBalanceHosts::Random {
                hosts.sort_by_cached_key(|_| uuid::Uuid::new_v4());
            }
            let (mut best, count) = (None::<(u32, Connected)>, hosts.len());
            for (number, host) in (1..).zip(hosts) {
                // The library's own timeout ends once the host has accepted the connection.
                let limit = match (&best, host.get_connect_timeout()) {
                    (Some((_, Ok(_))), _) => RIVAL_TIMEOUT,
                    (_, limit) if number < count => limit.copied().unwrap_or_default(),
                    _ => Duration::MAX,
                };
                let Ok(tried) = tokio::time::timeout(limit, self.connect_ranked(host)).await else {
                    continue;
                };
                let is_denied = |it: &Error| it.code() == Some(&SqlState::INVALID_PASSWORD);
                let is_final = tried.0 == u32::MAX || tried.1.as_ref().is_err_and(is_denied);
                if best
                    .as_ref()
                    .is_none_or(|(rank, it)| it.is_err() || *rank < tried.0)
                {
                    best = Some(tried);
                }
                if is_final {
                    break;
                }
            }
            best.expect("the last host has no time limit, unless another accepted")
                .1
        })
    }
}

impl Dialer {
    /// Fails if the TLS files that `address` names are unusable.
    pub fn new(address: Address) -> Result<Self, String> {
        let tls = MakeRustlsConnect::new(super::tls::configure(&address.tls)?);
        Ok(Self {
            address,
            tls,
            ranking: None,
        })
    }

    /// Whether the address names more than one host.
    pub fn has_several_hosts(&self) -> bool {
        1 < self.address.hosts.len()
    }

    /// Without a ranking, the first host that accepts a connection serves.
    pub fn with_ranking(mut self, ranking: Arc<dyn Ranking>) -> Self {
        self.ranking = self.has_several_hosts().then_some(ranking);
        self
    }

    async fn connect_ranked(&self, host: &Config) -> (u32, Connected) {
        let connected = self.connect_to(host).await;
        let rank = match (&connected, &self.ranking) {
            (Err(_), _) => 0,
            (Ok((client, _)), Some(ranking)) => ranking.rank(client).await,
            (Ok(_), None) => u32::MAX,
        };
        (rank, connected)
    }

    /// The run-time parameters, which the caller must set in each transaction.
    pub fn settings(&self) -> &Settings {
        &self.address.settings
    }

    async fn connect_to(&self, host: &Config) -> Connected {
        let mut config = host.clone();
        // Read for each connection, so that a rotated password needs no restart.
        if let (None, Some(path)) = (host.get_password(), &self.address.passfile) {
            let bytes = tokio::fs::read(path).await.map(Zeroizing::new);
            match bytes.and_then(|bytes| holdfast_formats::text::decode(&bytes)) {
                Ok(text) => {
                    if let Some(password) = text.lines().find_map(|line| password_in(line, host)) {
                        config.password(&*password);
                    }
                }
                Err(error) => {
                    let path = path.display();
                    tracing::warn!(%error, %path, "failed to read the PostgreSQL passfile");
                }
            }
        }
        let tls = self.tls.clone();
        ConfigConnectImpl { tls }.connect(&config).await
    }
}

/// The password of a `host:port:database:user:password` line, if the line matches.
fn password_in(line: &str, config: &Config) -> Option<Zeroizing<String>> {
    let hosts = match config.get_hosts().first()? {
        Host::Tcp(name) => vec![name.as_str()],
        Host::Unix(path) => vec!["localhost", path.to_str()?],
    };
    let (port, user) = (config.get_ports().first()?.to_string(), config.get_user()?);
    let database = config.get_dbname().unwrap_or(user);
    let mut rest = line.chars();
    for wanted in [hosts, vec![&port], vec![database], vec![user]] {
        let is_wildcard = rest.as_str().starts_with("*:");
        let field = next_field(&mut rest);
        if !is_wildcard && !wanted.contains(&field.as_str()) {
            return None;
        }
    }
    Some(next_field(&mut rest)).filter(|password| !password.is_empty())
}

fn next_field(rest: &mut std::str::Chars<'_>) -> Zeroizing<String> {
    let mut field = Zeroizing::new(String::with_capacity(rest.as_str().len()));
    loop {
        match rest.next() {
            None | Some(':') => return field,
            Some('\\') => field.push(rest.next().unwrap_or('\\')),
            Some(character) => field.push(character),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passfile_lines_match_as_in_libpq() {
        let config = "host=::1 port=5 user=u".parse().unwrap();
        for (line, expected) in [
            (r"\:\:1:5:u:u:a\:b\\c", Some(r"a:b\c")),
            ("*:*:*:*:p", Some("p")),
            ("#*:*:*:*:p", None),
            (r"\*:*:*:*:p", None),
            ("*:6:*:*:p", None),
            ("*:*:other:*:p", None),
            ("*:*:*:u", None),
        ] {
            let found = password_in(line, &config);
            assert_eq!(found.as_deref().map(String::as_str), expected, "{line}");
        }
    }
}
