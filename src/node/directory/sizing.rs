//! Scales WAL segments with the state and the volume, so that a small state fits a small disk.

use crate::wal::WalOptions;

/// A shorter segment would spend too much of its time on the fsyncs of rotation.
pub const SEGMENT_BYTES_MIN: u64 = 4 << 20;

/// The options that a node opens its WAL with. Segments grow from there.
pub fn initial(configured: WalOptions) -> WalOptions {
    WalOptions {
        segment_bytes: configured.segment_bytes.min(SEGMENT_BYTES_MIN),
        ..configured
    }
}

/// The longest segment on a volume of this size.
pub fn for_volume(configured: u64, volume_bytes: Option<u64>) -> u64 {
    volume_bytes.map_or(configured, |bytes| rounded(bytes / 16).min(configured))
}

/// The segment length for a state of this size.
pub fn for_state(longest: u64, state_bytes: u64) -> u64 {
    rounded(state_bytes / 4).min(longest)
}

/// Only segments of one length are reused, so the length changes in large steps.
fn rounded(bytes: u64) -> u64 {
    1 << bytes.max(SEGMENT_BYTES_MIN).ilog2()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_follow_the_state_within_the_volume() {
        for (volume, state, expected) in [
            (100, 50, 4),
            (300, 200, 16),
            (9000, 0, 4),
            (9000, 70, 16),
            (9000, 900, 64),
        ] {
            let longest = for_volume(64 << 20, Some(volume << 20));
            assert_eq!(for_state(longest, state << 20), expected << 20);
        }
        assert_eq!(for_state(for_volume(16 << 10, None), u64::MAX), 16 << 10);
    }
}
