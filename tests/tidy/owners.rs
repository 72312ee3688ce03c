//! The server's state has owners. `docs/internals/owners.md` explains the rules.

use crate::assert_none;
use crate::files::{self, TextFile};
use crate::imports::paths_named;
use crate::source::{end_of_item, is_test_file, product_code_of, words};

const FOLDER: &str = "src/server/vault/";

/// The modules of `vault`. Each may use only those before it, so no two import each other.
const LAYERS: [&str; 22] = [
    "printable",
    "api",
    "events",
    "settings",
    "storage",
    "tasks",
    "auto_seal",
    "mounts",
    "call",
    "identity",
    "policies",
    "controls",
    "tokens",
    "watch",
    "system",
    "members",
    "join",
    "seal",
    "replication",
    "backup",
    "pipeline",
    "service",
];

/// Each owner's folder and type.
const OWNERS: [(&str, &str); 10] = [
    ("storage", "Storage"),
    ("controls", "Controls"),
    ("tokens", "Tokens"),
    ("watch", "Watch"),
    ("members", "Members"),
    ("join", "Joiner"),
    ("seal", "Seal"),
    ("replication", "Replication"),
    ("backup", "Backups"),
    ("pipeline", "Pipeline"),
];

/// Words that only some files may use: the word, those files, and what others do instead.
const CONFINED: [(&str, &[&str], &str); 5] = [
    ("Vault", &["mod.rs", "service/"], "take an owner"),
    ("task_local", &["service/ambient.rs"], "use the context"),
    ("client_address()", &["service/"], "use `session.client`"),
    ("set_keys(", &["storage/", "seal/"], "ask `Seal`"),
    (
        // Beside the runner, these start work that ends by itself.
        "tokio::spawn(",
        &[
            "tasks.rs",
            "backup/auto_snapshots/continuous/inventory.rs",
            "backup/loaded_snapshot/load.rs",
            "mounts/periodic.rs",
            "seal/farewell.rs",
            "seal/join.rs",
            "seal/mod.rs",
            "tokens/secret_revocation.rs",
            "tokens/tidying.rs",
        ],
        "use `Tasks::spawn`",
    ),
];

/// The product code of `vault`, with paths relative to it.
fn sources() -> Vec<TextFile> {
    let files = files::under(FOLDER.trim_end_matches('/'), ".rs").into_iter();
    let product = files.filter(|file| !is_test_file(&file.path));
    product
        .map(|file| source(&file.path[FOLDER.len()..], &file.text))
        .collect()
}

fn source(path: &str, text: &str) -> TextFile {
    TextFile {
        path: path.to_owned(),
        text: product_code_of(text),
    }
}

/// The module behind `vault::name`, which the root may re-export.
fn module_of<'a>(name: &'a str, root: &'a str) -> &'a str {
    let exports = root.split("pub use ").skip(1);
    let mut exports = exports.filter_map(|rest| rest.split_once(';')?.0.split_once("::"));
    exports
        .find(|(_, names)| words(names).any(|(_, word)| word == name))
        .filter(|_| !LAYERS.contains(&name))
        .map_or(name, |(module, _)| module)
}

fn upward_imports(file: &TextFile, root: &str) -> Vec<String> {
    let position = |name: &str| LAYERS.iter().position(|layer| *layer == name);
    let top = file.path.split(['/', '.']).next().unwrap_or_default();
    let Some(own) = position(top) else {
        return vec![format!("{}: add its module to LAYERS", file.path)];
    };
    let depth = file.path.trim_end_matches("/mod.rs").split('/').count();
    let code = file
        .text
        .replace(&"super::".repeat(depth), "crate::vault::");
    let is_above = |path: &String| {
        let name = path.strip_prefix("vault::").unwrap_or_default();
        let name = name.split("::").next().unwrap_or_default();
        position(module_of(name, root)).is_some_and(|used| own < used)
    };
    let paths = paths_named(&code).into_iter().filter(is_above);
    paths.map(|path| format!("{}: {path}", file.path)).collect()
}

fn escapes(file: &TextFile) -> Vec<String> {
    let mut found = Vec::new();
    for (word, homes, advice) in CONFINED {
        let is_used = match word.ends_with(['(', ')']) {
            true => file.text.contains(word),
            false => words(&file.text).any(|(_, used)| used == word),
        };
        if is_used && !homes.iter().any(|home| file.path.starts_with(home)) {
            found.push(format!("{}: `{word}`: {advice}", file.path));
        }
    }
    found
}

fn owner_faults(name: &str, code: &str) -> Vec<String> {
    let Some(start) = code.find(&format!("struct {name} {{")) else {
        return vec![format!("{name} is not defined in its folder's mod.rs")];
    };
    let mut faults = Vec::new();
    if words(&code[start..end_of_item(code, start)]).any(|(_, word)| word == "pub") {
        faults.push(format!("{name} has a field that is not private"));
    }
    if name != "Storage" && !code.contains(&format!("impl Subscriber for {name} ")) {
        faults.push(format!("{name} does not subscribe to the lifecycle events"));
    }
    faults
}

#[test]
fn at_most_five_files_extend_the_vault() {
    let files = files::under("src", ".rs").into_iter();
    let extends = |file: &TextFile| product_code_of(&file.text).contains("impl Vault {");
    let paths: Vec<_> = files.filter(extends).map(|file| file.path).collect();
    assert!((1..=5).contains(&paths.len()), "{paths:?}");
}

#[test]
fn modules_use_only_earlier_layers() {
    let (root, files): (Vec<_>, Vec<_>) = sources().into_iter().partition(|it| it.path == "mod.rs");
    let upward = |file| upward_imports(file, &root[0].text);
    let found: Vec<_> = files.iter().flat_map(upward).collect();
    assert_none("imports from a later layer", &found);
}

#[test]
fn owners_have_private_fields_and_subscribe() {
    let files = sources();
    let faults = OWNERS.iter().flat_map(|(folder, name)| {
        let file = files
            .iter()
            .find(|it| it.path == format!("{folder}/mod.rs"));
        owner_faults(name, file.map_or("", |file| &file.text))
    });
    assert_none("owners", &faults.collect::<Vec<_>>());
}

#[test]
fn shared_state_and_loops_stay_confined() {
    let found: Vec<_> = sources().iter().flat_map(escapes).collect();
    assert_none("words outside their files", &found);
}

#[test]
fn planted_violations_are_found() {
    let root = "pub use join::{JoinFailure, LeaderApi};";
    for (path, text, count) in [
        ("tokens/a.rs", "use crate::vault::{seal::Seal, mounts};", 1),
        ("tokens/mod.rs", "use super::pipeline::Call;", 1),
        ("tokens/a.rs", "fn a() { super::super::seal::b() }", 1),
        ("tokens/a.rs", "use crate::vault::JoinFailure;", 1),
        ("unlisted/a.rs", "", 1),
        ("seal/a.rs", "use crate::vault::JoinFailure;", 0),
        ("tokens/a.rs", "use super::service;", 0),
    ] {
        let found = upward_imports(&source(path, text), root);
        assert_eq!(found.len(), count, "{path}: {text}");
    }
    let poller = "fn watch(vault: Weak<Vault>) { tokio::spawn(poll(vault)); }";
    assert_eq!(escapes(&source("tokens/a.rs", poller)).len(), 2);
    assert_eq!(owner_faults("A", "struct A { pub(crate) b: u8 }").len(), 2);
}
