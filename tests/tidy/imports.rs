//! Who may import whom: the table of the architecture.

use crate::assert_none;
use crate::files::{self, TextFile};
use crate::source::{is_test_file, product_code_of};

/// Module → what it may name of this crate. A target with `::` allows only
/// that submodule. `cli` and `config` may use anything and are not listed.
const TABLE: &[(&str, &[&str])] = &[
    ("types", &[]),
    ("hcl", &[]),
    ("clock", &["types"]),
    ("sync", &[]),
    ("codec", &["types"]),
    ("raft", &["types", "codec"]),
    ("store", &["types", "codec"]),
    (
        "membership",
        &["types", "codec", "duration", "timestamp", "health::report"],
    ),
    ("wal", &["types", "sync", "codec", "disk"]),
    ("snapshot", &["types", "sync", "codec", "disk", "store"]),
    (
        "peer",
        &[
            "types",
            "lock",
            "transport",
            "membership",
            "physical::NoticeSource",
            "physical::gossip",
        ],
    ),
    (
        "transport",
        &["types", "codec", "raft::message", "lock", "health::report"],
    ),
    ("outbound", &[]),
    ("discovery", &["duration", "timestamp", "outbound"]),
    (
        "node",
        &[
            "types",
            "sync",
            "codec",
            "raft",
            "store",
            "membership",
            "disk",
            "wal",
            "snapshot",
            "peer",
            // The daily purge must not follow a brief jump of the system clock.
            "clock",
            // The node implements the trait that the vault calls.
            "physical",
        ],
    ),
    ("logical", &["clock", "duration", "PhysicalError"]),
    (
        "builtin",
        &[
            "logical",
            "auth",
            "crypto",
            "stored",
            "password_policy",
            "go_template",
            "hcl",
            "unsupported",
            "outbound",
            "timestamp",
        ],
    ),
    ("seal", &["types", "codec"]),
    ("barrier", &["types", "codec"]),
    // One TLS for every server that is asked.
    ("depot", &["discovery", "outbound"]),
    ("kms", &["discovery", "outbound"]),
    // The policy's settings and pictures are part of what storage is asked.
    (
        "physical",
        &[
            "types",
            "node",
            "monitor",
            "membership",
            "clock",
            "PhysicalError",
        ],
    ),
    (
        "shared",
        &["types", "physical", "membership", "clock", "lock"],
    ),
    (
        "vault",
        &[
            "types",
            "barrier",
            "logical",
            "builtin",
            // Policies are written as configuration is.
            "hcl",
            "clock",
            "seal",
            "physical",
            "membership",
            // The format in which a snapshot leaves and enters (D-009).
            "snapshot::archive",
            // DR replication sends decoded log commands over its own TLS link.
            "codec",
            "peer::link",
            // Joining is the vault's decision; where peers may be is not.
            "discovery",
            // Nor is how a folder or a cloud keeps a snapshot.
            "depot",
            "kms",
        ],
    ),
    // `physical` is how the vault's errors and futures name the node below.
    ("http", &["vault", "node", "physical", "ui"]),
    ("ui", &[]),
    (
        "sim",
        &[
            // Its crate root re-exports the checkers of `consensus`.
            "history",
            "notation",
            "spec",
            "sync::oneshot",
            "types",
            "codec",
            "raft",
            "store",
            "disk",
            "wal",
            "snapshot",
        ],
    ),
];

/// Crates whose top-level modules have rows of their own.
const CRATES: [&str; 8] = [
    "base",
    "formats",
    "consensus",
    "storage",
    "node",
    "cluster",
    "cloud",
    "server",
];

/// Imports beyond the table: (file, import, reason).
const EXCEPTIONS: [(&str, &str, &str); 9] = [
    (
        "src/cluster/membership/autopilot.rs",
        "raft::Role",
        "the policy judges what the core reports; it never calls the core",
    ),
    (
        "src/cluster/membership/autopilot.rs",
        "raft::Status",
        "the policy judges what the core reports; it never calls the core",
    ),
    (
        "src/cluster/membership/autopilot.rs",
        "raft::PeerStatus",
        "the policy judges what the core reports; it never calls the core",
    ),
    (
        "src/node/membership/forecast.rs",
        "raft",
        "the policy judges what the core reports; it never calls the core",
    ),
    (
        "src/cluster/membership/losses.rs",
        "raft::Status",
        "the policy judges what the core reports; it never calls the core",
    ),
    (
        "src/cluster/membership/policy.rs",
        "raft::Role",
        "the policy judges what the core reports; it never calls the core",
    ),
    (
        "src/cluster/membership/policy.rs",
        "raft::Status",
        "the policy judges what the core reports; it never calls the core",
    ),
    (
        "src/cluster/membership/placement.rs",
        "raft::Status",
        "the policy judges what the core reports; it never calls the core",
    ),
    (
        "src/cluster/membership/picture.rs",
        "raft::Status",
        "the policy judges what the core reports; it never calls the core",
    ),
];

/// Every path in the crate that the code names, e.g. `raft::message::Message`,
/// with groups spelt out.
pub fn paths_named(code: &str) -> Vec<String> {
    let packed: String = code.split_whitespace().collect::<Vec<_>>().join(" ");
    let packed = packed
        .replace(":: ", "::")
        .replace(" ::", "::")
        .replace("{ ", "{");
    // Naming a module through its crate is the same import.
    let packed = CRATES.iter().fold(packed, |code, name| {
        code.replace(&format!("holdfast_{name}::"), "crate::")
    });
    let packed = packed.replace("holdfast_disk::", "crate::disk::");
    let mut paths = Vec::new();
    for (start, mark) in packed.match_indices("crate::") {
        let rest = &packed[start + mark.len()..];
        if packed[..start].ends_with('$') {
            continue; // a macro's own crate
        }
        spell_out("", rest, &mut paths);
    }
    paths
}

