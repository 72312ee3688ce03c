//! References into the manual resolve: relative links with their anchors, and
//! the decision ids that code and pages cite.

use crate::assert_none;
use crate::files::{self, TextFile};

/// The lines of a Markdown page outside fenced code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_fenced = false;
    text.lines().filter(move |line| {
        is_fenced ^= line.trim_start().starts_with("```");
        !is_fenced
    })
}

fn headings(text: &str) -> impl Iterator<Item = &str> {
    prose(text)
        .filter(|line| line.starts_with('#'))
        .map(|line| line.trim_start_matches('#').trim())
}

/// The anchor that GitHub derives from a heading.
fn anchor_of(heading: &str) -> String {
    let mut anchor = heading.to_lowercase().replace(' ', "-");
    anchor.retain(|character| character.is_alphanumeric() || "-_".contains(character));
    anchor
}

fn resolves(page: &TextFile, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let has_anchor = |text: &str| headings(text).any(|heading| anchor_of(heading) == anchor);
    if path.is_empty() {
        return has_anchor(&page.text);
    }
    let target = files::root().join(&page.path).with_file_name(path);
    if anchor.is_empty() {
        return target.exists();
    }
    std::fs::read_to_string(target).is_ok_and(|text| has_anchor(&text))
}

fn broken_links(page: &TextFile) -> Vec<String> {
    prose(&page.text)
        .flat_map(|line| line.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next())
        .filter(|link| !link.contains("://") && !resolves(page, link))
        .map(|link| format!("{}: {link}", page.path))
        .collect()
}

/// Every word of the form `D-` and three digits.
fn decision_ids(text: &str) -> impl Iterator<Item = &str> {
    let is_number = |text: &str| text.len() == 3 && text.bytes().all(|byte| byte.is_ascii_digit());
    text.split(|character: char| !character.is_alphanumeric() && character != '-')
        .filter(move |word| word.strip_prefix("D-").is_some_and(is_number))
}

/// Cited ids that do not appear in exactly one heading of `pages`.
fn unresolved_decisions(citing: &[TextFile], pages: &[TextFile]) -> Vec<String> {
    let headings = pages.iter().flat_map(|page| headings(&page.text));
    let defined: Vec<&str> = headings.flat_map(decision_ids).collect();
    let mut unresolved = Vec::new();
    for file in citing {
        for id in decision_ids(&file.text) {
            let count = defined.iter().filter(|known| **known == id).count();
            if count != 1 {
                unresolved.push(format!("{}: {id} has {count} headings", file.path));
            }
        }
    }
    unresolved
}

#[test]
fn relative_links_resolve() {
    let pages = files::under("", ".md");
    assert!(!pages.is_empty(), "no Markdown files found");
    let broken: Vec<String> = pages.iter().flat_map(broken_links).collect();
    assert_none("broken links", &broken);
}

#[test]
fn cited_decisions_resolve() {
    let pages = files::under("docs/internals", ".md");
    let unresolved = unresolved_decisions(&files::under("", ""), &pages);
    assert_none("decisions in docs/internals", &unresolved);
}

fn planted(text: &str) -> TextFile {
    TextFile {
        path: "docs/planted.md".into(),
        text: text.into(),
    }
}

#[test]
fn planted_broken_links_are_found() {
    for (text, count) in [
        ("[a](../README.md#holdfast) [b](https://example.com)", 0),
        ("## The `wal_io` key: uses\n[a](#the-wal_io-key-uses)", 0),
        ("[a](Cargo.toml) [b](../Cargo.toml) [c](absent.md)", 2),
        ("[a](../README.md#absent)", 1),
        ("```sh\n# comment\n```\n[a](#comment)", 1),
    ] {
        assert_eq!(broken_links(&planted(text)).len(), count, "{text}");
    }
}

#[test]
fn planted_missing_and_duplicate_decisions_are_found() {
    let pages = [planted("## D-001: A\nD-002\n## D-003: B\n## D-003: C")];
    for (text, count) in [("(D-001) ID-002", 0), ("(D-002).", 1), ("D-003", 1)] {
        let unresolved = unresolved_decisions(&[planted(text)], &pages);
        assert_eq!(unresolved.len(), count, "{text}");
    }
}
