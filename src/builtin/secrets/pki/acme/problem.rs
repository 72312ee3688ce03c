//! The errors of the protocol (RFC 8555, section 6.7).

use serde_json::{Value, json};

use super::jws::ALGORITHMS;
use crate::logical::VaultError;

/// Each variant is named after its URN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    AccountDoesNotExist,
    AlreadyRevoked,
    BadCSR,
    BadNonce,
    BadPublicKey,
    BadRevocationReason,
    BadSignatureAlgorithm,
    Connection,
    Dns,
    ExternalAccountRequired,
    IncorrectResponse,
    InvalidContact,
    Malformed,
    OrderNotReady,
    RateLimited,
    RejectedIdentifier,
    ServerInternal,
    Tls,
    Unauthorized,
    UnsupportedIdentifier,
}

#[derive(Clone, Debug)]
pub(super) struct Problem {
    pub(super) kind: Kind,
    pub(super) status: u16,
    pub(super) detail: String,
}

#[derive(Debug)]
pub(super) enum Failure {
    /// The client gets it as a problem document.
    Problem(Problem),
    /// The server may still forward or repeat the request.
    Server(VaultError),
}

pub(super) type Outcome<T> = Result<T, Failure>;

impl Kind {
    pub(super) fn problem(self, detail: impl Into<String>) -> Problem {
        let status = match self {
            Self::ExternalAccountRequired | Self::Unauthorized => 401,
            Self::OrderNotReady => 403,
            Self::RateLimited => 429,
            Self::ServerInternal => 500,
            _ => 400,
        };
        Problem {
            kind: self,
            status,
            detail: detail.into(),
        }
    }

    pub(super) fn because<T>(self, detail: impl Into<String>) -> Outcome<T> {
        Err(self.problem(detail).into())
    }

    /// Gives this kind to a refusal by the rest of the engine.
    pub(super) fn if_refused(self) -> impl Fn(VaultError) -> Failure {
        move |error| match error {
            VaultError::BadRequest(text) => self.problem(text).into(),
            other => other.into(),
        }
    }
}

impl Problem {
    pub(super) fn not_found(detail: impl Into<String>) -> Self {
        Self {
            status: 404,
            ..Kind::Malformed.problem(detail)
        }
    }

    pub(super) fn document(&self) -> Value {
        let mut name = format!("{:?}", self.kind);
        name[..1].make_ascii_lowercase();
        let urn = format!("urn:ietf:params:acme:error:{name}");
        let mut document = json!({"type": urn, "detail": self.detail, "status": self.status});
        if self.kind == Kind::BadSignatureAlgorithm {
            document["algorithms"] = ALGORITHMS.iter().map(|it| it.0).collect();
        }
        document
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self::Problem(problem)
    }
}

impl From<VaultError> for Failure {
    fn from(error: VaultError) -> Self {
        match error {
            VaultError::BadRequest(text) => Kind::Malformed.problem(text).into(),
            VaultError::Internal(text) => Kind::ServerInternal.problem(text).into(),
            other => Self::Server(other),
        }
    }
}
