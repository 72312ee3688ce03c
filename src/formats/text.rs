//! The one reader of the text files that operators supply. It takes UTF-8 and UTF-16, with or
//! without a byte order mark, as Windows tools save them.
//!
//! Any file may hold a secret, so errors never quote it.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use zeroize::Zeroizing;

use crate::hcl;

/// The largest token, key, certificate or credentials file.
pub const BYTES_MAX: usize = 1 << 20;

const MARK: char = '\u{feff}';

/// The text of a file of at most [`BYTES_MAX`].
pub fn read(path: impl AsRef<Path>) -> io::Result<Zeroizing<String>> {
    decode(&bytes(File::open(path)?, BYTES_MAX)?)
}

/// All of `source`. The bound applies while reading, because a pipe has no known length.
pub fn bytes(source: impl Read, bytes_max: usize) -> io::Result<Zeroizing<Vec<u8>>> {
    // Growing would leave copies of a short secret in freed memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(16 << 10));
    match source.take(bytes_max as u64 + 1).read_to_end(&mut bytes)? {
        length if bytes_max < length => Err(invalid(format!("larger than {bytes_max} bytes"))),
        _ => Ok(bytes),
    }
}

/// The text without its byte order mark.
pub fn decode(bytes: &[u8]) -> io::Result<Zeroizing<String>> {
    let mut text = match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, ..] | [_, 0, 0, 0, ..] => {
            return Err(invalid("UTF-32 or binary data: save the text as UTF-8"));
        }
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, _, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    if text.starts_with(MARK) {
        text.remove(0);
    }
    Ok(text)
}

/// The value of a secret. UTF-8 stays exactly as it is, with any byte order mark.
pub fn decode_value(bytes: &[u8]) -> io::Result<Zeroizing<String>> {
    match bytes {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => decode(bytes),
        _ => utf8(bytes),
    }
}

/// A policy or configuration. Comments may be in any 8-bit encoding, and lines may end in CR.
pub fn decode_hcl(bytes: &[u8]) -> io::Result<Zeroizing<String>> {
    // A comment would otherwise run past a CR, and swallow the rules after it.
    let with_line_feeds = |text: Zeroizing<String>| {
        let mut lines = Zeroizing::new(String::with_capacity(text.len()));
        for (index, line) in text.split("\r\n").enumerate() {
            lines.push_str(if index == 0 { "" } else { "\r\n" });
            lines.extend(line.chars().map(|it| if it == '\r' { '\n' } else { it }));
        }
        lines
    };
    decode(bytes).map(with_line_feeds).or_else(|error| {
        let [text, other] = ["\u{fffd}", "?"].map(|stand_in| {
            let pieces = bytes.utf8_chunks().flat_map(|chunk| match chunk.invalid() {
                [] => [chunk.valid(), ""],
                _ => [chunk.valid(), stand_in],
            });
            with_line_feeds(Zeroizing::new(pieces.collect()))
        });
        // The two trees are equal only if every invalid byte is in a comment.
        match hcl::parse(&text) {
            Ok(tree) if hcl::parse(&other).is_ok_and(|other| other == tree) => Ok(text),
            _ => Err(error),
        }
    })
}

fn utf8(bytes: &[u8]) -> io::Result<Zeroizing<String>> {
    // A sequence of 128 bytes or more, which is never UTF-8.
    if let [0x30, 0x81 | 0x82, ..] = bytes {
        return Err(invalid(
            "binary DER: convert it to PEM, or any other value to base64",
        ));
    }
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let before = &bytes[..error.valid_up_to()];
        let line = before.split(|byte| *byte == b'\n').count();
        invalid(format!("not UTF-8 text (line {line}): save it as UTF-8"))
    })?;
    Ok(Zeroizing::new(text.to_owned()))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> io::Result<Zeroizing<String>> {
    let broken = || invalid("not valid UTF-16 text: save it as UTF-8");
    let (pairs, []) = bytes.as_chunks() else {
        return Err(broken());
    };
    let mut text = Zeroizing::new(String::with_capacity(3 * pairs.len()));
    for character in char::decode_utf16(pairs.iter().copied().map(unit)) {
        text.push(character.map_err(|_| broken())?);
    }
    Ok(text)
}

fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_gives_the_same_text() {
        let text = "pässword 🔑\r\n";
        for saved in [text.to_owned(), format!("{MARK}{text}")] {
            let units = || saved.encode_utf16();
            for bytes in [
                saved.as_bytes().to_vec(),
                units().flat_map(u16::to_le_bytes).collect(),
                units().flat_map(u16::to_be_bytes).collect(),
            ] {
                assert_eq!(*decode(&bytes).unwrap(), text);
            }
            assert_eq!(*decode_value(saved.as_bytes()).unwrap(), saved);
        }
    }

    #[test]
    fn other_bytes_are_refused_unquoted() {
        for (bytes, reason) in [
            (&b"a\nsecret\xe9"[..], "not UTF-8 text (line 2)"),
            (b"\x30\x82\0\x06secret", "binary DER"),
            (b"\xff\xfes\0e", "not valid UTF-16"),
            (b"\xff\xfe\0\0s\0\0\0", "UTF-32"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(
                error.starts_with(reason) && !error.contains("secret"),
                "{error}"
            );
        }
        assert!(bytes(&b"abc"[..], 2).is_err());
    }

    #[test]
    fn hcl_has_foreign_bytes_only_in_comments() {
        let entries = |bytes| hcl::parse(&decode_hcl(bytes).ok()?).ok();
        assert_eq!(entries(b"# caf\xe9\ra = 1\r\n").unwrap().len(), 1);
        assert_eq!(entries(b"a = \"caf\xe9\"\n"), None);
    }
}
