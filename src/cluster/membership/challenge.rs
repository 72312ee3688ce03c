//! The secret a joiner must give back to prove that it holds the unseal key.
//!
//! The leader derives the answer from a key of its process and the joiner's
//! server id, encrypts it under the seal and forgets it: no memory is held for
//! callers who never return (OpenBao's form, its remedy for CVE-2024-8185).
//! The price is that an answer may be replayed until the process ends; it only
//! ever proves the same fact.

use std::fmt;

use aws_lc_rs::{hkdf, hmac};
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

/// Length of an answer in bytes.
pub const ANSWER_BYTES: usize = 24;

/// The longest server id a challenge is issued for, in bytes.
pub const SERVER_ID_BYTES_MAX: usize = 16384;

const SALT: &[u8] = b"openbao-raft-peer-challenge";

/// Derives answers. Drawn at random when the process starts, never stored.
pub struct ChallengeKey(Zeroizing<[u8; 32]>);

/// What a joiner proves itself with.
pub type Answer = Zeroizing<[u8; ANSWER_BYTES]>;

/// What a joiner says of itself.
pub struct Claim<'a> {
    /// Its `node_id`.
    pub server_id: &'a str,
    /// Where members reach it.
    pub cluster_address: &'a str,
    /// The life of its data directory.
    pub incarnation: u64,
    /// Whether it never wants a vote.
    pub non_voter: bool,
}

impl Claim<'_> {
    /// HMAC-SHA256 of this claim under the answer: whoever relays it can
    /// change nothing, and does not learn the answer.
    #[must_use]
    pub fn proof(&self, answer: &Answer) -> Vec<u8> {
        let tag = hmac::sign(&Self::key(answer), &self.encoded());
        tag.as_ref().to_vec()
    }

    fn key(answer: &Answer) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, answer.as_slice())
    }

    /// Each text after its length: no two claims are encoded alike.
    fn encoded(&self) -> Vec<u8> {
        let mut encoded = vec![u8::from(self.non_voter)];
        encoded.extend(self.incarnation.to_le_bytes());
        for text in [self.server_id, self.cluster_address] {
            encoded.extend((text.len() as u64).to_le_bytes());
            encoded.extend(text.as_bytes());
        }
        encoded
    }
}

impl ChallengeKey {
    /// Wraps 32 random bytes.
    #[must_use]
    pub fn new(random: [u8; 32]) -> Self {
        Self(Zeroizing::new(random))
    }

    /// The answer expected of the joiner that calls itself `server_id`:
    /// HKDF-SHA256 of this key, with the id as context.
    #[must_use]
    pub fn answer(&self, server_id: &str) -> Answer {
        let mut answer = Zeroizing::new([0; ANSWER_BYTES]);
        hkdf::Salt::new(hkdf::HKDF_SHA256, SALT)
            .extract(self.0.as_slice())
            .expand(&[server_id.as_bytes()], AnswerLength)
            .and_then(|output| output.fill(answer.as_mut_slice()))
            .expect("24 bytes are within what HKDF-SHA256 can give");
        answer
    }

    /// Whether `given` is the answer for `server_id`, compared in constant
    /// time. An answer of another length is simply wrong.
    #[must_use]
    pub fn accepts(&self, server_id: &str, given: &[u8]) -> bool {
        self.answer(server_id).as_slice().ct_eq(given).into()
    }

    /// Whether `proof` is that of `claim`, compared in constant time.
    #[must_use]
    pub fn accepts_proof(&self, claim: &Claim<'_>, proof: &[u8]) -> bool {
        let key = Claim::key(&self.answer(claim.server_id));
        hmac::verify(&key, &claim.encoded(), proof).is_ok()
    }
}

impl fmt::Debug for ChallengeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ChallengeKey")
    }
}

struct AnswerLength;

impl hkdf::KeyType for AnswerLength {
    fn len(&self) -> usize {
        ANSWER_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answer_for_known_key_matches_independent_hkdf() {
        // Reference: HKDF of RFC 5869 written out with Python's hmac module.
        let key = ChallengeKey::new(std::array::from_fn(|i| i as u8));
        assert_eq!(
            hex::encode(key.answer("node2").as_slice()),
            "f52989f54e5afbfd4716dbe006f340d3a9f89f25e7771166"
        );
    }

    #[test]
    fn accepts_only_the_answer_for_that_server() {
        let key = ChallengeKey::new([7; 32]);
        let answer = key.answer("node2");
        assert!(key.accepts("node2", answer.as_slice()));
        assert!(!key.accepts("node3", answer.as_slice()));
        assert!(!key.accepts("node2", &answer[..23]));
        assert!(!key.accepts("node2", b""));
        assert!(!ChallengeKey::new([8; 32]).accepts("node2", answer.as_slice()));
    }

    #[test]
    fn proof_is_of_one_claim_only() {
        let key = ChallengeKey::new([7; 32]);
        let claim = |server_id, cluster_address, incarnation, non_voter| Claim {
            server_id,
            cluster_address,
            incarnation,
            non_voter,
        };
        let own = claim("node2", "h:8201", 5, false);
        let proof = own.proof(&key.answer("node2"));
        assert!(key.accepts_proof(&own, &proof));
        for other in [
            claim("node3", "h:8201", 5, false),
            claim("node2", "evil:8201", 5, false),
            claim("node2", "h:8201", 6, false),
            claim("node2", "h:8201", 5, true),
        ] {
            assert!(!key.accepts_proof(&other, &proof));
        }
        assert!(!key.accepts_proof(&own, key.answer("node2").as_slice()));
        assert!(!key.accepts("node2", &proof));
    }

    #[test]
    fn debug_shows_no_key_bytes() {
        assert_eq!(format!("{:?}", ChallengeKey::new([9; 32])), "ChallengeKey");
    }
}
