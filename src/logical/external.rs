//! What an engine has done outside the cluster, which a restore cannot take back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Backend, BoxFuture, Report, Storage, VaultError};

/// The only folders of a secrets engine in which [`Rollback::restored`] has entries.
pub const COMPARED_FOLDERS: [&str; 9] = [
    "acme",
    "archive",
    "config",
    "crls",
    "policy",
    "records",
    "revoked",
    "role",
    "static-role",
];

/// How the server finds out what a restore means for an engine's clients and databases.
pub struct External {
    /// Finds what the engine has done since a snapshot.
    pub compare: Compare,
    /// Present if the engine acts on databases. Its leases then count as external too.
    pub databases: Option<Databases>,
}

/// Fills in a [`Rollback`].
pub type Compare = fn(Rollback) -> BoxFuture<Result<Rollback, VaultError>>;

/// The databases of a mount in a snapshot.
pub struct Databases {
    /// Returns the path of each connection within the mount, and its address.
    pub list: Report,
    /// Returns the path of each role that rotates an account's password, and what identifies the account.
    pub accounts: Report,
    /// For a snapshot that cannot be decrypted: given one mount's keys in the
    /// [`REPORTED_FOLDERS`](super::REPORTED_FOLDERS), the paths of what seem to be connections.
    pub guess: fn(&[&str]) -> Vec<String>,
}

/// One mount before and after a restore. Either state may be empty.
///
/// For an auth method, `preserve_revocations` takes the place of `preserve_external`.
pub struct Rollback {
    /// The present state.
    pub live: Arc<dyn Storage>,
    /// The snapshot's. Writes take effect only with `preserve_external`.
    pub restored: Arc<dyn Storage>,
    /// By [account](Databases::accounts), the API path of the live role that rotates it, in any mount.
    pub managed: Arc<BTreeMap<String, String>>,
    /// The keys of live entries that `preserve_external` keeps as they are.
    pub kept: Vec<String>,
    /// The names of the password policies that the kept entries need.
    pub password_policies: BTreeSet<String>,
    /// What an exact restore would undo, and `preserve_external` keeps.
    pub undone: Vec<Consequence>,
    /// What `preserve_external` does besides.
    pub side_effects: Vec<Consequence>,
    /// What either kind of restore does.
    pub unavoidable: Vec<Consequence>,
}

/// One item of a restore's report. It holds no secret.
#[derive(Debug)]
pub struct Consequence {
    /// Such as `transit key`.
    pub kind: &'static str,
    /// Its API path within the mount.
    pub name: String,
    /// What happens to it.
    pub effect: String,
}

impl Backend {
    /// `None` unless it acts on databases.
    pub fn databases(&self) -> Option<&Databases> {
        self.engine()?.external.as_ref()?.databases.as_ref()
    }
}

impl Consequence {
    /// From its three fields.
    pub fn new(kind: &'static str, name: impl Into<String>, effect: impl Into<String>) -> Self {
        let (name, effect) = (name.into(), effect.into());
        Self { kind, name, effect }
    }
}

impl Rollback {
    /// Nothing is compared yet.
    pub fn new(live: Arc<dyn Storage>, restored: Arc<dyn Storage>) -> Self {
        Self {
            live,
            restored,
            managed: Arc::default(),
            kept: Vec::new(),
            password_policies: BTreeSet::new(),
            undone: Vec::new(),
            side_effects: Vec::new(),
            unavoidable: Vec::new(),
        }
    }

    /// Adds to [`Self::undone`].
    pub fn undoes(&mut self, kind: &'static str, name: &str, effect: impl Into<String>) {
        self.undone.push(Consequence::new(kind, name, effect));
    }
}
