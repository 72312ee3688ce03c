//! The node is a library. `docs/internals/node.md` explains the rules.

use std::collections::{BTreeMap, BTreeSet};

use crate::assert_none;
use crate::files::{self, TextFile};
use crate::imports::paths_named;
use crate::source::{end_of_item, is_test_file, product_code_of, words};

const LIBRARY: &str = "src/node";
const SERVER: &str = "src/server/vault";
const ADAPTER: &str = "src/cluster/node";

const FIELDS_MAX: usize = 12;
const METHODS_MAX: usize = 40;
/// Releases have fixed their members. Each converts to internal types.
const RELEASED: [&str; 2] = ["NodeOptions", "ManualNode"];

/// What the library must not mention, not even in a comment.
const FOREIGN: [&str; 12] = [
    "Store",
    "store::",
    "physical",
    "Physical",
    "eyring",
    "Vault",
    "vault",
    "nseal",
    "utopilot",
    "core/",
    "sys/",
    "operator raft",
];

/// The product files below `folder`, with their module paths.
fn sources(folder: &str) -> Vec<TextFile> {
    let mut files = files::under(folder, ".rs");
    files.retain(|file| !is_test_file(&file.path) && !file.path.contains("/examples/"));
    assert!(10 < files.len(), "{folder} has moved");
    for file in &mut files {
        let path = file.path[folder.len() + 1..].trim_end_matches(".rs");
        file.path = path.trim_end_matches("/mod").replace('/', "::");
    }
    files
}

/// The modules that `file` names. `root` is the path of their folder within its crate.
fn imports(file: &TextFile, root: &str, all: &[TextFile]) -> BTreeSet<String> {
    let (mut code, own) = (
        product_code_of(&file.text),
        Vec::from_iter(file.path.split("::")),
    );
    for up in (1..=own.len()).rev() {
        let parents: String = own[..own.len() - up]
            .iter()
            .flat_map(|it| [it, "::"])
            .collect();
        code = code.replace(&"super::".repeat(up), &format!("crate::{root}{parents}"));
    }
    let module = |path: &String| {
        let path = format!("{}::", path.strip_prefix(root)?);
        let modules = all.iter().map(|it| it.path.clone());
        let found = modules
            .filter(|it| path.starts_with(&format!("{it}::")))
            .max();
        // A type at the crate root stands for all of the crate. Other names are other crates' modules.
        let is_of_root = root.is_empty() && path.starts_with(char::is_uppercase);
        found.or(is_of_root.then(|| "lib".to_owned()))
    };
    let others = code.replace("holdfast_", "other_");
    paths_named(&others).iter().filter_map(module).collect()
}

/// The imports that are part of a cycle. An import counts between the two siblings that contain
/// its ends, so folders must not form a cycle either. A module depends on its children.
fn cycles(all: &[TextFile], root: &str) -> Vec<String> {
    let (mut edges, mut found) = (BTreeSet::new(), Vec::new());
    for file in all {
        for target in imports(file, root, all) {
            let [from, to] = [&file.path, &target].map(|it| Vec::from_iter(it.split("::")));
            match from.iter().zip(&to).position(|(a, b)| a != b) {
                Some(at) if target != "lib" => {
                    edges.insert([from, to].map(|it| it[..=at].join("::")));
                }
                None if from.len() <= to.len() || !root.is_empty() => {}
                _ => found.push(format!("{} imports its parent {target}", file.path)),
            }
        }
    }
    loop {
        let before = edges.clone();
        edges.retain(|[from, to]| {
            before.iter().any(|it| it[0] == *to) && before.iter().any(|it| it[1] == *from)
        });
        if edges == before {
            found.extend(edges.iter().map(|it| it.join(" imports ")));
            return found;
        }
    }
}

/// The structs with too many fields, or too many methods of their own.
fn large_structs(all: &[TextFile], is_checked: impl Fn(&str) -> bool) -> Vec<String> {
    let (mut methods, mut found) = (BTreeMap::<String, usize>::new(), Vec::new());
    for code in all.iter().map(|file| product_code_of(&file.text)) {
        for (at, word) in code
            .match_indices("\nimpl")
            .chain(code.match_indices("struct "))
        {
            let is_impl = word != "struct ";
            let item = &code[at + word.len()..end_of_item(&code, at)];
            let (head, body) = item.split_once('{').unwrap_or((item, ""));
            let named = head.split_once("> ").filter(|_| head.starts_with('<'));
            let Some((_, name)) = words(named.map_or(head, |it| it.1)).next() else {
                continue;
            };
            if !is_checked(name) || head.contains(" for ") {
                continue;
            }
            if is_impl {
                *methods.entry(name.to_owned()).or_default() += body.matches("fn ").count();
            } else if name == "Inner" || FIELDS_MAX < body.matches(": ").count() {
                found.push(format!("{name} has too many fields"));
            }
        }
    }
    methods.retain(|_, count| METHODS_MAX < *count);
    found.extend(
        methods
            .keys()
            .map(|it| format!("{it} has too many methods")),
    );
    found
}

