//! One view of storage, decrypted.

use std::any::Any;
use std::net::IpAddr;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use super::batch::Batch;
use super::contention::Turn;
use super::tentative::Tentative;
use super::unsealed::{Caches, Unsealed};
use super::{decryption_failed, malformed};
use crate::physical::Reader;
use crate::types::StoredValue;
use crate::vault::{Result, internal};

/// A partial snapshot has this in place of a lost value, so that the entry is never read as absent.
pub(crate) const LOST_VALUE: &[u8] = b"lost";

/// A read view with the keys that fit it.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) reader: Arc<dyn Reader>,
    pub(crate) unsealed: Arc<Unsealed>,
    /// Set if no quorum had confirmed the view when it was taken.
    pub(crate) tentative: Option<Arc<Tentative>>,
    pub(crate) client: Client,
    caches: Arc<Caches>,
}

/// The part of a request's context that its sessions carry.
#[derive(Clone, Default)]
pub(crate) struct Client {
    /// Without it, every address-bound token is denied.
    pub(crate) address: Option<IpAddr>,
    pub(crate) chain: Option<crate::logical::ClientChain>,
    pub(crate) turn: Option<Arc<Turn>>,
}

impl Session {
    pub(crate) fn new(reader: Arc<dyn Reader>, unsealed: Arc<Unsealed>) -> Self {
        Self {
            caches: unsealed.caches.load_full(),
            reader,
            unsealed,
            tentative: None,
            client: Client::default(),
        }
    }

    /// A view of entries other than the node's own, which must not share its caches.
    pub(crate) fn detached(reader: Arc<dyn Reader>, unsealed: Arc<Unsealed>) -> Self {
        Self {
            caches: Arc::default(),
            ..Self::new(reader, unsealed)
        }
    }

    /// This view for a request of `client`.
    pub(crate) fn for_client(mut self, client: &Client) -> Self {
        self.client = client.clone();
        self
    }

    /// The cache of type `T`. It is dropped with the keys, and when the state is replaced.
    pub(crate) fn cache<T: Any + Default + Send + Sync>(&self) -> &T {
        self.caches.get()
    }

    pub(crate) async fn stored(&self, path: &str) -> Result<Option<StoredValue>> {
        Ok(self.reader.value(path).await?)
    }

    /// Whether `path` has an entry whose value is gone, from a corrupt table or from the partial
    /// snapshot that was restored.
    pub(crate) async fn has_lost(&self, path: &str) -> bool {
        self.reader.is_lost(path).await
            || (self.stored(path).await).is_ok_and(|it| it.as_deref() == Some(LOST_VALUE))
    }

    pub(crate) async fn value(&self, path: &str) -> Result<Option<Zeroizing<Vec<u8>>>> {
        match self.stored(path).await? {
            Some(stored) => Ok(Some(self.decrypt(path, &stored)?)),
            None => Ok(None),
        }
    }

    /// The entry's plaintext, parsed as JSON.
    pub(crate) async fn json<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        let parse =
            |json: Zeroizing<Vec<u8>>| serde_json::from_slice(&json).map_err(|_| malformed(path));
        self.value(path).await?.map(parse).transpose()
    }

    pub(crate) fn decrypt(&self, path: &str, stored: &[u8]) -> Result<Zeroizing<Vec<u8>>> {
        if stored == LOST_VALUE {
            return internal("the entry was lost before a partial snapshot was restored");
        }
        let plaintext = self.unsealed.barrier.decrypt(path, stored);
        plaintext.map_err(decryption_failed)
    }

    /// How often the cluster has encrypted with the active key.
    pub(crate) async fn encryptions(&self) -> Result<u64> {
        let held = &self.unsealed;
        held.key_usage
            .total(self.reader.as_ref(), &held.barrier)
            .await
    }

    /// A batch under this view's keys. It conflicts if the stored keyring has changed, because a
    /// restore may remove the active key.
    pub(crate) fn batch(&self) -> Batch<'_> {
        let mut batch = Batch::new(&self.unsealed.barrier).queued_with(self);
        let (path, stored) = &self.unsealed.fence;
        batch.expect(path, Some(stored));
        batch.tentative = self.tentative.as_deref();
        batch.key_usage =
            (!self.unsealed.dr_role.is_secondary()).then_some(&self.unsealed.key_usage);
        batch
    }
}

/// Every key with this prefix, in no particular order.
pub(crate) async fn keys_below(session: &Session, prefix: String) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    let mut directories = vec![prefix];
    while let Some(directory) = directories.pop() {
        for name in session.reader.list(&directory).await? {
            let path = format!("{directory}{name}");
            if name.ends_with('/') {
                directories.push(path);
            } else {
                keys.push(path);
            }
            tokio::task::consume_budget().await;
        }
    }
    Ok(keys)
}
