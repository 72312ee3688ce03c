//! What the HTTP layer hands in and gets back. `http` parses and bounds;
//! `vault` authenticates, authorises and decides.

use std::time::SystemTime;

use zeroize::Zeroizing;

use crate::discovery::{AskedBy, Host};
use crate::physical::Lag;

/// `GET sys/seal-status` and the reply of `sys/unseal`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SealStatus {
    /// The configured seal type.
    pub kind: String,
    /// A cluster exists (or the join challenge is held).
    pub initialized: bool,
    /// The barrier is closed.
    pub sealed: bool,
    /// Shares needed.
    pub threshold: u8,
    /// Shares there are.
    pub shares: u8,
    /// Shares given.
    pub progress: u8,
    /// Names the unseal attempt; empty before the first share.
    pub nonce: String,
    /// Unsealed only.
    pub cluster_name: Option<String>,
    /// Unsealed only.
    pub cluster_id: Option<String>,
    /// A committed membership excludes this node.
    pub removed_from_cluster: bool,
}

/// `GET sys/health`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// As in [`SealStatus`].
    pub initialized: bool,
    /// As in [`SealStatus`].
    pub sealed: bool,
    /// Not the active node.
    pub standby: bool,
    /// A standby that has heard of no active node for a while.
    pub cut_off: bool,
    /// As in [`SealStatus`].
    pub removed: bool,
    /// Of a standby that holds the data itself.
    pub lag: Option<Lag>,
    /// Unsealed only.
    pub cluster_name: Option<String>,
    /// Unsealed only.
    pub cluster_id: Option<String>,
}

/// `GET sys/leader` (unsealed).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LeaderStatus {
    /// There are no other nodes that could take over.
    pub alone: bool,
    /// This node is active.
    pub is_self: bool,
    /// Since when this node is active.
    pub active_time: Option<SystemTime>,
    /// The active node's API address; empty when unknown.
    pub leader_address: String,
    /// The active node's cluster address as a URL (`https://host:port`).
    pub leader_cluster_address: String,
    /// Raft positions of this node; 0 where raft holds no entries.
    pub raft_committed_index: u64,
    /// Raft positions of this node.
    pub raft_applied_index: u64,
}

/// `PUT sys/init`.
#[derive(Clone, Debug, Default)]
pub struct InitRequest {
    /// 1–255.
    pub secret_shares: u64,
    /// 2..=shares, or 1 with one share.
    pub secret_threshold: u64,
    /// Fields a Shamir seal refuses when set: stored_shares, pgp_keys,
    /// recovery_*; by name.
    pub unsupported: Vec<String>,
}

/// The reply of `sys/init`.
pub struct InitResponse {
    /// The unseal key shares, raw.
    pub shares: Vec<Zeroizing<Vec<u8>>>,
    /// The root token.
    pub root_token: Zeroizing<String>,
}

/// `PUT sys/unseal`.
#[derive(Default)]
pub struct UnsealRequest {
    /// Hex or base64 text of a share.
    pub key: Option<Zeroizing<String>>,
    /// Forget the shares given so far.
    pub reset: bool,
    /// Authorize a pending seal migration.
    pub migrate: bool,
}

/// `POST sys/storage/raft/join`.
#[derive(Clone, Default)]
pub struct JoinBody {
    /// URL of a member's API.
    pub leader_api_addr: String,
    /// PEM text.
    pub leader_ca_cert: String,
    /// PEM text.
    pub leader_client_cert: String,
    /// PEM text.
    pub leader_client_key: Zeroizing<String>,
    /// Name expected in the leader's certificate.
    pub leader_tls_servername: String,
    /// Answer at once and go on in the background.
    pub retry: bool,
    /// Come in as a permanent non-voter.
    pub non_voter: bool,
    /// Discovery instead of an address.
    pub auto_join: String,
    /// Scheme of what discovery finds; `https` when empty.
    pub auto_join_scheme: String,
    /// Port of what discovery finds; 0: the one found, or 8200.
    pub auto_join_port: u16,
}

/// A member's API, as a joiner reaches it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct JoinTarget {
    /// URL of a member's API.
    pub leader_api_addr: String,
    /// PEM text.
    pub leader_ca_cert: String,
    /// PEM text.
    pub leader_client_cert: String,
    /// PEM text.
    pub leader_client_key: Zeroizing<String>,
    /// Name expected in the leader's certificate.
    pub leader_tls_servername: String,
    /// Where the PEM texts are that are empty here.
    pub files: PemFiles,
    /// Discovery instead of an address.
    pub auto_join: Option<AutoJoinTarget>,
}

/// Files of a `retry_join` stanza, empty where there is none. They are read for
/// each request, so that renewed ones are seen, and a member needs none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PemFiles {
    /// For `leader_ca_cert`.
    pub ca_cert: String,
    /// For `leader_client_cert`.
    pub client_cert: String,
    /// For `leader_client_key`.
    pub client_key: String,
}

/// Members that discovery finds, anew in each round.
#[derive(Clone, PartialEq, Eq)]
pub struct AutoJoinTarget {
    /// What to ask whom, as go-discover writes it. May hold secrets.
    pub text: String,
    /// Who wrote it.
    pub asked_by: AskedBy,
    /// `http` or `https`.
    pub scheme: String,
    /// Port of their API, whatever discovery says.
    pub port: Option<u16>,
}

/// Port of an API that nobody names.
const API_PORT: u16 = 8200;

impl AutoJoinTarget {
    /// An empty scheme means `https`; port 0 none in particular, and so does
    /// 8200, which `bao` always sends.
    ///
    /// # Errors
    /// Another scheme, in a real server's words.
    pub fn new(text: String, asked_by: AskedBy, scheme: &str, port: u16) -> Result<Self, String> {
        let scheme = match scheme {
            "" | "https" => "https",
            "http" => "http",
            other => {
                return Err(format!(
                    "invalid scheme \"{other}\"; must either be http or https"
                ));
            }
        };
        Ok(Self {
            text,
            asked_by,
            scheme: scheme.to_owned(),
            port: Some(port).filter(|port| ![0, API_PORT].contains(port)),
        })
    }

    /// The API address of a host.
    #[must_use]
    pub fn url(&self, found: &Host) -> String {
        let (scheme, host) = (&self.scheme, &found.host);
        let port = self.port.or(found.port).unwrap_or(API_PORT);
        if host.contains(':') {
            format!("{scheme}://[{host}]:{port}")
        } else {
            format!("{scheme}://{host}:{port}")
        }
    }
}

impl std::fmt::Debug for JoinTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&super::printable::shown(&self.leader_api_addr))
    }
}
