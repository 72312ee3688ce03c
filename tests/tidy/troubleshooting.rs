//! Each message that `docs/operating/troubleshooting.md` quotes occurs in the source.

use crate::assert_none;
use crate::files;
use crate::source::{is_test_file, product_strings_of};

/// The code spans in the first column of the page's tables.
fn messages(page: &str) -> impl Iterator<Item = &str> {
    let cells = page
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2))
}

/// Messages with a part, between their `…`, that no string contains.
fn unknown_messages(page: &str, strings: &[String]) -> Vec<String> {
    let occurs = |part: &str| strings.iter().any(|string| string.contains(part.trim()));
    let unknown = messages(page).filter(|message| !message.split('…').all(occurs));
    unknown.map(str::to_owned).collect()
}

#[test]
fn quoted_messages_occur_in_the_source() {
    let path = files::root().join("docs/operating/troubleshooting.md");
    let page = std::fs::read_to_string(path).expect("the page is readable");
    assert!(messages(&page).next().is_some(), "no message found");
    let mut sources = files::under("src", ".rs");
    sources.retain(|file| !is_test_file(&file.path) && !file.path.contains("/sim/"));
    let strings: Vec<String> = sources
        .iter()
        .flat_map(|file| product_strings_of(&file.text))
        .collect();
    assert_none("outdated messages", &unknown_messages(&page, &strings));
}

#[test]
fn planted_outdated_messages_are_found() {
    let strings = product_strings_of(
        r#"
        // "in a comment"
        const A: &str = "node {name} is \
                         not \"up\"";
        #[cfg(test)]
        mod tests { const B: &str = "in a test"; }
        const C: &str = "after the tests";"#,
    );
    for (row, count) in [
        ("| `node … is not \"up\"`, `after the tests` | `other` |", 0),
        ("| `node … is down` | |", 1),
        ("| `in a comment`, `in a test` | |", 2),
    ] {
        assert_eq!(unknown_messages(row, &strings).len(), count, "{row}");
    }
}
