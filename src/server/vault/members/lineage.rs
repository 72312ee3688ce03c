//! A chain of signing keys by which a member recognizes its cluster without opening the barrier
//! (D-059). Each key signs its successor; the newest on a member's disk is its *anchor*.
//!
//! ```text
//! LINEAGE      plain:      (Ed25519 public key | its predecessor's signature), oldest first
//! LINEAGE_KEY  encrypted:  seed of the newest key | fingerprint of the keys that it was made under
//! signed text              link count (2 B) | the links after the anchor | signature | text
//! ```

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use zeroize::Zeroizing;

use crate::barrier::random_bytes;
use crate::physical::Reader;
use crate::vault::storage::{Session, Storage, Unsealed};
use crate::vault::{Result, VaultError};

pub(crate) const LINEAGE: &str = "core/raft/lineage";
const LINEAGE_KEY: &str = "core/raft/lineage-key";

const KEY_BYTES: usize = 32;
const SIGNATURE_BYTES: usize = 64;
const LINK_BYTES: usize = KEY_BYTES + SIGNATURE_BYTES;
/// A member that misses more changes of the keys must rejoin.
const LINKS_MAX: usize = 512;

pub(super) type PublicKey = [u8; KEY_BYTES];
type ClusterId = [u8; 16];

/// A chain and the private half of its newest key.
pub(super) struct Lineage {
    cluster: ClusterId,
    links: Vec<u8>,
    key: Ed25519KeyPair,
    secret: Zeroizing<Vec<u8>>,
}

impl Lineage {
    /// `None` if the entries are missing or do not belong together.
    pub(super) async fn read(storage: &Storage, session: &Session) -> Result<Option<Self>> {
        let links = session.stored(LINEAGE).await?;
        let secret = session.stored(LINEAGE_KEY).await?;
        Ok(links.zip(secret).and_then(|(links, secret)| {
            let secret = session.decrypt(LINEAGE_KEY, &secret).ok()?;
            let key = Ed25519KeyPair::from_seed_unchecked(secret.get(..KEY_BYTES)?).ok()?;
            (newest(&links)? == key.public_key().as_ref()).then_some(Self {
                cluster: storage.backend().cluster_id()?,
                links: links.to_vec(),
                key,
                secret,
            })
        }))
    }

    /// Signs `text` for the connection `channel`; `None` if `anchor` is not in the chain.
    pub(super) fn sign(&self, anchor: &PublicKey, channel: &[u8], text: &[u8]) -> Option<Vec<u8>> {
        let mut links = self.links.rchunks_exact(LINK_BYTES);
        let count = links.position(|link| link.starts_with(anchor))?;
        let later = &self.links[self.links.len() - count * LINK_BYTES..];
        let signature = self.key.sign(&text_message(self.cluster, channel, text));
        let count = u16::try_from(count).ok()?.to_be_bytes();
        Some([&count, later, signature.as_ref(), text].concat())
    }

    /// The chain with `next` as its newest key.
    fn extended(&self, next: &[u8], bytes_max: usize) -> Vec<u8> {
        let kept = (bytes_max / 2 / LINK_BYTES).clamp(2, LINKS_MAX) - 1;
        let kept = &self.links[self.links.len().saturating_sub(kept * LINK_BYTES)..];
        let signature = self.key.sign(&link_message(self.cluster, next));
        [kept, next, signature.as_ref()].concat()
    }
}

/// The newest key in `reader`, which need not be unsealed.
pub(super) async fn anchor(reader: &dyn Reader) -> Option<PublicKey> {
    newest(&reader.value(LINEAGE).await.ok()??)
}

/// The text of [`Lineage::sign`], if `anchor` or one of its successors signed it for `channel`.
pub(super) fn verify<'a>(
    cluster: ClusterId,
    anchor: &PublicKey,
    channel: &[u8],
    signed: &'a [u8],
) -> Option<&'a [u8]> {
    let (count, rest) = signed.split_first_chunk()?;
    let count = usize::from(u16::from_be_bytes(*count));
    let (links, rest) = rest.split_at_checked(count * LINK_BYTES)?;
    let (signature, text) = rest.split_at_checked(SIGNATURE_BYTES)?;
    let check = |key: &[u8], message: Vec<u8>, signature: &[u8]| {
        let key = UnparsedPublicKey::new(&ED25519, key);
        key.verify(&message, signature).ok()
    };
    let mut key = &anchor[..];
    for link in links.as_chunks::<LINK_BYTES>().0 {
        let (next, signature) = link.split_at(KEY_BYTES);
        check(key, link_message(cluster, next), signature)?;
        key = next;
    }
    check(key, text_message(cluster, channel, text), signature)?;
    Some(text)
}

/// On the active node, starts the chain, or extends it if the key shares or the encryption key
/// have changed: what an attacker learned under the old ones then stops working.
pub(super) async fn maintain(storage: &Storage, session: &Session) -> Result<()> {
    let Some(cluster) = storage.backend().cluster_id() else {
        return Ok(());
    };
    let is_restoring = storage.is_restoring();
    if storage.backend().log().is_none() || !storage.is_active() || is_restoring {
        return Ok(());
    }
    let fingerprint = fingerprint(cluster, &session.unsealed);
    let lineage = Lineage::read(storage, session).await?;
    if lineage
        .as_ref()
        .is_some_and(|it| it.secret.ends_with(&fingerprint))
    {
        return Ok(());
    }
    let seed = random_bytes::<KEY_BYTES>();
    let key = Ed25519KeyPair::from_seed_unchecked(&*seed);
    let key = key.map_err(|error| VaultError::Internal(error.to_string()))?;
    let links = match lineage {
        Some(lineage) => lineage.extended(key.public_key().as_ref(), storage.entry_bytes_max()),
        None => [key.public_key().as_ref(), &[0; SIGNATURE_BYTES]].concat(),
    };
    let mut batch = session.batch();
    batch.expect(LINEAGE, session.stored(LINEAGE).await?.as_deref());
    batch.put_plain(LINEAGE, links);
    batch.put(
        LINEAGE_KEY,
        &Zeroizing::new([&seed[..], &fingerprint].concat()),
    );
    // After a conflict, the next call starts over.
    storage.commit(batch).await?;
    Ok(())
}

