//! What the answer to a ping tells of its sender.
//!
//! ```text
//! offset  bytes
//!      0      8  digest of the keyring in use
//!      8      1  1: no room on its disk; absent while there is
//! ```
//!
//! Programs that do not know the last byte take such an answer for one without
//! a keyring: they wait longer with the next step of a rotation, that is all.

use crate::membership::KeyringDigest;

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pong {
    /// `None`: it has none, or does not say so.
    pub(super) keyring: Option<KeyringDigest>,
    /// Whether its disk has room for more.
    pub(super) has_room: bool,
}

const NO_ROOM: u8 = 1;

impl Pong {
    pub(super) fn encode(self) -> Vec<u8> {
        let Some(KeyringDigest(digest)) = self.keyring else {
            return Vec::new();
        };
        let mut payload = digest.to_vec();
        if !self.has_room {
            payload.push(NO_ROOM);
        }
        payload
    }

    /// What a later program may have added is not read.
    pub(super) fn decode(payload: &[u8]) -> Self {
        let (keyring, rest) = match payload.split_first_chunk() {
            Some((digest, rest)) => (Some(KeyringDigest(*digest)), rest),
            None => (None, &[][..]),
        };
        Self {
            keyring,
            has_room: rest.first() != Some(&NO_ROOM),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_told_only_when_there_is_none() {
        let keyring = Some(KeyringDigest(*b"keyring!"));
        for (has_room, payload) in [(true, &b"keyring!"[..]), (false, b"keyring!\x01")] {
            let pong = Pong { keyring, has_room };
            assert_eq!(pong.encode(), payload);
            assert_eq!(Pong::decode(payload), pong);
        }
        let silent = Pong {
            keyring: None,
            has_room: true,
        };
        assert_eq!(silent.encode(), b"");
        for payload in [&b""[..], b"short"] {
            assert_eq!(Pong::decode(payload), silent);
        }
    }
}
