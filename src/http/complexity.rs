//! `max_request_json_memory` and `max_request_json_strings`, checked before a body
//! is decoded. Tokens have OpenBao's weights, so that a limit means the same.

/// `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct JsonLimits {
    pub(crate) memory_max: Option<u64>,
    pub(crate) strings_max: Option<u64>,
}

impl JsonLimits {
    /// Returns the error text if `body` exceeds a limit. Does not check syntax.
    pub(super) fn check(self, body: &[u8]) -> Result<(), String> {
        let (mut memory, mut strings) = (0, 0);
        let mut bytes = body.iter().copied().peekable();
        while let Some(first) = bytes.next() {
            memory += match first {
                b'{' => 88,
                b'[' => 40,
                b'"' => {
                    strings += 1;
                    32 + skip_string(&mut bytes)
                }
                b't' | b'f' | b'n' => 17,
                b'-' | b'0'..=b'9' => {
                    while bytes
                        .next_if(|byte| b"0123456789+-.eE".contains(byte))
                        .is_some()
                    {}
                    24
                }
                _ => continue,
            };
            let exceeded = if self.memory_max.is_some_and(|max| max < memory) {
                "estimated memory limits"
            } else if self.strings_max.is_some_and(|max| max < strings) {
                "number of strings"
            } else {
                continue;
            };
            return Err(format!(
                "refused JSON input due to high complexity: exceeded maximum {exceeded}"
            ));
        }
        Ok(())
    }
}

/// Consumes the rest of a string and returns its length.
fn skip_string(bytes: &mut impl Iterator<Item = u8>) -> u64 {
    let mut length = 0;
    while let Some(byte) = bytes.next().filter(|byte| *byte != b'"') {
        if byte == b'\\' {
            bytes.next();
        }
        length += 1;
    }
    length
}