/// Appends the paths of one `use` tree, or of one plain path.
fn spell_out(prefix: &str, tree: &str, paths: &mut Vec<String>) {
    let end = tree.find(|next: char| !next.is_alphanumeric() && next != '_' && next != ':');
    let path = &tree[..end.unwrap_or(tree.len())];
    let Some(group) = tree[path.len()..].strip_prefix('{') else {
        paths.push(format!("{prefix}{path}"));
        return;
    };
    let mut depth = 0_usize;
    let mut item = 0;
    for (position, character) in group.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                let part = group[item..position].trim();
                if !part.is_empty() {
                    spell_out(&format!("{prefix}{path}"), part, paths);
                }
                item = position + 1;
                if character == '}' {
                    return;
                }
            }
            _ => {}
        }
    }
}

/// The table's name for a file: its top-level module within a crate under `src`,
/// or else its folder under `src`.
fn module_of(path: &str) -> Option<&str> {
    let mut parts = path.strip_prefix("src/")?.split(['/', '.']);
    let folder = parts.next()?;
    if CRATES.contains(&folder) {
        parts.next()
    } else {
        Some(folder)
    }
}

fn forbidden(file: &TextFile) -> Vec<String> {
    let module = module_of(&file.path);
    let Some((module, allowed)) = TABLE.iter().find(|(name, _)| Some(*name) == module) else {
        return Vec::new();
    };
    // The library has its own `membership`, which `node.rs` checks.
    if is_test_file(&file.path) || file.path.starts_with("src/node/membership/") {
        return Vec::new();
    }
    let is_allowed = |path: &String| {
        let inside = |target: &&str| path == *target || path.starts_with(&format!("{target}::"));
        let excepted = |(where_, what, _): &&(&str, &str, &str)| {
            file.path == *where_ && (path == what || path.starts_with(&format!("{what}::")))
        };
        inside(module)
            || inside(&"error::chain")
            || inside(&"text")
            || allowed.iter().any(inside)
            || EXCEPTIONS.iter().any(|exception| excepted(&exception))
    };
    let mut code = product_code_of(&file.text);
    if file.path.starts_with("src/cluster/node/") || file.path.starts_with("src/sim/") {
        // The adapter and the simulator may use all of the library.
        code = code.replace("holdfast_node::", "");
    }
    let mut violations: Vec<String> = paths_named(&code)
        .into_iter()
        .filter(|path| !is_allowed(path))
        .map(|path| format!("{}: crate::{path}", file.path))
        .collect();
    violations.dedup();
    violations
}

#[test]
fn imports_follow_the_architecture() {
    let files = files::under("src", ".rs");
    let violations: Vec<String> = files.iter().flat_map(forbidden).collect();
    assert_none("imports against the architecture", &violations);
}

#[test]
fn every_row_matches_a_file() {
    let files = files::under("src", ".rs");
    for (name, _) in TABLE {
        let is_matched = files.iter().any(|file| module_of(&file.path) == Some(name));
        assert!(is_matched, "no file matches the row for {name}");
    }
}

#[test]
fn exceptions_are_needed() {
    let unneeded = EXCEPTIONS.iter().filter(|(path, import, _)| {
        let files = files::under("src", ".rs");
        let file = files.iter().find(|file| file.path == *path);
        !file.is_some_and(|file| {
            let paths = paths_named(&product_code_of(&file.text));
            paths.iter().any(|path| path.starts_with(import))
        })
    });
    let unneeded: Vec<String> = unneeded
        .map(|(path, import, _)| format!("{path} {import}"))
        .collect();
    assert_none("exceptions without need", &unneeded);
}

#[test]
fn planted_imports_are_found() {
    let check = |path: &str, text: &str| {
        forbidden(&TextFile {
            path: path.into(),
            text: text.into(),
        })
    };
    let found = check("src/consensus/raft/x.rs", "use crate::store::Store;");
    assert_eq!(found, ["src/consensus/raft/x.rs: crate::store::Store"]);
    let grouped = "use crate::{\n    types::{Term, LogIndex},\n    wal::{Wal, reader::{A, B}},\n};";
    let found = check("src/storage/store/mod.rs", grouped);
    assert_eq!(found.len(), 3, "{found:?}");
    assert_eq!(
        check("src/cluster/peer/x.rs", "use crate::raft::Raft;").len(),
        1
    );
    assert_eq!(
        check("src/http/x.rs", "fn a() { crate::wal::open() }").len(),
        1
    );
    let direct = "use holdfast_cluster::node::RaftNode;";
    assert_eq!(check("src/server/vault/x.rs", direct).len(), 1);
    for fine in [
        (
            "src/node/transport/x.rs",
            "use crate::raft::message::Message;",
        ),
        (
            "src/consensus/raft/x.rs",
            "use crate::types::Term; use crate::raft::api::Input;",
        ),
        ("src/consensus/raft/x.rs", "// use crate::wal::Wal;"),
        (
            "src/consensus/raft/x.rs",
            "#[cfg(test)] mod tests { use crate::wal::Wal; }",
        ),
        ("src/cli/x.rs", "use crate::wal::Wal;"),
    ] {
        assert_eq!(check(fine.0, fine.1), Vec::<String>::new(), "{fine:?}");
    }
}
