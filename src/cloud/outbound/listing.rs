//! Removes the entries of a bucket's listing that object_store cannot name.
//!
//! It refuses a whole page for one key such as `p//old.snap`, which any other writer can create.
//! No such key is Holdfast's.

use http::Request;
use object_store::path::Path;
use quick_xml::escape::unescape;

/// A page has at most 5,000 entries, with keys of 1,024 characters.
pub(super) const BYTES_MAX: usize = 64 << 20;

/// The element of an entry and that of its key, for S3 and Google, and for Azure.
const ENTRIES: [(&str, &str); 4] = [
    ("Contents", "Key"),
    ("CommonPrefixes", "Prefix"),
    ("Blob", "Name"),
    ("BlobPrefix", "Name"),
];

pub(super) fn is_listing<B>(request: &Request<B>) -> bool {
    let mut query = request.uri().query().unwrap_or_default().split('&');
    request.method() == "GET" && query.any(|it| it == "list-type=2" || it == "comp=list")
}

pub(super) fn without_invalid_keys(page: &[u8]) -> Vec<u8> {
    let mut page = String::from_utf8_lossy(page).into_owned();
    for (entry, key) in ENTRIES {
        let (mut kept, mut rest) = (String::with_capacity(page.len()), page.as_str());
        while let Some((before, element, after)) = split_at_element(rest, entry) {
            kept.push_str(before);
            if has_valid_key(element, key) {
                kept.push_str(element);
            }
            rest = after;
        }
        page = kept + rest;
    }
    page.into_bytes()
}

/// The text before the first element `name`, that element, and the text after it.
fn split_at_element<'a>(text: &'a str, name: &str) -> Option<(&'a str, &'a str, &'a str)> {
    let (before, rest) = text.split_at(text.find(&format!("<{name}>"))?);
    let end = format!("</{name}>");
    let (element, after) = rest.split_at(rest.find(&end)? + end.len());
    Some((before, element, after))
}

fn has_valid_key(entry: &str, name: &str) -> bool {
    // Azure gives an attribute to the name of a key that it had to encode.
    split_at_element(entry, name).is_some_and(|(_, element, _)| {
        let key = &element[name.len() + 2..element.len() - name.len() - 3];
        unescape(key).is_ok_and(|key| Path::parse(key).is_ok())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_with_invalid_keys_are_removed() {
        for (entry, name) in ENTRIES {
            let page = |keys: &[&str]| {
                let entry = |key| format!("<{entry}><{name}>{key}</{name}><Size/></{entry}>");
                let entries = String::from_iter(keys.iter().map(entry));
                format!("<List><Prefix>p/</Prefix>{entries}<Next>p//</Next></List>")
            };
            let given = page(&["p//old", "p/a&amp;b", "p/../x", "p/&#x7;", "p/c/", "p//"]);
            let expected = page(&["p/a&amp;b", "p/c/"]);
            assert_eq!(without_invalid_keys(given.as_bytes()), expected.as_bytes());
        }
    }

    #[test]
    fn malformed_page_is_left_to_the_parser() {
        for page in [
            "<Contents>",
            "</Contents><Contents><Key>é",
            "<Blob><Name></Name>",
        ] {
            assert_eq!(without_invalid_keys(page.as_bytes()), page.as_bytes());
        }
    }
}
