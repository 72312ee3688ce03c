//! Finds key shares in a file: a bare list, or what `operator init` printed in any format.

use std::path::Path;

use anyhow::Context;
use holdfast_formats::text;
use zeroize::Zeroizing;

use crate::cli::named_file;

/// A single share has 32 bytes, and one of several has 33. The first two are Base64.
const SHARE_LENGTHS: [usize; 4] = [43, 44, 64, 66];

/// The shares in the order of the file. `-` is standard input.
pub(super) fn read(path: &Path) -> anyhow::Result<Vec<Zeroizing<String>>> {
    let bytes = named_file::open(path).and_then(|file| text::bytes(file, text::BYTES_MAX));
    let text = bytes.and_then(|it| text::decode(&it));
    Ok(shares(
        &text.with_context(|| format!("read {}", path.display()))?,
    ))
}

/// A token has a dot, and no word is as long as a share. JSON lists each share twice, and a
/// repeated share counts once.
fn shares(text: &str) -> Vec<Zeroizing<String>> {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && !"+/=.".contains(it));
    let shares = words.filter(|it| SHARE_LENGTHS.contains(&it.len()) && !it.contains('.'));
    shares.map(|it| Zeroizing::new(it.to_owned())).collect()
}
