//! What members say to each other about their tables. It needs feature level 6.

use bincode::{Decode, Encode};

use crate::physical::verification::Finding;
use crate::store::{Layers, Sum, View};
use crate::types::{LogIndex, Pair};

/// The keys and values of one answer, unless a single entry is larger. Little enough for a slow link.
pub(crate) const ANSWER_BYTES: usize = 128 << 10;

/// Any of them may be lost, repeated or late.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) enum StorageMessage {
    /// Asks for the entries with these keys and hashes.
    GetValues { id: u64, keys: Vec<(String, u128)> },
    /// Asks for the entries from `first` to `last`.
    GetRange {
        id: u64,
        first: String,
        last: String,
    },
    /// Answers either of them.
    Found {
        id: u64,
        pairs: Vec<(String, Vec<u8>)>,
        /// The key at which the range continues.
        next: Option<String>,
        /// The sender has lost nothing of the range.
        is_whole: bool,
    },
    /// Asks for a snapshot that covers this index.
    GetSnapshot(LogIndex),
    /// Asks the leader for an empty entry, because only a new index gets a new snapshot.
    Advance,
    /// Asks to remove the values that were dead at this index.
    Purge(LogIndex),
    /// The sender has done that up to this index.
    Purged(LogIndex),
    /// Asks for the result of the verification at this index. Release 0.3.0 ignores it.
    Verify(LogIndex),
    /// Answers that.
    Verified(LogIndex, Finding),
}

impl StorageMessage {
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let message = crate::codec::decode("storage message", bytes);
        (message.inspect_err(|error| tracing::debug!(%error, "ignored a peer's message"))).ok()
    }

    /// The answer to a request for entries. It reads tables, so it may block.
    pub fn answer(&self, view: &View) -> Option<Self> {
        let (mut pairs, mut next, mut is_whole, mut bytes) = (Vec::new(), None, true, 0);
        let mut has_added = |pair: &Pair| {
            bytes += pair.content().len();
            let fits = pairs.is_empty() || bytes <= ANSWER_BYTES;
            pairs.extend(fits.then(|| (pair.key().to_owned(), pair.value().to_vec())));
            fits
        };
        let id = match self {
            Self::GetValues { id, keys } => {
                let find = |(key, sum): &(String, u128)| {
                    let mut held = view.parts().filter_map(|part| part.pair(key).ok()?);
                    held.find(|pair| Sum::of(pair).0 == *sum)
                };
                keys.iter().filter_map(find).all(|pair| has_added(&pair));
                id
            }
            Self::GetRange { id, first, last } => {
                for entry in view.state().salvage(first) {
                    match entry {
                        Ok(pair) if last.as_str() < pair.key() => break,
                        Err(key) if *last < key => break,
                        Ok(pair) if has_added(&pair) => {}
                        Ok(pair) => {
                            next = Some(pair.key().to_owned());
                            break;
                        }
                        Err(_) => is_whole = false,
                    }
                }
                let end = next.as_ref().unwrap_or(last);
                is_whole &= view.state().has_keys(first, end);
                id
            }
            _ => return None,
        };
        Some(Self::Found {
            id: *id,
            pairs,
            next,
            is_whole,
        })
    }
}
