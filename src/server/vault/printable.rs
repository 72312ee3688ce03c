//! Makes text from outside safe for a log or a response.

/// The longest address or reason that is remembered or told, in characters.
pub(crate) const SHOWN_MAX: usize = 512;

/// A target's address as it may be shown: a URL can hold a password or a
/// token, and it is a stranger's text.
pub(crate) fn shown(address: &str) -> String {
    let (scheme, rest) = match address.split_once("://") {
        Some((scheme, rest)) => (format!("{scheme}://"), rest),
        None => (String::new(), address),
    };
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    if path.contains('@') {
        // The end of a password, perhaps: no URL has it there.
        return printable(&format!("{scheme}***"));
    }
    let host = authority.rsplit('@').next().unwrap_or_default();
    let path = path.split(['?', '#']).next().unwrap_or_default();
    printable(&format!("{scheme}{host}{path}"))
}

/// At most 512 characters on one line.
pub(crate) fn printable(text: &str) -> String {
    let mut printable = String::new();
    for character in text.chars().take(SHOWN_MAX) {
        if character.is_control() {
            printable.extend(character.escape_default());
        } else {
            printable.push(character);
        }
    }
    printable
}
