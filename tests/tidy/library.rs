//! What the library's crates bring into another project.
//!
//! Cargo builds a crate once, with all features that anything in the project asks for. A feature
//! that the library turns on is therefore also on for the user's own code.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::assert_none;
use crate::crates::{cargo, packages};

const LIBRARY: [&str; 7] = [
    "holdfast-consensus",
    "holdfast-disk",
    "holdfast-formats",
    "holdfast-node",
    "holdfast-sim",
    "holdfast-storage",
    "holdfast-tls",
];

/// The features that the library may turn on, besides a crate's defaults. Each only adds items,
/// except for rustls' `aws_lc_rs`: rustls exports that provider under no other condition.
const ALLOWED: [(&str, &[&str]); 13] = [
    ("aws-lc-rs", &["alloc", "aws-lc-sys"]),
    ("bincode", &["serde"]),
    ("chrono", &["std"]),
    ("futures-util", &["std"]),
    ("rustix", &["fs", "time"]),
    ("rustls", &["aws_lc_rs", "std"]),
    ("rustls-pki-types", &["std"]),
    ("rustls-webpki", &["aws-lc-rs", "std"]),
    ("serde", &["derive", "rc"]),
    (
        "tokio",
        &[
            "io-util",
            "macros",
            "net",
            "rt-multi-thread",
            "sync",
            "time",
        ],
    ),
    ("tokio-util", &["rt"]),
    ("tracing", &["std"]),
    ("xxhash-rust", &["xxh3"]),
];
/// Their defaults would change the user's TLS connections.
const WITHOUT_DEFAULTS: [&str; 2] = ["rustls", "tokio-rustls"];

/// A dependency that is not only for tests.
struct Dependency {
    user: String,
    name: String,
    features: Vec<String>,
}

fn dependencies() -> Vec<Dependency> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let mut found = Vec::new();
    for package in packages() {
        let all = package["dependencies"].as_array().unwrap();
        for it in all.iter().filter(|it| it["kind"] != "dev") {
            let mut features = Vec::from_iter(it["features"].as_array().unwrap().iter().map(text));
            features.extend((it["uses_default_features"] == true).then(|| "default".to_owned()));
            found.push(Dependency {
                user: text(&package["name"]),
                name: text(&it["name"]),
                features,
            });
        }
    }
    found
}

#[test]
fn library_turns_on_only_features_that_leave_other_code_alone() {
    let mut found = Vec::new();
    for it in dependencies() {
        let name = it.name.as_str();
        if !LIBRARY.contains(&it.user.as_str()) || name.starts_with("holdfast-") {
            continue;
        }
        let is_allowed = |feature: &&String| match feature.as_str() {
            "default" => !WITHOUT_DEFAULTS.contains(&name),
            feature => (ALLOWED.iter()).any(|row| row.0 == name && row.1.contains(&feature)),
        };
        let others = it.features.iter().filter(|feature| !is_allowed(feature));
        found.extend(others.map(|feature| format!("{}: {name}/{feature}", it.user)));
    }
    assert_none("features that may change a user's own code", &found);
}

#[test]
fn library_needs_none_of_the_server_and_few_other_crates() {
    for (name, count_max) in [("holdfast-node", 80), ("holdfast-sim", 100)] {
        let edges = "--edges=normal,build";
        let tree = cargo(&["tree", edges, "--prefix=none", "--package", name]);
        let crates = BTreeSet::from_iter(tree.lines().map(|it| it.trim_end_matches(" (*)")));
        assert!(crates.len() <= count_max, "{name} needs {crates:#?}");
        let names = crates.iter().filter_map(|it| it.split(' ').next());
        let server = names.filter(|it| it.starts_with("holdfast") && !LIBRARY.contains(it));
        assert_none(name, &Vec::from_iter(server.map(str::to_owned)));
    }
}

/// Each crate asks for it by itself, so that it also holds when that crate is tested alone.
#[test]
fn server_keeps_the_digits_of_json_numbers() {
    let mut users = dependencies();
    users.retain(|it| it.name == "serde_json" && !LIBRARY.contains(&it.user.as_str()));
    assert!(users.iter().any(|it| it.user == "holdfast-server"));
    users.retain(|it| !it.features.contains(&"arbitrary_precision".to_owned()));
    let found = Vec::from_iter(users.into_iter().map(|it| it.user));
    assert_none("crates without arbitrary_precision", &found);
}