/// The entries that keep the chain through a restore. If this node cannot open the archive
/// (`restored` is `None`), the archive's own newest key continues it, provided that there is one.
pub(crate) async fn after_restore(
    storage: &Storage,
    session: &Session,
    archive: &dyn Reader,
    restored: Option<&Unsealed>,
) -> Result<Vec<(String, Vec<u8>)>> {
    let Some(lineage) = Lineage::read(storage, session).await? else {
        return Ok(Vec::new());
    };
    Ok(match (restored, anchor(archive).await) {
        (Some(restored), _) => {
            let secret = restored.barrier.encrypt(LINEAGE_KEY, &lineage.secret);
            vec![
                (LINEAGE.into(), lineage.links),
                (LINEAGE_KEY.into(), secret),
            ]
        }
        (None, Some(next)) => vec![(
            LINEAGE.into(),
            lineage.extended(&next, storage.entry_bytes_max()),
        )],
        (None, None) => Vec::new(),
    })
}

fn newest(links: &[u8]) -> Option<PublicKey> {
    links
        .rchunks_exact(LINK_BYTES)
        .next()?
        .first_chunk()
        .copied()
}

fn fingerprint(cluster: ClusterId, keys: &Unsealed) -> Vec<u8> {
    let term = keys.barrier.keyring().active_term().to_be_bytes();
    let parts = [
        LINEAGE.as_bytes(),
        &cluster,
        &term,
        keys.unseal_key.as_bytes(),
    ];
    digest(&SHA256, &Zeroizing::new(parts.concat()))
        .as_ref()
        .to_vec()
}

fn link_message(cluster: ClusterId, next: &[u8]) -> Vec<u8> {
    [b"link", &cluster[..], next].concat()
}

fn text_message(cluster: ClusterId, channel: &[u8], text: &[u8]) -> Vec<u8> {
    [b"text", &cluster[..], channel, text].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = [1; 16];
    const CHANNEL: [u8; 32] = [2; 32];

    /// Continues `former` with the key that `number` seeds.
    fn chain(former: Option<&Lineage>, number: u8, bytes_max: usize) -> Lineage {
        let key = Ed25519KeyPair::from_seed_unchecked(&[number; KEY_BYTES]).unwrap();
        let public = key.public_key().as_ref();
        Lineage {
            cluster: CLUSTER,
            links: match former {
                Some(former) => former.extended(public, bytes_max),
                None => [public, &[0; SIGNATURE_BYTES]].concat(),
            },
            key,
            secret: Zeroizing::default(),
        }
    }

    #[test]
    fn text_verifies_only_unchanged_and_for_its_cluster_and_connection() {
        let first = chain(None, 1, 4096);
        let third = chain(Some(&chain(Some(&first), 2, 4096)), 3, 4096);
        let anchor = newest(&first.links).unwrap();
        let signed = third.sign(&anchor, &CHANNEL, b"text").unwrap();
        assert_eq!(
            verify(CLUSTER, &anchor, &CHANNEL, &signed),
            Some(&b"text"[..])
        );
        assert_eq!(verify([9; 16], &anchor, &CHANNEL, &signed), None);
        assert_eq!(verify(CLUSTER, &anchor, &[9; 32], &signed), None);
        for position in 0..signed.len() {
            let mut changed = signed.clone();
            changed[position] ^= 1;
            assert_eq!(verify(CLUSTER, &anchor, &CHANNEL, &changed), None);
            assert_eq!(
                verify(CLUSTER, &anchor, &CHANNEL, &signed[..position]),
                None
            );
        }
    }

    #[test]
    fn retired_key_convinces_no_member_that_saw_its_successor() {
        let first = chain(None, 1, 4096);
        let anchor = newest(&chain(Some(&first), 2, 4096).links).unwrap();
        let fork = chain(Some(&first), 3, 4096);
        assert_eq!(fork.sign(&anchor, &CHANNEL, b""), None);
        let signed = fork.sign(&newest(&first.links).unwrap(), &CHANNEL, b"");
        assert_eq!(verify(CLUSTER, &anchor, &CHANNEL, &signed.unwrap()), None);
    }

    #[test]
    fn chain_drops_its_oldest_keys() {
        let bytes_max = 2 * 3 * LINK_BYTES;
        let mut lineage = chain(None, 0, bytes_max);
        let mut anchors = Vec::new();
        for number in 1..=5 {
            lineage = chain(Some(&lineage), number, bytes_max);
            anchors.push(newest(&lineage.links).unwrap());
        }
        let is_served = |anchor: PublicKey| {
            let signed = lineage.sign(&anchor, &CHANNEL, b"");
            signed.is_some_and(|signed| verify(CLUSTER, &anchor, &CHANNEL, &signed).is_some())
        };
        let served: Vec<bool> = anchors.into_iter().map(is_served).collect();
        assert_eq!(served, [false, false, true, true, true]);
    }
}
