//! The ways in which an outbound request fails.

use std::io;
use std::time::Duration;

use super::Origin;
use super::body::BodyError;
use super::tls::TlsSetupError;

/// Why a request failed. The variants name the step that failed,
/// for the operator who reads them.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The configured certificates cannot be used.
    #[error("set up TLS for {origin}")]
    TlsSetup {
        /// Whom.
        origin: Origin,
        /// Why.
        #[source]
        source: TlsSetupError,
    },
    /// The host name does not resolve.
    #[error("resolve {origin}")]
    Resolve {
        /// Whom.
        origin: Origin,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Nobody listens there, or it cannot be reached.
    #[error("connect to {origin}")]
    Connect {
        /// Whom.
        origin: Origin,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Its certificate is not trusted or not of that name, or it is no TLS.
    #[error("TLS handshake with {origin}")]
    Tls {
        /// Whom.
        origin: Origin,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// It does not speak HTTP, or the connection broke.
    #[error("HTTP exchange with {origin}")]
    Http {
        /// Whom.
        origin: Origin,
        /// Why.
        #[source]
        source: hyper::Error,
    },
    /// Its answer could not be read.
    #[error("invalid response from {origin}")]
    Body {
        /// Whom.
        origin: Origin,
        /// Why.
        #[source]
        source: BodyError,
    },
    /// It took too long.
    #[error("{origin} did not respond within {limit:?} ({stage})")]
    TimedOut {
        /// Whom.
        origin: Origin,
        /// What was being waited for.
        stage: &'static str,
        /// How long.
        limit: Duration,
    },
    /// It sends the client on, but not to where the client will go.
    #[error("{origin} redirects to {location:?}: {reason}")]
    Redirect {
        /// Whom.
        origin: Origin,
        /// Where it points.
        location: String,
        /// Why that is not followed.
        reason: &'static str,
    },
    /// Its answer is not what this API answers.
    #[error("invalid response from {origin}: {what} is missing or malformed")]
    Shape {
        /// Whom.
        origin: Origin,
        /// Which part.
        what: &'static str,
    },
}

impl ClientError {
    /// What failed, without saying with whom.
    #[must_use]
    pub fn step(&self) -> &'static str {
        match self {
            Self::TlsSetup { .. } => "set up TLS",
            Self::Resolve { .. } => "DNS lookup",
            Self::Connect { .. } => "connect",
            Self::Tls { .. } => "TLS handshake",
            Self::Http { .. } => "HTTP exchange",
            Self::Body { .. } => "read the response",
            Self::TimedOut { .. } => "timed out",
            Self::Redirect { .. } => "redirect refused",
            Self::Shape { .. } => "malformed request or response",
        }
    }
}
