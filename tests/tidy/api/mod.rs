//! The public API of the `holdfast` crate equals the record in `public.txt`.
//!
//! The record lists paths, methods, fields, variants and trait items. It leaves signatures
//! and trait implementations to `tests/compat`, where the compiler checks the released ones.

mod outline;
mod tokens;

use std::collections::{BTreeMap, BTreeSet};

use crate::assert_none;
use crate::files::{self, TextFile};
use outline::{FOREIGN, Id, Outline};

const RECORD: &str = "tests/tidy/api/public.txt";
const ADVICE: &str = "the public API differs from its record. Keep an addition out of the API \
    unless users need it, and never remove what a release has. If the change is intended, run \
    `UPDATE=1 cargo test --test tidy api` and commit tests/tidy/api/public.txt";

/// The types that must stay free to gain a variant or a field.
const INTERNAL: [&str; 11] = [
    "holdfast_consensus::raft::Config",
    "holdfast_consensus::raft::Effect",
    "holdfast_consensus::raft::Input",
    "holdfast_consensus::raft::message::AppendResult",
    "holdfast_consensus::raft::message::Message",
    "holdfast_consensus::types::RepairMessage",
    "holdfast_node::events::Event",
    "holdfast_node::settings::Settings",
    "holdfast_node::stepped::Trace",
    "holdfast_node::transport::PeerMessage",
    "holdfast_node::transport::TransportSettings",
];

/// One line per public path and per member. A type with several paths lists its members
/// under the shortest. A type that only a signature exposes is listed under `_`.
fn api_of(sources: Vec<TextFile>) -> BTreeSet<String> {
    reach(&Outline::of(sources)).0
}

/// The lines of the record, and the declarations that a path or a signature exposes.
fn reach(outline: &Outline) -> (BTreeSet<String>, BTreeSet<Id>) {
    let mut paths = Vec::new();
    walk(outline, outline.crates["holdfast"], "", false, &mut paths);
    paths.sort_by_key(|(path, ..)| (path.matches("::").count(), path.clone()));
    paths.reverse();

    let mut seen: BTreeSet<Id> = paths.iter().map(|(_, id, _)| *id).collect();
    let (mut lines, mut expanded) = (BTreeSet::new(), BTreeSet::new());
    while let Some((path, id, is_hidden)) = paths.pop() {
        let item = &outline.declarations[id];
        let is_hidden = is_hidden || item.marks.is_hidden;
        let suffix = if is_hidden { " (hidden)" } else { "" };
        lines.insert(format!("{path} {}{suffix}", item.kind));
        if id == FOREIGN || item.kind == "mod" || !expanded.insert(id) {
            continue;
        }
        for member in &item.children {
            let name = &outline.declarations[*member].name;
            paths.push((format!("{path}::{name}"), *member, is_hidden));
        }
        let module = item.module.expect("only a crate root has no module");
        let is_type = |path: &&Vec<String>| path[path.len() - 1].starts_with(char::is_uppercase);
        let mentions = item.mentions.iter().filter(is_type);
        for other in mentions.flat_map(|path| outline.resolve(module, path)) {
            let exposed = &outline.declarations[other];
            if exposed.marks.is_public && exposed.kind != "const" && seen.insert(other) {
                paths.push((format!("_::{}", exposed.name), other, false));
            }
        }
    }
    (lines, seen)
}

/// Those of `types` that the public API reaches.
fn exposed(sources: Vec<TextFile>, types: &[&str]) -> Vec<String> {
    let outline = Outline::of(sources);
    let (_, reached) = reach(&outline);
    let is_reached = |name: &String| {
        let path = Vec::from_iter(name.split("::").map(str::to_owned));
        let found = outline.resolve(outline.crates["holdfast"], &path);
        assert!(!found.is_empty(), "{name} has moved");
        found.iter().any(|id| reached.contains(id))
    };
    let names = types.iter().map(|name| name.to_string());
    names.filter(is_reached).collect()
}

