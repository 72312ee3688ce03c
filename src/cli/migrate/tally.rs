//! What a storage holds, as far as it is to be copied: numbers that are equal
//! where the entries are.

use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::mark::MARK_KEY;
use super::source::Walk;
use crate::cli::snapshot::{Meter, readable_bytes};
use crate::physical::KEY_BYTES_MAX;
use crate::physical::bounds::{SizeLimits, VALUE_BYTES_CEILING};
use holdfast_server::vault::DRILL;

use crate::shared::fence::FENCE_KEY;
use crate::types::Pair;

/// Entries of a storage's own life, which the next one has for itself: locks,
/// and the keys between nodes, which the new cluster draws anew, with what was left for
/// members that have former ones.
const LEFT_BEHIND: [&str; 7] = [
    "core/lock",
    MARK_KEY,
    FENCE_KEY,
    "core/raft/lineage",
    "core/raft/lineage-key",
    "core/raft/tls",
    "core/raft/tls-succession",
];

/// A cluster's DR role and credentials.
const DR_FOLDER: &str = "core/dr/";

/// Which entries are copied.
#[derive(Clone, Copy)]
pub(super) struct Selection<'a> {
    /// The first key.
    pub start: &'a str,
    pub has_dr_role: bool,
}

impl Selection<'_> {
    pub fn contains(self, key: &str) -> bool {
        self.start <= key
            && !LEFT_BEHIND.contains(&key)
            && (self.has_dr_role || !(key.starts_with(DR_FOLDER) || key == DRILL))
    }
}

/// Numbers of a set of entries, in any order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tally {
    pub entries: u64,
    /// Of keys and values.
    pub bytes: u64,
    /// Sum of the hashes, modulo 2^128: finds faults, not forgers.
    #[serde(with = "digest_text")]
    pub digest: u128,
}

impl Tally {
    pub fn add(&mut self, pair: &Pair) {
        self.entries += 1;
        self.bytes += pair.content().len() as u64;
        self.digest = self.digest.wrapping_add(xxh3_128(pair.as_bytes()));
    }

    /// Of all that travels.
    ///
    /// # Errors
    /// The storage's; an entry that no storage takes, by its key.
    pub async fn of(
        mut walk: Walk,
        selection: Selection<'_>,
        meter: &Meter,
        phase: &str,
    ) -> anyhow::Result<Self> {
        let mut tally = Self::default();
        loop {
            let page = walk.page().await?;
            if page.is_empty() {
                return Ok(tally);
            }
            for pair in page.iter().filter(|pair| selection.contains(pair.key())) {
                check_size(pair)?;
                tally.add(pair);
            }
            meter.tell(phase, (tally.bytes, 0), format!(", {} keys", tally.entries));
        }
    }
}

fn check_size(pair: &Pair) -> anyhow::Result<()> {
    let (key, value) = (pair.key().len(), pair.value().len());
    let value_max = SizeLimits::current().entry_bytes;
    anyhow::ensure!(
        key <= KEY_BYTES_MAX && value <= value_max,
        "entry {:.200}: a key of {key} bytes and a value of {value} bytes; the limits are \
         {KEY_BYTES_MAX} and {value_max}; max_entry_size in storage_destination \"raft\" allows \
         values of up to {VALUE_BYTES_CEILING}",
        pair.key()
    );
    Ok(())
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = readable_bytes(self.bytes);
        write!(
            f,
            "{} keys, {bytes}, digest {:032x}",
            self.entries, self.digest
        )
    }
}

/// JSON has no numbers of 128 bits that everybody reads.
mod digest_text {
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(digest: &u128, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&format!("{digest:032x}"))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u128, D::Error> {
        let text = String::deserialize(deserializer)?;
        u128::from_str_radix(&text, 16).map_err(serde::de::Error::custom)
    }
}
