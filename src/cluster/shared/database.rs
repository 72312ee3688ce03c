//! What a database server can tell about itself, besides its entries.

use serde::{Deserialize, Serialize};

use super::SharedStorage;
use super::fence::FENCE_KEY;
use crate::physical::parts::Pending;
use crate::physical::{PhysicalError, Reader};

/// Every initialized storage has these two entries.
pub const KEYRING_KEY: &str = "core/keyring";
/// See [`KEYRING_KEY`].
pub const SEAL_CONFIG_KEY: &str = "core/seal-config";

/// Tells a database from its copies. A part that the role may not read is empty or zero.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Identity {
    /// PostgreSQL's system identifier, which physical replicas share.
    pub system: String,
    /// A promoted replica has a later timeline than its old primary.
    pub timeline: u32,
    /// The database within the server.
    pub name: String,
}

impl Identity {
    /// Whether no part that both know differs.
    pub fn matches(&self, other: &Self) -> bool {
        self.is_related(other) && agree(&self.timeline, &other.timeline)
    }

    /// Whether `other` was promoted after this one was.
    pub fn precedes(&self, other: &Self) -> bool {
        self.is_related(other) && (1..other.timeline).contains(&self.timeline)
    }

    fn is_related(&self, other: &Self) -> bool {
        agree(&self.system, &other.system) && agree(&self.name, &other.name)
    }
}

fn agree<T: Default + PartialEq>(one: &T, other: &T) -> bool {
    one == other || *one == T::default() || *other == T::default()
}

/// One look at a storage, taken in a single statement.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    pub identity: Identity,
    /// The database may be failed over: it has a replica, or its address names several hosts.
    pub is_replicated: bool,
    pub fence: Option<Vec<u8>>,
    pub has_keyring: bool,
    pub has_seal_config: bool,
}

impl Survey {
    /// For a storage that is no [`Database`].
    pub(super) async fn of(storage: &dyn SharedStorage) -> Result<Self, PhysicalError> {
        let keys = [FENCE_KEY, KEYRING_KEY, SEAL_CONFIG_KEY];
        let mut values = storage.values(&keys).await?.into_iter();
        let mut next = || values.next().flatten();
        Ok(Self {
            fence: next().map(|it| it.to_vec()),
            has_keyring: next().is_some(),
            has_seal_config: next().is_some(),
            ..Self::default()
        })
    }

    /// The same for a view, which does not know its database.
    pub(super) async fn of_view(view: &dyn Reader) -> Result<Self, PhysicalError> {
        Ok(Self {
            fence: view.value(FENCE_KEY).await?.map(|it| it.to_vec()),
            has_keyring: view.value(KEYRING_KEY).await?.is_some(),
            has_seal_config: view.value(SEAL_CONFIG_KEY).await?.is_some(),
            ..Self::default()
        })
    }

    pub(super) fn has_keys(&self) -> bool {
        self.has_keyring && self.has_seal_config
    }
}

/// A storage that can be copied or failed over, so that its address may lead to several.
pub trait Database: Send + Sync {
    /// Describes the database that this node reaches now.
    fn survey(&self) -> Pending<'_, Survey>;
    /// Makes new connections choose this database among the hosts, or else the latest timeline.
    fn prefer(&self, identity: &Identity);
    /// Makes later steps and seizes take effect only in the database that a survey named so.
    fn require(&self, identity: Option<&Identity>);
    /// Makes later views fail unless their database matches `identity`.
    fn require_of_views(&self, identity: Option<&Identity>);
    /// Closes the connections that exist now, because one of them leads to the wrong database.
    fn reconnect(&self);
}
