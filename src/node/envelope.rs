//! How a command of a session differs from a plain one in the log.
//!
//! Released logs hold the application's bytes as they are, and a plain command still does. Any other
//! command starts with a random tag, and a plain command that starts with that tag is wrapped too.
//!
//! ```text
//! tag (16) | 0 | command
//! tag (16) | 1 | capacity (4) | nonce (4)
//! tag (16) | 2 | session (8) | nonce (4) | sequence (8) | command
//! ```

use std::sync::Arc;

use crate::exactly_once::RequestId;
use crate::types::{Entry, EntryPayload};

const TAG: [u8; 16] = 0xf7c1_5e9a_03b8_4d62_a1e4_97d0_2c6b_88f5_u128.to_be_bytes();

/// The only release of the library that knows neither envelopes nor forwarding.
pub const FIRST_RELEASE: &str = "0.3.0";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Envelope<'a> {
    Plain(&'a [u8]),
    /// The capacity is in the log, so that replicas agree while an upgrade changes it.
    OpenSession {
        capacity: u32,
        nonce: u32,
    },
    Request(RequestId, &'a [u8]),
}

/// The entry for a plain command. It is usually the same bytes.
pub fn plain(command: Arc<[u8]>) -> Arc<[u8]> {
    match command.starts_with(&TAG) {
        true => Envelope::Plain(&command).encode(),
        false => command,
    }
}

/// Whether a peer that runs `version` might pass one of `entries` to its application as it is.
pub fn would_misread(entries: &[Entry], version: impl FnOnce() -> Option<String>) -> bool {
    let is_wrapped =
        |it: &Entry| matches!(&it.payload, EntryPayload::Command(it) if it.starts_with(&TAG));
    entries.iter().any(is_wrapped) && version().is_none_or(|it| it == FIRST_RELEASE)
}

impl<'a> Envelope<'a> {
    pub fn encode(self) -> Arc<[u8]> {
        let bytes = match self {
            Self::Plain(command) => [&TAG[..], &[0], command].concat(),
            Self::OpenSession { capacity, nonce } => [
                &TAG[..],
                &[1],
                &capacity.to_le_bytes(),
                &nonce.to_le_bytes(),
            ]
            .concat(),
            Self::Request(id, command) => {
                let (session, sequence) = (id.session.to_le_bytes(), id.sequence.to_le_bytes());
                [
                    &TAG[..],
                    &[2],
                    &session,
                    &id.nonce.to_le_bytes(),
                    &sequence,
                    command,
                ]
                .concat()
            }
        };
        bytes.into()
    }

    /// `None` if a later release has written it.
    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let Some(tagged) = bytes.strip_prefix(&TAG) else {
            return Some(Self::Plain(bytes));
        };
        let (kind, mut rest) = tagged.split_first()?;
        Some(match kind {
            0 => Self::Plain(rest),
            1 => Self::OpenSession {
                capacity: u32::from_le_bytes(take(&mut rest)?),
                nonce: u32::from_le_bytes(rest.try_into().ok()?),
            },
            2 => {
                let id = RequestId {
                    session: u64::from_le_bytes(take(&mut rest)?),
                    nonce: u32::from_le_bytes(take(&mut rest)?),
                    sequence: u64::from_le_bytes(take(&mut rest)?),
                };
                Self::Request(id, rest)
            }
            _ => return None,
        })
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_command_cannot_pass_for_one_of_a_session() {
        let id = RequestId {
            session: 1,
            nonce: 2,
            sequence: 3,
        };
        for envelope in [
            Envelope::OpenSession {
                capacity: 7,
                nonce: 8,
            },
            Envelope::Request(id, b"ab"),
        ] {
            let bytes = envelope.encode();
            assert_eq!(Envelope::decode(&bytes), Some(envelope));
            assert_eq!(
                Envelope::decode(&plain(bytes.clone())),
                Some(Envelope::Plain(&bytes))
            );
            assert_eq!(Envelope::decode(&bytes[..19]), None);
        }
        assert_eq!(*plain(Arc::from(*b"ab")), *b"ab");
    }

    #[test]
    fn wrapped_entry_goes_only_to_a_release_that_knows_it() {
        let entry = |bytes| {
            [Entry {
                payload: EntryPayload::Command(bytes),
                ..crate::tests::entry(1)
            }]
        };
        let (plain, wrapped) = (entry(Arc::from([1])), entry(Envelope::Plain(&[1]).encode()));
        for (version, is_known) in [(None, false), (Some("0.3.0"), false), (Some("0.4.0"), true)] {
            assert!(!would_misread(&plain, || version.map(String::from)));
            assert_eq!(
                would_misread(&wrapped, || version.map(String::from)),
                !is_known
            );
        }
    }
}