fn foreign_names(file: &TextFile) -> Vec<String> {
    let text = file.text.replace("Stored", "").replace("CertStore", "");
    let found = FOREIGN.iter().filter(|name| text.contains(*name));
    found.map(|name| format!("{}: {name}", file.path)).collect()
}

#[test]
fn no_modules_import_each_other() {
    assert_none("cycles in the library", &cycles(&sources(LIBRARY), ""));
    assert_none(
        "cycles in its adapter",
        &cycles(&sources(ADAPTER), "node::"),
    );
}

#[test]
fn no_struct_owns_too_much() {
    for folder in [LIBRARY, ADAPTER] {
        assert_none(
            folder,
            &large_structs(&sources(folder), |name| !RELEASED.contains(&name)),
        );
    }
    let is_owner = |name: &str| ["Seal", "Backups"].contains(&name);
    assert_none(SERVER, &large_structs(&sources(SERVER), is_owner));
}

#[test]
fn storage_traits_have_no_defaults() {
    let mut parts = sources("src/cluster/physical");
    parts.retain(|file| file.path == "parts");
    let code = product_code_of(&parts[0].text);
    let traits = Vec::from_iter(code.match_indices("pub trait "));
    assert_eq!(traits.len(), 4);
    for (at, _) in traits {
        let item = &code[at..end_of_item(&code, at)];
        assert_eq!(item.matches('{').count(), 1, "a default method in {item}");
    }
}

#[test]
fn server_asks_storage_for_a_part_and_not_for_its_role() {
    // This module has a released function that takes a `Backend`.
    let released = ["seal::migration"];
    let mut all = sources(SERVER);
    all.retain(|file| !released.contains(&file.path.as_str()));
    let names_role = |file: &&TextFile| {
        let code = product_code_of(&file.text);
        ["RaftRole", "raft_role", "physical::Backend"]
            .iter()
            .any(|name| code.contains(name))
    };
    let found = all.iter().filter(names_role).map(|file| file.path.clone());
    assert_none("uses of the frozen interface", &Vec::from_iter(found));
}

#[test]
fn library_knows_nothing_of_its_user() {
    let found = Vec::from_iter(sources(LIBRARY).iter().flat_map(foreign_names));
    assert_none("names of the layers above", &found);
}

#[test]
fn threads_assert_as_much_as_the_core() {
    let mut threads = sources(LIBRARY);
    threads.retain(|file| file.path.starts_with("threads"));
    let product = threads
        .iter()
        .filter_map(|it| it.text.split("#[cfg(test)]").next());
    let lines = Vec::from_iter(product.flat_map(str::lines));
    let assertions = lines
        .iter()
        .filter(|it| it.trim().starts_with("assert"))
        .count();
    assert!(
        lines.len() < 100 * assertions,
        "{assertions} in {} lines",
        lines.len()
    );
}

#[test]
fn trait_fits_on_a_page() {
    let text = std::fs::read_to_string(files::root().join(LIBRARY).join("machine.rs")).unwrap();
    let from = text
        .lines()
        .skip_while(|it| !it.starts_with("pub trait StateMachine"));
    assert!((10..=50).contains(&from.take_while(|it| *it != "}").count()));
}

#[test]
fn planted_violations_are_found() {
    let file = |(path, text): (&str, &str)| TextFile {
        path: path.into(),
        text: text.into(),
    };
    for (texts, count) in [
        (["use crate::b::x::X;", "", "use super::y::Y;", ""], 0),
        (["use crate::b::x::X;", "", "", "use crate::a::A;"], 2),
        (
            ["", "", "use super::{y::Y};", "fn f() { super::x::f() }"],
            2,
        ),
        (["", "", "use super::B;", ""], 1),
        (["use crate::Node;", "", "", ""], 1),
    ] {
        let all = Vec::from_iter(["a", "b", "b::x", "b::y"].into_iter().zip(texts).map(file));
        assert_eq!(cycles(&all, "").len(), count, "{texts:?}");
    }
    for (fields, methods, count) in [(12, 20, 0), (13, 21, 2)] {
        let block = format!("\nimpl<M: A> S<M> {{ {} }}", "fn f() {}".repeat(methods));
        let text = format!(
            "struct S<M: A> {{ {} }}{block}{block}",
            "a: u8,".repeat(fields)
        );
        assert_eq!(large_structs(&[file(("a", &text))], |_| true).len(), count);
    }
    assert_eq!(
        foreign_names(&file(("a", "// The Store holds core/keyring."))).len(),
        3
    );
}
