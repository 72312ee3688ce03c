//! Why a request fails.

use holdfast_base::PhysicalError;

/// Why a request was not served. `http::errors` maps each to a status and
/// texts; nothing here ever holds a secret.
#[derive(Debug, thiserror::Error)]
pub enum VaultError {
    /// 503 `Vault is sealed`.
    #[error("Vault is sealed")]
    Sealed,
    /// 400 `Vault is not initialized` where a real server says so.
    #[error("Vault is not initialized")]
    NotInitialized,
    /// 400.
    #[error("Vault is already initialized")]
    AlreadyInitialized,
    /// 403 `permission denied`.
    #[error("permission denied")]
    PermissionDenied,
    /// 403 `1 error occurred:\n\t* permission denied\n\n`: the token is valid, and may
    /// not do this.
    #[error("permission denied")]
    NotAllowed,
    /// 403 with this text.
    #[error("{0}")]
    Forbidden(&'static str),
    /// 404 with an empty list: nothing there.
    #[error("not found")]
    NotFound,
    /// 404 `no handler for route "…". route entry not found.`
    #[error("no handler for route \"{path}\". route entry not found.")]
    NoRoute {
        /// The path asked for.
        path: String,
    },
    /// 403 with this text: nobody learns here what there is that he may not use.
    #[error(
        "preflight capability check returned 403, please ensure client's policies grant access \
         to path {path:?}"
    )]
    NotVisible {
        /// Ends in a slash.
        path: String,
    },
    /// 404 `1 error occurred:\n\t* unsupported path\n\n`.
    #[error("unsupported path")]
    UnsupportedPath,
    /// 405 `1 error occurred:\n\t* unsupported operation\n\n`.
    #[error("unsupported operation")]
    UnsupportedOperation,
    /// 405 `unsupported operation`: the listener's configuration has none of it.
    #[error("unsupported operation")]
    SwitchedOff,
    /// 400 with this text.
    #[error("{0}")]
    BadRequest(String),
    /// 429 with this text: nothing was done, and a moment later it will be.
    #[error("{0}")]
    TooMany(&'static str),
    /// 500 with this text.
    #[error("{0}")]
    Internal(String),
    /// This node is a standby and the request must be answered by the active
    /// node: `http` forwards it.
    #[error("local node not active")]
    Standby,
    /// 500 `local node not active but active cluster node not found`.
    #[error("local node not active but active cluster node not found")]
    NoActiveNode,
    /// Storage said no; the table in `http::errors` knows the statuses.
    #[error(transparent)]
    Physical(#[from] PhysicalError),
}

/// Rejects a request with status 400.
pub fn bad<T>(text: impl Into<String>) -> Result<T, VaultError> {
    Err(VaultError::BadRequest(text.into()))
}

/// A stored entry that does not parse. The error never quotes the entry.
pub fn malformed(path: &str) -> VaultError {
    VaultError::Internal(format!("decode {path}: unexpected content"))
}
