//! How members whose TLS keyrings have grown apart prove to each other that
//! they belong together.
//!
//! Both hold the cluster's unseal key, and derive from it a key that does only
//! this. The one asks over a connection in which TLS has proved nobody's name;
//! the other answers with its keyring. Each signs what is peculiar to that
//! connection (TLS 1.3 gives both ends a secret that no third can have, RFC
//! 9266), so whoever stands between them gains nothing, and no word is of use
//! a second time.

use std::fmt;

use aws_lc_rs::{hkdf, hmac};
use zeroize::Zeroizing;

use crate::types::ClusterId;

/// Length of a proof in bytes.
pub const PROOF_BYTES: usize = 32;

/// What is peculiar to one connection.
pub type Channel = [u8; 32];

/// A proof; worthless beside its connection.
pub type Proof = [u8; PROOF_BYTES];

/// Derived from the unseal key.
#[derive(Clone)]
pub struct MemberKey(Zeroizing<[u8; 32]>);

impl MemberKey {
    /// HKDF-SHA256 of the unseal key.
    #[must_use]
    pub fn derived_from(unseal_key: &[u8]) -> Self {
        let mut key = Zeroizing::new([0; 32]);
        hkdf::Salt::new(hkdf::HKDF_SHA256, b"holdfast-member-key")
            .extract(unseal_key)
            .expand(&[], hkdf::HKDF_SHA256)
            .and_then(|output| output.fill(key.as_mut_slice()))
            .expect("32 bytes are within what HKDF-SHA256 can give");
        Self(key)
    }

    /// Proves that a member of `cluster` asks.
    #[must_use]
    pub fn question(&self, cluster: ClusterId, channel: &Channel) -> Proof {
        self.sign(b"question", cluster, channel, &[])
    }

    /// Whether a member asks; compared in constant time.
    #[must_use]
    pub fn is_question(&self, cluster: ClusterId, channel: &Channel, proof: &[u8]) -> bool {
        self.verify(b"question", cluster, channel, &[], proof)
    }

    /// Proves that a member of `cluster` said `text`.
    #[must_use]
    pub fn answer(&self, cluster: ClusterId, channel: &Channel, text: &[u8]) -> Proof {
        self.sign(b"answer", cluster, channel, text)
    }

    /// Whether a member said `text`; compared in constant time.
    #[must_use]
    pub fn is_answer(
        &self,
        cluster: ClusterId,
        channel: &Channel,
        text: &[u8],
        proof: &[u8],
    ) -> bool {
        self.verify(b"answer", cluster, channel, text, proof)
    }

    fn sign(&self, what: &[u8], cluster: ClusterId, channel: &Channel, text: &[u8]) -> Proof {
        let tag = hmac::sign(&self.hmac(), &message(what, cluster, channel, text));
        let mut proof = [0; PROOF_BYTES];
        proof.copy_from_slice(tag.as_ref());
        proof
    }

    fn verify(
        &self,
        what: &[u8],
        cluster: ClusterId,
        channel: &Channel,
        text: &[u8],
        proof: &[u8],
    ) -> bool {
        let message = message(what, cluster, channel, text);
        hmac::verify(&self.hmac(), &message, proof).is_ok()
    }

    fn hmac(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.0.as_slice())
    }
}

/// Everything but the text has a fixed length: no two messages are alike.
fn message(what: &[u8], cluster: ClusterId, channel: &Channel, text: &[u8]) -> Zeroizing<Vec<u8>> {
    let mut label = [0; 8];
    label[..what.len()].copy_from_slice(what);
    let parts: [&[u8]; 4] = [&label, &cluster.0, channel, text];
    Zeroizing::new(parts.concat())
}

impl fmt::Debug for MemberKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemberKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([1; 16]);
    const CHANNEL: Channel = [2; 32];

    #[test]
    fn proof_counts_for_its_key_cluster_connection_and_text() {
        let key = MemberKey::derived_from(&[7; 32]);
        let proof = key.answer(CLUSTER, &CHANNEL, b"keyring");
        assert!(key.is_answer(CLUSTER, &CHANNEL, b"keyring", &proof));
        assert!(!key.is_answer(CLUSTER, &CHANNEL, b"other", &proof));
        assert!(!key.is_answer(CLUSTER, &[3; 32], b"keyring", &proof));
        assert!(!key.is_answer(ClusterId([2; 16]), &CHANNEL, b"keyring", &proof));
        assert!(!key.is_answer(CLUSTER, &CHANNEL, b"keyring", &proof[..31]));
        let other = MemberKey::derived_from(&[8; 32]);
        assert!(!other.is_answer(CLUSTER, &CHANNEL, b"keyring", &proof));
    }

    #[test]
    fn question_is_no_answer() {
        let key = MemberKey::derived_from(&[7; 32]);
        let question = key.question(CLUSTER, &CHANNEL);
        assert!(key.is_question(CLUSTER, &CHANNEL, &question));
        assert!(!key.is_answer(CLUSTER, &CHANNEL, b"", &question));
        assert!(!key.is_question(CLUSTER, &CHANNEL, &key.answer(CLUSTER, &CHANNEL, b"")));
    }

    #[test]
    fn key_matches_an_independent_hkdf() {
        // Reference: RFC 5869 written out with Python's hmac module.
        let key = MemberKey::derived_from(&[7; 32]);
        assert_eq!(
            hex::encode(&key.0[..]),
            "1750e53676c5e2122be9fad544cb2d5b15be12f56893cdc3b2f0b6fa9cc1a2ed"
        );
        assert_eq!(format!("{key:?}"), "MemberKey");
    }
}
