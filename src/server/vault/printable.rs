//! Makes text from outside safe for a log or a response.

/// The longest address or reason that is stored or returned, in characters.
pub(crate) const SHOWN_MAX: usize = 512;

/// Makes an untrusted address safe to display. A URL can hold a password or a token.
pub(crate) fn shown(address: &str) -> String {
    let (scheme, rest) = match address.split_once("://") {
        Some((scheme, rest)) => (format!("{scheme}://"), rest),
        None => (String::new(), address),
    };
    let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
    let (authority, path) = rest.split_at(end);
    if path.contains('@') {
        // The `@` may end a password that contains a delimiter.
        return printable(&format!("{scheme}***"));
    }
    let host = authority.rsplit('@').next().unwrap_or_default();
    let path = path.split(['?', '#']).next().unwrap_or_default();
    printable(&format!("{scheme}{host}{path}"))
}

/// Truncates `text` to [`SHOWN_MAX`] characters, and escapes control characters.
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
