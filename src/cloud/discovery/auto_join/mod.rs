//! `auto_join`: members found by asking somebody else where they are, in
//! go-discover's words: `provider=aws tag_key=role tag_value=vault`.
//!
//! One file a provider, all behind `Provider`. Answers are bounded in size
//! and time; nothing is remembered from one round to the next.
//!
//! Invariants: errors never show a value, for some are secrets; and the
//! credentials of this machine go only where its own configuration or the
//! provider's own names say, whoever asks (see [`AskedBy`]).

mod aws;
mod azure;
mod dns;
mod error;
mod gce;
mod k8s;
mod mdns;
pub(crate) mod service;
mod syntax;

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::BoxFuture;

pub use crate::outbound::Environment;
pub use error::{AutoJoinError, FindError};
use syntax::Keys;

/// For a provider to find members.
const FIND_LIMIT: Duration = Duration::from_secs(20);

/// Who wrote an `auto_join` text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AskedBy {
    /// Whoever wrote the configuration file.
    Operator,
    /// A request to join, which needs no token. It may use the credentials of
    /// this machine to look for members, and not choose who receives them.
    Anybody,
}

/// A server that may be a member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host {
    /// IP address or name.
    pub host: String,
    /// Port of its API, if the provider knows.
    pub port: Option<u16>,
}

/// Somebody who knows where members are.
trait Provider: Send + Sync {
    /// Hosts of members, in any order.
    fn find(&self) -> BoxFuture<'_, Result<Vec<Host>, FindError>>;
}

/// Reads the keys of one provider.
type Open = fn(Keys, AskedBy, &Environment) -> Result<Box<dyn Provider>, AutoJoinError>;

const PROVIDERS: [(&str, Open); 7] = [
    ("aws", aws::open),
    ("azure", azure::open),
    ("dns", dns::open),
    ("gce", gce::open),
    ("k8s", k8s::open),
    ("mdns", mdns::open),
    ("srv", dns::open_srv),
];

/// What an `auto_join` text asks for.
pub struct AutoJoin {
    name: &'static str,
    provider: Box<dyn Provider>,
}

impl fmt::Debug for AutoJoin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "discover-{}", self.name)
    }
}

impl AutoJoin {
    /// Reads an `auto_join` text. Asks nobody.
    ///
    /// # Errors
    /// See [`AutoJoinError`].
    pub fn parse(
        text: &str,
        asked_by: AskedBy,
        environment: &Environment,
    ) -> Result<Self, AutoJoinError> {
        let mut pairs = syntax::pairs(text)?;
        let named = pairs.remove("provider").filter(|name| !name.is_empty());
        let named = named.ok_or(AutoJoinError::NoProvider)?;
        let Some((name, open)) = PROVIDERS.iter().find(|(name, _)| *name == named) else {
            return Err(AutoJoinError::UnknownProvider {
                name: named,
                known: PROVIDERS.map(|(name, _)| name).join(", "),
            });
        };
        let provider = open(Keys::new(name, pairs), asked_by, environment)?;
        Ok(Self { name, provider })
    }

    /// Hosts of members; sorted, each once.
    ///
    /// # Errors
    /// See [`FindError`]; `TimedOut` after 20 s.
    pub async fn hosts(&self) -> Result<Vec<Host>, FindError> {
        let found = tokio::time::timeout(FIND_LIMIT, self.provider.find()).await;
        let mut hosts = found.map_err(|_| FindError::TimedOut(FIND_LIMIT))??;
        hosts.sort();
        hosts.dedup();
        Ok(hosts)
    }

    /// Whom it asks, as it may be shown.
    #[must_use]
    pub fn provider(&self) -> &'static str {
        self.name
    }
}

impl Host {
    /// Of an answer's text; `None` if that is no IP address.
    fn of_address(text: &str) -> Option<Self> {
        let address: IpAddr = text.parse().ok()?;
        Some(Self {
            host: address.to_string(),
            port: None,
        })
    }
}

fn required(
    provider: &'static str,
    key: &'static str,
    value: Option<String>,
) -> Result<String, AutoJoinError> {
    value.ok_or(AutoJoinError::KeyMissing { provider, key })
}

#[cfg(test)]
mod tests;
