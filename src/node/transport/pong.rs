//! The response to a ping.
//!
//! ```text
//! offset  bytes
//!      0      8  fingerprint of the credentials in use
//!      8      1  1 if the disk is full; otherwise 0 or absent
//!      9      n  gossip, which the application defines
//! ```
//!
//! A release that does not know byte 8 reads a longer pong as one without a fingerprint. That only
//! delays the next step of a key rotation.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pong<'a> {
    /// `None` if the sender has no credentials, or does not report them.
    pub(super) fingerprint: Option<[u8; 8]>,
    pub(super) has_space: bool,
    /// Empty from a version before 0.3.0.
    pub(super) gossip: &'a [u8],
}

const DISK_FULL: u8 = 1;

impl<'a> Pong<'a> {
    pub(super) fn encode(self) -> Vec<u8> {
        let Some(bytes) = self.fingerprint else {
            return Vec::new();
        };
        let mut payload = bytes.to_vec();
        if !self.has_space || !self.gossip.is_empty() {
            payload.push(if self.has_space { 0 } else { DISK_FULL });
        }
        payload.extend_from_slice(self.gossip);
        payload
    }

    pub(super) fn decode(payload: &'a [u8]) -> Self {
        Self {
            fingerprint: payload.first_chunk().copied(),
            has_space: payload.get(8) != Some(&DISK_FULL),
            gossip: payload.get(9..).unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_byte_is_sent_only_if_needed() {
        let fingerprint = Some(*b"01234567");
        for (has_space, gossip, payload) in [
            (true, &b""[..], &b"01234567"[..]),
            (false, b"", b"01234567\x01"),
            (true, b"\x01", b"01234567\x00\x01"),
        ] {
            let pong = Pong {
                fingerprint,
                has_space,
                gossip,
            };
            assert_eq!(pong.encode(), payload);
            assert_eq!(Pong::decode(payload), pong);
        }
        let empty = Pong {
            fingerprint: None,
            has_space: true,
            gossip: &[],
        };
        assert_eq!(empty.encode(), b"");
        for payload in [&b""[..], b"short"] {
            assert_eq!(Pong::decode(payload), empty);
        }
    }
}
