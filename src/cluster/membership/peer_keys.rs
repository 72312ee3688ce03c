//! What a node needs to speak with its peers.

use std::fmt;

use zeroize::Zeroizing;

use super::member_key::MemberKey;
use crate::types::LogIndex;

/// The peers' TLS keyring as storage had it at some time, and what proves
/// membership to peers who have another.
#[derive(Clone)]
pub struct PeerKeys {
    /// JSON as `core/raft/tls` holds it.
    pub keyring: Zeroizing<Vec<u8>>,
    /// How far the log was applied where the keyring was read: of two, the one
    /// read later is right, whatever they count. 0 where nothing is known,
    /// as of a join answer.
    pub as_of: LogIndex,
    /// `None`: whoever falls behind must join again.
    pub member_key: Option<MemberKey>,
    /// For members that were away while another cluster's storage was restored:
    /// sealed with the unseal key that they hold. Empty if there is nothing.
    pub succession: Vec<u8>,
}

impl From<Vec<u8>> for PeerKeys {
    fn from(keyring: Vec<u8>) -> Self {
        Self {
            keyring: Zeroizing::new(keyring),
            as_of: LogIndex(0),
            member_key: None,
            succession: Vec::new(),
        }
    }
}

impl fmt::Debug for PeerKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PeerKeys as of {}", self.as_of)
    }
}
