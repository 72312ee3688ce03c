//! Measures a JSON or form body without decoding it, and applies the same limits to both:
//! the decoder's own, `max_request_json_memory` and `max_request_json_strings`. For the latter
//! two, tokens have OpenBao's weights, so that a limit means the same.

use super::json::{COST_MAX, OBJECT_COST};

/// What one unit of the decoder's cost takes in memory.
const UNIT_BYTES: usize = 64;

/// `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct JsonLimits {
    pub(crate) memory_max: Option<u64>,
    pub(crate) strings_max: Option<u64>,
}

#[derive(Default)]
pub(super) struct Complexity {
    limits: JsonLimits,
    units: usize,
    memory: u64,
    strings: u64,
}

impl Complexity {
    /// Stops at the first limit that `body` exceeds, with the error text. Does not check syntax.
    pub(super) fn of(body: &[u8], is_form: bool, limits: JsonLimits) -> Result<Self, String> {
        let mut complexity = Self {
            limits,
            ..Self::default()
        };
        match is_form {
            true => complexity.add_form(body)?,
            false => complexity.add_json(body)?,
        }
        Ok(complexity)
    }

    /// The memory of the decoded body, without that of its text.
    pub(super) fn tree_bytes(&self) -> usize {
        self.units * UNIT_BYTES
    }

    fn add_form(&mut self, body: &[u8]) -> Result<(), String> {
        self.add(OBJECT_COST, 88, 0)?;
        let mut fields = body.split(|byte| *byte == b'&').filter(|it| !it.is_empty());
        fields.try_for_each(|field| self.add(2, 64 + field.len() as u64, 2))
    }

    fn add_json(&mut self, body: &[u8]) -> Result<(), String> {
        let (mut rest, mut depth) = (body, 0_usize);
        while let [first, after @ ..] = rest {
            rest = after;
            depth += usize::from(matches!(first, b'{' | b'['));
            match first {
                b'{' => self.add(OBJECT_COST, 88, 0)?,
                b'[' => self.add(1, 40, 0)?,
                // The decoder ignores what follows the first value.
                b'}' | b']' if depth <= 1 => break,
                b'}' | b']' => depth -= 1,
                b'"' => self.add(1, 32 + skip_string(&mut rest), 1)?,
                b't' | b'f' | b'n' => self.add(1, 17, 0)?,
                b'-' | b'0'..=b'9' => {
                    while let [b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E', after @ ..] = rest {
                        rest = after;
                    }
                    self.add(1, 24, 0)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn add(&mut self, units: usize, memory: u64, strings: u64) -> Result<(), String> {
        self.units += units;
        self.memory += memory;
        self.strings += strings;
        let exceeded = if self.limits.memory_max.is_some_and(|max| max < self.memory) {
            "estimated memory limits"
        } else if self
            .limits
            .strings_max
            .is_some_and(|max| max < self.strings)
        {
            "number of strings"
        } else if COST_MAX < self.units {
            return Err(format!(
                "too many values in the request body: the fixed limit is {COST_MAX} names and \
                 values, where an object counts as {OBJECT_COST}"
            ));
        } else {
            return Ok(());
        };
        Err(format!(
            "refused JSON input due to high complexity: exceeded maximum {exceeded}"
        ))
    }
}

/// Consumes the rest of a string and returns its length.
fn skip_string(rest: &mut &[u8]) -> u64 {
    let mut length = 0;
    loop {
        let plain = memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len());
        (*rest, length) = (&rest[plain..], length + plain as u64);
        match *rest {
            [] => return length,
            [b'"', after @ ..] => {
                *rest = after;
                return length;
            }
            [b'\\', _, after @ ..] | [_, after @ ..] => *rest = after,
        }
        length += 1;
    }
}
