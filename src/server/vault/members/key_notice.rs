//! What an unsealed member tells one that was away about the current seal (D-059).
//!
//! Any client that knows an anchor can read a notice, so it holds no more than a join challenge.

use std::sync::{Arc, Weak};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::lineage;
use super::lineage::{Lineage, PublicKey};
use crate::barrier::{STORED_ROOT_KEY_PATH, UnsealKey};
use crate::membership::member_key::Proof;
use crate::membership::{Keyring, MemberKey};
use crate::physical::{NoticeSource, Reader};
use crate::types::ClusterId;
use crate::vault::auto_seal::RECOVERY_KEY;
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{PEER_KEYRING, Session, Storage};

const TIMEOUT: Duration = Duration::from_secs(2);
/// After the first notice, so that an unreachable member does not delay an unseal.
const STRAGGLERS_WITHIN: Duration = Duration::from_millis(250);

/// The seal of one member's storage.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct KeyNotice {
    /// The applied index that it describes.
    pub(crate) index: u64,
    /// The member that signs, and the index of its membership.
    node_id: String,
    membership_index: u64,
    pub(crate) seal: SealConfig,
    /// Under an auto seal, the recovery key as it is stored.
    pub(crate) wrapped_key: Option<Vec<u8>>,
    /// Identifies the unseal or recovery key.
    key_check: Proof,
    /// Changes with every rekey, root key rotation, rewrap and seal migration.
    stored_keys_digest: Vec<u8>,
    /// The id of the peer TLS key that the member connects with, and of those that it accepts.
    active_peer_key: String,
    peer_keys: Vec<String>,
}

impl KeyNotice {
    async fn of(storage: &Storage, session: &Session) -> Option<Self> {
        let reader = session.reader.as_ref();
        let seal = SealConfig::read(reader).await.ok()??;
        let wrapped_key = session.stored(RECOVERY_KEY).await.ok()?;
        let keyring = peer_keyring(session).await?;
        Some(Self {
            index: reader.applied_index(),
            node_id: storage.backend().node_id(),
            membership_index: storage.backend().servers().0,
            wrapped_key: wrapped_key.filter(|_| seal.is_auto()).map(|it| it.to_vec()),
            seal,
            key_check: key_check(&session.unsealed.unseal_key),
            stored_keys_digest: stored_keys_digest(reader).await?,
            peer_keys: keyring.keys.iter().map(|key| key.id.clone()).collect(),
            active_peer_key: keyring.active_key_id,
        })
    }

    /// Whether `key` is the unseal or recovery key of that storage.
    pub(crate) fn accepts(&self, key: &UnsealKey) -> bool {
        self.key_check == key_check(key)
    }

    pub(crate) fn has_key_of(&self, other: &Self) -> bool {
        self.key_check == other.key_check
    }

    /// Whether that storage is newer than `local`, and sealed differently.
    pub(crate) async fn supersedes(&self, local: &dyn Reader) -> bool {
        // Keys that are unreadable have not changed.
        local.applied_index() < self.index
            && local.value(STORED_ROOT_KEY_PATH).await.is_ok()
            && stored_keys_digest(local).await.as_ref() != Some(&self.stored_keys_digest)
    }

    /// Whether a node with the keys of `session` can neither connect with that member in both
    /// directions nor request its keyring.
    pub(crate) async fn locks_out(&self, session: &Session) -> bool {
        let connects = peer_keyring(session).await.is_some_and(|own| {
            self.peer_keys.contains(&own.active_key_id)
                && own.keys.iter().any(|key| key.id == self.active_peer_key)
        });
        !connects && !self.accepts(&session.unsealed.unseal_key)
    }
}

/// Serves notices while the node is unsealed.
pub(crate) fn source(storage: Weak<Storage>) -> NoticeSource {
    // On the API's runtime, because reading storage may wait for the disk.
    let runtime = Handle::current();
    Arc::new(move |anchor, channel| {
        let task = AbortOnDropHandle::new(runtime.spawn(sign(storage.clone(), anchor, channel)));
        Box::pin(async { task.await.ok()? })
    })
}

async fn sign(storage: Weak<Storage>, anchor: PublicKey, channel: [u8; 32]) -> Option<Vec<u8>> {
    let storage = storage.upgrade()?;
    let session = storage.local_session().await.ok()?;
    let lineage = Lineage::read(&storage, &session).await.ok()??;
    let json = serde_json::to_vec(&KeyNotice::of(&storage, &session).await?).ok()?;
    lineage.sign(&anchor, &storage.in_fork(channel), &json)
}

/// The newest authentic notice from the other members and the addresses in `hints`.
pub(crate) async fn request(storage: &Storage, hints: Vec<String>) -> Option<KeyNotice> {
    let (cluster, log) = (storage.backend().cluster_id()?, storage.backend().log()?);
    let anchor = lineage::anchor(storage.backend().local().as_ref()).await?;
    let (membership_index, servers) = storage.backend().servers();
    // A node that `peers.json` left out may be further along a history that was abandoned.
    let is_member = |notice: &KeyNotice| {
        membership_index < notice.membership_index
            || servers
                .iter()
                .any(|server| server.node_id == notice.node_id)
    };
    let mut requests: FuturesUnordered<_> = (servers.iter())
        .map(|server| server.address.clone())
        .chain(hints)
        .filter(|address| *address != storage.options().cluster_address)
        .map(|address| log.request_notice(address, anchor))
        .collect();
    let (mut deadline, mut notices) = (Instant::now() + TIMEOUT, Vec::new());
    while let Ok(Some(response)) = timeout_at(deadline, requests.next()).await {
        let notice = response.and_then(|(channel, signed)| {
            let json = lineage::verify(cluster, &anchor, &storage.in_fork(channel), &signed)?;
            serde_json::from_slice::<KeyNotice>(json).ok()
        });
        if let Some(notice) = notice.filter(|notice| notice.seal.is_sound() && is_member(notice)) {
            deadline = deadline.min(Instant::now() + STRAGGLERS_WITHIN);
            notices.push(notice);
        }
    }
    notices.into_iter().max_by_key(|notice| notice.index)
}

/// A proof for no cluster and no connection, so it authenticates nothing.
fn key_check(key: &UnsealKey) -> Proof {
    MemberKey::derived_from(key.as_bytes()).answer(ClusterId([0; 16]), &[0; 32], b"key notice")
}

async fn stored_keys_digest(reader: &dyn Reader) -> Option<Vec<u8>> {
    let stored = reader.value(STORED_ROOT_KEY_PATH).await.ok()??;
    Some(digest(&SHA256, &stored).as_ref().to_vec())
}

async fn peer_keyring(session: &Session) -> Option<Keyring> {
    Keyring::parse(&session.value(PEER_KEYRING).await.ok()??).ok()
}
