//! A backend is one folder and one registry line, so the server never tests its type name.

use crate::assert_none;
use crate::files::{self, TextFile};
use crate::source::{is_test_file, product_code_of};

/// Version 0.1.0 is fixed, so the upgrade checks may name what it serves.
const EXCEPTION: (&str, &str) = ("src/server/vault/mounts/mod.rs", "userpass");

/// The first type name of each auth method.
fn auth_types() -> Vec<String> {
    let type_of = |file: &TextFile| {
        let (_, rest) = file.text.split_once("types: &[\"")?;
        Some(rest.split_once('"')?.0.to_owned())
    };
    let files = files::under("src/builtin/auth", ".rs");
    files.iter().filter_map(type_of).collect()
}

fn type_tests(file: &TextFile, types: &[String]) -> Vec<String> {
    let code = product_code_of(&file.text);
    let lines = file.text.lines().zip(code.lines()).enumerate();
    let mut found = Vec::new();
    for (number, (text, _)) in lines.filter(|(_, (_, code))| code.contains("kind()")) {
        for name in types {
            if text.contains(&format!("{name:?}")) && (&*file.path, &**name) != EXCEPTION {
                found.push(format!("{}:{}: {name}", file.path, number + 1));
            }
        }
    }
    found
}

#[test]
fn server_does_not_test_auth_method_names() {
    let (types, files) = (auth_types(), files::under("src/server", ".rs"));
    let product = files.iter().filter(|file| !is_test_file(&file.path));
    let found: Vec<String> = product.flat_map(|file| type_tests(file, &types)).collect();
    assert_none("add a property to `AuthMethod` instead", &found);
}

#[test]
fn planted_type_test_is_found() {
    let file = TextFile {
        path: "src/server/x.rs".into(),
        text: "if mount.kind() != \"approle\" {}".into(),
    };
    assert_eq!(
        type_tests(&file, &auth_types()),
        ["src/server/x.rs:1: approle"]
    );
}
