//! What can be wrong with an `auto_join` text, and with what it asks.

use std::error::Error as _;
use std::time::Duration;

use super::super::client::ClientError;

/// An `auto_join` text that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AutoJoinError {
    /// A word without a `=`: a key without its value, or the rest of a value
    /// that was not quoted.
    #[error("discover: word {position}: missing '='")]
    ValueMissing {
        /// Its place in the text, from 1.
        position: usize,
    },
    /// A quote that does not end.
    #[error("discover: {key}: error with key=value pair unbalanced quotes")]
    UnbalancedQuotes {
        /// The key, as far as it was read.
        key: String,
    },
    /// Nobody to ask.
    #[error("discover: no provider")]
    NoProvider,
    /// Nobody that is known.
    #[error("discover: unknown provider {name}; known: {known}")]
    UnknownProvider {
        /// The name given.
        name: String,
        /// The providers there are.
        known: String,
    },
    /// A key that the provider does not take.
    #[error("discover-{provider}: unknown key {key}; known: {known}")]
    UnknownKey {
        /// The provider.
        provider: &'static str,
        /// The key given.
        key: String,
        /// The keys there are.
        known: String,
    },
    /// A key that the provider needs.
    #[error("discover-{provider}: {key} is missing")]
    KeyMissing {
        /// The provider.
        provider: &'static str,
        /// The key.
        key: &'static str,
    },
    /// A value that the provider does not take.
    #[error("discover-{provider}: {key} must be {expected}")]
    Value {
        /// The provider.
        provider: &'static str,
        /// The key.
        key: &'static str,
        /// What it takes.
        expected: &'static str,
    },
    /// Something that would send this machine's credentials where whoever
    /// asks wants them, or read its files.
    #[error("discover-{provider}: {key} in a request {condition}")]
    NotForEverybody {
        /// The provider.
        provider: &'static str,
        /// The key.
        key: &'static str,
        /// When it is taken.
        condition: &'static str,
    },
}

/// Why a provider found nothing.
#[derive(Debug, thiserror::Error)]
pub enum FindError {
    /// An API that it asks cannot be reached, or does not speak HTTP.
    #[error("{what}: {}{}", source.step(), cause(source))]
    Unreachable {
        /// Which API.
        what: &'static str,
        /// Where it failed; its own words name the address.
        source: ClientError,
    },
    /// An API refused.
    #[error("{what}: status {status}{}", code.as_ref().map(|code| format!(" {code}")).unwrap_or_default())]
    Refused {
        /// Which API.
        what: &'static str,
        /// HTTP status.
        status: u16,
        /// Its word for it.
        code: Option<String>,
    },
    /// An API answered something else than it is known to.
    #[error("{0}: unexpected response")]
    Unexpected(&'static str),
    /// What it needs of this machine is not there.
    #[error("{0}")]
    Unprepared(String),
    /// A name does not resolve.
    #[error("{0}")]
    Unresolved(String),
    /// It took too long altogether.
    #[error("discovery timed out after {0:?}")]
    TimedOut(Duration),
}

fn cause(error: &ClientError) -> String {
    let source = error.source();
    source.map_or_else(String::new, |source| format!(": {source}"))
}