/// Appends the path, the declaration and `#[doc(hidden)]` of everything below `module`.
fn walk(
    outline: &Outline,
    module: Id,
    prefix: &str,
    is_hidden: bool,
    paths: &mut Vec<(String, Id, bool)>,
) {
    let scope = &outline.declarations[module];
    let own = |id: &Id| (outline.declarations[*id].name.as_str(), *id, false);
    let mut exports: Vec<_> = scope.children.iter().map(own).collect();
    for (name, marks, path) in scope.imports.iter().filter(|import| import.1.is_public) {
        let found = outline.resolve(module, path);
        if found.is_empty() {
            // Such as `pub use std::sync::Mutex`. Its members are not ours to record.
            paths.push((format!("{prefix}{name}"), FOREIGN, is_hidden));
        }
        exports.extend(found.iter().map(|id| (name.as_str(), *id, marks.is_hidden)));
    }
    for (name, id, is_import_hidden) in exports {
        let item = &outline.declarations[id];
        let is_hidden = is_hidden || is_import_hidden || item.marks.is_hidden;
        if name == "*" {
            walk(outline, id, prefix, is_hidden, paths);
        } else if item.marks.is_public {
            paths.push((format!("{prefix}{name}"), id, is_hidden));
            if item.kind == "mod" {
                walk(outline, id, &format!("{prefix}{name}::"), is_hidden, paths);
            }
        }
    }
}

fn differences(recorded: &BTreeSet<String>, found: &BTreeSet<String>) -> Vec<String> {
    let removed = recorded.difference(found).map(|line| format!("- {line}"));
    let added = found.difference(recorded).map(|line| format!("+ {line}"));
    removed.chain(added).collect()
}

/// Exhaustive structs and enums that no release has. They could never gain a member.
fn new_exhaustive_types(api: &BTreeSet<String>, pins: &[TextFile]) -> Vec<String> {
    let mut released = BTreeMap::<&str, Vec<&str>>::new();
    for line in pins.iter().flat_map(|pin| pin.text.lines()) {
        let import = line.strip_prefix("use h::");
        if let Some((module, names)) = import.and_then(|import| import.split_once("::{")) {
            let names = names.split([',', ' ', '}']);
            released.entry(module).or_default().extend(names);
        }
    }
    let is_new = |path: &&str| {
        let (module, name) = path.rsplit_once("::").unwrap_or(("", path));
        module != "_" && !released.get(module).is_some_and(|all| all.contains(&name))
    };
    let paths = api
        .iter()
        .filter_map(|line| line.split_once(" exhaustive "));
    paths
        .map(|(path, _)| path)
        .filter(is_new)
        .map(str::to_owned)
        .collect()
}

#[test]
fn public_api_is_recorded() {
    let (found, record) = (
        api_of(files::under("src", ".rs")),
        files::root().join(RECORD),
    );
    if std::env::var_os("UPDATE").is_some() {
        let text: String = found.iter().flat_map(|line| [line, "\n"]).collect();
        std::fs::write(&record, text).expect("the record is writable");
    }
    let text = std::fs::read_to_string(record).expect("the record is readable");
    let recorded = text.lines().map(str::to_owned).collect();
    assert_none(ADVICE, &differences(&recorded, &found));
    let pins = files::under("tests/compat/testdata", "api.rs.in");
    let exhaustive = new_exhaustive_types(&found, &pins);
    assert_none("new public types need #[non_exhaustive]", &exhaustive);
}

#[test]
fn public_api_reaches_no_internal_message_or_setting() {
    let found = exposed(files::under("src", ".rs"), &INTERNAL);
    assert_none("internal types are public; convert in src/released", &found);
}

#[test]
fn planted_export_that_reaches_internal_messages_is_found() {
    let mut sources = files::under("src", ".rs");
    let root = sources.iter_mut().find(|file| file.path == "src/lib.rs");
    root.unwrap().text += "pub use holdfast_node::transport::Witness;";
    assert_eq!(exposed(sources, &INTERNAL), INTERNAL[3..5]);
}

