//! Client sessions, which make a repeated command take effect once (the Raft thesis, 6.3).

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const CAPACITY_MAX: u32 = 1 << 20;
/// Bounds what decoding allocates, if a new version of the application has changed the output's type.
const DECODED_BYTES_MAX: usize = 1 << 30;

/// Turns on [`Node::submit_once`](crate::Node::submit_once) for a state machine with the output `O`.
///
/// Each session keeps the output of its last request, in memory and in snapshots. The node encodes
/// that with bincode, so it must not need a self-describing format, as an untagged enum does.
pub struct Sessions<O> {
    pub(crate) capacity: u32,
    pub(crate) encode: fn(&O) -> Result<Vec<u8>, String>,
    pub(crate) decode: fn(&[u8]) -> Result<O, String>,
}

impl<O: Serialize + DeserializeOwned> Sessions<O> {
    /// The cluster keeps the `capacity` most recently used sessions, and fewer if their outputs
    /// exceed 64 MiB. An output above 1 MiB ends its session.
    ///
    /// # Panics
    /// Unless `capacity` is from 1 to 1,048,576. In a constant, that is a compile error.
    pub const fn new(capacity: u32) -> Self {
        assert!(
            0 < capacity && capacity <= CAPACITY_MAX,
            "invalid capacity: expected 1 to 1,048,576"
        );
        Self {
            capacity,
            encode: |output| {
                let config = bincode::config::standard();
                bincode::serde::encode_to_vec(output, config).map_err(|it| it.to_string())
            },
            decode: |bytes| {
                let config = bincode::config::standard().with_limit::<DECODED_BYTES_MAX>();
                match bincode::serde::decode_from_slice(bytes, config) {
                    Ok((output, used)) if used == bytes.len() => Ok(output),
                    Ok(_) => Err("bytes are left over".into()),
                    Err(error) => Err(error.to_string()),
                }
            },
        }
    }
}

/// Names one request of a session. [`Node::open_session`](crate::Node::open_session) returns the
/// first, and [`Self::next`] gives the others. It is valid on every member, so a remote client can
/// keep it. It is no secret, and proves nothing about that client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The index of the entry that opened the session.
    pub(crate) session: u64,
    /// Random, because another session may have that index after a restore, or in another cluster.
    pub(crate) nonce: u32,
    /// Counts from 1.
    pub(crate) sequence: u64,
}

impl RequestId {
    /// The id of the session's next request. Once that is applied, this one can no longer be repeated.
    #[must_use]
    pub fn next(self) -> Self {
        Self {
            sequence: self.sequence.saturating_add(1),
            ..self
        }
    }
}
