//! What the answer to a ping tells of its sender.
//!
//! ```text
//! offset  bytes
//!      0      8  digest of the keyring in use
//!      8      1  1: no room on its disk; 0 or absent while there is
//!      9      n  gossip, which the layers above define
//! ```
//!
//! Programs that do not know byte 8 take such an answer for one without
//! a keyring: they wait longer with the next step of a rotation, that is all.

use crate::membership::KeyringDigest;

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pong<'a> {
    /// `None`: it has none, or does not say so.
    pub(super) keyring: Option<KeyringDigest>,
    /// Whether its disk has room for more.
    pub(super) has_room: bool,
    /// Empty from a version before 0.3.0.
    pub(super) gossip: &'a [u8],
}

const NO_ROOM: u8 = 1;

impl<'a> Pong<'a> {
    pub(super) fn encode(self) -> Vec<u8> {
        let Some(KeyringDigest(digest)) = self.keyring else {
            return Vec::new();
        };
        let mut payload = digest.to_vec();
        if !self.has_room || !self.gossip.is_empty() {
            payload.push(if self.has_room { 0 } else { NO_ROOM });
        }
        payload.extend_from_slice(self.gossip);
        payload
    }

    pub(super) fn decode(payload: &'a [u8]) -> Self {
        let (keyring, rest) = match payload.split_first_chunk() {
            Some((digest, rest)) => (Some(KeyringDigest(*digest)), rest),
            None => (None, &[][..]),
        };
        Self {
            keyring,
            has_room: rest.first() != Some(&NO_ROOM),
            gossip: rest.get(1..).unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn room_is_told_only_when_there_is_none() {
        let keyring = Some(KeyringDigest(*b"keyring!"));
        for (has_room, gossip, payload) in [
            (true, &b""[..], &b"keyring!"[..]),
            (false, b"", b"keyring!\x01"),
            (true, b"\x01", b"keyring!\x00\x01"),
        ] {
            let pong = Pong {
                keyring,
                has_room,
                gossip,
            };
            assert_eq!(pong.encode(), payload);
            assert_eq!(Pong::decode(payload), pong);
        }
        let silent = Pong {
            keyring: None,
            has_room: true,
            gossip: &[],
        };
        assert_eq!(silent.encode(), b"");
        for payload in [&b""[..], b"short"] {
            assert_eq!(Pong::decode(payload), silent);
        }
    }
}
