//! The kinds of message on a Raft connection, and their encoding.

use super::forwarded::ForwardMessage;
use super::frame::{Frame, FrameKind};
use crate::codec::{self, CodecError};
use crate::health::report::HealthMessage;
use crate::raft::message::Message;
use crate::types::RepairMessage;

#[derive(Clone, Debug, PartialEq)]
pub enum PeerMessage {
    Raft(Message),
    Repair(RepairMessage),
    /// Opaque to the node. A release that does not know this kind disconnects.
    Application(Vec<u8>),
    /// Release 0.3.0 takes it for an application's message, and ignores it.
    Health(HealthMessage),
    /// Release 0.3.0 ignores it too.
    Forward(ForwardMessage),
}

/// Starts a `Repair` frame that holds an application's message. No `RepairMessage` starts with it.
const APPLICATION_TAG: &[u8] = b"HFS1";
/// Follows that tag in a health message. No application's message starts with it.
const HEALTH_TAG: &[u8] = b"HFH1";
/// The same for forwarded proposals.
const FORWARD_TAG: &[u8] = b"HFF1";

impl PeerMessage {
    pub(super) fn encode(self) -> Frame {
        let (kind, payload) = match &self {
            Self::Raft(message) => (FrameKind::Message, codec::encode(message)),
            Self::Repair(message) => (FrameKind::Repair, codec::encode(message)),
            Self::Application(bytes) => (FrameKind::Repair, [APPLICATION_TAG, bytes].concat()),
            Self::Health(message) => {
                let parts = [APPLICATION_TAG, HEALTH_TAG, &codec::encode(message)];
                (FrameKind::Repair, parts.concat())
            }
            Self::Forward(message) => {
                let parts = [APPLICATION_TAG, FORWARD_TAG, &codec::encode(message)];
                (FrameKind::Repair, parts.concat())
            }
        };
        Frame { kind, payload }
    }

    /// `None` if frames of this kind carry no message.
    pub(super) fn decode(Frame { kind, payload }: &Frame) -> Result<Option<Self>, CodecError> {
        Ok(Some(match (kind, payload.strip_prefix(APPLICATION_TAG)) {
            (FrameKind::Message, _) => Self::Raft(codec::decode("raft message", payload)?),
            (FrameKind::Repair, None) => Self::Repair(codec::decode("repair message", payload)?),
            (FrameKind::Repair, Some(bytes)) => {
                // A later release may have more kinds.
                let known = match bytes.split_at_checked(HEALTH_TAG.len()) {
                    Some((HEALTH_TAG, it)) => {
                        codec::decode("health message", it).ok().map(Self::Health)
                    }
                    Some((FORWARD_TAG, it)) => codec::decode("forwarded proposals", it)
                        .ok()
                        .map(Self::Forward),
                    _ => None,
                };
                known.unwrap_or_else(|| Self::Application(bytes.to_vec()))
            }
            _ => return Ok(None),
        }))
    }

    /// The approximate size in bytes, for the limit of a queue.
    pub fn size(&self) -> usize {
        const OVERHEAD: usize = 64;
        let body = match self {
            Self::Raft(Message::AppendEntries { entries, .. }) => {
                entries.iter().map(|entry| entry.size()).sum()
            }
            Self::Raft(Message::InstallSnapshot { meta, .. }) => meta.membership.size(),
            Self::Raft(_) | Self::Health(_) => 0,
            Self::Repair(message) => message.size(),
            Self::Forward(message) => message.size(),
            Self::Application(bytes) => bytes.len(),
        };
        OVERHEAD + body
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_separates_application_messages_from_repair_messages() {
        let (repair, bytes) = (RepairMessage::AskSnapshot, b"abc".to_vec());
        for (payload, message) in [
            (codec::encode(&repair), PeerMessage::Repair(repair)),
            (b"HFS1abc".to_vec(), PeerMessage::Application(bytes)),
            (
                b"HFS1HFH1\x01\0\0\0\x07\0\0\0\0\0\0\0".to_vec(),
                PeerMessage::Health(HealthMessage::NeedState(crate::types::LogIndex(7))),
            ),
        ] {
            let frame = message.clone().encode();
            assert_eq!((frame.kind, &frame.payload), (FrameKind::Repair, &payload));
            assert_eq!(PeerMessage::decode(&frame).unwrap(), Some(message));
        }
    }
}
