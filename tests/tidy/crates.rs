//! The engines do not depend on Raft or its storage, so an edit to the WAL does not rebuild them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::process::Command;

use serde_json::Value;

use crate::{assert_none, files};

const ENGINES: [&str; 2] = ["holdfast-logical", "holdfast-builtin"];
const FORBIDDEN: [&str; 4] = [
    "holdfast-cluster",
    "holdfast-consensus",
    "holdfast-disk",
    "holdfast-storage",
];

/// Each workspace member's dependencies, including optional, build and development ones.
type Graph = BTreeMap<String, Vec<String>>;

/// What a cargo command prints about the workspace.
pub fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .arg("--offline")
        .current_dir(files::root())
        .output()
        .expect("cargo starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8(output.stdout).unwrap()
}

/// Cargo parses the manifests, so that a renamed or target-specific dependency counts too.
pub fn packages() -> Vec<Value> {
    let metadata = cargo(&["metadata", "--format-version=1", "--no-deps"]);
    let metadata: Value = serde_json::from_str(&metadata).unwrap();
    metadata["packages"].as_array().unwrap().clone()
}

fn workspace() -> Graph {
    let name = |package: &Value| package["name"].as_str().unwrap().to_owned();
    let row = |package: &Value| {
        let dependencies = package["dependencies"].as_array().unwrap();
        (name(package), dependencies.iter().map(name).collect())
    };
    packages().iter().map(row).collect()
}

/// The shortest chain from each engine crate to each forbidden crate that it reaches first.
fn forbidden_chains(graph: &Graph) -> Vec<String> {
    let mut found = Vec::new();
    for engine in ENGINES {
        let mut seen = BTreeSet::new();
        let mut queue = VecDeque::from([(engine, engine.to_owned())]);
        while let Some((name, chain)) = queue.pop_front() {
            if FORBIDDEN.contains(&name) {
                found.push(chain);
                continue;
            }
            for next in graph.get(name).into_iter().flatten() {
                if seen.insert(next) {
                    queue.push_back((next, format!("{chain} -> {next}")));
                }
            }
        }
    }
    found
}

#[test]
fn engines_do_not_depend_on_raft_or_storage() {
    let graph = workspace();
    for name in ENGINES.into_iter().chain(FORBIDDEN) {
        assert!(graph.contains_key(name), "no crate is named {name}");
    }
    assert_none("forbidden dependencies", &forbidden_chains(&graph));
}

#[test]
fn planted_dependency_behind_an_optional_one_is_found() {
    let mut graph = workspace();
    graph.insert("holdfast-postgresql".into(), vec!["holdfast-disk".into()]);
    assert_eq!(
        forbidden_chains(&graph),
        ["holdfast-builtin -> holdfast-postgresql -> holdfast-disk"]
    );
}
