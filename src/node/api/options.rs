//! What an application opens a node with.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::tls::TlsFiles;
use crate::error::Error;
use crate::peers::network::{Advertised, Endpoint};
use crate::settings::{Settings, raft_config};
use crate::transport::{Credentials, check_advertised};
use crate::types::Millis;

/// The longest name or address. Handshakes and memberships have size limits.
const TEXT_BYTES_MAX: usize = 255;

/// The settings of a node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Unique in the cluster, and fixed for the life of the directory.
    pub name: String,
    /// The node creates it, and keeps its log and snapshots there, unencrypted.
    pub directory: PathBuf,
    /// Where peers connect to this node, `host:port`.
    pub address: String,
    /// The node reads them when it opens, and again within seconds of a change.
    pub tls: TlsFiles,
    /// Where the node listens for peers. The default is what `address` resolves to.
    pub listen: Option<SocketAddr>,
    /// Where clients reach this node. The other nodes report it, so that they can redirect clients.
    pub api_address: String,
    /// A follower campaigns after one to two times this silence, and a leader sends five heartbeats
    /// in it. If the leader's connection closes, the election comes sooner. From 50 ms to 5 s; the default is 500 ms.
    pub election_timeout: Duration,
    /// The node takes a snapshot after this many entries, 8,192 by default. It keeps up to as many
    /// before the snapshot for slow followers.
    pub snapshot_entries: u64,
    /// It also takes one after this many bytes of entries, 64 MiB by default.
    pub snapshot_bytes: u64,
}

impl Options {
    /// Uses the defaults for the other settings.
    pub fn new(name: &str, directory: impl Into<PathBuf>, address: &str, tls: TlsFiles) -> Self {
        let defaults = Settings::default();
        Self {
            name: name.to_owned(),
            directory: directory.into(),
            address: address.to_owned(),
            tls,
            listen: None,
            api_address: String::new(),
            election_timeout: Duration::from_millis(defaults.raft.election_timeout_min.0),
            snapshot_entries: defaults.snapshot_entries,
            snapshot_bytes: defaults.snapshot_bytes,
        }
    }

    pub(super) fn settings(&self) -> Result<Settings, Error> {
        let timeout = u64::try_from(self.election_timeout.as_millis()).unwrap_or(u64::MAX);
        check("election_timeout in ms", timeout, 50..=5000)?;
        check("snapshot_entries", self.snapshot_entries, 1..=1 << 48)?;
        check("snapshot_bytes", self.snapshot_bytes, 1..=1 << 48)?;
        let mut raft = raft_config(Millis(timeout / 5), Millis(timeout)..Millis(2 * timeout));
        raft.trailing_entries = self.snapshot_entries;
        Ok(Settings {
            raft,
            snapshot_entries: self.snapshot_entries,
            snapshot_bytes: self.snapshot_bytes,
            takes_forwarded: true,
            ..Settings::default()
        })
    }

    /// Checks the name and the addresses, and returns where to listen. Blocks.
    pub(super) fn listen(&self) -> Result<SocketAddr, Error> {
        check_member(&self.name, &self.address)?;
        check(
            "length of api_address",
            self.api_address.len(),
            0..=TEXT_BYTES_MAX,
        )?;
        let listen = (self.listen).or_else(|| self.address.to_socket_addrs().ok()?.next());
        let unresolved = format!("failed to resolve {}: set `listen`", self.address);
        listen.ok_or(Error::Refused(unresolved))
    }

    pub(super) fn endpoint(&self, listen: SocketAddr, credentials: &Arc<Credentials>) -> Endpoint {
        Endpoint {
            listen,
            advertised: Advertised {
                cluster_address: self.address.clone(),
                api_address: self.api_address.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                fork: 0,
            },
            credentials: Arc::clone(credentials),
            services: Arc::new(()),
            snapshot_bytes_per_second: None,
        }
    }
}

pub(super) fn check_member(name: &str, address: &str) -> Result<(), Error> {
    check("length of the name", name.len(), 1..=TEXT_BYTES_MAX)?;
    check("length of the address", address.len(), 1..=TEXT_BYTES_MAX)?;
    if name.contains(char::is_control) {
        return Err(Error::Refused(format!(
            "the name {name:?} has a control character"
        )));
    }
    check_advertised(address).map(drop).map_err(Error::refused)
}

pub(super) fn check<T>(
    what: &str,
    value: T,
    range: std::ops::RangeInclusive<T>,
) -> Result<(), Error>
where
    T: PartialOrd + std::fmt::Display,
{
    let (low, high) = (range.start(), range.end());
    let invalid = || Error::Refused(format!("invalid {what}, {value}: expected {low} to {high}"));
    range.contains(&value).then_some(()).ok_or_else(invalid)
}