const PLANTED: [(&str, &str); 3] = [
    (
        "src/lib.rs",
        "export! { holdfast_a: wal { Wal, Mode, Disk, Id, open { LIMIT } } }
        pub mod cli { pub(crate) fn parse() {} }",
    ),
    (
        "src/a/lib.rs",
        "pub mod wal {
            pub mod open;
            pub use open::*;
            pub struct Wal { pub path: Map<A, B>, size: u64 }
            pub enum Mode { Direct, Mapped { bytes: u64 } }
            pub trait Disk { fn read(&self); fn sync(&self) {} }
            macro_rules! number { ($name:ident) => { pub struct $name(pub u64); }; }
            number!(Id);
        }",
    ),
    (
        "src/a/wal/open.rs",
        "use super::Wal as Log;
        pub const LIMIT: Limit = Limit { bytes: 1 };
        pub fn open() {}
        pub struct Tail(u64);
        impl<T: Fn() -> u8> Log<T> { pub async fn append(&self) {} fn flush(&self) {} }
        impl Tail { pub fn offset(&self) {} }",
    ),
];

fn planted(old: &str, new: &str) -> BTreeSet<String> {
    assert!(PLANTED.iter().any(|(_, text)| text.contains(old)), "{old}");
    let file = |(path, text): (&str, &str)| TextFile {
        path: path.into(),
        text: text.replace(old, new),
    };
    api_of(PLANTED.map(file).into())
}

#[test]
fn planted_additions_and_removals_are_found() {
    #[rustfmt::skip]
    let cases = [
        ("pub(crate) fn parse", "pub fn parse", "+ cli::parse fn"),
        ("Wal, Mode", "Wal, Tail, Mode", "+ wal::Tail struct; + wal::Tail::offset fn"),
        ("fn flush", "pub const fn flush", "+ wal::Wal::flush fn"),
        ("fn flush", "#[doc(hidden)] pub fn flush", "+ wal::Wal::flush fn (hidden)"),
        ("append(&self)", "append(&self) -> Tail", "+ _::Tail struct; + _::Tail::offset fn"),
        ("size: u64", "size: u64, pub name: u8", "+ wal::Wal::name field"),
        ("Direct,", "Direct, Buffered,", "+ wal::Mode::Buffered variant"),
        ("bytes: u64", "bytes: u64, pages: u64", "+ wal::Mode::Mapped::pages field"),
        ("fn read", "fn write(&self); fn read", "+ wal::Disk::write required fn"),
        ("{ LIMIT }", "{}", "- wal::open::LIMIT const"),
        ("pub async fn", "pub(super) async fn", "- wal::Wal::append fn"),
        ("pub path", "path", "- wal::Wal::path field"),
        ("Direct,", "", "- wal::Mode::Direct variant"),
        ("sync(&self) {}", "sync(&self);", "- wal::Disk::sync provided fn; + wal::Disk::sync required fn"),
        ("(pub u64)", "(pub u64, u8)", "- wal::Id exhaustive struct; + wal::Id struct"),
        // Neither a test nor an item that only our crates share is public.
        ("fn flush", "#[cfg(test)] pub fn flush", ""),
        ("pub fn open", "pub fn shared() {} pub fn open", ""),
    ];
    let recorded = planted("", "");
    for (old, new, expected) in cases {
        let found = differences(&recorded, &planted(old, new));
        assert_eq!(found.join("; "), expected, "{old} -> {new}");
    }
}

#[test]
fn planted_exhaustive_type_is_found() {
    let pins = [TextFile {
        path: "api.rs.in".into(),
        text: "use h::wal::{Id as _, Wal};".into(),
    }];
    assert_eq!(new_exhaustive_types(&planted("", ""), &pins), ["wal::Mode"]);
    let open = planted("pub enum", "#[non_exhaustive] pub enum");
    assert_eq!(new_exhaustive_types(&open, &pins), [""; 0]);
}
